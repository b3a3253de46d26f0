"""Passes a run that is still waiting for its `RANDOM_DELAY` or window to the schedule of its edited command.

An edited command gets a new schedule, which begins with the next occurrence. Deleting the old schedule removes the waiting run.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from typing import Final

import structlog

from wheelsched.client import AsyncClient, NewSchedule, Schedule
from wheelsched.core.errors import NotFound

log = structlog.get_logger("wheelsched.worker")

WILL_HAVE_RUN: Final = ("QUEUED", "RUNNING", "RETRYING", "SUCCEEDED", "DEAD")


@dataclass(slots=True)
class EditedLines:
    """The schedules with the same times that one edit deletes and creates. Nothing says which new one replaces which old one.

    `waiting` has the occurrence that each old schedule had not started yet, if any.
    """

    old_count: int = 0
    waiting: dict[str, datetime] = field(default_factory=dict)
    new_names: list[str] = field(default_factory=list)


def find_edited_lines(deleted: Sequence[Schedule], created: Sequence[NewSchedule]) -> list[EditedLines]:
    """Return the groups of edited lines that have a waiting run. A line that was only removed takes its run with it."""
    groups: dict[tuple[object, ...], EditedLines] = defaultdict(EditedLines)
    for old in deleted:
        group = groups[_times_of(old)]
        group.old_count += 1
        is_delayed = bool(old.jitter_s or old.window_s) and not (old.paused or old.shadow)
        if is_delayed and old.next_runs and old.next_runs[0].timestamp() <= time.time():
            group.waiting[old.name] = old.next_runs[0]
    for new in created:
        groups[_times_of(new)].new_names.append(new.name)
    return [group for group in groups.values() if group.waiting and group.new_names]


async def pass_on_runs(client: AsyncClient, lines: EditedLines) -> None:
    """Give each new schedule the waiting run, unless one of the commands might then run twice. This is safe to repeat."""
    # A run may have come due since its schedule was read, and then it has outlasted the deletion.
    lost = {name: at for name, at in lines.waiting.items() if not await _has_run(client, name, at)}
    if len(lost) == lines.old_count == len(lines.new_names):
        at = min(lost.values())
        if all([await _backfill(client, name, at) for name in lines.new_names]):
            return
    for name, at in lost.items():
        remedy = "if its command was only edited, start the new schedule with wheelsched schedules run"
        log.warning("crontab_run_lost", schedule=name, scheduled_for=at.isoformat(), remedy=remedy)


def _times_of(schedule: Schedule | NewSchedule) -> tuple[object, ...]:
    return (schedule.cron, schedule.time_zone) if schedule.cron else (schedule.every_s,)


async def _has_run(client: AsyncClient, name: str, at: datetime) -> bool:
    runs = await client.jobs.list(schedule=name, status=WILL_HAVE_RUN, from_at=at, view="basic")
    return any(run.scheduled_for == at for run in runs.items)


async def _backfill(client: AsyncClient, name: str, at: datetime) -> bool:
    """Return whether the schedule now has a run for that occurrence."""
    with suppress(NotFound):  # The nodes have rejected the line.
        result = await client.schedules.backfill(name, at, at + timedelta(milliseconds=1))
        return bool(result.created or result.existing)
    return False
