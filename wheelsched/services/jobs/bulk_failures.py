"""Finds the flows and parents that a cancellation would make DEAD, because it takes one of their tasks or children."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice
from typing import Final

from wheelsched.model.fan_out import is_waiting_parent, link_of
from wheelsched.model.flows import is_running_flow
from wheelsched.model.rows import JobState, place_of
from wheelsched.model.states import Status
from wheelsched.services.jobs.service import JobService
from wheelsched.services.result_types import JobFilter, JobRecord

# Parents can be nested to any depth, and one job's owners are read without yielding to the event loop.
_DEPTH_MAX: Final = 32


class FailingOwners:
    """Examines the jobs of one preview on their leader. A job's *owners* are its flow or parent, the owner of that, and so on."""

    def __init__(self, jobs: JobService, is_selected: Callable[[JobState], bool]) -> None:
        self._jobs = jobs
        self._is_selected = is_selected
        self._seen: set[bytes] = set()

    def find_new(self, job: JobState) -> Iterator[JobRecord]:
        """Yield the owners that fail if `job` is cancelled, except those that an earlier call has examined."""
        if not (owner_id := _owner_id(job)) or owner_id in self._seen:
            return
        owners = list(islice(self._owners(job), _DEPTH_MAX))
        if any(map(self._is_selected, owners)):  # the owners up to that one are cancelled too
            self._seen.add(owner_id)
            return
        for owner in owners:
            if owner.job_id in self._seen:
                return
            self._seen.add(owner.job_id)
            record = self._jobs.matching(JobFilter(job.tenant, is_basic=True), place_of(owner), None)
            if record is None or not _needs_success(record):
                return
            yield record

    def _owners(self, job: JobState) -> Iterator[JobState]:
        while (owner_id := _owner_id(job)) and (owner := self._jobs.state_here(job.tenant, owner_id)) is not None:
            if link_of(owner).stage and owner.serial > job.serial:  # a later parent has reused the id
                return
            yield (job := owner)


def _owner_id(job: JobState) -> bytes:
    return b"" if job.run is None else job.run.flow_run or link_of(job).parent


def _needs_success(owner: JobRecord) -> bool:
    if is_running_flow(owner.state):
        return owner.status == Status.RUNNING
    return is_waiting_parent(owner.state) and owner.spec.needs_child_success
