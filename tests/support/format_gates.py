"""Finds the comparisons with a format number in the engine, and moves them one at a time, so that tests can show that each one matters."""

import ast
import inspect
import pkgutil
from contextlib import contextmanager
from pathlib import Path
from types import CodeType
from typing import NamedTuple

import wheelsched.engine

ENGINE = Path(wheelsched.engine.__file__).parent


class Gate(NamedTuple):
    name: str  # the module, the function, and the comparison's number in it
    since: int  # the first format on its newer side
    path: Path
    function: str
    index: int


def _comparisons(tree):
    for function in (node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)):
        found = [node for node in ast.walk(function) if isinstance(node, ast.Compare)]
        found = [node for node in found if isinstance(node.comparators[0], ast.Constant | ast.Name)]
        found = [node for node in found if ast.unparse(node.left).endswith(("format", "format_version"))]
        yield from ((function.name, number, node) for number, node in enumerate(sorted(found, key=lambda node: node.lineno), 1))


def _module_name(path):
    return ".".join(["wheelsched.engine", *path.relative_to(ENGINE).with_suffix("").parts])


def _threshold(path, comparison):
    (number,) = comparison.comparators
    return number.value if isinstance(number, ast.Constant) else pkgutil.resolve_name(f"{_module_name(path)}:{number.id}")


def format_gates():
    for path in sorted(ENGINE.rglob("*.py")):
        for index, (function, number, node) in enumerate(_comparisons(ast.parse(path.read_text()))):
            since = _threshold(path, node) + isinstance(node.ops[0], ast.Gt | ast.LtE)
            yield Gate(f"{path.stem}.{function}.{number}", since, path, function, index)


def _code_objects(code):
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant
            yield from _code_objects(constant)


@contextmanager
def moved(gate, by):
    """Make a gate open `by` formats later. With -1, the format before it gets the new behaviour, as if the gate had been forgotten."""
    tree = ast.parse(gate.path.read_text())
    *_, comparison = list(_comparisons(tree))[gate.index]
    comparison.comparators = [ast.copy_location(ast.Constant(_threshold(gate.path, comparison) + by), comparison)]
    (code,) = [code for code in _code_objects(compile(tree, str(gate.path), "exec")) if code.co_name == gate.function]
    function = inspect.unwrap(pkgutil.resolve_name(f"{_module_name(gate.path)}:{code.co_qualname}"))
    original, function.__code__ = function.__code__, code
    try:
        yield
    finally:
        function.__code__ = original
