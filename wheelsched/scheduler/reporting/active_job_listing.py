"""Finds the running, retrying and held jobs in the leader's memory, for job listings.

A held job stays SCHEDULED after the watermark has passed its due time, until a `Fire` command lists it by id.

The index on disk orders all unfinished jobs by `fire_at` alone. Using memory lets a listing of a few retrying jobs skip the whole QUEUED
backlog, without an extra index row for every create and claim.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Iterable

from wheelsched.core.ids import group_of
from wheelsched.model import keys
from wheelsched.model.rows import place_of
from wheelsched.model.states import LEASED, Status
from wheelsched.runtime.pacer import pace
from wheelsched.scheduler.firing.timer_loader import TimerLoader
from wheelsched.scheduler.running.leases import LeaseTracker
from wheelsched.scheduler.timers.wheels import Timers

# How many jobs are examined before yielding to the event loop, which takes about a millisecond.
_AT_ONCE = 2_000
_FROM_DISK_AT_ONCE = 500


class ActiveJobLister:
    """Lists the *active* jobs of the groups that this node leads, from memory.

    A job is active if the watermark has passed its due time but it is not QUEUED. It is then running, waiting to retry, or *held*: waiting
    for a `Fire` command that lists it by id.
    """

    def __init__(
        self, leases: LeaseTracker, timers: Timers, loader: TimerLoader, watermark_ms: Callable[[int], int], *, group_count: int
    ) -> None:
        self._leases = leases
        self._timers = timers
        self._loader = loader
        self._watermark_ms = watermark_ms
        self._group_count = group_count

    def knows(self, groups: Iterable[int]) -> bool:
        """Return whether these groups' running and retrying jobs, and those waiting to be fired by id, are all in memory.

        This is False while a new leader is still loading any of the groups.
        """
        return not self._loader.is_behind or not any(map(self._loader.is_rebuilding, groups))

    def is_active(self, sort_key: bytes) -> bool:
        """Return whether a job is known to be leased, waiting to retry, or waiting for a `Fire` command that lists it by id.

        `sort_key` is the job's sort key in the queue index. This is O(1).
        """
        _, serial, job_id = keys.parse_place(sort_key)
        group = group_of(job_id, self._group_count)
        return self._leases.get(job_id) is not None or self._timers.has_details(group, serial)

    async def find(self, groups: Collection[int], tenant: str, queue: str, statuses: Collection[Status]) -> AsyncIterator[list[bytes]]:
        """Yield batches of the jobs that have one of `statuses`, as their sort keys in the queue index (`keys.place`).

        Only jobs that the watermark has reached and that are not QUEUED are listed. So SCHEDULED selects only *held* jobs, which wait for a
        `Fire` command that lists them by id. An empty `queue` selects all queues.

        The keys are in no particular order, and may include jobs that have changed since the call. The cost is O(leased + retrying + held).
        """
        # Copy the lists without awaiting in between, so that a job that moves from one to another is not missed.
        leased = [] if LEASED.isdisjoint(statuses) else [*self._leases.states(), *self._timers.flows.states(groups)]
        wanted_of = (Status.SCHEDULED in statuses, Status.RETRYING in statuses)  # indexed by `OverflowTimerRecord.retry`
        all_details = {group: self._timers.all_details(group) for group in groups} if any(wanted_of) else {}
        distant = self._timers.distant.begin_listing(groups if Status.RETRYING in statuses else (), tenant, queue)
        is_any = Status.RUNNING in statuses
        for start in range(0, len(leased), _AT_ONCE):
            yield [
                place_of(state)
                for state in leased[start : start + _AT_ONCE]
                if state.tenant == tenant
                and queue in ("", state.queue)
                and group_of(state.job_id, self._group_count) in groups
                and (is_any or (lease := self._leases.get(state.job_id)) is None or lease.cancel_requested)
            ]
            await pace(tenant)
        for group, of_group in all_details.items():
            watermark_ms = self._watermark_ms(group)
            for start in range(0, len(of_group), _AT_ONCE):
                yield [
                    keys.place(details.fire_at_ms, details.serial, details.job_id)
                    for details in of_group[start : start + _AT_ONCE]
                    if details.fire_at_ms <= watermark_ms
                    and wanted_of[details.retry]
                    and details.queue.tenant == tenant
                    and queue in ("", details.queue.name)
                ]
                await pace(tenant)
        while (retries := self._timers.distant.read(distant, _FROM_DISK_AT_ONCE)) is not None:
            yield [
                keys.place(retry.fire_at_ms, retry.serial, retry.job_id)
                for retry in retries
                if retry.queue.tenant == tenant and queue in ("", retry.queue.name)
            ]
            await pace(tenant)
