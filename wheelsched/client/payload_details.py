"""Writes down what JSON does not keep of a payload, so that a typed handler can restore it. `worker/payloads/details.py` has the format.

A task finds these details by its payload's type. For any other payload, this module finds those that need no type: the fields of a
pydantic model that were set, and a time's zone. They never change the payload, whose reader may be any program.
"""

from __future__ import annotations

import base64
import dataclasses
import zlib
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime, time
from typing import Any, Final, TypeAlias

from wheelsched.client.encoding import decode_json, encode_json, is_plain
from wheelsched.client.values import codec_for, is_model
from wheelsched.core.limits import LABEL_VALUE_LENGTH_MAX, LABELS_MAX
from wheelsched.core.own_labels import DETAILS_LABEL, UNTYPED

Details: TypeAlias = dict[str, Any]

_CALL_FIELDS: Final = frozenset({"task", "args", "kwargs"})


class PayloadWithDetails(dict[Any, Any]):
    """The payload of a call whose `details` only its task could find, such as which of its lists were tuples."""

    details: str


def checksum(payload: Any) -> str:
    """Return a checksum of a decoded payload, which does not depend on how its JSON was formatted."""
    return f"{zlib.crc32(encode_json(payload)):08x}"


def format_details(checksums: Iterable[str], details: Details) -> str:
    """Return the text that stores `details` for the payloads with these checksums."""
    head, body = ",".join(dict.fromkeys(checksums)), encode_json(details)
    if len(text := f"{head} {body.decode()}") > LABEL_VALUE_LENGTH_MAX:
        text = f"{head} {base64.b64encode(zlib.compress(body, 9)).decode()}"
    return text


def details_label(payload: Any) -> str | None:
    """Return the label for a payload's details. It is empty if there are none or they do not fit, and None if the payload is just JSON."""
    if isinstance(payload, PayloadWithDetails):
        return payload.details
    if is_plain(payload) or isinstance(payload, bytes | bytearray | memoryview):
        return None
    decoded = decode_json(encode_json(payload))  # This rejects a circular value before it is searched.
    if not (details := find_details(payload)) or (isinstance(decoded, dict) and DETAILS_LABEL in decoded):
        return ""
    text = format_details((UNTYPED, checksum(decoded)), details)
    return text if len(text) <= LABEL_VALUE_LENGTH_MAX else ""


def details_field(payload: Any) -> dict[str, str]:
    """Return the field that accompanies a new payload for a stored job or schedule."""
    return {} if (text := details_label(payload)) is None else {"payload_details": text}


def add_details_label(work: dict[str, Any], payload: Any) -> dict[str, Any]:
    """Return the fields of a job, a flow's task or a template with the label for its payload's details. A callback needs none."""
    labels, target = work.get("labels") or {}, work.get("target")
    if not isinstance(labels, Mapping) or DETAILS_LABEL in labels or len(labels) >= LABELS_MAX:
        return work
    if (isinstance(target, Mapping) and "url" in target) or not (text := details_label(payload)):
        return work
    return work | {"labels": {**labels, DETAILS_LABEL: text}}


def is_untyped(label: Any) -> bool:
    """Return whether a label, as a string or as JSON, has details that were found without a type."""
    return encode_json(label).startswith(f'"{UNTYPED},'.encode())


def for_items(key: str, items: Sequence[Details]) -> Details:
    """Return the details of a collection's items under `key`, in their shortest form."""
    if not any(items):
        return {}
    return {key: items[0] if items.count(items[0]) == len(items) else items}


def arguments_of(payload: Any) -> dict[str, Any]:
    """Return the arguments of a payload that is a function's call, by the keys that their details have."""
    if isinstance(payload, dict) and payload.keys() <= _CALL_FIELDS:
        args, kwargs = payload.get("args") or (), payload.get("kwargs") or {}
        if isinstance(args, list | tuple) and isinstance(kwargs, dict):
            return {str(position): item for position, item in enumerate(args)} | {f".{name}": item for name, item in kwargs.items()}
    return {}


def find_details(payload: Any) -> Details:
    """Return the details of a payload that need no type."""
    try:
        return _by_name("", arguments.items()) if (arguments := arguments_of(payload)) else _find(payload)
    except RecursionError:  # A model's own serializer may leave out a reference back to it.
        return {}


def _find(value: Any) -> Details:
    if value is None or isinstance(value, str | int | float) or codec_for(kind := type(value)) is not None:
        return {}
    if isinstance(value, datetime | time):
        return _of_time(value)
    if isinstance(value, dict):  # Its keys are data, which a label must not show.
        return for_items("values", [*map(_find, value.values())])
    if isinstance(value, list | tuple | deque):
        return for_items("items", [*map(_find, value)])
    if is_model(kind):
        return _of_model(value)
    return _by_name(".", ((name, getattr(value, name, None)) for name in field_names(kind)))


def field_names(kind: type) -> Sequence[str]:
    """Return the fields of a record's class, without its class variables. Any other class has none."""
    if is_model(kind):
        return [*getattr(kind, "model_fields", ())]
    fields = dataclasses.fields(kind) if dataclasses.is_dataclass(kind) else getattr(kind, "__attrs_attrs__", ())
    return getattr(kind, "__struct_fields__", None) or [field.name for field in fields]


def _by_name(prefix: str, values: Iterable[tuple[Any, Any]]) -> Details:
    return {f"{prefix}{name}": details for name, value in values if (details := _find(value))}


def _of_model(model: Any) -> Details:
    fields = getattr(type(model), "model_fields", {})
    were_set: set[str] = getattr(model, "model_fields_set", set())
    details: Details = {}
    if unset := fields.keys() - were_set:
        details = {"unset": sorted(unset)} if len(unset) < len(were_set) else {"set": sorted(were_set)}
    # An excluded field is not written, so it may refer back to the model. `getattr` would warn of a deprecated one.
    return details | _by_name(".", ((name, vars(model).get(name)) for name, field in fields.items() if not field.exclude))


def _of_time(value: datetime | time) -> Details:
    details: Details = {"fold": 1} if value.fold else {}
    library = type(zone := value.tzinfo).__module__.partition(".")[0]
    if library == "zoneinfo" and (key := getattr(zone, "key", None)):
        details["zone"] = key
    elif library == "pytz" and isinstance(value, datetime) and zone is not None and zone.utcoffset(None) is None:
        details["pytz"] = str(zone)
    return details
