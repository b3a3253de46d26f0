"""Reads what the Celery transport stores in a job, for the server and the command line, which cannot import Celery."""

from __future__ import annotations

from typing import Final, Literal

import msgspec
from msgspec import Raw

# Celery retries a task with a new message, so the job of the failed try succeeds, with a result that is at least this long.
RETRY_RESULT_BYTES_MIN: Final = len(b'{"state":"RETRY","reason":""}')


class _RetryResult(msgspec.Struct):
    state: Literal["RETRY"]
    reason: str


_decode_retry: Final = msgspec.json.Decoder(_RetryResult).decode
_decode_members: Final = msgspec.json.Decoder(dict[str, Raw]).decode


def retry_reason(result: bytes) -> str | None:
    """Return why Celery retries the task whose job has this result, or None for any other result."""
    try:
        return _decode_retry(result).reason if b'"RETRY"' in result else None
    except (msgspec.DecodeError, UnicodeError):
        return None


def without_envelope(payload: bytes) -> bytes | None:
    """Return a Celery message's payload without its headers, ids and canvas, or None for any other payload."""
    if b'"celery"' not in payload:
        return None
    try:
        members = _decode_members(payload)
        envelope = _decode_members(members.pop("celery", b"{}"))
    except (msgspec.DecodeError, UnicodeError):
        return None
    return msgspec.json.encode(members) if envelope.keys() >= {"headers", "properties"} else None
