"""Caches a result that can take seconds to compute on a busy node."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final, Generic, TypeVar

from wheelsched.core.clock import Clock

Value = TypeVar("Value")

_PATIENCE_S: Final = 1.5
_STALE_S_MAX: Final = 120.0


class SharedResult(Generic[Value]):
    """Computes `make` on demand, in the task of `run`. Callers share one computation, which continues even if they all give up."""

    def __init__(self, make: Callable[[], Awaitable[Value]], clock: Clock) -> None:
        self._make = make
        self._clock = clock
        self._latest: Value | None = None
        self._made_at = 0.0, 0
        self._is_wanted, self._is_made = asyncio.Event(), asyncio.Event()

    async def run(self) -> None:
        while True:
            await self._is_wanted.wait()
            self._latest = await self._make()
            self._made_at = asyncio.get_running_loop().time(), self._clock.mono_ms()
            self._is_wanted.clear()
            self._is_made.set()

    async def get(self, ttl_s: float) -> Value:
        """Return the result, renewed if it is older than `ttl_s`. If that is slow, a result from the last two minutes will do."""
        if (age_s := self._age_s()) >= ttl_s:
            self._is_made.clear()
            self._is_wanted.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(_PATIENCE_S if age_s < _STALE_S_MAX else None):
                    await self._is_made.wait()
        assert self._latest is not None
        return self._latest

    def _age_s(self) -> float:
        """Return the result's age in real time, or by the node's clock if that is virtual and has jumped ahead."""
        if self._latest is None:
            return float("inf")
        real_s, mono_ms = self._made_at
        return max(asyncio.get_running_loop().time() - real_s, (self._clock.mono_ms() - mono_ms) / 1000)
