"""Finds out whether changing a job would reach, through a flow or a fan-out, a queue that a token may not access.

Linked jobs are always in one group, so that group's leader can follow the links in its own rows.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from enum import Enum
from itertools import islice
from typing import Final

import msgspec

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.ids import group_of, key_digest
from wheelsched.core.limits import REPLACED_JOBS_MAX
from wheelsched.model import keys
from wheelsched.model.fan_out import ParentRow, decode_parent_row, link_of, parent_key
from wheelsched.model.flows import is_flow
from wheelsched.model.job_key_tasks import TaskListReader, task_digest
from wheelsched.model.job_keys import decode_key_row, decode_links, key_row_key, links_key
from wheelsched.model.rows import JobState, is_final
from wheelsched.model.states import Status
from wheelsched.model.tenants import covers
from wheelsched.runtime.pacer import paced
from wheelsched.services.jobs.bulk_candidates import takes_dead_children
from wheelsched.services.jobs.privacy import has_task_outside
from wheelsched.services.jobs.service import JobService
from wheelsched.store import Store

# The most children that one leader examines for a request. A cancellation that would need more is rejected.
CHILDREN_CHECKED_MAX: Final = 50_000
_WAITING: Final = (Status.SCHEDULED, Status.QUEUED, Status.RETRYING)
_OUTSIDE: Final = "in a queue that the token cannot access"

QueueAndKey = tuple[str, str]


class JobChange(Enum):
    """A kind of change to a job. Each reaches further than the one before it."""

    EDIT = "edit"  # updating, running or closing it, which affects a flow's tasks
    RERUN = "rerun"  # redriving or clearing it, which also affects the flow or parent that it belongs to, and its dead children
    CANCEL = "cancel"  # this also affects its unfinished descendants
    DISCARD = "discard"  # this also affects its finished descendants


class LinkQuery(msgspec.Struct, frozen=True):
    """Who wants to make which change. For a replacement, `tasks` has the `(queue, job key, task)` of each new job."""

    tenant: str
    token_queues: tuple[str, ...]
    change: JobChange
    tasks: tuple[tuple[str, str, str], ...] = ()


_ByJob = dict[bytes, str]
_ByKey = list[tuple[QueueAndKey, str]]
JOB_OBSTACLES: Final[Rpc[_ByJob]] = Rpc("job_obstacles", tuple[LinkQuery, list[int], list[bytes]], _ByJob, is_safe=True)
KEY_OBSTACLES: Final[Rpc[_ByKey]] = Rpc("key_obstacles", tuple[LinkQuery, list[int], list[QueueAndKey]], _ByKey, is_safe=True)


class LinkedJobs:
    """Asks the leaders for *obstacles*: phrases about a job, such as "has a task in a queue that the token cannot access"."""

    def __init__(self, store: Store, jobs: JobService, leaders: LeaderRouter) -> None:
        self._store = store
        self._jobs = jobs
        self._leaders = leaders
        leaders.serve(JOB_OBSTACLES, self._of_jobs_here)
        leaders.serve(KEY_OBSTACLES, self._of_keys_here)

    async def obstacles(self, query: LinkQuery, job_ids: list[bytes]) -> dict[bytes, str]:
        """Return the obstacle of each job that has one. A job that is missing, or is itself outside the token's queues, has none."""
        holding = sorted({self._group_of(job_id) for job_id in job_ids})
        parts = await self._leaders.ask_all(JOB_OBSTACLES, lambda groups: (query, groups, job_ids), only=holding)
        return {job_id: obstacle for part in parts for job_id, obstacle in part.items()}

    async def obstacles_of_keys(self, query: LinkQuery, job_keys: list[QueueAndKey]) -> dict[QueueAndKey, str]:
        """Return an obstacle for each job key that has a waiting job with one."""
        holding = sorted({self._group_of(key_digest(query.tenant, *key)) for key in job_keys})
        parts = await self._leaders.ask_all(KEY_OBSTACLES, lambda groups: (query, groups, job_keys), only=holding)
        return dict(item for part in parts for item in part)

    def _group_of(self, job_id: bytes) -> int:
        return group_of(job_id, self._leaders.group_count)

    async def _of_jobs_here(self, query: LinkQuery, groups: Sequence[int], job_ids: list[bytes]) -> _ByJob:
        self._leaders.require(*groups)
        walk, found = _LinkWalk(self._store, self._jobs, self._leaders, query), {}
        async for job_id in paced(job_ids, query.tenant):
            job = self._jobs.state_here(query.tenant, job_id) if self._group_of(job_id) in groups else None
            if job is not None and covers(query.token_queues, job.queue) and (obstacle := await walk.obstacle(job)):
                found[job_id] = obstacle
        self._leaders.require(*groups)
        return found

    async def _of_keys_here(self, query: LinkQuery, groups: Sequence[int], job_keys: list[QueueAndKey]) -> _ByKey:
        self._leaders.require(*groups)
        walk, found = _LinkWalk(self._store, self._jobs, self._leaders, query), []
        tasks: defaultdict[QueueAndKey, set[str]] = defaultdict(set)
        for queue, key, task in query.tasks:
            tasks[queue, key].add(task)
        async for queue, key in paced(job_keys, query.tenant):
            job_ids = await self._replaceable_ids(query.tenant, groups, queue, key, tasks[queue, key] or {""})
            async for job_id in paced(job_ids, query.tenant):
                job = self._jobs.state_here(query.tenant, job_id)
                if job is not None and self._jobs.status_here(job) in _WAITING and (obstacle := await walk.obstacle(job)):
                    found.append(((queue, key), obstacle))
                    break
        self._leaders.require(*groups)
        return found

    async def _replaceable_ids(self, tenant: str, groups: Sequence[int], queue: str, key: str, tasks: set[str]) -> list[bytes]:
        """Return the ids of a key's jobs that new jobs of these tasks may replace, and perhaps of some others."""
        digest = key_digest(tenant, queue, key)
        if (group := self._group_of(digest)) not in groups:
            return []
        job_ids: list[bytes] = []
        row = decode_key_row(self._store.get(keys.SCHEDULES, key_row_key(group, digest)))
        if "" in tasks or not row.has_task_lists:
            job_id = row.newest  # a listing of the key would include its children, which could hide the other jobs
            while job_id and len(job_ids) < REPLACED_JOBS_MAX:
                job_ids.append(job_id)
                job_id = decode_links(self._store.get(keys.SCHEDULES, links_key(group, job_id))).older
        if row.has_task_lists:
            lists = TaskListReader(self._store.get, group)
            async for task in paced(sorted(tasks | {""}), tenant):
                job_ids += islice(lists.newest_first(lists.head(digest, task_digest(task))), REPLACED_JOBS_MAX)
        return list(dict.fromkeys(job_ids))


