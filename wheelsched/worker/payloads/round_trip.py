"""Compares a value with what decoding its JSON gives back, so that a payload that would change on its way is never sent.

A value may still be converted to its declared type, as a dictionary is to a dataclass. Under `Any` it becomes plain JSON.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from wheelsched.worker.payloads.annotations import class_of, fields_of, is_record, item_members, key_members, members_of, value_members


def check_unchanged(sent: Any, received: Any, members: list[Any], path: str = "$") -> None:
    """Raise ValueError if `received` differs from `sent`, whose type is one of `members`. The message does not repeat a value."""
    if _is_equal(sent, received):
        return
    kind, other = class_of(type(sent)), class_of(type(received))
    if kind is not other:
        if kind in map(class_of, members):
            remedy = "; add a field that tells them apart, such as a Literal tag" if is_record(kind) else ""
            raise ValueError(f"a {kind.__qualname__} would arrive as a {other.__qualname__}{_at(path)}{remedy}")
        if is_record(kind) and is_record(other):
            raise ValueError(f"got {kind.__qualname__}, which would arrive as a {other.__qualname__}{_at(path)}")
    if is_record(kind):
        for name, annotation in fields_of(received.__class__).items() if kind is other else ():
            check_unchanged(getattr(sent, name, None), getattr(received, name, None), members_of([annotation]), f"{path}.{name}")
    elif isinstance(sent, Mapping) and isinstance(received, Mapping):
        _check_mapping(sent, received, members, path)
    elif isinstance(sent, list | tuple | deque) and isinstance(received, list | tuple | deque) and len(sent) == len(received):
        for index, pair in enumerate(zip(sent, received, strict=True)):
            check_unchanged(pair[0], pair[1], item_members(members, index), f"{path}[{index}]")
    elif isinstance(sent, set | frozenset) and isinstance(received, set | frozenset):
        declared = [class_of(member) for member in item_members(members, 0)]
        if any(class_of(type(item)) in declared for item in sent - received):
            raise ValueError(f"an item of a set would change on its way through JSON{_at(path)}")
    elif kind is other and _is_different(sent, received):
        raise ValueError(f"a {kind.__qualname__} would change on its way through JSON{_at(path)}")


def _check_mapping(sent: Mapping[Any, Any], received: Mapping[Any, Any], members: list[Any], path: str) -> None:
    declared_keys = [class_of(member) for member in key_members(members)]
    # A key may have been converted, as a string is to a UUID. The keys of a dictionary keep their order.
    in_order = dict(zip(sent, received, strict=True)) if len(sent) == len(received) and declared_keys else {}
    for key, value in sent.items():
        if key in received:
            check_unchanged(value, received[key], value_members(members, key), f"{path}[...]")
        elif key in in_order:
            check_unchanged(key, in_order[key], key_members(members), f"{path}[key]")
            check_unchanged(value, received[in_order[key]], value_members(members, key), f"{path}[...]")
        elif type(key) in declared_keys:
            raise ValueError(f"a key of a dictionary would be lost{_at(path)}")


def _is_equal(sent: Any, received: Any) -> bool:
    try:
        return (sent == received) is True
    except Exception:  # comparing arrays, for example, has no single answer
        return False


def _is_different(sent: Any, received: Any) -> bool:
    """Return whether two objects of one class are known to differ. That is unknown for NaN, and for a class that does not compare."""
    if isinstance(sent, datetime) and sent.tzinfo and received.tzinfo:
        return bool(sent - received)  # in an hour that DST repeats or skips, == is always false across zones
    return sent.__class__.__eq__ is not object.__eq__ and _is_equal(sent, sent)


def _at(path: str) -> str:
    return "" if path == "$" else f" - at `{path}`"
