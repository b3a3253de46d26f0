"""Read a Python module in order without running it, for the importers of Celery and Airflow.

The reader walks the syntax tree and tracks values: assignments, changes to dicts, loops over known lists, and calls of the module's own
functions. Whatever it cannot follow becomes an `Unknown` with a line, so an importer finds either a certain value or the reason why
there is none. Conditions are never evaluated. Every branch is read, and what it changed is unknown afterwards.

An importer subclasses `ModuleReader` and overrides the `on_*` methods to recognise its own library.
"""

from __future__ import annotations

import ast
import re
import warnings
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Final

from wheelsched.core.errors import InvalidRequest
from wheelsched.core.userfiles import STRAY_BYTE, normalise
from wheelsched.cron.importers import python_values as values
from wheelsched.cron.importers.python_values import SIZE_MAX, DictValue, LibraryCall, Unknown

_STEPS_MAX: Final = 1_000_000
_EXPRESSION_DEPTH_MAX: Final = 50
_CALL_DEPTH_MAX: Final = 8
_INTEGER_BITS_MAX: Final = 10_000
_STRAY: Final = "\U0010fffd"
_MUTATORS: Final = {"update", "pop", "popitem", "clear", "setdefault", "append", "extend", "insert", "remove", "sort", "reverse"}
# Functions that are known to leave their arguments alone.
_READ_ONLY: Final = re.compile(
    r"p?print|pformat|len|str|repr|bool|list|tuple|set|dict|sorted|enumerate|zip|isinstance|dumps?|format|join|get|deepcopy"
    r"|debug|info|warning|error|\w*(Operator|Sensor)|TaskGroup|task|task_group"
)
_Definition = ast.FunctionDef | ast.AsyncFunctionDef


def parse_module(text: str, remedy: str) -> ast.Module:
    """Return the syntax tree of a module. Raise `InvalidRequest` if the text is not Python."""
    # A byte that is not UTF-8 is harmless in a comment. In a string it stays recognisable, as a private-use character.
    text = STRAY_BYTE.sub(_STRAY, normalise(text))
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            return ast.parse(text)
    except SyntaxError as error:
        raise InvalidRequest(f"line {error.lineno or 1}: neither JSON nor Python ({error.msg}); {remedy}") from error
    except (ValueError, RecursionError, MemoryError) as error:
        raise InvalidRequest(f"line 1: cannot parse the file as Python ({str(error) or 'it is nested too deeply'}); {remedy}") from error


def source_of(node: ast.AST) -> str:
    """Return the start of an expression, for a message."""
    try:
        text = ast.unparse(node)
    except (RecursionError, ValueError):
        return "a very large expression"
    return text if len(text) <= 60 else f"{text[:60]}..."


@dataclass(eq=False)
class _Scope:
    names: DictValue
    parent: _Scope | None = None
    outer_names: set[str] = field(default_factory=set)  # declared `global` or `nonlocal`
    is_class: bool = False
    branch_depth: int = 0
    result: Any = None


@dataclass(eq=False, repr=False)
class Function:
    """A function that the module defines. `defaults` and `decorators` are values."""

    node: _Definition
    scope: _Scope
    defaults: dict[str, Any]
    decorators: list[Any]
    was_read: bool = False

    def __repr__(self) -> str:
        return f"the function {self.node.name}"


@dataclass
class _Branch:
    """Code that may or may not run. `writes` are the keys that it changed in tables older than `serial`."""

    where: str
    serial: int
    writes: list[tuple[DictValue, str, int, Any]] = field(default_factory=list)


