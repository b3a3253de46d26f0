"""Decides which jobs a lease lets its worker read: the leased job, its children, and its flow with that flow's tasks."""

from __future__ import annotations

from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import NotFound, StaleLease
from wheelsched.core.ids import format_job_id, group_of
from wheelsched.model.fan_out import link_of
from wheelsched.model.rows import JobState
from wheelsched.model.states import LEASED
from wheelsched.services.jobs.service import JobService

LEASE_COVERS: Final[Rpc[bool]] = Rpc("lease_covers", tuple[str, tuple[bytes, int, int], bytes], bool, is_safe=True)
LATEST_ATTEMPT: Final[Rpc[JobState]] = Rpc("latest_attempt", tuple[str, tuple[bytes, int, int]], JobState, is_safe=True)


class LeaseAccess:
    """Checks a lease at the leader of its job's group, which also has every job that the lease covers."""

    def __init__(self, replicas: MultiRaft, jobs: JobService, leaders: LeaderRouter) -> None:
        self._replicas = replicas
        self._jobs = jobs
        self._leaders = leaders
        leaders.serve(LEASE_COVERS, self._covers_here)
        leaders.serve(LATEST_ATTEMPT, self._job_here)

    async def covers(self, tenant: str, token: tuple[bytes, int, int], job_id: bytes) -> bool:
        """Return whether the lease covers a job. Raise `StaleLease` if it has ended, or `NotFound` if the job has been deleted."""
        return await self._leaders.ask(self._group_of(token[0]), LEASE_COVERS, tenant, token, job_id)

    async def job_of(self, tenant: str, token: tuple[bytes, int, int]) -> JobState:
        """Return the job whose latest attempt, running or not, has this token. Raise `StaleLease` if there is none."""
        return await self._leaders.ask(self._group_of(token[0]), LATEST_ATTEMPT, tenant, token)

    def _group_of(self, job_id: bytes) -> int:
        return group_of(job_id, self._leaders.group_count)

    async def _job_here(self, tenant: str, token: tuple[bytes, int, int]) -> JobState:
        job_id, attempt, fencing = token
        await self._replicas.read_barrier(self._group_of(job_id))
        job = self._jobs.state_here(tenant, job_id)
        if job is None or (job.attempt, job.fencing) != (attempt, fencing):
            raise stale_lease(job_id, attempt)
        return job

    async def _covers_here(self, tenant: str, token: tuple[bytes, int, int], job_id: bytes) -> bool:
        own = await self._job_here(tenant, token)
        if own.status not in LEASED:
            raise stale_lease(own.job_id, own.attempt)
        if self._group_of(job_id) != self._group_of(own.job_id):
            return False
        if (job := self._jobs.state_here(tenant, job_id)) is None:
            raise NotFound(f"job {format_job_id(job_id)} not found")
        return _is_related(own, job)


def stale_lease(job_id: bytes, attempt: int) -> StaleLease:
    return StaleLease(f"attempt {attempt} of {format_job_id(job_id)} is no longer the current attempt; stop working on the job")


def _is_related(own: JobState, job: JobState) -> bool:
    # The serial numbers rule out a job that has the id of a deleted parent or flow, because it reused the idempotency key.
    if job.job_id == own.job_id or (link_of(job).parent == own.job_id and job.serial > own.serial):
        return True
    if own.run is None or not own.run.flow_run or job.run is None:
        return False
    return job.run.flow_run == own.run.flow_run or (job.job_id == own.run.flow_run and job.serial < own.serial)
