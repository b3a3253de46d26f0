"""Limits the rate of bulk transfers, such as snapshots, backups and blob uploads."""

from __future__ import annotations

import asyncio


class BandwidthLimit:
    """A first-come, first-served limit on bytes per second, which allows a burst of one chunk.

    It uses the event loop's time, so that a stopped virtual clock cannot stall a transfer. A transfer that falls behind the limit may
    make up for `catch_up_s` of the lost time.
    """

    def __init__(self, bytes_per_s: int, *, catch_up_s: float = 0.0) -> None:
        self._bytes_per_s = bytes_per_s
        self._catch_up_s = catch_up_s
        self._free_at_s: float | None = None

    async def take(self, byte_count: int) -> None:
        """Wait until `byte_count` bytes may be transferred."""
        now_s = asyncio.get_running_loop().time()
        start_s = now_s if self._free_at_s is None else max(self._free_at_s, now_s - self._catch_up_s)
        self._free_at_s = start_s + byte_count / self._bytes_per_s
        if start_s > now_s:
            await asyncio.sleep(start_s - now_s)
