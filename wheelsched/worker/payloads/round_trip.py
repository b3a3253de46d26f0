"""Compares a value with what decoding its JSON gives back, so that a handler gets the value that was sent or the call is rejected.

A value may be converted to its declared type, as a dictionary is to a dataclass. Any other difference is either recorded in `Details`,
with which the worker undoes it, or raises ValueError. Equality proves too little, because it ignores types, time zones and more.
"""

from __future__ import annotations

import marshal
from collections import deque
from collections.abc import Collection, Hashable, Mapping
from datetime import datetime, time
from decimal import Decimal
from typing import Any, Final, NamedTuple
from zoneinfo import ZoneInfo

from wheelsched.client.payload_details import Details, for_items
from wheelsched.client.values import is_model
from wheelsched.worker.payloads.annotations import class_of, field_members, is_record, item_members, key_members, value_members
from wheelsched.worker.payloads.details import field_of, restore

_SIMPLE: Final = frozenset({str, int, bool, float, type(None)})
_JSON: Final = _SIMPLE | {list, dict}
_SEQUENCES: Final = (list, tuple, deque)
_SETS: Final = (set, frozenset)
# For each built-in type, those from which it can be restored.
_RESTORED_FROM: Final[Mapping[type, tuple[type, ...]]] = {
    list: (tuple,),
    tuple: (list,),
    set: (list, tuple, frozenset),
    frozenset: (list, tuple, set),
    bytes: (bytearray,),
    bytearray: (bytes,),
}


class Rules(NamedTuple):
    """Which differences are tolerated.

    Attributes:
        is_converted: The value is part of a dictionary from which a record was made, and whose validators are free to change it.
        is_result: The value is a result. Its work is done, so it need only be equal, and it is plain JSON where no type is declared.
    """

    is_converted: bool = False
    is_result: bool = False


_STRICT: Final = Rules()


def compare(sent: Any, received: Any, members: list[Any], path: str = "$", rules: Rules = _STRICT) -> Details:
    """Return what `received` lacks of `sent`, whose type is one of `members`. Raise ValueError if that cannot be restored.

    The message does not repeat a value.
    """
    if (type(sent) is type(received) and _is_identical(sent, received)) or (rules.is_result and _is_equal(sent, received)):
        return {}
    kind, other = class_of(type(sent)), class_of(type(received))
    details = {} if kind is other else _compare_types(sent, received, members, path, rules)
    if is_record(other):
        return (_compare_records if kind is other else _compare_converted)(sent, received, path, rules)
    if is_record(kind) and isinstance(received, Mapping):
        fields = {name: getattr(sent, name, None) for name in field_members(kind) if name in received}
        return _compare_mappings(fields, received, members, path, rules._replace(is_converted=True))
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        return _compare_mappings(sent, received, members, path, rules)
    if isinstance(sent, _SEQUENCES + _SETS) and isinstance(received, _SETS):
        return details | _compare_sets(sent, received, members, path, rules)
    if isinstance(sent, _SEQUENCES + _SETS) and isinstance(received, _SEQUENCES) and len(sent) == len(received):
        if kind is deque and other is deque and getattr(sent, "maxlen", None) != getattr(received, "maxlen", None):
            details["maxlen"] = getattr(sent, "maxlen", None)
        items = [
            compare(item, arrived, item_members(members, index), f"{path}[{index}]", rules)
            for index, (item, arrived) in enumerate(zip(sent, received, strict=True))
        ]
        return details | for_items("items", items)
    if isinstance(sent, datetime | time) and isinstance(sent, other):
        return _compare_times(sent, received, path, rules)
    if kind is other and not rules.is_converted and _is_different(sent, received):
        raise ValueError(f"{_named(kind)} would change on its way through JSON{_at(path)}")
    return details


