"""Exports `TaskStatistics` as metrics, so a task has series for as long as it is tracked there."""

from __future__ import annotations

from collections import defaultdict
from itertools import chain

from wheelsched.core.clock import Clock
from wheelsched.runtime.metrics import Samples
from wheelsched.scheduler.reporting.task_stats import TaskHistory, TaskStatistics

# A task's counters add 3 lines to a scrape, and its histogram 17.
HISTOGRAMS_MAX = 1_000


def task_samples(tasks: TaskStatistics, clock: Clock) -> Samples:
    """Yield the counters of every task. Tenants take turns, so that each gets an equal share of the histograms."""
    tasks.sweep(clock.wall_ms())
    rounds: defaultdict[int, list[tuple[str, str, str, TaskHistory]]] = defaultdict(list)
    for tenant in tasks.tenants():
        for turn, entry in enumerate(tasks.of_tenant(tenant)):
            rounds[turn].append((tenant, *entry))
        yield None
    for index, (tenant, queue, task, history) in enumerate(chain.from_iterable(rounds.values())):
        labels = (tenant, queue, _label_value(task))
        yield "task_attempts_total", (*labels, "succeeded"), history.duration.count - history.failed
        yield "task_attempts_total", (*labels, "failed"), history.failed
        yield "task_dead_total", labels, history.dead
        if index < HISTOGRAMS_MAX:
            yield "task_duration_seconds", labels, history.duration


def _label_value(task: str) -> str:
    """Quote a task's name for the text format. Backslashes and unprintable characters are shown as escapes, so names stay distinct."""
    shown = "".join(one if one.isprintable() and one != "\\" else one.encode("unicode_escape").decode() for one in task)
    return shown.replace("\\", "\\\\").replace('"', '\\"')
