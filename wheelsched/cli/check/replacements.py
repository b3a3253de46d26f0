"""Adds up how long work has been due while newer jobs kept replacing it. It does no I/O and reads no clock.

`on_conflict: replace` and `overlap: replace` give the work a new job with a new due time, so no single job shows the whole wait.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from wheelsched.cli.check.tenant_api import Document
from wheelsched.core.instants import parse_instant


def has_only_waited(job: Document) -> bool:
    """Return whether nothing has happened to a job, apart from its cancellation. `attempt` would not tell, because a release resets it."""
    return bool(job["version"] == (2 if job["status"] == "CANCELLED" else 1))


def window_end_ms(job: Document) -> int:
    return parse_instant(job["run_at"]) + int(job["timing"].get("window_s", 0) * 1000)


def work_of(job: Document) -> tuple[str, str] | None:
    """Return what a job has in common with those that it may have replaced, or None if it has been claimed or cannot have replaced any."""
    if not has_only_waited(job) or "flow_task" in job:
        return None
    return next(((field, job[field]) for field in ("schedule", "job_key") if field in job), None)


class ReplacedJobs:
    """A queue's cancelled jobs, among which are the predecessors of its waiting ones."""

    def __init__(self, cancelled: Iterable[Document]) -> None:
        self._by_work = defaultdict[tuple[str, str] | None, list[Document]](list)
        for job in sorted(filter(work_of, cancelled), key=_arrival_ms, reverse=True):
            self._by_work[work_of(job)].append(job)

    def total_wait_ms(self, job: Document, now_ms: int, delay_max_ms: int) -> int:
        """Return how long a job and the jobs that it stands for have been due, or 0 if it has replaced none.

        Debounced work is not due for a while after each request, and keeps its wait meanwhile. But if it will not have been due for
        `delay_max_ms`, it has been postponed, and the result is 0 until it is due again.
        """
        counted_from_ms = min(_due_ms(job), now_ms)  # A job that inherited its due time already covers its predecessor's wait.
        wait_ms, successor, last_due_ms = now_ms - counted_from_ms, job, 0
        for earlier in self._by_work.get(work_of(job), ()):
            if _has_replaced(successor, earlier):
                successor, until_ms = earlier, min(parse_instant(earlier["finished_at"]), counted_from_ms)
                counted_from_ms = min(_due_ms(earlier), until_ms)
                wait_ms += until_ms - counted_from_ms
                if counted_from_ms < until_ms:
                    last_due_ms = max(last_due_ms, until_ms)
        is_postponed = job["status"] == "SCHEDULED" and _due_ms(job) - last_due_ms >= delay_max_ms
        return 0 if successor is job or is_postponed else wait_ms


def _arrival_ms(job: Document) -> int:
    """Return when a job took over its work. A schedule's run is created long before that."""
    return parse_instant(job["fire_at" if "schedule" in job else "created_at"])


def _has_replaced(successor: Document, earlier: Document) -> bool:
    arrival_ms, ended_ms = _arrival_ms(successor), parse_instant(earlier["finished_at"])
    if "schedule" in successor:  # The earlier run ends when the successor fires, which can be a moment late.
        return _arrival_ms(earlier) < arrival_ms <= ended_ms
    return ended_ms == arrival_ms  # One command does both. The error would say so too, but a private queue hides it.


def _due_ms(job: Document) -> int:
    return max(parse_instant(job["fire_at"]), window_end_ms(job))
