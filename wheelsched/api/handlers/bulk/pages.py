"""Works through the jobs of a bulk action one page at a time, whether a filter or a list of ids selects them."""

from __future__ import annotations

import dataclasses
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from msgspec.structs import replace

from wheelsched.api.codec.cursors import CursorCodec
from wheelsched.api.codec.selection import bulk_cursors, bulk_order
from wheelsched.api.codec.selection.bulk_cursors import FilterPosition, IdPosition, Ledger, Pass
from wheelsched.api.context.request import Request
from wheelsched.api.handlers.bulk.changes import CANCEL, DISCARD_FINISHED, BulkAction, Condition, JobChanger
from wheelsched.core import ids
from wheelsched.core.errors import JobFinished, NotFound, VersionMismatch
from wheelsched.core.partial_sort import in_bulk_order
from wheelsched.model import keys
from wheelsched.model.bulk import status_bits
from wheelsched.model.states import Status
from wheelsched.node import Node
from wheelsched.services.jobs.bulk_candidates import Candidate
from wheelsched.services.jobs.bulk_preview import SelectionSummary
from wheelsched.services.result_types import JobFilter, JobRecord

# How often a job is selected again because it changed just before its turn. After that it counts as refused.
_TRIES_MAX: Final = 8


def _codec(node: Node, action: BulkAction, scope: JobFilter | str) -> CursorCodec:
    return CursorCodec(node.settings.cluster.name, f"{action.verb} many{' finished' * (action is DISCARD_FINISHED)}", scope)


class FilterPages:
    """The jobs that matched a filter at the action's bound, and still do. `keeps` is a further condition."""

    groups: Final = None  # they may be in any group

    def __init__(
        self, node: Node, request: Request, action: BulkAction, wanted: JobFilter, keeps: Callable[[JobRecord], bool] | None = None
    ) -> None:
        self._node = node
        self._request = request
        self._action = action
        self._wanted = wanted
        self._keeps = keeps
        self.codec = _codec(node, action, wanted)
        self._wanted_bits = status_bits(wanted.statuses)

    async def start(self) -> FilterPosition:
        """Set the bound, and return the position before the first job."""
        queues = bulk_order.keyed_queues(self._node, self._request, "cancel") if self._action is CANCEL else ()
        is_descending = self._wanted.queue in queues if self._wanted.queue else bool(queues)
        return FilterPosition(await self._node.selections.marks(), is_descending)

    def open(self, cursor: str) -> tuple[Ledger, FilterPosition]:
        ledger, position = bulk_cursors.decode(self.codec, cursor, FilterPosition)
        if len(position.marks) != self._node.settings.cluster.group_count:
            raise bulk_cursors.invalid_cursor()
        return ledger, position

    async def summarise(self, position: FilterPosition, *, with_linked: bool) -> SelectionSummary:
        verb = self._action.verb if with_linked else None
        summary = await self._node.selections.summarise(verb, self._filter_at(position), position.marks, position.after)
        summary.is_exact &= position.following is None
        return summary

    async def change(self, changer: JobChanger, position: FilterPosition, limit: int, *, most: int | None = None) -> FilterPosition | None:
        """Change the next `limit` jobs or fewer, and return the position after them, or None at the end.

        `most` also limits the jobs, but not the scan, which would be slow if few jobs pass `keeps`.
        """
        jobs, after = await self._select(position, limit)
        if most is not None and len(jobs) > most:
            jobs, after = jobs[:most], jobs[most - 1].place
        following = position.following
        if self._action is CANCEL and (after is not None or following is not None):
            # A later page or pass may have a job that must go first.
            for job in jobs:
                if job.turn > position.current.turn:
                    following = _including(following, job)
            jobs = [job for job in jobs if job.turn <= position.current.turn]
        outdated = await changer.apply(jobs, self._condition)
        for tries_left in reversed(range(_TRIES_MAX)):
            if not outdated or changer.failure is not None:
                break
            again, _ = await self._select(position, limit)
            outdated = await changer.apply(
                [job for job in again if job.job_id in outdated], partial(self._condition, is_last=not tries_left)
            )
        changer.refused += Counter({VersionMismatch.code: len(outdated)})
        if after is not None:
            return replace(position, after=after, following=following)
        return None if following is None else replace(position, after=None, current=following, following=None)

    async def _select(self, position: FilterPosition, limit: int) -> tuple[list[Candidate], bytes | None]:
        wanted = self._filter_at(position)
        jobs, after = await self._node.selections.select(self._action.verb, wanted, position.marks, position.after, limit, self._keeps)
        return [job for job in jobs if self._request.may_name(job.queue)] if not wanted.queue else jobs, after

    def _filter_at(self, position: FilterPosition) -> JobFilter:
        wanted, current = self._wanted, position.current
        from_ms, to_ms = max(wanted.from_ms, current.from_ms), min(wanted.to_ms, current.to_ms)
        return dataclasses.replace(wanted, descending=position.is_descending, from_ms=from_ms, to_ms=to_ms)

    def _condition(self, job: Candidate, *, is_last: bool = False) -> Condition:
        """Return what shows that a job still matches the filter.

        That is its version, except for a job that is to be cancelled after it has become due. Workers may change such a job's version
        faster than it can be selected again. Once it has started, only its status and its error can change. Until then it can be
        updated, so a QUEUED job needs its version if the filter reads its labels or payload. The last try goes without, because a job
        that changes so often is being retried.
        """
        wanted = self._wanted
        may_be_updated = job.status is Status.QUEUED and bool(wanted.labels or wanted.payload) and not is_last
        if self._action is not CANCEL or job.status is Status.SCHEDULED or may_be_updated or wanted.error or wanted.error_group:
            return Condition(self._wanted_bits, job.version)
        return Condition(self._wanted_bits)