def _is_identical(sent: Any, received: Any) -> bool:
    """Return whether two values are the same in every respect, if that is quick to tell."""
    if type(sent) in _SIMPLE:
        return bool(sent == received)
    if type(sent) is not dict and type(sent) is not list:
        return False
    try:
        # This format takes only the exact built-in types. Its version 2 does not depend on which objects are shared.
        return marshal.dumps(sent, 2) == marshal.dumps(received, 2)
    except ValueError:
        return False


def _compare_types(sent: Any, received: Any, members: list[Any], path: str, rules: Rules) -> Details:
    """Check a value that arrives as another type."""
    kind, other = class_of(type(sent)), class_of(type(received))
    classes = [cls for cls in map(class_of, members) if isinstance(cls, type) and cls is not object]
    is_declared, is_other_declared = (any(issubclass(each, cls) for cls in classes) for each in (kind, other))
    is_restorable = other in _RESTORED_FROM.get(kind, ()) or (kind in (str, int) and _is_equal(sent, received))
    if is_restorable and (is_declared or (kind is tuple and not is_other_declared)):
        return {"type": kind.__name__}
    change = f"{_named(kind)} would arrive as {_named(other)}{_at(path)}"
    if other in _JSON and not is_other_declared and not (kind is int and other is float):
        if rules.is_result:
            return {}
        raise ValueError(f"{change}; declare its type in the annotation, or convert it to plain JSON first")
    if rules.is_converted:
        return {}
    if kind in classes or received is None or (kind is int and other is float and sent != received):
        raise ValueError(change + ("; add a field that tells them apart, such as a Literal tag" if is_record(kind) else ""))
    if is_record(kind) and is_record(other):
        raise ValueError(f"got {kind.__qualname__}, which would arrive as {_named(other)}{_at(path)}")
    return {}


def _compare_records(sent: Any, received: Any, path: str, rules: Rules) -> Details:
    kind, rules = received.__class__, rules._replace(is_converted=False) if rules.is_converted else rules
    members = field_members(kind)
    details: Details = {}
    if is_model(kind):
        members = {**members, **{name: [] for name in sent.model_extra or ()}}
        if (were_set := sent.model_fields_set) != received.model_fields_set:
            unset = received.model_fields_set - were_set
            details = {"unset": sorted(unset)} if len(unset) < len(were_set) < len(received.model_fields_set) else {"set": sorted(were_set)}
    for name, declared in members.items():
        item, arrived = field_of(sent, name), field_of(received, name)
        if type(item) in _SIMPLE and type(item) is type(arrived) and item == arrived:
            continue
        if found := compare(item, arrived, declared, f"{path}.{name}", rules):
            details[f".{name}"] = found
    if not rules.is_result and (lost := _lost_attribute(sent, received)) is not None:
        raise ValueError(f"the attribute {lost} of {_named(kind)} would be lost{_at(path)}; make it a field, or pass a copy without it")
    return details


def _lost_attribute(sent: Any, received: Any) -> str | None:
    """Return the name of an attribute that is not a field and would not arrive, unless it is a cache or is made anew for each instance."""
    kind, arrived = type(received), getattr(received, "__dict__", {})
    for name in getattr(sent, "__dict__", ()):
        if name not in arrived and not hasattr(kind, name) and not name.startswith("__"):
            return str(name)
    for name, value in (getattr(sent, "__pydantic_private__", None) or {}).items():
        is_made_anew = getattr(kind.__private_attributes__.get(name), "default_factory", None) is not None
        if not is_made_anew and _is_different(value, getattr(received, name, None)):
            return str(name)
    return None


def _compare_converted(sent: Any, received: Any, path: str, rules: Rules) -> Details:
    """Compare the dictionary that was given for a record."""
    fields = field_members(received.__class__) if isinstance(sent, Mapping) else {}
    found = {
        f".{name}": compare(sent[name], field_of(received, name), members, f"{path}.{name}", rules._replace(is_converted=True))
        for name, members in fields.items()
        if name in sent
    }
    return {name: details for name, details in found.items() if details}


