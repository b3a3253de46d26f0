"""Hands a crowd of precise callbacks to the executor in *stages*, so that it sends the first jobs while the node prepares the rest.

The executor has several claims waiting for a crowd. If they all chose their jobs at once, none would be committed until the last had
chosen. So a claim that takes the precise jobs of many tenants gets a head start on the next one. A few tenants' backlogs form no stage,
because they are cheap to choose from, and must not delay another tenant's job.

There are no stages while a start deadline is near. Only a claim meets that deadline, so a job in a later stage could be skipped.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

STAGE_TENANTS, FIRST_STAGE_JOBS = 16, 200
# The executor's small claim may take a few of the first stage's jobs, so a claim needs only this share of them.
_CLAIMED_SHARE: Final = 0.75
# A head start ends after this many timers of a millisecond, so that a slow disk or a sick group does not cost each stage a round trip.
# One long timer would also count the time in which the event loop is busy with the stage itself.
HEAD_START_TICKS, _TICK_S = 50, 0.001
# How long the outcomes of calls may wait for the remaining stages.
OUTCOMES_WAIT_S: Final = 0.5
# This is well above the time that all the stages of a crowd take on a busy node.
NEAR_DEADLINE_MS: Final = 10_000


def fills_first_stage(tenant_count: int, job_count: int) -> bool:
    return tenant_count >= STAGE_TENANTS and job_count >= FIRST_STAGE_JOBS


def is_stage(tenant_count: int, job_count: int, *, follows_stage: bool) -> bool:
    """Return whether a claim of this many precise callbacks is a stage. A crowd's last stage may be smaller than its first."""
    return tenant_count >= STAGE_TENANTS and (follows_stage or job_count >= FIRST_STAGE_JOBS * _CLAIMED_SHARE)


class CrowdStages:
    """Lets one stage at a time go through the log."""

    def __init__(self) -> None:
        self.is_deadline_near: Callable[[], bool] = lambda: False  # set by the dispatcher
        self._ended = asyncio.Event()
        self._ended.set()

    async def wait_turn(self) -> bool:
        """Wait until no claim has a head start, and return whether one had."""
        must_wait = not self._ended.is_set()
        while not self._ended.is_set():
            await self._ended.wait()
        return must_wait

    async def hold_outcomes(self) -> None:
        """Let the waiting stages go first, because recording the end of a call costs about as much as claiming one."""
        if not self._ended.is_set():
            with suppress(TimeoutError):
                async with asyncio.timeout(OUTCOMES_WAIT_S):
                    await self.wait_turn()

    @contextmanager
    def head_start(self) -> Iterator[None]:
        """Make other claims wait until the block ends, or for `HEAD_START_TICKS`, unless a start deadline is near."""
        ended = self._ended = asyncio.Event()
        _count_down(ended, 0 if self.is_deadline_near() else HEAD_START_TICKS)
        try:
            yield
        finally:
            ended.set()


def _count_down(ended: asyncio.Event, ticks: int) -> None:
    if not ticks:
        ended.set()
    elif not ended.is_set():
        asyncio.get_running_loop().call_later(_TICK_S, _count_down, ended, ticks - 1)
