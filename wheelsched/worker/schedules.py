"""Stores the schedules that an app declares beside its handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from random import Random
from typing import Any, Final

import structlog

from wheelsched.client import AsyncClient, Backoff
from wheelsched.core.errors import OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.worker.task import Task

log = structlog.get_logger("wheelsched.worker")

_BACKOFF: Final = Backoff(initial_s=0.2, cap_s=1.0)


async def keep_schedules(client: AsyncClient, tasks: Iterable[Task[Any]]) -> None:
    """Store the tasks' schedules, retrying for as long as the server is unavailable. The caller cancels this at shutdown.

    Raises the server's error if it rejects a schedule permanently. That is a mistake in the program, and the worker should exit rather
    than wait for runs that never come.
    """
    left = [task.schedule for task in tasks if task.schedule is not None]
    failures, rng = 0, Random()
    while left:
        results = await client.schedules.put_many(left, return_errors=True)
        failed = [(schedule, result) for schedule, result in zip(left, results, strict=True) if isinstance(result, WheelschedError)]
        for schedule, error in failed:
            log.warning("schedule_not_stored", schedule=schedule.name, error=str(error), code=error.code)
            if not isinstance(error, Unavailable | OutcomeUnknown | QuotaExceeded):
                raise error
        left = [schedule for schedule, _ in failed]
        if left:
            failures += 1
            await asyncio.sleep(_BACKOFF.wait_s(failures, rng))
