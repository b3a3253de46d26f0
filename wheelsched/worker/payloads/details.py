"""`Details`: what JSON does not keep of a value, in a form that is JSON itself. `round_trip.py` finds them, and `restore` puts them back.

They are a tree with the value's shape. Each node is a dictionary that has some of these keys:

- `type`: the name of the built-in type, such as `tuple`, and `maxlen` for a deque.
- `set` or `unset`: the fields of a pydantic model that were set, or were not.
- `zone`, `pytz`, `offset` and `fold`: the name of a time's `ZoneInfo`, pytz zone or fixed offset, and its fold.
- `.NAME`: the details of a record's field.
- `items`, `keys` and `values`: a list with the details of each, or the details that all of them share.
- `order`: the positions in which a dictionary's keys were sent.

Stored jobs have these, so a key never changes its meaning. One that does not suit the value is ignored, because a deployment may have
changed the declared type.
"""

from __future__ import annotations

import importlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, time, timezone
from enum import Enum
from itertools import chain, repeat
from typing import Any, Final
from zoneinfo import ZoneInfo

import msgspec
from msgspec.structs import force_setattr

from wheelsched.client.payload_details import Details, field_names
from wheelsched.client.values import is_model
from wheelsched.worker.payloads.annotations import is_record

_COLLECTIONS: Final = (list, tuple, set, frozenset)
# For each name in `type`, the type and those from which it is restored.
_TYPES: Final[Mapping[str, tuple[Callable[[Any], Any], tuple[type, ...]]]] = {
    **{kind.__name__: (kind, _COLLECTIONS) for kind in _COLLECTIONS},
    **{kind.__name__: (kind, (bytes, bytearray)) for kind in (bytes, bytearray)},
    "str": (str, (str,)),
    "int": (int, (int, float)),
}


def field_of(record: Any, name: str) -> Any:
    """Return a record's field, or an extra one of a pydantic model."""
    extra = getattr(record, "__pydantic_extra__", None)
    return extra[name] if extra and name in extra else getattr(record, name, None)


def restore(value: Any, details: Details) -> Any:
    """Return the decoded `value` as it was sent. Records are changed in place."""
    if not details:
        return value
    if isinstance(value, datetime | time):
        return _restore_untyped_time(value, details) if "sent" in details else _restore_time(value, details)
    if is_record(type(value)):
        return _restore_record(value, details)
    if isinstance(value, dict):
        pairs = [*zip(_restore_each(value, details.get("keys")), _restore_each(value.values(), details.get("values")), strict=True)]
        if len(order := details.get("order", ())) == len(pairs):
            pairs = [pairs[position] for position in order]
        value.clear()
        for key, item in pairs:
            value[key] = item
    elif isinstance(value, deque):
        value = deque(_restore_each(value, details.get("items")), details.get("maxlen", value.maxlen))
    elif isinstance(value, _COLLECTIONS) and "items" in details:
        value = getattr(type(value), "_make", type(value))(_restore_each(value, details["items"]))
    kind, sources = _TYPES.get(details.get("type", ""), (None, ()))
    return kind(value.value if isinstance(value, Enum) else value) if kind is not None and isinstance(value, sources) else value


def with_field_names(details: Details, data: Any) -> Details:
    """Return the details of the JSON value `data` with those of each dictionary's values under their names too, to suit a record.

    A time with a zone also gets its text, as `sent`.
    """
    named = dict(details)
    if isinstance(data, dict):
        named |= {key: with_field_names(inner, data.get(key[1:])) for key, inner in details.items() if key.startswith(".")}
        if "values" in details:
            named["values"] = [*map(with_field_names, _each(details["values"]), data.values())]
            named |= {f".{name}": inner for name, inner in zip(data, named["values"], strict=True) if inner}
    elif isinstance(data, list) and "items" in details:
        named["items"] = [*map(with_field_names, _each(details["items"]), data)]
    elif "zone" in details or "pytz" in details:
        named["sent"] = data
    return named


def _each(details: Details | list[Details] | None) -> Iterable[Details]:
    return chain(details, repeat({})) if isinstance(details, list) else repeat(details or {})


def _restore_each(items: Iterable[Any], details: Details | list[Details] | None) -> list[Any]:
    return [*map(restore, items, _each(details))]


def _restore_record(record: Any, details: Details) -> Any:
    extra = getattr(record, "__pydantic_extra__", None) or {}
    names = {*field_names(type(record)), *extra}
    for key, inner in details.items():
        if key.startswith(".") and (name := key[1:]) in names and (item := field_of(record, name)) is not None:
            if name in extra:
                extra[name] = restore(item, inner)
            else:
                (force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__)(record, name, restore(item, inner))
    if is_model(type(record)):
        were_set = set(details.get("set", record.model_fields_set)) - set(details.get("unset", ()))
        object.__setattr__(record, "__pydantic_fields_set__", were_set)
    return record


def _restore_untyped_time(value: datetime | time, details: Details) -> datetime | time:
    """Restore a time that has not passed through the handler's type before. That type's validator may have chosen another zone."""
    with suppress(TypeError, ValueError):  # The text is unknown if its field has an alias.
        if isinstance(value, datetime) and datetime.fromisoformat(details["sent"]).utcoffset() != value.utcoffset():
            return value
    with suppress(LookupError, ImportError):  # This machine may lack the zone.
        return _restore_time(value, details)
    return value


def _restore_time(value: datetime | time, details: Details) -> datetime | time:
    value, offset = value.replace(fold=details.get("fold", 0)), value.utcoffset()
    if offset is None and isinstance(value, datetime):  # A validator has removed the zone.
        return value
    if "offset" in details and offset is not None:
        return value.replace(tzinfo=timezone(offset, details["offset"] or ""))
    if "pytz" in details and isinstance(value, datetime):
        return value.astimezone(importlib.import_module("pytz").timezone(details["pytz"])).replace(fold=value.fold)
    if "zone" not in details:
        return value
    restored = value.replace(tzinfo=(zone := ZoneInfo(details["zone"])))
    # If the zone's rules have changed since the job was enqueued, the instant counts.
    return value.astimezone(zone) if isinstance(value, datetime) and restored.utcoffset() != offset else restored
