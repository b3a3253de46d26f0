"""Helpers for batch requests. They decode the envelope and the items separately, so that a large batch does not block the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final, TypeVar

from msgspec import Raw, Struct

from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.base import BatchItemResponse
from wheelsched.core.schemas.problem import problem_of
from wheelsched.core.schemas.strict_json import decode_batch, decode_part
from wheelsched.core.tracebacks import without_frames

T = TypeVar("T", bound=Struct)
Item = TypeVar("Item", bound=bytes | Raw)
R = TypeVar("R", bound=BatchItemResponse)

# Even if it holds nothing but empty items, a body of this size is decoded whole in a few milliseconds.
_SMALL_BYTES: Final = 64 * 1024
_LARGE_BYTES: Final = 1024 * 1024
_LARGE_ITEM_BYTES: Final = 64 * 1024


async def decode_envelope(kind: type[T], body: bytes, opaque: frozenset[str]) -> T:
    """Decode a batch's outer object, leaving its items as `Raw`. A large body is decoded on a thread, so that other requests can run."""
    if len(body) <= _SMALL_BYTES:
        return decode_part(kind, body, opaque)
    if len(body) <= _LARGE_BYTES:
        return decode_batch(kind, body, opaque)
    return await asyncio.to_thread(decode_batch, kind, body, opaque)


def slices(items: list[Item], body_bytes: int) -> list[list[Item]]:
    """Split the items of a body into runs that the compiled code reads in a few milliseconds each. Most bodies are one run."""
    if body_bytes <= _LARGE_BYTES:
        return [items]
    runs: list[list[Item]] = []
    size = _LARGE_BYTES
    for item in items:
        size += len(item)
        if size > _LARGE_BYTES:
            runs.append([])
            size = len(item)
        runs[-1].append(item)
    return runs


async def enumerate_yielding(items: Sequence[Raw], at_once: int) -> AsyncIterator[tuple[int, bytes]]:
    """Yield each item's index and JSON. Let other tasks run after every `at_once` items, and after a large item."""
    for index, raw in enumerate(items):
        body = bytes(raw)
        yield index, body
        if index % at_once == at_once - 1 or len(body) > _LARGE_ITEM_BYTES:
            await asyncio.sleep(0)


def error_result(result: type[R], error: WheelschedError, request_id: str) -> R:
    """Return the result for a batch item that failed with `error`."""
    return result(status=error.status, problem=problem_of(without_frames(error), request_id))


def results_json(results: Sequence[bytes | None]) -> bytes:
    """Join the encoded results of a batch's items into the response body. No result may be None."""
    return b'{"results":[' + b",".join(results) + b"]}"  # type: ignore[arg-type]
