"""Waits for a job to finish. The wait happens on the leader of the job's group, and ends when that applies the job's final change."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final

from wheelsched.cluster.routing.router import CALL_MS, NO_LEADER, LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import NotLeader
from wheelsched.core.ids import group_of
from wheelsched.model.effects import Effect, JobsChanged
from wheelsched.model.rows import is_final
from wheelsched.services.jobs.service import JobService

WAIT_FOR_END: Final[Rpc[None]] = Rpc("wait_for_end", tuple[str, bytes, int], None, is_safe=True)


class ResultWaiter:
    """Lets a request on any node wait until a job has finished.

    This class does not limit the number of waiting requests. The node that receives them does (`api/context/long_polls.py`).
    """

    def __init__(self, jobs: JobService, leaders: LeaderRouter) -> None:
        self._jobs = jobs
        self._leaders = leaders
        self.waiters: dict[bytes, dict[asyncio.Future[None], None]] = {}  # by job id, in order of arrival
        leaders.serve(WAIT_FOR_END, self._wait_here)

    async def wait(self, tenant: str, job_id: bytes, wait_ms: int) -> None:
        """Wait up to `wait_ms` for a job to finish or be removed.

        The wait also ends if the job's group changes leader, so the caller must read the job afterwards to learn its status.
        Raise `Unavailable` or `OutcomeUnknown` if the leader cannot be reached or is lost during the wait.
        """
        leader = self._leaders.leader_of(self._group_of(job_id))
        if leader is None:
            raise NotLeader(NO_LEADER)
        await self._leaders.ask_node(leader, WAIT_FOR_END, tenant, job_id, wait_ms, timeout_ms=wait_ms + CALL_MS)

    async def _wait_here(self, tenant: str, job_id: bytes, wait_ms: int) -> None:
        self._leaders.require(self._group_of(job_id))
        # Nothing is awaited between this check and joining the waiters, so the job cannot end unnoticed.
        state = self._jobs.state_here(tenant, job_id)
        if state is None or is_final(state):
            return
        woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        waiters = self.waiters.setdefault(job_id, {})
        waiters[woken] = None
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_ms / 1_000):
                    await woken
        finally:
            del waiters[woken]
            if not waiters:
                del self.waiters[job_id]

    def on_effects(self, effects: Sequence[Effect]) -> None:
        """Wake the waiters of the jobs that an entry finished or removed."""
        waiters = self.waiters
        for effect in effects:
            if type(effect) is JobsChanged:
                changed = effect.afters or effect.befores
                self._wake(state.job_id for state in changed if state.job_id in waiters and (is_final(state) or not effect.afters))

    def on_follow(self, group: int) -> None:
        """Wake the waiters of a group that this node no longer leads, so that they move to the new leader."""
        self._wake(job_id for job_id in self.waiters if self._group_of(job_id) == group)

    def _wake(self, job_ids: Iterable[bytes]) -> None:
        for job_id in job_ids:
            for woken in self.waiters[job_id]:
                if not woken.done():
                    woken.set_result(None)

    def _group_of(self, job_id: bytes) -> int:
        return group_of(job_id, self._leaders.group_count)
