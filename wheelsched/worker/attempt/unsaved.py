"""Keeps the result of a step whose save has failed, so that a handler's retry loop does not repeat the work.

A handler may also call the step again in order to get a smaller result. That is new work, so the result is reused only for the same
function object, and only if nothing that is bound to it has changed. A new lambda always runs, because it may read anything.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType
from typing import Any


class UnsavedResult:
    """What `function` has returned, and what its inputs were afterwards."""

    def __init__(self, function: object, returned: Any) -> None:
        self.returned = returned
        self._function = function
        self._parts = _snapshot(function)

    def is_from(self, function: object) -> bool:
        parts = _snapshot(function)
        return function == self._function and len(parts) == len(self._parts) and all(map(operator.is_, parts, self._parts))


def _snapshot(function: object) -> list[object]:
    return [each for part in _parts_of(function) for each in (part, *_members_of(part))]


def _parts_of(function: object) -> Iterator[object]:
    """Yield a function's definition, and the objects that are bound to it."""
    if isinstance(function, partial):
        yield from (*_parts_of(function.func), *function.args, *_members_of(function.keywords))
    elif isinstance(function, MethodType):
        yield from (function.__func__, function.__self__)
    elif isinstance(function, BuiltinMethodType):
        yield from (sys.intern(function.__name__), function.__self__)
    elif isinstance(function, FunctionType):
        yield from (function.__code__, *_members_of(function.__defaults__), *_members_of(function.__kwdefaults__))
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # The variable has no value yet.
                yield cell.cell_contents
    else:
        yield function


def _members_of(value: Any) -> tuple[object, ...]:
    """Return the items of a container, or the attributes of another object. This does not evaluate a lazy object."""
    if type(value) in (list, tuple, set):
        return tuple(value)
    with suppress(AttributeError, TypeError):
        members = dict.copy(value if issubclass(type(value), dict) else object.__getattribute__(value, "__dict__"))
        return (*members, *members.values())
    return ()
