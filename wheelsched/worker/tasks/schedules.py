"""Keeps the stored schedules in step with those that an app declares beside its handlers.

Two labels mark a schedule that comes from code. `wheelsched.definition` is a digest of its definition, which tells one version of the code
from another. A manual change with `schedules set` keeps the labels, so a worker does not undo it. `wheelsched.app` names the app.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from random import Random
from typing import Any, Final

import structlog
from msgspec.structs import replace

from wheelsched.client import AsyncClient, Backoff, NewSchedule, Schedule
from wheelsched.client.codec import fields_of
from wheelsched.client.codec_repeats import is_same_json
from wheelsched.client.encoding import encode_json, encode_object
from wheelsched.client.schedule_warnings import log_warnings
from wheelsched.client.schedules import ScheduleOptions
from wheelsched.core.envelopes import MARK
from wheelsched.core.errors import Forbidden, NotFound, OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.core.limits import LABELS_MAX
from wheelsched.worker.tasks.router import members_of
from wheelsched.worker.tasks.task import Task

log = structlog.get_logger("wheelsched.worker")

APP_LABEL: Final = "wheelsched.app"
DEFINITION_LABEL: Final = "wheelsched.definition"
# Longer than a rolling deployment usually takes, so that the old version's workers are gone before they would restore anything.
CHECK_INTERVAL_S: Final = 300.0
_PAGE_SIZE: Final = 500
# A starting worker looks no further for orphans, because a tenant may have millions of schedules. The deploy step reads them all.
_PAGES_AT_START_MAX: Final = 4
_READS_AT_ONCE: Final = 20
_DEFINITION_FIELDS: Final = ("queue", "payload_raw", "tasks_raw", *(name for name in ScheduleOptions.__annotations__ if name != "tasks"))
_BACKOFF: Final = Backoff(initial_s=0.2, cap_s=1.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class SchedulePolicy:
    """What a worker does about its app's schedules.

    Attributes:
        app_name: The name under which the app owns its schedules, if it has one.
        store: False if a deploy step stores the schedules instead.
        other_queues: The app's queues that this worker does not serve. Their schedules are left to other workers.
    """

    app_name: str | None = None
    store: bool = True
    other_queues: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Synced:
    """The names of the schedules that the code declares, of those that it no longer declares, and of those that were deleted for that."""

    stored: tuple[str, ...]
    orphaned: tuple[str, ...]
    deleted: tuple[str, ...]


async def keep_schedules(client: AsyncClient, tasks: Iterable[Task[Any]], policy: SchedulePolicy) -> None:
    """Store the tasks' schedules, warn about orphans, and restore what another version replaces. The caller cancels this at shutdown.

    Raises the server's error if it rejects a schedule permanently at the start. That is a mistake in the program, and the worker should
    exit rather than wait for runs that never come.
    """
    tasks = members_of(tasks)
    for task in tasks:
        if (schedule := task.schedule) and schedule.max_concurrency is not None and schedule.cron is None and schedule.every_s is None:
            remedy = (
                f"it limits only the runs of a schedule; to limit all jobs, run: wheelsched queues set {task.queue} --max-concurrency N"
            )
            log.warning("max_concurrency_without_schedule", task=task._title, remedy=remedy)
    if not policy.store:
        return
    declared = _declared(tasks, policy.app_name)
    await _store_patiently(client, declared)
    try:
        for orphan in await _orphans(client, tasks, policy, pages_max=_PAGES_AT_START_MAX):
            log.warning("schedule_orphaned", schedule=orphan, remedy="delete it, or run the worker command with --schedules prune")
    except WheelschedError as error:  # a worker's token often lacks the scope `read`
        log.debug("schedules_not_checked", error=str(error), code=error.code)
    replaced: dict[str, int] = {}
    while declared:
        await asyncio.sleep(CHECK_INTERVAL_S)
        try:
            replaced = await restore(client, declared, replaced)
        except WheelschedError as error:
            log.debug("schedules_not_checked", error=str(error), code=error.code)


async def sync_schedules(client: AsyncClient, tasks: Iterable[Task[Any]], policy: SchedulePolicy, *, prune: bool) -> Synced:
    """Store the tasks' schedules once, as a deploy step, which also undoes manual changes.

    With `prune`, delete the schedules that the app owns but no longer declares.
    """
    tasks = members_of(tasks)
    declared = _declared(tasks, policy.app_name)
    for schedule, error in await _store(client, declared):
        error.add_note(f"schedule {schedule.name}")
        raise error
    orphans = await _orphans(client, tasks, policy, pages_max=None)
    if prune:
        for name in orphans:
            try:
                await client.schedules.delete(name)
            except NotFound:
                continue
    return Synced(tuple(schedule.name for schedule in declared), orphans, orphans if prune else ())


async def restore(client: AsyncClient, declared: Sequence[NewSchedule], replaced: Mapping[str, int]) -> dict[str, int]:
    """Store again each schedule that another version of the code had replaced at the last check and that has not changed since.

    A worker cannot tell whether the other version is older or newer. But it is still running a whole interval later, so its own version is
    the one that stayed, whether after a deployment or a rollback. `replaced` and the result map names to the versions that were seen.
    """
    seen = {}
    for schedule in declared:
        try:
            stored = await client.schedules.get(schedule.name)
        except NotFound:
            continue  # deleted on purpose
        if stored.labels.get(DEFINITION_LABEL) == (schedule.labels or {}).get(DEFINITION_LABEL):
            continue
        if replaced.get(schedule.name) != stored.version:
            seen[schedule.name] = stored.version
        elif not await _store(client, [schedule]):
            log.warning("schedule_restored", schedule=schedule.name, replaced=stored.words)
    return seen


def _declared(tasks: Iterable[Task[Any]], app_name: str | None) -> list[NewSchedule]:
    return [
        _marked(task.schedule, app_name, hides_payloads=task._producer.codec is not None) for task in tasks if task.schedule is not None
    ]


def _marked(schedule: NewSchedule, app_name: str | None, *, hides_payloads: bool = False) -> NewSchedule:
    """Return the schedule with our labels, or unchanged if its own labels leave no room for them."""
    definition = json.loads(encode_object(schedule.body()))
    template = definition["job_template"]
    for work in (template, *template.get("tasks", {}).values()) if hides_payloads else ():
        if "payload" in work:
            work["payload"] = MARK.decode()  # With a digest of the plain text, anyone could test guesses.
    canonical = json.dumps(definition, sort_keys=True)
    labels = {**(schedule.labels or {}), DEFINITION_LABEL: hashlib.sha256(canonical.encode()).hexdigest()[:16]}
    if app_name is not None:
        labels[APP_LABEL] = app_name
    return replace(schedule, labels=labels) if len(labels) <= LABELS_MAX else schedule


async def _store(
    client: AsyncClient, schedules: Sequence[NewSchedule], *, keep_edits: bool = False
) -> list[tuple[NewSchedule, WheelschedError]]:
    """Store the schedules, and return those that failed. With `keep_edits`, skip each one whose definition is stored already."""
    found: list[Schedule | WheelschedError | None] = []
    for start in range(0, len(schedules), _READS_AT_ONCE):
        found += await asyncio.gather(*(_read(client, schedule.name) for schedule in schedules[start : start + _READS_AT_ONCE]))
    failed, needed = [], []
    for schedule, before in zip(schedules, found, strict=True):
        if isinstance(before, WheelschedError):
            failed.append((schedule, before))
        elif not (keep_edits and before is not None and _has_definition(before, schedule) and _has_payloads(client, before, schedule)):
            needed.append((schedule, before))
        else:
            log_warnings(before.name, before.warnings)
    results = await client.schedules.put_many([schedule for schedule, _ in needed], return_errors=True)
    for (schedule, before), result in zip(needed, results, strict=True):
        if isinstance(result, WheelschedError):
            failed.append((schedule, result))
        elif before is not None and (fields := _changed_fields(before, result)):
            log.warning("schedule_overwritten", schedule=schedule.name, fields=fields)
    for schedule, error in failed:
        log.warning("schedule_not_stored", schedule=schedule.name, error=str(error), code=error.code)
    return failed


async def _read(client: AsyncClient, name: str) -> Schedule | WheelschedError | None:
    """Return the stored schedule, or the error. Return None if there is no such schedule, or if the token lacks the scope `read`."""
    try:
        return await client.schedules.get(name)
    except (NotFound, Forbidden):
        return None
    except WheelschedError as error:
        return error


def _has_definition(stored: Schedule, declared: NewSchedule) -> bool:
    labels = declared.labels or {}
    return DEFINITION_LABEL in labels and all(stored.labels.get(name) == labels.get(name) for name in (DEFINITION_LABEL, APP_LABEL))


def _has_payloads(client: AsyncClient, stored: Schedule, declared: NewSchedule) -> bool:
    """Return whether the payloads in the code are stored. With a codec, the definition's digest does not cover them."""
    if client._calls.codec is None:
        return True
    steps = fields_of(stored.tasks_raw)
    pairs = [(step.get("payload"), fields_of(steps.get(name)).get("payload")) for name, step in (declared.tasks or {}).items()]
    pairs.append((declared.payload, stored.payload_raw))
    return all(wanted is None or is_same_json(encode_json(wanted), encode_json(found)) for wanted, found in pairs)


