"""Read a Python module in order without running it, for the importers of Celery and Airflow.

The reader walks the syntax tree and tracks values: assignments, changes to dicts, loops over known lists, and calls of the module's own
functions. Whatever it cannot follow becomes an `UnknownPythonValue` with a line, so an importer finds either a certain value or the reason
why there is none. Conditions are never evaluated. Every branch is read, and what it changed is unknown afterwards.

An importer subclasses `StaticModuleReader` and overrides the `on_*` methods to recognise its own library. This file reads statements.
Its base classes evaluate expressions (`python_expressions.py`) and hold the values (`python_reader_state.py`).
"""

from __future__ import annotations

import ast
import warnings
from collections.abc import Sequence
from typing import Any

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.text_files import STRAY_BYTE, normalise
from wheelsched.cron.importers import python_values as values
from wheelsched.cron.importers.python_expressions import STRAY, StaticExpressionEvaluator
from wheelsched.cron.importers.python_reader_state import Definition, ParsedPythonFunction, PythonVariableScope, own_nodes, source_of
from wheelsched.cron.importers.python_values import StaticDict, UnknownPythonValue


def parse_module(text: str, remedy: str) -> ast.Module:
    """Return the syntax tree of a module. Raise `InvalidRequest` if the text is not Python."""
    # A byte that is not UTF-8 is harmless in a comment. In a string it stays recognisable, as a private-use character.
    text = STRAY_BYTE.sub(STRAY, normalise(text))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return ast.parse(text)
    except SyntaxError as error:
        raise InvalidRequest(f"line {error.lineno or 1}: neither JSON nor Python ({error.msg}); {remedy}") from error
    except ValueError as error:  # Python 3.11.2 raises this for a null byte.
        raise InvalidRequest(f"line 1: neither JSON nor Python ({error}); {remedy}") from error
    except (RecursionError, MemoryError) as error:
        raise InvalidRequest(f"line 1: cannot parse the file as Python ({str(error) or 'it is nested too deeply'}); {remedy}") from error


