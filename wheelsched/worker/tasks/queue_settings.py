"""Stores the queue setting that an app declares beside its handlers: the limit per job key."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from random import Random
from typing import Any, Final

import structlog

from wheelsched.client import AsyncClient, Backoff, RetryPolicy
from wheelsched.core.errors import NotFound, OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.worker.tasks.task import Task

log = structlog.get_logger("wheelsched.worker")

_LIMIT: Final = "max_concurrency_per_key"
_LIMIT_BACKOFF: Final = Backoff(initial_s=0.2, cap_s=1.0)


async def store_limits(client: AsyncClient, tasks: Iterable[Task[Any]]) -> None:
    """Store each `max_concurrency_per_key`. The worker claims nothing before this returns, because its handlers rely on the limit.

    Raises the server's error if it rejects a limit permanently.
    """
    for task in tasks:
        if _LIMIT in task.queue_settings:
            await _store_patiently(client, task.queue, {_LIMIT: task.queue_settings[_LIMIT]})


async def sync_settings(client: AsyncClient, tasks: Iterable[Task[Any]]) -> None:
    """Store all declared settings once, as a deploy step, and raise any error."""
    for task in tasks:
        if task.queue_settings:
            await _store(client, task.queue, task.queue_settings)


async def _store(client: AsyncClient, queue: str, wanted: Mapping[str, Any]) -> None:
    """Change the queue's settings unless they have these values already, in which case the scope `read` is enough."""
    try:
        current = (await client.queues.get(queue)).settings
        if all(getattr(current, name) == value for name, value in wanted.items()):
            return
    except NotFound:
        pass
    changes = dict(wanted)
    if (retry := wanted.get("retry")) is not None:  # the declared policy is complete, so what it omits must not stay
        changes["retry"] = dict.fromkeys(RetryPolicy.__struct_fields__) | retry
    await client.queues.set(queue, **changes)


async def _store_patiently(client: AsyncClient, queue: str, wanted: Mapping[str, Any]) -> None:
    failures, rng = 0, Random()
    while True:
        try:
            return await _store(client, queue, wanted)
        except WheelschedError as error:
            log.warning("queue_setting_not_stored", queue=queue, settings=list(wanted), error=str(error))
            if not isinstance(error, Unavailable | OutcomeUnknown | QuotaExceeded):
                raise
        failures += 1
        await asyncio.sleep(_LIMIT_BACKOFF.wait_s(failures, rng))
