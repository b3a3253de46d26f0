"""Calls about many things at once: what is around the items, and the items in turn, so that other connections go on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Final, TypeVar

from msgspec import Raw, Struct

from wheelsched.core.errors import WheelschedError
from wheelsched.core.schemas.base import Result
from wheelsched.core.schemas.problem import problem_of
from wheelsched.core.schemas.strict_json import decode_batch, decode_part

T = TypeVar("T", bound=Struct)
R = TypeVar("R", bound=Result)

# Even if it holds nothing but empty items, a body of this size is decoded whole in a few milliseconds.
_SMALL_BYTES: Final = 64 * 1024
_LARGE_BYTES: Final = 1024 * 1024
_LARGE_ITEM_BYTES: Final = 64 * 1024


async def decode_envelope(kind: type[T], body: bytes, opaque: frozenset[str]) -> T:
    """Decode what is around the items of a batch, which stay `Raw`. A large body is read on a thread, so that other requests go on."""
    if len(body) <= _SMALL_BYTES:
        return decode_part(kind, body, opaque)
    if len(body) <= _LARGE_BYTES:
        return decode_batch(kind, body, opaque)
    return await asyncio.to_thread(decode_batch, kind, body, opaque)


async def enumerate_yielding(items: Sequence[Raw], at_once: int) -> AsyncIterator[tuple[int, bytes]]:
    """The items of a batch, each with its index. Others have their turn after `at_once` of them, and after a large one."""
    for index, raw in enumerate(items):
        body = bytes(raw)
        yield index, body
        if index % at_once == at_once - 1 or len(body) > _LARGE_ITEM_BYTES:
            await asyncio.sleep(0)


def error_result(result: type[R], error: WheelschedError, request_id: str) -> R:
    """The result of an item that was not done."""
    return result(status=error.status, problem=problem_of(error, request_id))


def results_json(results: Sequence[bytes | None]) -> bytes:
    """The answer to a batch from what became of its items; none is missing."""
    return b'{"results":[' + b",".join(results) + b"]}"  # type: ignore[arg-type]
