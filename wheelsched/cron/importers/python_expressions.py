"""Evaluate expressions, calls and assignment targets for the Python reader, without running any code."""

from __future__ import annotations

import ast
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable
from typing import Any, Final

from wheelsched.cron.importers import python_values as values
from wheelsched.cron.importers.python_reader_state import (
    ParsedPythonFunction,
    PythonModuleReaderState,
    PythonVariableScope,
    own_nodes,
    source_of,
)
from wheelsched.cron.importers.python_values import SIZE_MAX, ParsedLibraryCall, StaticDict, UnknownPythonValue

# Stands for a byte of the source that is not UTF-8.
STRAY: Final = "\U0010fffd"
_EXPRESSION_DEPTH_MAX: Final = 50
_CALL_DEPTH_MAX: Final = 8
_INTEGER_BITS_MAX: Final = 10_000
_MUTATORS: Final = {"update", "pop", "popitem", "clear", "setdefault", "append", "extend", "insert", "remove", "sort", "reverse"}
# Functions that are known to leave their arguments alone.
_READ_ONLY: Final = re.compile(
    r"p?print|pformat|len|str|repr|bool|list|tuple|set|dict|sorted|enumerate|zip|isinstance|dumps?|format|join|get|deepcopy"
    r"|debug|info|warning|error|\w*(Operator|Sensor)|TaskGroup|task|task_group"
)