def _compare_mappings(sent: Mapping[Any, Any], received: Mapping[Any, Any], members: list[Any], path: str, rules: Rules) -> Details:
    arrived_keys, declared_keys = [*received], key_members(members)
    positions = {key: position for position, key in enumerate(arrived_keys)}
    keys: list[Details] = [{}] * len(received)
    values, order = [*keys], []
    for index, (key, value) in enumerate(sent.items()):
        # A key may have been converted, as a string is to a UUID. It then keeps its position.
        if (position := positions.get(key, index if len(sent) == len(received) else None)) is None:
            if rules.is_converted or rules.is_result:
                continue
            raise ValueError(f"a key of a dictionary would be lost{_at(path)}")
        arrived = arrived_keys[position]
        keys[position] = compare(key, arrived, declared_keys, f"{path}[key]", rules)
        values[position] = compare(value, received[arrived], value_members(members, key), f"{path}[...]", rules)
        order.append(position)
    is_reordered = not rules.is_converted and len(order) == len(received) and order != sorted(order)
    return for_items("keys", keys) | for_items("values", values) | ({"order": order} if is_reordered else {})


def _compare_sets(sent: Collection[Any], received: Collection[Any], members: list[Any], path: str, rules: Rules) -> Details:
    """Compare the items of a set. They have no position by which to find their details, so all must have the same."""
    arrived, members = {item: item for item in received}, item_members(members, 0)
    found, declared = [], [*map(class_of, members)]
    is_untyped = not declared or Any in declared
    for item in sent:
        if isinstance(item, Hashable) and item in arrived:
            found.append(compare(item, arrived[item], members, f"{path}[...]", rules))
        elif (not rules.is_result) if is_untyped else (class_of(type(item)) in declared and not rules.is_converted):
            raise ValueError(f"an item of a set would change on its way through JSON{_at(path)}")
    if any(details != found[0] for details in found):
        raise ValueError(f"the items of a set differ in their time zones or in which fields are set{_at(path)}; use a list")
    return for_items("items", found)


def _compare_times(sent: datetime | time, received: Any, path: str, rules: Rules) -> Details:
    """Compare a `datetime` or a `time`, of whose zone JSON keeps only the offset."""
    if sent.replace(tzinfo=None) != received.replace(tzinfo=None) or sent.utcoffset() != received.utcoffset():
        if rules.is_converted:
            return {}
        raise ValueError(f"{_named(type(sent))} would change on its way through JSON{_at(path)}")
    details: Details = {"fold": 1} if sent.fold else {}
    if (zone := sent.tzinfo) is None or rules.is_result:
        return details
    if isinstance(zone, ZoneInfo) and zone.key is not None:
        return details | {"zone": zone.key}
    if zone.utcoffset(None) is not None:
        return details if sent.tzname() == received.tzname() else details | {"offset": sent.tzname()}
    if type(zone).__module__.startswith("pytz") and isinstance(sent, datetime):
        details["pytz"] = str(zone)
        if restore(received, details).utcoffset() == sent.utcoffset():
            return details
    raise ValueError(f"the time zone of {_named(type(sent))} would be lost{_at(path)}; convert it to a ZoneInfo, or to UTC")


def _is_equal(sent: Any, received: Any) -> bool:
    try:
        return (sent == received) is True
    except Exception:  # comparing arrays, for example, has no single answer
        return False


def _is_different(sent: Any, received: Any) -> bool:
    """Return whether two objects are known to differ. That is unknown for NaN, and for a class that does not compare."""
    if isinstance(sent, Decimal):
        return str(sent) != str(received)  # Equality ignores the number of places.
    return not _is_equal(sent, received) and sent.__class__.__eq__ is not object.__eq__ and _is_equal(sent, sent)


def _named(kind: type) -> str:
    return "None" if kind is type(None) else f"{'an' if kind.__qualname__[0] in 'AEIOaeio' else 'a'} {kind.__qualname__}"


def _at(path: str) -> str:
    return "" if path == "$" else f" - at `{path}`"