def _including(following: Pass | None, job: Candidate) -> Pass:
    """Return a pass that covers `following` and also `job`."""
    at_ms = keys.parse_place(job.place)[0]
    if following is None:
        return Pass(job.turn, at_ms, at_ms + 1)
    return Pass(min(following.turn, job.turn), min(following.from_ms, at_ms), max(following.to_ms, at_ms + 1))


class IdPages:
    """The listed jobs that the action applied to when it began, and still does. With a `queue`, any others count as not found."""

    def __init__(self, node: Node, request: Request, action: BulkAction, names: Sequence[str], queue: str = "") -> None:
        self._node = node
        self._request = request
        self._action = action
        self._queue = queue
        self._names = list(dict.fromkeys(names))
        self._job_ids = [ids.parse_job_id(name) or b"" for name in self._names]
        self._known: dict[bytes, Candidate] | None = None
        self.codec = _codec(node, action, repr((request.tenant, self._names)))
        self.groups = sorted({ids.group_of(job_id, node.settings.cluster.group_count) for job_id in self._job_ids if job_id})
        self.sort_keys: dict[str, str] = {}  # set by `start`

    async def start(self) -> IdPosition:
        """Decide which jobs the action takes and in which order, and return the position before the first."""
        action = self._action
        self._known = known = await self._look_up(range(len(self._names)))
        found = {index: known[job_id] for index, job_id in enumerate(self._job_ids) if job_id in known}
        selected = {index: job for index, job in found.items() if job.status in action.changes}
        queues = bulk_order.keyed_queues(self._node, self._request, action.verb)
        sort_keys = {index: key.hex() for index, job in selected.items() if (key := bulk_order.sort_key(action.verb, job, queues))}
        self.sort_keys = {self._names[index]: key for index, key in sort_keys.items()}
        refused = Counter(JobFinished.code for index, job in found.items() if index not in selected and job.status not in action.leaves)
        refused[NotFound.code] = len(self._names) - len(found)
        return IdPosition(in_bulk_order(action.verb, list(selected), sort_keys), dict(+refused))

    def open(self, cursor: str) -> tuple[Ledger, IdPosition]:
        ledger, position = bulk_cursors.decode(self.codec, cursor, IdPosition)
        if not all(0 <= index < len(self._names) for index in position.left) or len(set(position.left)) < len(position.left):
            raise bulk_cursors.invalid_cursor()
        return ledger, position

    async def selected(self, indexes: Sequence[int]) -> list[Candidate]:
        """Return the jobs at these indexes that the action still applies to."""
        if self._known is not None:
            return [self._known[self._job_ids[index]] for index in indexes]
        known = await self._look_up(indexes)
        jobs = (known.get(self._job_ids[index]) for index in indexes)
        return [job for job in jobs if job is not None and job.status in self._action.changes]

    async def change(self, changer: JobChanger, position: IdPosition, limit: int) -> IdPosition | None:
        """Change the next `limit` jobs or fewer, and return the position after them, or None at the end."""
        condition = Condition(status_bits(self._action.changes))
        await changer.apply(await self.selected(position.left[:limit]), lambda _: condition)
        return IdPosition(rest) if (rest := position.left[limit:]) else None

    async def _look_up(self, indexes: Sequence[int]) -> dict[bytes, Candidate]:
        job_ids = [self._job_ids[index] for index in indexes if self._job_ids[index]]
        known = await self._node.selections.select_ids(self._action.verb, self._request.tenant, job_ids)
        return {job_id: job for job_id, job in known.items() if self._request.may_name(job.queue) and self._queue in ("", job.queue)}
