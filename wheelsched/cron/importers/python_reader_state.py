"""What the Python reader knows at each point of a module: scopes, the contents of dicts, and which code may not run."""

from __future__ import annotations

import ast
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.cron.importers.python_values import StaticDict, UnknownPythonValue

_STEPS_MAX: Final = 1_000_000
Definition = ast.FunctionDef | ast.AsyncFunctionDef


def source_of(node: ast.AST) -> str:
    """Return the source text of an expression, shortened to its first 60 characters for use in a message."""
    try:
        text = ast.unparse(node)
    except (RecursionError, ValueError):
        return "a very large expression"
    return text if len(text) <= 60 else f"{text[:60]}..."


@dataclass(eq=False)
class PythonVariableScope:
    """The variables of a module, class or function. For a function, `result` is the value that it returns."""

    names: StaticDict
    parent: PythonVariableScope | None = None
    outer_names: set[str] = field(default_factory=set)  # declared `global` or `nonlocal`
    is_class: bool = False
    branch_depth: int = 0
    result: Any = None


@dataclass(eq=False, repr=False)
class ParsedPythonFunction:
    """A function that the module defines. `defaults` and `decorators` hold evaluated values, not syntax nodes."""

    node: Definition
    scope: PythonVariableScope
    defaults: dict[str, Any]
    decorators: list[Any]
    was_read: bool = False

    def __repr__(self) -> str:
        return f"the function {self.node.name}"


@dataclass
class _ConditionalBlock:
    """A block of code that may or may not run, such as the body of an `if`.

    If the block changes a dict or namespace that existed before it, the changed values are unknown after the block.

    `writes` records those changes.
    `serial` tells which dicts and namespaces existed before the block. They are numbered as they are created, and `serial` is the highest
    number at the start of the block.
    """

    where: str
    serial: int
    writes: list[tuple[StaticDict, str, int, Any]] = field(default_factory=list)


class PythonModuleReaderState:
    """The variables and scopes of a Python module, as far as it has been read.

    `imports` has the names of the modules that it imports, and `star_imports` has an `UnknownPythonValue` for each `from ... import *`.
    """

    def __init__(self) -> None:
        self._serial = self._steps = self._depth = self._calls = 0
        self._branches: list[_ConditionalBlock] = []
        self.functions: list[ParsedPythonFunction] = []
        self.imports: set[str] = set()
        self.star_imports: list[UnknownPythonValue] = []
        self.module = self.table(is_namespace=True)
        self._scope = PythonVariableScope(self.module)
        self._line = 1

    @property
    def condition(self) -> str | None:
        """Why the current statement may not run, as in "under the condition on line 3", or None if it certainly runs."""
        return self._branches[0].where if self._branches else None

    def _scope_of(self, name: str, scope: PythonVariableScope) -> PythonVariableScope:
        while name not in scope.names and scope.parent is not None:
            scope = scope.parent
        return scope

    def _bind(self, name: str, value: Any, line: int) -> None:
        scope = self._scope_of(name, self._scope) if name in self._scope.outer_names else self._scope
        self.put(scope.names, name, value, line)

    def _unknown(self, node: ast.expr, *parts: Any) -> UnknownPythonValue:
        return UnknownPythonValue(node.lineno, f"{source_of(node)} is only known at run time", aliases=parts)

    # Tables

    def table(self, *, is_namespace: bool = False) -> StaticDict:
        self._serial += 1
        return StaticDict(self._serial, is_namespace=is_namespace)

    def put(self, table: StaticDict, key: Any, value: Any, line: int) -> None:
        if not isinstance(key, str):
            table.add_gap(
                key if isinstance(key, UnknownPythonValue) else UnknownPythonValue(line, "a key is not a string, as JSON requires")
            )
            return
        self._record(table, key, line)
        table[key], table.lines[key] = value, line
        table.stale.pop(key, None)

    def merge(self, table: StaticDict, other: Any, node: ast.expr) -> None:
        """Simulate `table.update(other)`. If the contents of `other` are unknown, record that any key of `table` may have been set."""
        if not isinstance(other, StaticDict):
            table.add_gap(other if isinstance(other, UnknownPythonValue) and not other.name else self._unknown(node, other))
        elif other is not table:
            self._spend(len(other))
            for gap in other.gaps:
                table.add_gap(gap)
            for key, value in other.items():
                self.put(table, key, value, other.lines[key])
            table.stale.update(other.stale)

    def _remove(self, table: StaticDict, key: str, line: int) -> None:
        if key in table:
            self._record(table, key, line)
            del table[key]

    def _record(self, table: StaticDict, key: str, line: int) -> None:
        if self._branches and table.serial <= self._branches[-1].serial:
            self._branches[-1].writes.append((table, key, line, table.get(key)))

    def _invalidate(self, value: Any, line: int, why: str) -> None:
        """Mark the contents of a dict or list as unknown at every depth, because the statement on `line` may have changed them."""
        change, pending, seen = UnknownPythonValue(line, why), [value], set()
        for one in pending:
            if id(one) in seen:
                continue
            seen.add(id(one))
            self._spend(1)
            if isinstance(one, UnknownPythonValue):
                pending += one.aliases
            elif isinstance(one, StaticDict):
                one.add_gap(change)
                if not one.is_namespace:
                    pending += one.values()
                    one.update(dict.fromkeys(one, change))
            elif isinstance(one, list | tuple):
                pending += one
                if isinstance(one, list):
                    one[:] = [change]

    @contextmanager
    def _branch(self, where: str) -> Iterator[None]:
        branch = _ConditionalBlock(where, self._serial)
        self._branches.append(branch)
        yield
        self._branches.pop()
        for table, key, line, before in branch.writes:
            after = table.get(key)
            # Alternative imports of one name, as in `try: ... except ImportError: ...`, keep the name.
            if not (
                isinstance(after, UnknownPythonValue)
                and after.name
                and (before is None or (isinstance(before, UnknownPythonValue) and before.name))
            ):
                self.put(table, key, UnknownPythonValue(line, f"{key!r} is changed {where}", aliases=(before, after)), line)

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > _STEPS_MAX:
            raise InvalidRequest(f"line {self._line}: following the code takes more than {_STEPS_MAX:,} steps; import an export instead")


def own_nodes(statements: Iterable[ast.stmt]) -> Iterator[ast.AST]:
    """Yield the nodes of some statements, except those inside the functions and classes that they define."""
    pending: list[ast.AST] = list(statements)
    for node in pending:
        yield node
        if not isinstance(node, Definition | ast.ClassDef | ast.Lambda):
            pending += ast.iter_child_nodes(node)
