"""Treats null as an omitted field, because many languages encode an unset field that way.

Fields are removed only after the decoder has rejected a body, so a field that gives null a meaning of its own keeps that meaning.
"""

from __future__ import annotations

from functools import cache
from typing import Final

import msgspec
from msgspec import Raw, Struct, inspect

from wheelsched.core.json_lone_surrogates import decode_with_halves

NULL: Final = Raw(b"null")

_WHITESPACE: Final = b" \t\r\n"
_decode_object: Final = msgspec.json.Decoder(dict[str, Raw]).decode
_decode_array: Final = msgspec.json.Decoder(list[Raw]).decode


def is_null_body(model: type, body: bytes) -> bool:
    """Return whether a whole body counts as omitted. Generated clients send null if their caller gives them no body."""
    return body.strip(_WHITESPACE) == b"null" and _null_means_omitted(model)


def _null_means_omitted(model: type) -> bool:
    return getattr(model, "null_means_omitted", False)


def without_nulls(model: type[Struct], body: bytes) -> bytes | None:
    """Return a request body without the optional fields that are null and cannot be, or None if it has none or is malformed."""
    if b"null" not in body or not _null_means_omitted(model):
        return None
    original = Raw(body.lstrip(_WHITESPACE))
    try:
        reduced = _reduce(type_of(model), original)
    except (ValueError, msgspec.DecodeError, RecursionError):
        return None
    return None if reduced is original else bytes(reduced)


@cache
def type_of(model: type[Struct]) -> inspect.Type:
    return inspect.type_info(model)


def _reduce(kind: inspect.Type, value: Raw) -> Raw:
    """Return `value` itself if there is nothing to remove. The client's own JSON, such as a payload, is never parsed."""
    text = bytes(value)
    if b"null" not in text:
        return value
    for variant in _variants(kind):
        match variant, text[:1]:
            case inspect.ListType(item_type=item_type), b"[":
                items = decode_with_halves(_decode_array, text)
                return _encode_if_changed(value, items, [_reduce(item_type, item) for item in items])
            case inspect.DictType(value_type=item_type), b"{":
                members = decode_with_halves(_decode_object, text)
                return _encode_if_changed(value, members, {name: _reduce(item_type, item) for name, item in members.items()})
            case inspect.StructType() as struct, b"{":
                members = decode_with_halves(_decode_object, text)
                if struct.tag_field is None or msgspec.json.decode(members.get(struct.tag_field, NULL)) == struct.tag:
                    return _encode_if_changed(value, members, _reduce_fields(struct, members))
    return value


def _reduce_fields(struct: inspect.StructType, members: dict[str, Raw]) -> dict[str, Raw]:
    kept = dict(members)
    for field in struct.fields:
        if (value := members.get(field.encode_name)) is None:
            continue
        if value != NULL:
            kept[field.encode_name] = _reduce(field.type, value)
        elif not field.required and not any(isinstance(each, inspect.NoneType | inspect.RawType) for each in _variants(field.type)):
            del kept[field.encode_name]
    return kept


def _encode_if_changed(value: Raw, before: object, after: object) -> Raw:
    return value if before == after else Raw(msgspec.json.encode(after))


def _variants(kind: inspect.Type) -> list[inspect.Type]:
    if isinstance(kind, inspect.Metadata):
        return _variants(kind.type)
    if isinstance(kind, inspect.UnionType):
        return [variant for member in kind.types for variant in _variants(member)]
    return [kind]
