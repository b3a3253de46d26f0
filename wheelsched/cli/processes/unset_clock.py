"""Keeps `wheelsched serve` from starting on a machine whose clock has not been set, as after a boot without a battery."""

from __future__ import annotations

import asyncio
from typing import Final

import structlog

from wheelsched.core.clock import Clock
from wheelsched.core.instants import format_instant

EARLIEST_MS: Final = 1_577_836_800_000  # 2020-01-01T00:00:00Z
_POLL_S: Final = 0.5
_LOG_EVERY_MS: Final = 60_000

log = structlog.get_logger()


async def wait_until_set(clock: Clock) -> None:
    log_at_mono_ms = 0
    while (now_ms := clock.wall_ms()) < EARLIEST_MS:
        if clock.mono_ms() >= log_at_mono_ms:
            log_at_mono_ms = clock.mono_ms() + _LOG_EVERY_MS
            log.warning("clock_unset", now=format_instant(max(now_ms, 0)), remedy="set this machine's clock; the node will then start")
        await asyncio.sleep(_POLL_S)
