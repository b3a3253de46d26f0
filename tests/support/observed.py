"""Describes everything about a value that a handler can observe, including what `==` ignores."""

import dataclasses
from collections import deque
from datetime import datetime, time

import attrs
import msgspec
import pydantic


def observed(value):
    """Return a description that is equal for two values only if they are indistinguishable. A fixed offset counts by its name."""
    kind = type(value)
    if isinstance(value, pydantic.BaseModel):
        return kind, observed(dict(value)), value.model_fields_set
    if dataclasses.is_dataclass(value):
        return kind, [observed(getattr(value, field.name)) for field in dataclasses.fields(value)]
    if attrs.has(kind):
        return kind, observed(attrs.astuple(value, recurse=False))
    if isinstance(value, msgspec.Struct):
        return kind, observed(msgspec.structs.astuple(value))
    if isinstance(value, dict):
        return kind, [(observed(key), observed(item)) for key, item in value.items()]
    if isinstance(value, list | tuple | deque):
        return kind, [*map(observed, value)], getattr(value, "maxlen", None)
    if isinstance(value, set | frozenset):
        return kind, sorted(map(observed, value), key=repr)
    if isinstance(value, datetime | time):
        is_fixed = value.tzinfo is None or value.tzinfo.utcoffset(None) is not None
        return kind, value.isoformat(), value.fold, value.tzname(), None if is_fixed else repr(value.tzinfo)
    return kind, repr(value)
