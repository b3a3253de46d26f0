"""The values that `python_reader.py` finds in a Python module, and the pure operations on them.

A value is a scalar, a list, a tuple, a frozenset of integers, a `timedelta`, or one of the classes here.
"""

from __future__ import annotations

import ast
import operator
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import Any, Final

from wheelsched.cron.importers.plan import ImportEntryRejected

SIZE_MAX: Final = 100_000  # characters of a computed string, items of a computed list, and values in one entry
_NUMBER_MAX: Final = 10**100
_ARITHMETIC: Final[dict[type[ast.operator], Callable[[Any, Any], Any]]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
}
_STRING_METHODS: Final = {"lower", "upper", "strip", "split"}
_ZONE_FACTORIES: Final = {"timezone", "Timezone", "ZoneInfo", "gettz"}
_DAYS_BACK: Final = {"now", "utcnow", "today", "yesterday", "days_ago"}


@dataclass(eq=False, repr=False)
class UnknownPythonValue:
    """A placeholder for a Python value that cannot be determined without running the module.

    `why` gives the reason, and `line` is the line that it refers to.
    `name` is the dotted name, if the value is something imported or undefined.
    `aliases` are known dicts and lists that this value may be identical to or nested in. Code that changes this value may change them too.
    `assigned` maps each attribute that the module sets on the value to the line that does so.
    """

    line: int
    why: str
    name: str = ""
    aliases: Sequence[Any] = ()
    assigned: dict[str, int] = field(default_factory=dict)

    def __repr__(self) -> str:
        return "<unknown>"


class StaticDict(dict[str, Any]):
    """A dict, or the variables of a module, class or function, as far as they are known without running the code.

    `lines` has the line that set each key.
    `gaps` lists the statements that could not be followed and may have set any key, such as `update(load())`.
    `stale` has the keys that were set before such a statement, and so may have been overwritten. It maps each key to that statement.
    """

    def __init__(self, serial: int = 0, *, is_namespace: bool = False) -> None:
        super().__init__()
        self.serial = serial
        self.is_namespace = is_namespace
        self.lines: dict[str, int] = {}
        self.gaps: list[UnknownPythonValue] = []
        self.stale: dict[str, UnknownPythonValue] = {}

    def add_gap(self, gap: UnknownPythonValue) -> None:
        if not any((gap.line, gap.why) == (other.line, other.why) for other in self.gaps):
            self.gaps.append(gap)
        self.stale.update(dict.fromkeys(self, gap))

    def read(self, key: str, default: Any = None) -> Any:
        """Return the value of a key, or `default`. Return an `UnknownPythonValue` if a statement that could not be followed may have set
        the key.
        """
        if key in self:
            return self.stale.get(key, self[key])
        return self.gaps[-1] if self.gaps else default


@dataclass(frozen=True, eq=False, repr=False)
class ParsedLibraryCall:
    """A call of a library's function, such as `crontab(...)`, that an importer interprets itself."""

    name: str
    args: Sequence[Any]
    keywords: StaticDict
    line: int

    def __repr__(self) -> str:
        return f"{self.name}(...)"

    def bound(self, *parameters: str) -> dict[str, Any]:
        """Return the arguments by name, given the names of the positional parameters."""
        if len(self.args) > len(parameters) or self.keywords.keys() & parameters[: len(self.args)]:
            raise ImportEntryRejected(f"the positional arguments of {self!r} are not understood", "pass them by name")
        return dict(zip(parameters, self.args, strict=False)) | self.keywords


@dataclass(frozen=True, slots=True)
class ParsedTimeZone:
    """A time zone object, known only by its name."""

    name: str


@dataclass(frozen=True, slots=True)
class PythonSourceDatetime:
    """A `datetime` found in the module, as a local time and the name of its zone.

    `local` is None if the time depends on when the module runs, as `days_ago(2)` does. Such a time is never in the future.
    """

    local: datetime | None
    zone: str | None


def contents(value: Any) -> Iterator[Any]:
    """Yield a value and everything nested in it.

    Raise `ImportEntryRejected` if there are more than `SIZE_MAX` values. This also prevents an endless loop if the value contains itself.
    """
    pending = [value]
    for one in pending:
        yield one
        if isinstance(one, StaticDict):
            pending += [*one.gaps, *one.values()]
        elif isinstance(one, list | tuple):
            pending += one
        elif isinstance(one, ParsedLibraryCall):
            pending += [*one.args, one.keywords]
        if len(pending) > SIZE_MAX:
            raise ImportEntryRejected(f"it holds more than {SIZE_MAX:,} values, or contains itself", "pass a reference instead")


def first_unknown(value: Any) -> UnknownPythonValue | None:
    return next((one for one in contents(value) if isinstance(one, UnknownPythonValue)), None)


