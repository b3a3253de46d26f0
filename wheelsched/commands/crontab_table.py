"""Adds the stored pauses to the table that a crontab worker prints when it starts."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Final

from wheelsched.client import AsyncClient
from wheelsched.commands.crontab_file import CrontabFile, CrontabVersion
from wheelsched.commands.crontab_schedules import CrontabSchedules
from wheelsched.core.errors import WheelschedError
from wheelsched.cron.importers.plan import ImportPlan, ImportProblem
from wheelsched.worker.options import WorkerOptions

_READ_TIMEOUT_S: Final = 3.0
_UNREAD: Final = "the stored schedules could not be read yet, so this table does not show which lines are paused"


async def plan_with_pauses(file: CrontabFile, crontab: CrontabVersion, options: WorkerOptions) -> ImportPlan:
    """Return the file's plan, in which a paused line has no next runs. Errors are left to the worker, which meets them too."""
    plan = crontab.plan
    try:
        async with asyncio.timeout(_READ_TIMEOUT_S), AsyncClient(options.url, retries=1, **options.access) as client:
            lines = await CrontabSchedules(client, file).paused_lines(crontab)
    except (WheelschedError, OSError, ValueError):
        return replace(plan, notes=(*plan.notes, ImportProblem(file.path.name, _UNREAD)))
    paused = {line.schedule.name for line in lines.values()}
    schedules = (replace(each, paused=True, next_runs_ms=()) if each.name in paused else each for each in plan.schedules)
    return replace(plan, schedules=tuple(schedules))