class StaticModuleReader(StaticExpressionEvaluator):
    """Reads a Python module without running it: follows its statements in order and tracks the values of its variables."""

    def is_entry_point(self, function: ParsedPythonFunction) -> bool:
        """Return whether a function certainly runs, although the module does not call it."""
        return False

    def read(self, tree: ast.Module) -> None:
        """Follow the module's top-level statements.

        Then follow the bodies of the functions that the module defines but never calls, because other code may call them.
        """
        try:
            self._block(tree.body)
            for function in self.functions:
                if not function.was_read and self.is_entry_point(function):
                    self._run(function, {})
            for function in self.functions:
                if not function.was_read:
                    with self._branch(f"in {function!r}, which this file does not call"):
                        self._run(function, {})
        except RecursionError:
            raise InvalidRequest(f"line {self._line}: the code is nested too deeply to follow; import an export instead") from None

    # Statements

    def _block(self, body: Sequence[ast.stmt]) -> None:
        for number, statement in enumerate(body):
            self._line = statement.lineno
            self._spend(1)
            self._statement(statement)
            if isinstance(statement, ast.Return):
                return
            if self._calls and any(isinstance(node, ast.Return) for node in own_nodes([statement])):
                with self._branch(f"after the possible return in the statement on line {statement.lineno}"):
                    self._block(body[number + 1 :])
                return

    def _statement(self, node: ast.stmt) -> None:
        match node:
            case ast.Assign(targets=targets, value=expression):
                value = self._value(expression)
                for target in targets:
                    self._assign(target, value)
            case ast.AnnAssign(target=target, value=ast.expr() as expression):
                self._assign(target, self._value(expression))
            case ast.AugAssign():
                self._augment(node)
            case ast.Delete(targets=targets):
                for target in targets:
                    self._assign(target, None, delete=True)
            case ast.Expr(value=expression):
                self._value(expression)
            case ast.Return(value=ast.expr() as expression):
                value, scope = self._value(expression), self._scope
                is_certain = len(self._branches) == scope.branch_depth and scope.result is None
                scope.result = value if is_certain else self._unknown(expression, value, scope.result)
            case ast.Import() | ast.ImportFrom():
                self._import(node)
            case ast.Global(names=names) | ast.Nonlocal(names=names):
                self._scope.outer_names.update(names)
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                self._define_function(node)
            case ast.ClassDef():
                self._define_class(node)
            case ast.With(items=items, body=body):
                for item in items:
                    value = self._value(item.context_expr)
                    if item.optional_vars is not None:
                        self._assign(
                            item.optional_vars, value if isinstance(value, UnknownPythonValue) else self._unknown(item.context_expr, value)
                        )
                self._block(body)
            case ast.For():
                self._loop(node)
            case _:
                kind = {ast.Try: "in the try statement", ast.While: "in the loop"}.get(type(node), "under the condition")
                with self._branch(f"{kind} on line {node.lineno}"):
                    self._children(node)

    def _children(self, node: ast.AST) -> None:
        for child in ast.iter_child_nodes(node):
            if isinstance(child, ast.stmt):
                self._statement(child)
            elif isinstance(child, ast.expr):
                self._value(child)
            else:
                self._children(child)

    def _loop(self, node: ast.For) -> None:
        items = self._value(node.iter)
        if isinstance(items, StaticDict) and not items.gaps:
            items = tuple(items)
        has_exit = any(isinstance(one, ast.Break | ast.Continue | ast.Return) for one in own_nodes(node.body))
        if isinstance(items, list | tuple) and not has_exit and not any(isinstance(item, UnknownPythonValue) for item in items):
            for item in tuple(items):
                self._assign(node.target, item)
                self._block(node.body)
            self._block(node.orelse)
            return
        with self._branch(f"in the loop on line {node.lineno}, which cannot be followed"):
            self._assign(node.target, self._unknown(node.iter, items))
            self._block([*node.body, *node.orelse])

    def _augment(self, node: ast.AugAssign) -> None:
        old, operand = self._value(node.target), self._value(node.value)
        if isinstance(old, StaticDict) and isinstance(node.op, ast.BitOr):
            self.merge(old, operand, node.value)
        elif isinstance(old, list) and isinstance(node.op, ast.Add):
            self._extend(old, operand, node.value)
        else:
            result = values.combine(old, node.op, operand)
            if result is NotImplemented:
                self._invalidate(old, node.lineno, f"{source_of(node)} cannot be followed")
                result = UnknownPythonValue(node.lineno, f"{source_of(node)} cannot be followed", aliases=(old, operand))
            self._assign(node.target, result)

    def _import(self, node: ast.Import | ast.ImportFrom) -> None:
        for alias in node.names:
            if isinstance(node, ast.ImportFrom):
                module = "." * node.level + (node.module or "")
                name, dotted = alias.asname or alias.name, f"{module}.{alias.name}"
            else:
                module, name = alias.name, alias.asname or alias.name.partition(".")[0]
                dotted = module if alias.asname else name
            self.imports.add(module)
            if name == "*":
                self.star_imports.append(UnknownPythonValue(node.lineno, f"names are imported from {module}, which is not read"))
            else:
                self._bind(
                    name, UnknownPythonValue(node.lineno, f"{name} is imported from {module}, which is not read", dotted), node.lineno
                )

    def _define_function(self, node: Definition) -> None:
        positional = [*node.args.posonlyargs, *node.args.args]
        pairs = [
            *zip(positional[::-1], node.args.defaults[::-1], strict=False),
            *zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True),
        ]
        defaults = {parameter.arg: self._value(default) for parameter, default in pairs if default is not None}
        scope = self._scope.parent if self._scope.is_class and self._scope.parent else self._scope
        function = ParsedPythonFunction(node, scope, defaults, [self._value(decorator) for decorator in node.decorator_list])
        self.functions.append(function)
        self._bind(node.name, function, node.lineno)

    def _define_class(self, node: ast.ClassDef) -> None:
        names, outer = self.table(is_namespace=True), self._scope
        foreign = [decorator for decorator in node.decorator_list if "dataclass" not in source_of(decorator)]
        for base in reversed(node.bases):
            value = self._value(base)
            if isinstance(value, StaticDict):
                self.merge(names, value, base)
            elif source_of(base) != "object":
                foreign.append(base)
        self._scope = PythonVariableScope(names, outer, is_class=True)
        self._block(node.body)
        self._scope = outer
        for one in foreign:
            names.add_gap(UnknownPythonValue(node.lineno, f"the class {node.name} depends on {source_of(one)}, which is not read"))
        self._bind(node.name, names, node.lineno)

    def _run(self, function: ParsedPythonFunction, given: dict[str, Any]) -> Any:
        function.was_read = True
        outer, line = self._scope, function.node.lineno
        scope = self._scope = PythonVariableScope(self.table(is_namespace=True), function.scope, branch_depth=len(self._branches))
        for parameter in ast.iter_child_nodes(function.node.args):
            if isinstance(parameter, ast.arg):
                missing = UnknownPythonValue(line, f"the parameter {parameter.arg} of {function.node.name} is only known at run time")
                self._bind(parameter.arg, given.get(parameter.arg, missing), line)
        self._calls += 1
        self._block(function.node.body)
        self._calls -= 1
        self._scope = outer
        return scope.result