def combine(left: Any, op: ast.operator, right: Any) -> Any:
    """Evaluate `left op right`, such as a sum of `timedelta`s. Return `NotImplemented` if that is unsupported, fails or is too large."""
    match left, op, right:
        case (str(), ast.Add(), str()) | (list(), ast.Add(), list()) | (tuple(), ast.Add(), tuple()):
            return left + right if len(left) + len(right) <= SIZE_MAX else NotImplemented
        case PythonSourceDatetime(local=None), ast.Sub(), timedelta() if right >= timedelta(0):
            return left
        case PythonSourceDatetime(local=datetime() as local), ast.Add() | ast.Sub(), timedelta():
            moved = combine(local, op, right)
            return moved if moved is NotImplemented else replace(left, local=moved)
        case int() | float() | timedelta() | datetime(), _, int() | float() | timedelta() if type(op) in _ARITHMETIC:
            try:
                result = _ARITHMETIC[type(op)](left, right)
            except (ArithmeticError, TypeError, ValueError):
                return NotImplemented
            return NotImplemented if isinstance(result, int | float) and not abs(result) < _NUMBER_MAX else result
    return NotImplemented


def attribute_of_library(name: str) -> Any:
    """Return the UTC zone for a library constant such as `datetime.UTC` or `pytz.utc`, and `NotImplemented` for any other name."""
    return ParsedTimeZone("UTC") if name.endswith((".utc", ".UTC")) else NotImplemented


def call_library(name: str, args: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
    """Evaluate a call of a known pure function, such as `datetime.timedelta` or `range`. Return `NotImplemented` for any other."""
    try:
        return _call_library(name, list(args), dict(keywords))
    except (ArithmeticError, TypeError, ValueError):
        return NotImplemented


def _call_library(name: str, args: list[Any], keywords: dict[str, Any]) -> Any:
    last, is_pendulum = name.rpartition(".")[2], name.startswith("pendulum.")
    match args:
        case _ if last == "timedelta" or (is_pendulum and last == "duration"):
            return timedelta(*args, **keywords)
        case [str(zone)] if last in _ZONE_FACTORIES and not keywords:
            return ParsedTimeZone(zone)
        case [timedelta() as offset, *_] if last == "timezone" and not offset % timedelta(hours=1):
            return ParsedTimeZone(f"Etc/GMT{-offset // timedelta(hours=1):+}")
        case _ if last == "datetime":
            given = keywords.pop("tz" if is_pendulum else "tzinfo", "UTC" if is_pendulum else None)
            local = datetime(*args, **keywords)
            return PythonSourceDatetime(local, _zone_name(given))
        case [str(text)] if name.endswith("datetime.fromisoformat") or name == "pendulum.parse":
            local = datetime.fromisoformat(text)
            if local.utcoffset():
                return NotImplemented
            return PythonSourceDatetime(
                local.replace(tzinfo=None), "UTC" if local.tzinfo else _zone_name(keywords.get("tz", "UTC" if is_pendulum else None))
            )
        case [str(text), str(pattern)] if name.endswith("datetime.strptime") and "%z" not in pattern.lower():
            return (
                PythonSourceDatetime(datetime.fromisoformat(text), None) if pattern in ("%Y-%m-%d", "%Y-%m-%d %H:%M:%S") else NotImplemented
            )
        case [int(days), *_] if last == "days_ago":
            return PythonSourceDatetime(None, None) if days >= 0 else NotImplemented
        case [] | [_] if last in _DAYS_BACK and (is_pendulum or "datetime." in name) and keywords.keys() <= {"tz"}:
            return PythonSourceDatetime(None, _zone_name(args[0] if args else keywords.get("tz")))
        case _ if name == "range" and len(range(*args)) <= SIZE_MAX:
            return tuple(range(*args))
        case [list() | tuple() as items] if name in ("list", "tuple"):
            return list(items)
        case [int() | float() | str() as value] if name in ("int", "float", "str") and not keywords:
            return {"int": int, "float": float, "str": str}[name](value)
    return NotImplemented


def _zone_name(value: Any) -> str | None:
    if isinstance(value, ParsedTimeZone):
        return value.name
    if value is None or (isinstance(value, str) and value != "local"):
        return value
    raise TypeError("not a time zone")


def call_method(owner: Any, method: str, args: Sequence[Any], keywords: Mapping[str, Any]) -> Any:
    """Evaluate `owner.method(...)` for a few known methods of strings, times and time zones. Return `NotImplemented` for any other call."""
    match owner, method, args:
        case str(), _, [] | [str()] if method in _STRING_METHODS and not keywords and "" not in args:
            return getattr(owner, method)(*args) if method in ("strip", "split") or not args else NotImplemented
        case str(), "replace", [str(old), str(new)] if len(owner) * (len(new) + 1) <= SIZE_MAX:
            return owner.replace(old, new)
        case timedelta(), "total_seconds", []:
            return owner.total_seconds()
        case PythonSourceDatetime(local=None), "add", [] if all(isinstance(amount, int) and amount <= 0 for amount in keywords.values()):
            return owner
        case PythonSourceDatetime(local=None), "subtract", [] if all(
            isinstance(amount, int) and amount >= 0 for amount in keywords.values()
        ):
            return owner
        case ParsedTimeZone(), "localize" | "convert", [PythonSourceDatetime(zone=None) as moment]:
            return replace(moment, zone=owner.name)
    return NotImplemented
