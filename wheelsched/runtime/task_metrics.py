"""The metrics of each task, which is the value of a job's `task` label."""

from __future__ import annotations

from typing import Final

from wheelsched.runtime.metrics import RUN_BOUNDS_S, Histogram, Samples

# Clients choose the names, and each task adds 20 lines to a scrape.
TASK_LABELS_MAX = 500
_OTHER: Final = ("other", "other", "other")


class _TaskCounters:
    __slots__ = ("dead", "duration", "failed")

    def __init__(self) -> None:
        self.failed = self.dead = 0
        self.duration = Histogram(RUN_BOUNDS_S)


class TaskMetrics:
    """Counts attempts by tenant, queue and task. The first 500 tasks are labelled by name, and all further ones as "other"."""

    def __init__(self) -> None:
        self._rows: dict[tuple[str, str, str], _TaskCounters] = {}

    def register(self, tenant: str, queue: str, task: str) -> _TaskCounters:
        """Start exporting a task's counters at 0, because Prometheus sees no increase in a counter that first appears above that."""
        labels = (tenant, queue, task)
        if labels not in self._rows and len(self._rows) >= TASK_LABELS_MAX:
            labels = _OTHER
        if labels not in self._rows:
            self._rows[labels] = _TaskCounters()
        return self._rows[labels]

    def observe(self, tenant: str, queue: str, task: str, ran_s: float, *, has_failed: bool, is_dead: bool) -> None:
        row = self._rows.get((tenant, queue, task)) or self.register(tenant, queue, task)
        row.failed += has_failed
        row.dead += is_dead
        row.duration.observe(ran_s)

    def forget_queue(self, tenant: str, queue: str) -> None:
        """Drop the series of a deleted queue's tasks, and free their labels."""
        for labels in [labels for labels in self._rows if labels[1] == queue and labels[0] == tenant and labels != _OTHER]:
            del self._rows[labels]

    def samples(self) -> Samples:
        for (tenant, queue, task), row in list(self._rows.items()):
            labels = (tenant, queue, _label_value(task))
            yield "task_attempts_total", (*labels, "succeeded"), row.duration.count - row.failed
            yield "task_attempts_total", (*labels, "failed"), row.failed
            yield "task_dead_total", labels, row.dead
            yield "task_duration_seconds", labels, row.duration


def _label_value(task: str) -> str:
    """Quote a task's name for the text format. Backslashes and unprintable characters are shown as escapes, so names stay distinct."""
    shown = "".join(one if one.isprintable() and one != "\\" else one.encode("unicode_escape").decode() for one in task)
    return shown.replace("\\", "\\\\").replace('"', '\\"')
