"""Keeps the broadcast payloads that this node has fetched from a leader, so that each crosses the network once for all subscribers."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from weakref import WeakValueDictionary

from wheelsched.core import limits
from wheelsched.core.clock import Clock
from wheelsched.services.broadcasts.buffer import MESSAGE_OVERHEAD_BYTES


class PayloadCache:
    """Caches the results of `fetch(tenant, epoch, numbers)`, which returns None if one of those messages has been dropped."""

    def __init__(self, clock: Clock, fetch: Callable[[str, int, list[int]], Awaitable[list[bytes] | None]]) -> None:
        self._clock = clock
        self._fetch = fetch
        self._payloads: OrderedDict[tuple[str, int, int], tuple[bytes, int]] = OrderedDict()  # with the expiry, oldest first
        self._size_bytes = 0
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # a tenant has one fetch in flight

    async def get(self, tenant: str, epoch: int, numbers: list[int]) -> list[bytes] | None:
        async with self._locks.setdefault(tenant, asyncio.Lock()):
            found = {number: kept[0] for number in numbers if (kept := self._payloads.get((tenant, epoch, number)))}
            if missing := [number for number in numbers if number not in found]:
                if (fetched := await self._fetch(tenant, epoch, missing)) is None:
                    return None
                expires_at_ms = self._clock.mono_ms() + limits.BROADCAST_KEEP_S * 1_000
                for number, payload in zip(missing, fetched, strict=True):
                    found[number] = payload
                    self._payloads[tenant, epoch, number] = payload, expires_at_ms
                    self._size_bytes += len(payload) + MESSAGE_OVERHEAD_BYTES
                self.trim()
        return [found[number] for number in numbers]

    def trim(self) -> None:
        """Drop the payloads that have expired, and the oldest ones beyond the node's limit."""
        while self._payloads:
            payload, expires_at_ms = next(iter(self._payloads.values()))
            if self._size_bytes <= limits.BROADCAST_NODE_BYTES_MAX and expires_at_ms > self._clock.mono_ms():
                return
            self._payloads.popitem(last=False)
            self._size_bytes -= len(payload) + MESSAGE_OVERHEAD_BYTES