class StaticExpressionEvaluator(PythonModuleReaderState, ABC):
    """The part of `StaticModuleReader` that evaluates expressions. An expression that it cannot follow evaluates to an
    `UnknownPythonValue`.
    """

    def on_call(self, name: str, args: list[Any], keywords: StaticDict, node: ast.Call) -> Any:
        """Evaluate a call of a function or class that the module does not define. Subclasses override this to recognise their library.

        `name` is the dotted name of what is called, such as `celery.schedules.crontab`. Return the call's result, or `NotImplemented` for
        the default handling.
        """
        return NotImplemented

    def on_function_call(self, function: ParsedPythonFunction, line: int) -> Any:
        """Hook for a call of a decorated function that the module defines. Return its result, or `NotImplemented` if that is unknown."""
        return NotImplemented

    def on_member(self, owner: Any, key: str) -> Any:
        """Return the object on which to look up `key` when the module uses `owner.key` or `owner[key]`.

        By default this is `owner`. A subclass can override this to substitute another object.
        """
        return owner

    def on_load(self, owner: Any, key: str, value: Any, line: int) -> Any:
        """Hook that lets a subclass replace the `value` read from a variable, attribute or item. Return the value to use."""
        return value

    @abstractmethod
    def _run(self, function: ParsedPythonFunction, given: dict[str, Any]) -> Any:
        """Follow the body of a function without running it, and return the value it would return. `given` has the arguments by name."""

    # Assignments

    def _assign(self, target: ast.expr, value: Any, *, delete: bool = False) -> None:
        line = target.lineno
        match target:
            case ast.Name(id=name) if delete:
                self._remove(self._scope_of(name, self._scope).names, name, line)
            case ast.Name(id=name):
                self._bind(name, value, line)
            case ast.Starred(value=inner):
                self._assign(inner, self._unknown(target, value))
            case ast.Tuple(elts=targets) | ast.List(elts=targets):
                fits = isinstance(value, list | tuple) and len(value) == len(targets)
                for one, item in zip(targets, list(value) if fits else [self._unknown(target, value)] * len(targets), strict=True):
                    self._assign(one, item, delete=delete)
            case ast.Attribute() | ast.Subscript():
                owner, key = self._member(target)
                if isinstance(owner, StaticDict) and not delete:
                    self.put(owner, key, value, line)
                elif isinstance(owner, StaticDict) and isinstance(key, str):
                    self._remove(owner, key, line)
                else:
                    if isinstance(owner, UnknownPythonValue) and isinstance(key, str):
                        owner.assigned[key] = line
                    self._invalidate(owner, line, f"the change to {source_of(target)} cannot be followed")

    def _extend(self, items: list[Any], more: Any, node: ast.expr) -> None:
        if self.condition:
            items.append(UnknownPythonValue(node.lineno, f"a list is changed {self.condition}", aliases=(more,)))
        else:
            more = more if isinstance(more, list | tuple) else [self._unknown(node, more)]
            self._spend(len(more))
            items.extend(more)

    # Expressions

    def _value(self, node: ast.expr) -> Any:
        self._spend(1)
        if self._depth >= _EXPRESSION_DEPTH_MAX:
            return UnknownPythonValue(node.lineno, "an expression is nested too deeply")
        self._depth += 1
        value = self._evaluate(node)
        self._depth -= 1
        return self._unknown(node) if value is NotImplemented else value

    def _evaluate(self, node: ast.expr) -> Any:
        match node:
            case ast.Constant(value=str(text)):
                return UnknownPythonValue(node.lineno, "a string has a byte that is not UTF-8") if STRAY in text else text
            case ast.Constant(value=int(number)):
                return (
                    number if number.bit_length() <= _INTEGER_BITS_MAX else UnknownPythonValue(node.lineno, "a number has too many digits")
                )
            case ast.Constant(value=None | float()):
                return node.value
            case ast.Name(id=name):
                names = self._scope_of(name, self._scope).names
                value = names[name] if name in names else UnknownPythonValue(node.lineno, f"{name} is not defined in this file", name)
                return self.on_load(names, name, value, node.lineno)
            case ast.List(elts=elements):
                return self._items(elements)
            case ast.Tuple(elts=elements):
                return tuple(self._items(elements))
            case ast.Set(elts=elements):
                items = self._items(elements)
                return frozenset(items) if all(isinstance(item, int) for item in items) else NotImplemented
            case ast.Dict(keys=keys, values=members):
                table = self.table()
                for key, member in zip(keys, members, strict=True):
                    if key is None:
                        self.merge(table, self._value(member), member)
                    else:
                        self.put(table, self._value(key), self._value(member), key.lineno)
                return table
            case ast.JoinedStr(values=parts):
                texts = [self._value(part) for part in parts]
                return (
                    "".join(texts) if all(isinstance(text, str) for text in texts) and sum(map(len, texts)) <= SIZE_MAX else NotImplemented
                )
            case ast.FormattedValue(value=inner, conversion=-1, format_spec=None):
                value = self._value(inner)
                return str(value) if isinstance(value, str | int | float) else NotImplemented
            case ast.UnaryOp(op=ast.USub(), operand=operand):
                value = self._value(operand)
                return -value if isinstance(value, int | float) else NotImplemented
            case ast.BinOp():
                return self._binary(node)
            case ast.NamedExpr(target=target, value=inner):
                value = self._value(inner)
                self._assign(target, value)
                return value
            case ast.Attribute() | ast.Subscript():
                return self._load(node, *self._member(node))
            case ast.Call():
                return self._call(node)
        return self._opaque(node)

    def _opaque(self, node: ast.expr) -> UnknownPythonValue:
        """Return an `UnknownPythonValue` for an expression that the reader cannot evaluate, such as a comprehension.

        Its subexpressions are still visited, because they may have side effects.
        """
        outer = self._scope
        self._scope = PythonVariableScope(self.table(is_namespace=True), outer)
        with self._branch(f"in the expression on line {node.lineno}, which cannot be followed"):
            for loop in getattr(node, "generators", ()):
                self._assign(loop.target, self._unknown(loop.iter, self._value(loop.iter)))
                self._items(loop.ifs)
            parts = [self._value(child) for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]
        self._scope = outer
        return self._unknown(node, *parts)

    def _binary(self, node: ast.BinOp) -> Any:
        left, right = self._value(node.left), self._value(node.right)
        if isinstance(node.op, ast.BitOr) and (isinstance(left, StaticDict) or isinstance(right, StaticDict)):
            table = self.table()
            self.merge(table, left, node.left)
            self.merge(table, right, node.right)
            return table
        if (
            isinstance(node.op, ast.BitOr | ast.BitAnd)
            and isinstance(left, ParsedLibraryCall)
            and isinstance(right, ParsedLibraryCall)
            and left.name == right.name
        ):
            return ParsedLibraryCall(left.name, (left, right), self.table(), node.lineno)
        result = values.combine(left, node.op, right)
        self._spend(len(result) if isinstance(result, list | tuple) else 0)
        return result

    def _items(self, elements: Iterable[ast.expr]) -> list[Any]:
        items: list[Any] = []
        for element in elements:
            if isinstance(element, ast.Starred):
                more = self._value(element.value)
                items += more if isinstance(more, list | tuple) else [self._unknown(element, more)]
                self._spend(len(items))
            else:
                items.append(self._value(element))
        return items

    def _member(self, node: ast.Attribute | ast.Subscript) -> tuple[Any, Any]:
        owner = self._value(node.value)
        key = node.attr if isinstance(node, ast.Attribute) else self._value(node.slice)
        return (self.on_member(owner, key) if isinstance(key, str) else owner), key

    def _load(self, node: ast.Attribute | ast.Subscript, owner: Any, key: Any) -> Any:
        value: Any
        if isinstance(owner, StaticDict) and isinstance(key, str):
            value = owner.read(key, NotImplemented)
            if isinstance(value, UnknownPythonValue) and value is not owner.get(key):
                value = UnknownPythonValue(value.line, value.why, aliases=(owner.get(key),))
        elif isinstance(owner, list | tuple) and isinstance(key, int) and not any(isinstance(item, UnknownPythonValue) for item in owner):
            value = owner[key] if -len(owner) <= key < len(owner) else NotImplemented
        elif isinstance(owner, UnknownPythonValue) and owner.name and isinstance(node, ast.Attribute):
            value = values.attribute_of_library(f"{owner.name}.{key}")
            if value is NotImplemented:
                value = UnknownPythonValue(node.lineno, self._unknown(node).why, f"{owner.name}.{key}")
        else:
            value = self._unknown(node, owner)
        value = self._unknown(node) if value is NotImplemented else value
        return self.on_load(owner, key, value, node.lineno) if isinstance(key, str) else value

    # Calls

    def _call(self, node: ast.Call) -> Any:
        owner, method = self._member(node.func) if isinstance(node.func, ast.Attribute) else (None, "")
        callee = self._load(node.func, owner, method) if isinstance(node.func, ast.Attribute) else self._value(node.func)
        args, keywords = self._items(node.args), self.table()
        for word in node.keywords:
            if word.arg is None:
                self.merge(keywords, self._value(word.value), word.value)
            else:
                self.put(keywords, word.arg, self._value(word.value), word.lineno)
        name = callee.name if isinstance(callee, UnknownPythonValue) and callee.name else f".{method}"
        if isinstance(callee, ParsedPythonFunction):
            result = self._call_function(callee, args, keywords, node)
        elif isinstance(callee, StaticDict):
            if args or keywords or callee.gaps or callee.keys() & {"__init__", "__post_init__", "__new__"}:
                result = self.on_call(f".{source_of(node.func)}", args, keywords, node)
            else:
                # An instance without a constructor has the attributes of its class.
                result = self.table(is_namespace=True)
                self.merge(result, callee, node)
        else:
            result = self.on_call(name, args, keywords, node)
            if result is NotImplemented:
                result = self._call_method(owner, method, args, keywords, node)
            if result is NotImplemented:
                result = self._call_builtin(name, args, keywords, node)
        if result is not NotImplemented:
            return result
        if method in _MUTATORS or method.startswith("__"):
            self._invalidate(owner, node.lineno, f"{source_of(node)} cannot be followed")
        elif not _READ_ONLY.fullmatch(name.rpartition(".")[2]):
            self._invalidate((*args, *keywords.values()), node.lineno, f"{source_of(node)} may change its arguments")
        return self._unknown(node, None if isinstance(owner, StaticDict) and owner.is_namespace else owner, *args)

    def _call_builtin(self, name: str, args: list[Any], keywords: StaticDict, node: ast.Call) -> Any:
        match name.rpartition(".")[2], args:
            case "dict" | "OrderedDict", [] | [_]:
                return self._updated(self.table(), args, keywords, node)
            case "globals", []:
                return self.module
            case "locals" | "vars", []:
                return self._scope.names
            case "setattr", [owner, str(key), value] if isinstance(owner := self.on_member(owner, key), StaticDict):
                self.put(owner, key, value, node.lineno)
                return None
            case "copy", [StaticDict() as table]:
                return self._updated(self.table(), [table], keywords, node)
            case "deepcopy", [value]:
                return self._deep_copy(value, node)
            case "exec", _ if name == "exec":
                self._scope.names.add_gap(self._unknown(node))
        result = NotImplemented if keywords.gaps else values.call_library(name, args, keywords)
        self._spend(len(result) if isinstance(result, list | tuple) else 0)
        return result

    def _deep_copy(self, value: Any, node: ast.Call) -> Any:
        self._spend(1)
        if isinstance(value, StaticDict):
            copy = self._updated(self.table(), [value], self.table(), node)
            copy.update({key: self._deep_copy(item, node) for key, item in value.items()})
            return copy
        return type(value)(self._deep_copy(item, node) for item in value) if isinstance(value, list | tuple) else value

    def _updated(self, table: StaticDict, args: list[Any], keywords: StaticDict, node: ast.Call) -> StaticDict:
        for other in args:
            self.merge(table, other, node.args[0] if node.args else node)
        self.merge(table, keywords, node)
        return table

    def _call_method(self, owner: Any, method: str, args: list[Any], keywords: StaticDict, node: ast.Call) -> Any:
        line = node.lineno
        match owner, method, args:
            case StaticDict(), "update", _:
                self._updated(owner, args, keywords, node)
            case StaticDict(), "copy", []:
                return self._updated(self.table(), [owner], keywords, node)
            case StaticDict(), "get" | "pop" | "setdefault", [str(key), *rest]:
                holder = self.on_member(owner, key)
                value = holder.read(key, rest[0] if rest else None)
                if method == "pop":
                    self._remove(holder, key, line)
                elif method == "setdefault" and key not in holder:
                    self.put(holder, key, value, line)
                elif method == "get" and holder.is_namespace and key not in holder:
                    return NotImplemented
                return (
                    UnknownPythonValue(value.line, value.why, aliases=(value, holder.get(key)))
                    if isinstance(value, UnknownPythonValue)
                    else value
                )
            case StaticDict(), "clear", [] if not owner.gaps:
                for key in list(owner):
                    self._remove(owner, key, line)
            case StaticDict(), "items" | "keys" | "values", [] if not owner.gaps:
                self._spend(len(owner))
                return tuple(getattr(owner, method)())
            case list(), "append", [item]:
                self._extend(owner, [item], node)
            case list(), "extend", [items]:
                self._extend(owner, items, node)
            case _:
                return NotImplemented if keywords.gaps else values.call_method(owner, method, args, keywords)
        return None

    def _call_function(self, function: ParsedPythonFunction, args: list[Any], keywords: StaticDict, node: ast.Call) -> Any:
        if function.decorators:
            return self.on_function_call(function, node.lineno)
        parameters = function.node.args
        positional = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)]
        is_lazy = isinstance(function.node, ast.AsyncFunctionDef) or any(
            isinstance(one, ast.Yield | ast.YieldFrom) for one in own_nodes(function.node.body)
        )
        is_method = isinstance(node.func, ast.Attribute)
        is_unpacked = keywords.gaps or any(isinstance(argument, ast.Starred) for argument in node.args)
        if is_lazy or is_method or is_unpacked or self._calls >= _CALL_DEPTH_MAX:
            return NotImplemented
        given = function.defaults | dict(zip(positional, args, strict=False))
        extra, named = self.table(), {*positional, *(parameter.arg for parameter in parameters.kwonlyargs)}
        for key, value in keywords.items():
            if key in named:
                given[key] = value
            else:
                self.put(extra, key, value, keywords.lines[key])
        if parameters.vararg:
            given[parameters.vararg.arg] = tuple(args[len(positional) :])
        if parameters.kwarg:
            given[parameters.kwarg.arg] = extra
        return self._run(function, given)
