"""Answers that cost much and that every open console asks for: made once in a while, and only while somebody asks."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Final
from weakref import WeakValueDictionary

# Queries are the callers' to choose. Beyond this, answers are made each time.
_BYTES_MAX: Final = 32 * 1024 * 1024
_ENTRIES_MAX: Final = 4_096


class ResponseCache:
    def __init__(self) -> None:
        self._bodies: dict[Hashable, bytes] = {}
        self._making: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def get(self, key: Hashable, ttl_s: float, make: Callable[[], Awaitable[bytes]]) -> bytes:
        """What `make` gave within `keep_s` of real time, or gives now. `key` holds all that the answer depends on, the tenant included."""
        if (body := self._bodies.get(key)) is not None:
            return body
        async with self._making.setdefault(key, asyncio.Lock()):
            if (body := self._bodies.get(key)) is None:
                body = await make()
                if len(self._bodies) < _ENTRIES_MAX and sum(map(len, self._bodies.values())) + len(body) <= _BYTES_MAX:
                    self._bodies[key] = body
                    asyncio.get_running_loop().call_later(ttl_s, self._bodies.pop, key, b"")
        return body

    def clear(self) -> None:
        """For tests, which do not wait."""
        self._bodies = {}
