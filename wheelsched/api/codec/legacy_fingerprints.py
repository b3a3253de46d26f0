"""Recognises the retry of a create whose idempotency key was stored by the release that used data format 0.

A key is stored with a fingerprint (a hash) of the request body. That release used another hash function, and stored fingerprints cannot be
converted because the bodies are gone. So a request whose key is rejected as reused is tried once more with the old fingerprint. This costs
nothing unless the fingerprints differ.

The same goes for a key that a Python SDK of 0.9.0 or earlier has used. Its request for the same call lacked `wheelsched.details`.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Awaitable, Callable, Sequence
from operator import attrgetter, itemgetter
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.api.codec.idempotency import canonical, digest
from wheelsched.core.errors import IdempotencyKeyReused, WheelschedError
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.commands import Create, Reply
from wheelsched.model.idempotency import is_short_lived

_refusal_of: Final = attrgetter("refusal")
_decode_fields: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_DETAILS_FIELD: Final = rb'"wheelsched\.details":"(?:[^"\\]|\\.)*+"'
# Matches the details in a canonical body with one of their commas, or the whole field `labels` if it has nothing else.
_DETAILS: Final = re.compile(rb',"labels":\{%b\}|"labels":\{%b\},|,%b|%b,' % ((_DETAILS_FIELD,) * 4))


def earlier_fingerprint(body: bytes) -> bytes:
    """Return the fingerprint with which an earlier release would have stored the key of this request."""
    if b'"wheelsched.details"' not in body:
        return format_0_fingerprint(body)
    fields = decode_with_halves(_decode_fields, body)
    fields.pop("requested_at", None)  # It is no part of any fingerprint.
    return digest(_DETAILS.sub(b"", canonical(encode(fields))))


def format_0_fingerprint(body: bytes) -> bytes:
    """Return the fingerprint (hash) of a request body, computed as in the old release that used data format 0."""
    document = json.loads(body, object_pairs_hook=_sorted_object, parse_int=_number, parse_float=_number)
    fields = tuple(pair for pair in document[1] if pair[0] != "idempotency_key") if type(document) is tuple else document
    return hashlib.blake2b(ascii(fields).encode(), digest_size=16, person=b"ws-body").digest()


def _sorted_object(pairs: list[tuple[str, Any]]) -> tuple[str, tuple[tuple[str, Any], ...]]:
    return ("{", tuple(sorted(pairs, key=itemgetter(0))))


def _number(text: str) -> tuple[str, str]:
    return ("#", text)


def has_reused_key(replies: Sequence[Reply]) -> bool:
    """Return whether any create was rejected because its idempotency key was already used with a different request body."""
    return IdempotencyKeyReused.code in filter(None, map(_refusal_of, replies))


async def replay_creates(
    bodies: Sequence[bytes | msgspec.Raw],
    creates: Sequence[Create],
    replies: Sequence[Reply],
    propose: Callable[[list[Create]], Awaitable[list[Reply]]],
) -> list[Reply]:
    """Retry the creates that were rejected with `IdempotencyKeyReused`, in case an old release stored their keys.

    A key is stored with a hash of the request body. The release that used data format 0 hashed differently, so a true retry of one of its
    requests looks like a different request. Each rejected create is therefore proposed again with the old hash.

    `bodies` has the JSON of each create. Return `replies` with the new replies in place of the rejections. If the old
    hash matches, the new reply refers to the existing job.
    """
    rejected = [index for index, reply in enumerate(replies) if reply.refusal == IdempotencyKeyReused.code]
    rejected = [index for index in rejected if not is_short_lived(creates[index].fingerprint)]  # format 0 had no such keys
    if not rejected:
        return list(replies)
    try:
        again = [replace(creates[index], fingerprint=earlier_fingerprint(bytes(bodies[index]))) for index in rejected]
    except (ValueError, RecursionError):  # a body that the format 0 release could not have read either
        return list(replies)
    try:
        replayed = dict(zip(rejected, await propose(again), strict=True))
    except WheelschedError as error:
        if len(again) == len(creates):
            raise
        # The batch's other jobs may exist by now, so the error must not say that the whole request was rejected.
        replayed = dict.fromkeys(rejected, Reply(error.code, error.detail))
    return [replayed.get(index, reply) for index, reply in enumerate(replies)]
