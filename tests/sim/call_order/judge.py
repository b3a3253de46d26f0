"""Compares the order of the calls with what handlers and receivers saw. It knows nothing of how jobs are stored."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Any, NamedTuple


@dataclass
class Call:
    """The request for one job. Calls are numbered in the order in which they were made."""

    number: int
    path: str
    job: dict[str, Any]
    earliest_ms: int
    is_accepted: bool = False

    @property
    def key(self) -> tuple[str, str]:
        return self.job["queue"], self.job["job_key"]

    @property
    def timing(self) -> tuple[object, ...]:
        """The priority, timing class and time that the caller gave. The outbox turns a delay into a time."""
        delay = self.job.get("delay_s") and (self.earliest_ms if "outbox" in self.path else self.job["delay_s"])
        return self.job.get("priority"), "window_s" in self.job, self.job.get("run_at"), delay

    def __str__(self) -> str:
        return f"call {self.number} ({self.path})"


class Run(NamedTuple):
    """One start of a handler, or one request to a receiver. `at_ms` is the time on the fastest clock."""

    call: Call
    fencing_token: int
    at_ms: int
    is_redriven: bool


def violations(calls: Sequence[Call], runs: Sequence[Run]) -> Iterator[str]:
    """Yield a description of each broken promise."""
    for first, second in combinations(runs, 2):
        if first.call.key == second.call.key:
            if first.fencing_token >= second.fencing_token:
                yield f"{second.call} ran after {first.call} without a higher fencing token"
            if first.is_redriven == second.is_redriven and _must_precede(second.call, first.call):
                yield f"{first.call} overtook {second.call}" + " after a redrive" * first.is_redriven
    yield from (f"{run.call} started early" for run in runs if run.at_ms < run.call.earliest_ms)
    ran = {run.call.number for run in runs}
    for call in calls:
        replacers = [later for later in calls[call.number + 1 :] if later.key == call.key and "on_conflict" in later.job]
        if call.number in ran and call.job["queue"] == "pages" and any(later.is_accepted for later in replacers):
            yield f"{call} survived a later replace"
        if call.is_accepted and ran.isdisjoint(each.number for each in (call, *replacers)):
            yield f"{call} never ran"


def _must_precede(earlier: Call, later: Call) -> bool:
    """Return whether a job may not be overtaken by another of its key. A parent may be, while it waits for its children."""
    return earlier.number < later.number and earlier.timing == later.timing and "fan_out" not in earlier.path
