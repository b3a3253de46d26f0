"""Tracks the flows whose tasks are in progress.

Such a flow is stored as SCHEDULED, but waits for neither a time nor a worker. It is tracked for queue depths, job listings and
`LogEntryWorkBudget`.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from wheelsched.model.rows import JobState, status_of
from wheelsched.scheduler.ready.queues import QueueState


class RunningFlowTracker:
    """The running flows of the groups that this node leads. It keeps the counts in `QueueState.flows` current."""

    def __init__(self) -> None:
        self._flows: defaultdict[int, dict[bytes, tuple[JobState, QueueState]]] = defaultdict(dict)  # by group and job id

    def add(self, group: int, state: JobState, queue: QueueState) -> None:
        self.remove(group, state.job_id)
        self._flows[group][state.job_id] = (state, queue)
        _count(state, queue, 1)

    def remove(self, group: int, job_id: bytes) -> None:
        if (known := self._flows[group].pop(job_id, None)) is not None:
            _count(*known, -1)

    def clear_group(self, group: int) -> None:
        for known in self._flows.pop(group, {}).values():
            _count(*known, -1)

    def any_in(self, group: int) -> bool:
        return bool(self._flows[group])

    def states(self, groups: Iterable[int]) -> list[JobState]:
        return [state for group in groups for state, _ in self._flows[group].values()]


def _count(state: JobState, queue: QueueState, more: int) -> None:
    cell = (status_of(state, 0), state.priority)
    queue.flows[cell] = queue.flows.get(cell, 0) + more
