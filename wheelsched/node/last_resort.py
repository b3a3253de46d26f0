"""Decides whether an unready node should get requests anyway, for load balancers that cannot fall back to `/livez` by themselves."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from wheelsched.cluster.membership.admin import ClusterStatusReport
from wheelsched.cluster.membership.rpcs import DISK_LOW
from wheelsched.core.clock import Clock
from wheelsched.services.diagnostics.overview import HELD

# Probes need no token, so they must not be able to flood the peers.
_ASK_EVERY_MS: Final = 1_000


class LastResort:
    """Keeps a cluster reachable while workers have to drain its disks, or an operator has to end its hold."""

    def __init__(self, clock: Clock, view: Callable[[], Awaitable[ClusterStatusReport]]) -> None:
        self._clock = clock
        self._view = view
        self._asking = asyncio.Lock()
        self._ask_at_ms = clock.mono_ms()
        self._is_any_ready = False

    async def applies(self, reasons: Sequence[str]) -> bool:
        """Return whether no node is ready, and this one can serve workers and operators despite its `reasons` for being unready."""
        if not all(reason.startswith((DISK_LOW, HELD)) for reason in reasons):
            return False
        async with self._asking:
            if self._clock.mono_ms() >= self._ask_at_ms:
                members = (await self._view()).members
                self._is_any_ready = any(member.health and not member.health.reasons for member in members)
                self._ask_at_ms = self._clock.mono_ms() + _ASK_EVERY_MS
        return not self._is_any_ready
