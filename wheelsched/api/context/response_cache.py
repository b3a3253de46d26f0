"""A short-lived cache for expensive responses that every open console polls for. Entries are computed only on demand."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import Final
from weakref import WeakValueDictionary

# Callers choose the queries and thus the keys, so the cache needs limits. Beyond them, responses are not cached.
_BYTES_MAX: Final = 32 * 1024 * 1024
_ENTRIES_MAX: Final = 4_096


class HttpResponseTtlCache:
    """A TTL cache of response bodies. Concurrent requests for the same key wait for one computation."""

    def __init__(self) -> None:
        self._bodies: dict[Hashable, bytes] = {}
        self._making: WeakValueDictionary[Hashable, asyncio.Lock] = WeakValueDictionary()

    async def get(self, key: Hashable, ttl_s: float, make: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the cached body for `key`, or call `make` and cache its result for `ttl_s` of real time.

        `key` must include everything that the response depends on, including the tenant.
        """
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
        """Drop all entries, so that a test need not wait for them to expire."""
        self._bodies = {}
