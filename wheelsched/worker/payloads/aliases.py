"""Lets a pydantic model read the JSON that it has written, even if a field's serialization alias is not its validation alias."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from wheelsched.client.values import is_model
from wheelsched.worker.payloads.annotations import fields_of, is_record, item_members, members_of, parts_of, value_members


@functools.lru_cache(maxsize=1_024)
def has_one_way_aliases(model: Any) -> bool:
    """Return whether `model`, or any model within it, writes a field under a name that it does not read."""
    pending, seen = [model], []
    while pending:
        if (member := pending.pop()) not in seen:
            if is_model(member) and any(written not in read for written, read in _names_of(member).values()):
                return True
            seen.append(member)
            pending += parts_of(member)
    return False


def with_readable_names(data: Any, members: list[Any]) -> Any:
    """Return the JSON value `data`, with its fields renamed as the models among `members` read them."""
    members = members_of(fields_of(each)["root"] if getattr(each, "__pydantic_root_model__", False) else each for each in members)
    if isinstance(data, list):
        return [with_readable_names(item, item_members(members, index)) for index, item in enumerate(data)]
    if not isinstance(data, dict):
        return data
    # In a union, take the record that would have written these keys.
    records = sorted(filter(is_record, members), key=lambda kind: len(data.keys() ^ {written for written, _ in _names_of(kind).values()}))
    if not records:
        return {key: with_readable_names(value, value_members(members, key)) for key, value in data.items()}
    renamed = dict(data)
    for name, (written, read) in _names_of(records[0]).items():
        key = next((key for key in (*read, written) if key in data), None)
        if key is not None and read:
            renamed.pop(key, None)
            renamed[key if key in read else read[0]] = with_readable_names(data[key], members_of([fields_of(records[0])[name]]))
    return renamed


@functools.lru_cache(maxsize=1_024)
def _names_of(record: Any) -> Mapping[str, tuple[str, list[str]]]:
    """Return, for each field, the name under which it is written and those under which it is read."""
    fields = fields_of(record)
    if not is_model(record):
        return {name: (name, [name]) for name in fields}
    by_name = record.model_config.get("populate_by_name") or record.model_config.get("validate_by_name")
    names = {}
    for name, field in record.model_fields.items():
        alias = field.validation_alias or field.alias or name
        read = [choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)]  # a path has no single name
        if record.model_config.get("validate_by_alias") is False:
            read = []
        names[name] = (field.serialization_alias or field.alias or name, [*read, name] if by_name else read)
    return names
