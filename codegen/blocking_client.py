"""Writes the blocking wrappers in `client/sync.py`, one for each public coroutine of `AsyncClient` and its resources.

It parses the client instead of importing it, because the client cannot be imported while a wrapper names a method that is gone.
"""

from __future__ import annotations

import ast
from collections.abc import Iterator

from codegen.regions import ROOT, GeneratedFiles, python_file


def files() -> GeneratedFiles:
    modules, classes = {}, {}
    for path in sorted((ROOT / "wheelsched/client").glob("*.py")):
        for node in ast.parse(path.read_text(encoding="utf-8")).body:
            if isinstance(node, ast.ClassDef) and any(isinstance(item, ast.AsyncFunctionDef) for item in node.body):
                modules[node.name], classes[node.name] = path.stem, node
    client = classes["AsyncClient"]
    resources = {attribute: kind for attribute, kind in _constructed_attributes(client) if kind in classes}

    def blocking_class(kind: str) -> str:
        wrappers = (_wrapper(kind, method) for owner in _with_bases(classes[kind], classes) for method in _coroutines(owner))
        blocks = (f"{name} = blocking_fan_out({kind}.{name})" for name in _fan_out_methods(classes[kind]))
        return "\n    ".join([f"class Blocking{kind}(Blocking[{kind}]):", *dict.fromkeys(wrappers), *blocks])

    regions = {
        "classes": "\n\n\n".join(map(blocking_class, resources.values())),
        "attributes": "\n".join(f"self.{attribute} = Blocking{kind}(client.{attribute})" for attribute, kind in resources.items()),
        "methods": "\n".join(_wrapper(client.name, method) for method in _coroutines(client)),
    }
    imports = [f"from wheelsched.client.{modules[kind]} import {kind}" for kind in resources.values()]
    yield python_file("wheelsched/client/sync.py", regions, imports)


def _constructed_attributes(kind: ast.ClassDef) -> Iterator[tuple[str, str]]:
    """Yield (attribute, class name) for each public `self.attribute = Class(...)` in a class."""
    for node in ast.walk(kind):
        match node:
            case ast.Assign(targets=[ast.Attribute(value=ast.Name(id="self"), attr=attribute)], value=ast.Call(func=ast.Name(id=name))):
                if not attribute.startswith("_"):
                    yield attribute, name


def _with_bases(kind: ast.ClassDef, classes: dict[str, ast.ClassDef]) -> Iterator[ast.ClassDef]:
    yield kind
    for base in kind.bases:
        if isinstance(base, ast.Name) and base.id in classes:
            yield from _with_bases(classes[base.id], classes)


def _coroutines(kind: ast.ClassDef) -> Iterator[ast.AsyncFunctionDef]:
    """Yield the public `async def` methods of a class. Of an overloaded method, yield only the implementation."""
    methods = {node.name: node for node in kind.body if isinstance(node, ast.AsyncFunctionDef)}
    return (method for name, method in methods.items() if not name.startswith("_"))


def _fan_out_methods(kind: ast.ClassDef) -> Iterator[str]:
    """Yield the names of the methods that return a `FanOut`, which has a blocking form of its own."""
    for node in kind.body:
        match node:
            case ast.FunctionDef(name=name, returns=ast.Name(id="FanOut")):
                yield name


def _wrapper(kind: str, method: ast.AsyncFunctionDef) -> str:
    is_iterator = any(isinstance(node, ast.Yield) for node in ast.walk(method))
    return f"{method.name} = {'blocking_iterator' if is_iterator else 'blocking'}({kind}.{method.name})"
