"""What two JSON texts that say the same have in common: an idempotency key is refused where its second body says something else."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from wheelsched._native import compiled


def canonical(body: bytes, /) -> bytes:
    """What two JSON texts share if they say the same: members in the order of their names, no white space, strings in UTF-8 with a
    backslash before quotes and backslashes alone, numbers as written. A member `idempotency_key` of the envelope is left out, so that
    a batch's item and a single create agree. Raises ValueError for no JSON."""
    document = json.loads(body, object_pairs_hook=_members, parse_int=str.encode, parse_float=str.encode)
    if isinstance(document, _Members):
        return _object(pair for pair in document if pair[0] != b'"idempotency_key"')
    return _text(document)


class _Members(list[tuple[bytes, bytes]]):
    """Names and values of an object, each in canonical form."""


def _members(pairs: list[tuple[str, Any]]) -> _Members:
    return _Members((_text(name), _text(value)) for name, value in pairs)


def _object(members: Iterable[tuple[bytes, bytes]]) -> bytes:
    # Stable: members of one name, which only the client's own values may hold, stay in their order.
    return b"{" + b",".join([name + b":" + value for name, value in sorted(members, key=lambda pair: pair[0])]) + b"}"


def _text(value: Any) -> bytes:
    if isinstance(value, bytes):
        return value  # a number
    if isinstance(value, str):
        return b'"' + value.replace("\\", "\\\\").replace('"', '\\"').encode("utf-8", "surrogatepass") + b'"'
    if isinstance(value, _Members):
        return _object(value)
    if isinstance(value, list):
        return b"[" + b",".join(map(_text, value)) + b"]"
    return {None: b"null", True: b"true", False: b"false"}[value]


PLAIN = canonical
if not TYPE_CHECKING and (_batches := compiled("batches")) is not None:
    canonical = _batches.canonical
