"""Summarises the jobs that a bulk action would change, for the person who must confirm it."""

from __future__ import annotations

import heapq
from typing import Final

import msgspec

from wheelsched.model.rows import task_of
from wheelsched.services.jobs.job_matching import is_upcoming_run
from wheelsched.services.result_types import JobRecord

NAMES_SHOWN: Final = 20
_EXAMPLES_MAX: Final = 5
# The most tasks and schedules that are counted by name. The jobs of any others count only towards the total.
_NAMES_MAX: Final = 2_000

Work = tuple[str, str]  # (task, schedule), of which at most one is set


class SelectionSummary(msgspec.Struct, array_like=True):
    """The number of selected jobs, in total, by status and by their work, and a few of them. Its size is bounded."""

    count: int = 0
    is_exact: bool = True
    by_work: dict[Work, int] = {}
    upcoming_runs: int = 0
    upcoming_schedules: list[str] = []
    examples: list[JobRecord] = []
    by_status: dict[int, int] = {}
    linked: int = 0  # the children and tasks that go with the selected jobs, without being selected themselves
    is_linked_exact: bool = True
    visited: int = 0  # how many children and tasks one leader has examined
    cancelled_work: int = 0  # the selected jobs that a redrive would reject, because their flow or parent was cancelled; not in `count`
    failing: list[JobRecord] = []  # some of the flows and parents that a cancellation would make DEAD

    def add_job(self, record: JobRecord) -> None:
        task, run = task_of(record.spec), record.state.run
        schedule = "" if run is None else run.schedule
        self.count += 1
        self.by_status[record.status] = self.by_status.get(record.status, 0) + 1
        self._add_work((task, "" if task else schedule), 1)
        if is_upcoming_run(record):
            self._add_upcoming(1, [schedule])
        if len(self.examples) < _EXAMPLES_MAX:
            self.examples.append(record)

    def add(self, other: SelectionSummary) -> None:
        self.count += other.count
        self.is_exact &= other.is_exact
        self.linked += other.linked
        self.cancelled_work += other.cancelled_work
        self.is_linked_exact &= other.is_linked_exact
        for status, count in other.by_status.items():
            self.by_status[status] = self.by_status.get(status, 0) + count
        for work, count in other.by_work.items():
            self._add_work(work, count)
        self._add_upcoming(other.upcoming_runs, other.upcoming_schedules)
        self.examples = (self.examples + other.examples)[:_EXAMPLES_MAX]
        self.failing = (self.failing + other.failing)[:NAMES_SHOWN]

    def largest(self, most: int) -> list[tuple[Work, int]]:
        return heapq.nsmallest(most, self.by_work.items(), key=lambda item: (-item[1], item[0]))

    def _add_work(self, work: Work, count: int) -> None:
        if work in self.by_work or len(self.by_work) < _NAMES_MAX:
            self.by_work[work] = self.by_work.get(work, 0) + count

    def _add_upcoming(self, count: int, schedules: list[str]) -> None:
        self.upcoming_runs += count
        self.upcoming_schedules = sorted({*self.upcoming_schedules, *schedules})[:NAMES_SHOWN]