def _changed_fields(before: Schedule, after: Schedule) -> list[str]:
    """Return the names of the options that differ. Our own labels do not count."""
    first, second = (
        replace(each, labels={name: text for name, text in each.labels.items() if name not in (APP_LABEL, DEFINITION_LABEL)})
        for each in (before, after)
    )
    return [name.removesuffix("_raw") for name in _DEFINITION_FIELDS if getattr(first, name) != getattr(second, name)]


async def _store_patiently(client: AsyncClient, schedules: Sequence[NewSchedule]) -> None:
    failures, rng = 0, Random()
    while schedules and (failed := await _store(client, schedules, keep_edits=True)):
        for _, error in failed:
            if not isinstance(error, Unavailable | OutcomeUnknown | QuotaExceeded):
                raise error
        schedules = [schedule for schedule, _ in failed]
        failures += 1
        await asyncio.sleep(_BACKOFF.wait_s(failures, rng))


async def _orphans(client: AsyncClient, tasks: Sequence[Task[Any]], policy: SchedulePolicy, *, pages_max: int | None) -> tuple[str, ...]:
    """Return the names of the stored schedules that came from this app's code and are no longer in it."""
    wanted = {task.schedule.name for task in tasks if task.schedule is not None}
    queues = {task.queue for task in tasks}

    def is_orphan(stored: Schedule) -> bool:
        if stored.name in wanted or stored.queue in policy.other_queues or DEFINITION_LABEL not in stored.labels:
            return False
        owner = stored.labels.get(APP_LABEL)
        return stored.name in queues if owner is None else owner == policy.app_name

    orphans: list[str] = []
    cursor, pages = None, 0
    while True:
        page = await client.schedules.list(limit=_PAGE_SIZE, cursor=cursor)
        orphans += (stored.name for stored in page.items if is_orphan(stored))
        cursor, pages = page.next_cursor, pages + 1
        if cursor is None or pages == pages_max:
            return tuple(orphans)