class ModuleReader:
    """Track the values of one module. `imports` has the modules that it imports, and `star_imports` those imported with `*`."""

    def __init__(self) -> None:
        self._serial = self._steps = self._depth = self._calls = 0
        self._branches: list[_Branch] = []
        self.functions: list[Function] = []
        self.imports: set[str] = set()
        self.star_imports: list[Unknown] = []
        self.module = self.table(is_namespace=True)
        self._scope = _Scope(self.module)
        self._line = 1

    def on_call(self, name: str, args: list[Any], keywords: DictValue, node: ast.Call) -> Any:
        """Return the result of calling something that the module does not define, or `NotImplemented`. `name` is dotted."""
        return NotImplemented

    def on_function_call(self, function: Function, line: int) -> Any:
        """Return the result of calling a decorated function of the module, or `NotImplemented`."""
        return NotImplemented

    def on_member(self, owner: Any, key: str) -> Any:
        """Return the object that holds an attribute or item, which is usually `owner`."""
        return owner

    def on_load(self, owner: Any, key: str, value: Any, line: int) -> Any:
        """Return the value of a name, attribute or item that is read, which is usually `value`."""
        return value

    def is_entry_point(self, function: Function) -> bool:
        """Return whether a function certainly runs, although the module does not call it."""
        return False

    @property
    def condition(self) -> str | None:
        """Why the current statement may not run, as in "under the condition on line 3", or None if it certainly runs."""
        return self._branches[0].where if self._branches else None

    def read(self, tree: ast.Module) -> None:
        """Read the module, and then the functions that it does not call, because other code may call them."""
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

    # Tables

    def table(self, *, is_namespace: bool = False) -> DictValue:
        self._serial += 1
        return DictValue(self._serial, is_namespace=is_namespace)

    def put(self, table: DictValue, key: Any, value: Any, line: int) -> None:
        if not isinstance(key, str):
            table.add_gap(key if isinstance(key, Unknown) else Unknown(line, "a key is not a string, as JSON requires"))
            return
        self._record(table, key, line)
        table[key], table.lines[key] = value, line
        table.stale.pop(key, None)

    def merge(self, table: DictValue, other: Any, node: ast.expr) -> None:
        """Do what `table.update(other)` does."""
        if not isinstance(other, DictValue):
            table.add_gap(other if isinstance(other, Unknown) and not other.name else self._unknown(node, other))
        elif other is not table:
            self._spend(len(other))
            for gap in other.gaps:
                table.add_gap(gap)
            for key, value in other.items():
                self.put(table, key, value, other.lines[key])
            table.stale.update(other.stale)

    def _remove(self, table: DictValue, key: str, line: int) -> None:
        if key in table:
            self._record(table, key, line)
            del table[key]

    def _record(self, table: DictValue, key: str, line: int) -> None:
        if self._branches and table.serial <= self._branches[-1].serial:
            self._branches[-1].writes.append((table, key, line, table.get(key)))

    def _invalidate(self, value: Any, line: int, why: str) -> None:
        """Forget the contents of a value that a statement may have changed in any way."""
        change, pending, seen = Unknown(line, why), [value], set()
        for one in pending:
            if id(one) in seen:
                continue
            seen.add(id(one))
            self._spend(1)
            if isinstance(one, Unknown):
                pending += one.aliases
            elif isinstance(one, DictValue):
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
        branch = _Branch(where, self._serial)
        self._branches.append(branch)
        yield
        self._branches.pop()
        for table, key, line, before in branch.writes:
            after = table.get(key)
            # Alternative imports of one name, as in `try: ... except ImportError: ...`, keep the name.
            if not (isinstance(after, Unknown) and after.name and (before is None or (isinstance(before, Unknown) and before.name))):
                self.put(table, key, Unknown(line, f"{key!r} is changed {where}", aliases=(before, after)), line)

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > _STEPS_MAX:
            raise InvalidRequest(f"line {self._line}: following the code takes more than {_STEPS_MAX:,} steps; import an export instead")

    # Statements

    def _block(self, body: Sequence[ast.stmt]) -> None:
        for number, statement in enumerate(body):
            self._line = statement.lineno
            self._spend(1)
            self._statement(statement)
            if isinstance(statement, ast.Return):
                return
            if self._calls and any(isinstance(node, ast.Return) for node in _own_nodes([statement])):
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
                        self._assign(item.optional_vars, value if isinstance(value, Unknown) else self._unknown(item.context_expr, value))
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
        if isinstance(items, DictValue) and not items.gaps:
            items = tuple(items)
        has_exit = any(isinstance(one, ast.Break | ast.Continue | ast.Return) for one in _own_nodes(node.body))
        if isinstance(items, list | tuple) and not has_exit and not any(isinstance(item, Unknown) for item in items):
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
        if isinstance(old, DictValue) and isinstance(node.op, ast.BitOr):
            self.merge(old, operand, node.value)
        elif isinstance(old, list) and isinstance(node.op, ast.Add):
            self._extend(old, operand, node.value)
        else:
            result = values.combine(old, node.op, operand)
            if result is NotImplemented:
                self._invalidate(old, node.lineno, f"{source_of(node)} cannot be followed")
                result = Unknown(node.lineno, f"{source_of(node)} cannot be followed", aliases=(old, operand))
            self._assign(node.target, result)

    def _extend(self, items: list[Any], more: Any, node: ast.expr) -> None:
        if self.condition:
            items.append(Unknown(node.lineno, f"a list is changed {self.condition}", aliases=(more,)))
        else:
            more = more if isinstance(more, list | tuple) else [self._unknown(node, more)]
            self._spend(len(more))
            items.extend(more)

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
                self.star_imports.append(Unknown(node.lineno, f"names are imported from {module}, which is not read"))
            else:
                self._bind(name, Unknown(node.lineno, f"{name} is imported from {module}, which is not read", dotted), node.lineno)

    def _define_function(self, node: _Definition) -> None:
        positional = [*node.args.posonlyargs, *node.args.args]
        pairs = [
            *zip(positional[::-1], node.args.defaults[::-1], strict=False),
            *zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True),
        ]
        defaults = {parameter.arg: self._value(default) for parameter, default in pairs if default is not None}
        scope = self._scope.parent if self._scope.is_class and self._scope.parent else self._scope
        function = Function(node, scope, defaults, [self._value(decorator) for decorator in node.decorator_list])
        self.functions.append(function)
        self._bind(node.name, function, node.lineno)

    def _define_class(self, node: ast.ClassDef) -> None:
        names, outer = self.table(is_namespace=True), self._scope
        foreign = [decorator for decorator in node.decorator_list if "dataclass" not in source_of(decorator)]
        for base in reversed(node.bases):
            value = self._value(base)
            if isinstance(value, DictValue):
                self.merge(names, value, base)
            elif source_of(base) != "object":
                foreign.append(base)
        self._scope = _Scope(names, outer, is_class=True)
        self._block(node.body)
        self._scope = outer
        for one in foreign:
            names.add_gap(Unknown(node.lineno, f"the class {node.name} depends on {source_of(one)}, which is not read"))
        self._bind(node.name, names, node.lineno)

    def _scope_of(self, name: str, scope: _Scope) -> _Scope:
        while name not in scope.names and scope.parent is not None:
            scope = scope.parent
        return scope

    def _bind(self, name: str, value: Any, line: int) -> None:
        scope = self._scope_of(name, self._scope) if name in self._scope.outer_names else self._scope
        self.put(scope.names, name, value, line)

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
                if isinstance(owner, DictValue) and not delete:
                    self.put(owner, key, value, line)
                elif isinstance(owner, DictValue) and isinstance(key, str):
                    self._remove(owner, key, line)
                else:
                    if isinstance(owner, Unknown) and isinstance(key, str):
                        owner.assigned[key] = line
                    self._invalidate(owner, line, f"the change to {source_of(target)} cannot be followed")

    # Expressions

    def _unknown(self, node: ast.expr, *parts: Any) -> Unknown:
        return Unknown(node.lineno, f"{source_of(node)} is only known at run time", aliases=parts)

    def _value(self, node: ast.expr) -> Any:
        self._spend(1)
        if self._depth >= _EXPRESSION_DEPTH_MAX:
            return Unknown(node.lineno, "an expression is nested too deeply")
        self._depth += 1
        value = self._evaluate(node)
        self._depth -= 1
        return self._unknown(node) if value is NotImplemented else value

    def _evaluate(self, node: ast.expr) -> Any:
        match node:
            case ast.Constant(value=str(text)):
                return Unknown(node.lineno, "a string has a byte that is not UTF-8") if _STRAY in text else text
            case ast.Constant(value=int(number)):
                return number if number.bit_length() <= _INTEGER_BITS_MAX else Unknown(node.lineno, "a number has too many digits")
            case ast.Constant(value=None | float()):
                return node.value
            case ast.Name(id=name):
                names = self._scope_of(name, self._scope).names
                value = names[name] if name in names else Unknown(node.lineno, f"{name} is not defined in this file", name)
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

    def _opaque(self, node: ast.expr) -> Unknown:
        """Read the parts of an expression that is not followed, because they may change something."""
        outer = self._scope
        self._scope = _Scope(self.table(is_namespace=True), outer)
        with self._branch(f"in the expression on line {node.lineno}, which cannot be followed"):
            for loop in getattr(node, "generators", ()):
                self._assign(loop.target, self._unknown(loop.iter, self._value(loop.iter)))
                self._items(loop.ifs)
            parts = [self._value(child) for child in ast.iter_child_nodes(node) if isinstance(child, ast.expr)]
        self._scope = outer
        return self._unknown(node, *parts)

    def _binary(self, node: ast.BinOp) -> Any:
        left, right = self._value(node.left), self._value(node.right)
        if isinstance(node.op, ast.BitOr) and (isinstance(left, DictValue) or isinstance(right, DictValue)):
            table = self.table()
            self.merge(table, left, node.left)
            self.merge(table, right, node.right)
            return table
        if (
            isinstance(node.op, ast.BitOr | ast.BitAnd)
            and isinstance(left, LibraryCall)
            and isinstance(right, LibraryCall)
            and left.name == right.name
        ):
            return LibraryCall(left.name, (left, right), self.table(), node.lineno)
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
        if isinstance(owner, DictValue) and isinstance(key, str):
            value = owner.read(key, NotImplemented)
            if isinstance(value, Unknown) and value is not owner.get(key):
                value = Unknown(value.line, value.why, aliases=(owner.get(key),))
        elif isinstance(owner, list | tuple) and isinstance(key, int) and not any(isinstance(item, Unknown) for item in owner):
            value = owner[key] if -len(owner) <= key < len(owner) else NotImplemented
        elif isinstance(owner, Unknown) and owner.name and isinstance(node, ast.Attribute):
            value = values.attribute_of_library(f"{owner.name}.{key}")
            if value is NotImplemented:
                value = Unknown(node.lineno, self._unknown(node).why, f"{owner.name}.{key}")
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
        name = callee.name if isinstance(callee, Unknown) and callee.name else f".{method}"
        if isinstance(callee, Function):
            result = self._call_function(callee, args, keywords, node)
        elif isinstance(callee, DictValue):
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
        return self._unknown(node, None if isinstance(owner, DictValue) and owner.is_namespace else owner, *args)

    def _call_builtin(self, name: str, args: list[Any], keywords: DictValue, node: ast.Call) -> Any:
        match name.rpartition(".")[2], args:
            case "dict" | "OrderedDict", [] | [_]:
                return self._updated(self.table(), args, keywords, node)
            case "globals", []:
                return self.module
            case "locals" | "vars", []:
                return self._scope.names
            case "setattr", [owner, str(key), value] if isinstance(owner := self.on_member(owner, key), DictValue):
                self.put(owner, key, value, node.lineno)
                return None
            case "copy", [DictValue() as table]:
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
        if isinstance(value, DictValue):
            copy = self._updated(self.table(), [value], self.table(), node)
            copy.update({key: self._deep_copy(item, node) for key, item in value.items()})
            return copy
        return type(value)(self._deep_copy(item, node) for item in value) if isinstance(value, list | tuple) else value

    def _updated(self, table: DictValue, args: list[Any], keywords: DictValue, node: ast.Call) -> DictValue:
        for other in args:
            self.merge(table, other, node.args[0] if node.args else node)
        self.merge(table, keywords, node)
        return table

    def _call_method(self, owner: Any, method: str, args: list[Any], keywords: DictValue, node: ast.Call) -> Any:
        line = node.lineno
        match owner, method, args:
            case DictValue(), "update", _:
                self._updated(owner, args, keywords, node)
            case DictValue(), "copy", []:
                return self._updated(self.table(), [owner], keywords, node)
            case DictValue(), "get" | "pop" | "setdefault", [str(key), *rest]:
                holder = self.on_member(owner, key)
                value = holder.read(key, rest[0] if rest else None)
                if method == "pop":
                    self._remove(holder, key, line)
                elif method == "setdefault" and key not in holder:
                    self.put(holder, key, value, line)
                elif method == "get" and holder.is_namespace and key not in holder:
                    return NotImplemented
                return Unknown(value.line, value.why, aliases=(value, holder.get(key))) if isinstance(value, Unknown) else value
            case DictValue(), "clear", [] if not owner.gaps:
                for key in list(owner):
                    self._remove(owner, key, line)
            case DictValue(), "items" | "keys" | "values", [] if not owner.gaps:
                self._spend(len(owner))
                return tuple(getattr(owner, method)())
            case list(), "append", [item]:
                self._extend(owner, [item], node)
            case list(), "extend", [items]:
                self._extend(owner, items, node)
            case _:
                return NotImplemented if keywords.gaps else values.call_method(owner, method, args, keywords)
        return None

    def _call_function(self, function: Function, args: list[Any], keywords: DictValue, node: ast.Call) -> Any:
        if function.decorators:
            return self.on_function_call(function, node.lineno)
        parameters = function.node.args
        positional = [parameter.arg for parameter in (*parameters.posonlyargs, *parameters.args)]
        is_lazy = isinstance(function.node, ast.AsyncFunctionDef) or any(
            isinstance(one, ast.Yield | ast.YieldFrom) for one in _own_nodes(function.node.body)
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

    def _run(self, function: Function, given: dict[str, Any]) -> Any:
        function.was_read = True
        outer, line = self._scope, function.node.lineno
        scope = self._scope = _Scope(self.table(is_namespace=True), function.scope, branch_depth=len(self._branches))
        for parameter in ast.iter_child_nodes(function.node.args):
            if isinstance(parameter, ast.arg):
                missing = Unknown(line, f"the parameter {parameter.arg} of {function.node.name} is only known at run time")
                self._bind(parameter.arg, given.get(parameter.arg, missing), line)
        self._calls += 1
        self._block(function.node.body)
        self._calls -= 1
        self._scope = outer
        return scope.result


def _own_nodes(statements: Iterable[ast.stmt]) -> Iterator[ast.AST]:
    """Yield the nodes of some statements, except those inside the functions and classes that they define."""
    pending: list[ast.AST] = list(statements)
    for node in pending:
        yield node
        if not isinstance(node, _Definition | ast.ClassDef | ast.Lambda):
            pending += ast.iter_child_nodes(node)