class _LinkWalk:
    """Follows the links of one request's jobs."""

    def __init__(self, store: Store, jobs: JobService, leaders: LeaderRouter, query: LinkQuery) -> None:
        self._store = store
        self._jobs = jobs
        self._group_count = leaders.group_count
        self._query = query
        self._discards = query.change is JobChange.DISCARD
        self._reruns = query.change is JobChange.RERUN
        self._children_left = CHILDREN_CHECKED_MAX

    async def obstacle(self, job: JobState) -> str:
        """Return why the token may not change a job in one of its own queues, or an empty string if it may."""
        if self._is_outside(job):
            return f"has a task {_OUTSIDE}"
        if self._query.change is JobChange.EDIT:
            return ""
        if any(map(self._is_outside, self._owners(job))):
            return f"belongs to a flow or a parent with a job {_OUTSIDE}"
        async for child in self._descendants(job):
            self._children_left -= 1
            if self._children_left < 0:
                return f"has too many children for their queues to be checked (at most {CHILDREN_CHECKED_MAX:,} in a request)"
            is_reached = self._discards or not is_final(child) or (self._reruns and child.status == Status.DEAD)
            if is_reached and self._is_outside(child):
                return f"has {'a' if is_final(child) else 'an unfinished'} child {_OUTSIDE}"
        return ""

    def _is_outside(self, job: JobState) -> bool:
        if not covers(self._query.token_queues, job.queue):
            return True
        record = self._jobs.read_here(job.tenant, job.job_id) if is_flow(job) else None
        return record is not None and has_task_outside(self._query.token_queues, record.spec)

    def _owners(self, job: JobState) -> Iterator[JobState]:
        """Yield a task's flow, and the parent of that flow or of the job itself. A change goes no further up than that."""
        if job.run is not None and job.run.flow_run:
            if (flow := self._jobs.state_here(job.tenant, job.run.flow_run)) is None:
                return
            yield (job := flow)
        if (parent_id := link_of(job).parent) and (parent := self._jobs.state_here(job.tenant, parent_id)) is not None:
            yield parent

    def _reaches_children(self, parent: JobState, row: ParentRow) -> bool:
        return takes_dead_children(self._jobs, parent) if self._reruns else self._discards or row.may_have_work

    async def _descendants(self, job: JobState) -> AsyncIterator[JobState]:
        """Yield a job's children at every depth, but none under a parent below which the change can reach nothing."""
        group, parents = group_of(job.job_id, self._group_count), [job] if link_of(job).stage else []
        while parents:
            parent = parents.pop()
            row = self._store.get(keys.SCHEDULES, parent_key(group, parent.job_id))
            if row is None or not self._reaches_children(parent, decode_parent_row(row)):
                continue
            async for child in paced(self._jobs.children_here(parent), job.tenant):
                yield child
                if link_of(child).stage:
                    parents.append(child)
