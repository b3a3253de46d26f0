"""Keeps the stored schedules in step with those that an app declares beside its handlers.

Two labels mark a schedule that comes from code. `wheelsched.definition` is a digest of its definition, which tells one version of the code
from another. A manual change with `schedules set` keeps the labels, so a worker does not undo it. `wheelsched.app` names the app.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from random import Random
from typing import Any, Final

import structlog
from msgspec.structs import replace

from wheelsched.client import AsyncClient, Backoff, NewSchedule, Schedule
from wheelsched.client.codec import drop_untyped_details, fields_of
from wheelsched.client.codec_repeats import is_same_json
from wheelsched.client.encoding import encode_json, encode_object
from wheelsched.client.schedules import ScheduleOptions
from wheelsched.core.envelopes import MARK
from wheelsched.core.errors import Forbidden, NotFound, OutcomeUnknown, QuotaExceeded, Unavailable, WheelschedError
from wheelsched.core.limits import LABELS_MAX
from wheelsched.worker.tasks.router import members_of
from wheelsched.worker.tasks.schedule_check import BrokenSchedules, ScheduleCheck
from wheelsched.worker.tasks.stray_jobs import DEFINITION_LABEL as DEFINITION_LABEL
from wheelsched.worker.tasks.stray_jobs import is_from_code
from wheelsched.worker.tasks.task import Task

log = structlog.get_logger("wheelsched.worker")

APP_LABEL: Final = "wheelsched.app"
# Longer than a rolling deployment usually takes, so that the old version's workers are gone before they would restore anything.
CHECK_INTERVAL_S: Final = 300.0
_REMINDER_S: Final = 300.0
_PAGE_SIZE: Final = 500
# A starting worker looks no further, because a tenant may have millions of schedules. The deploy step reads them all.
_PAGES_AT_START_MAX: Final = 4
_READS_AT_ONCE: Final = 20
_DEFINITION_FIELDS: Final = ("queue", "payload_raw", "tasks_raw", *(name for name in ScheduleOptions.__annotations__ if name != "tasks"))
_BACKOFF: Final = Backoff(initial_s=0.2, cap_s=1.0)
_TEMPORARY: Final = (Unavailable, OutcomeUnknown, QuotaExceeded)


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
    """What a deploy step has found and done.

    Attributes:
        stored: The names of the schedules that the code declares.
        orphaned: The names of the application's own that it no longer declares.
        deleted: The orphans that were deleted.
        unowned: The undeclared schedules that are never pruned, because they may belong to another application.
        broken: The other schedules whose function is gone or does not accept their arguments.
    """

    stored: tuple[str, ...]
    orphaned: tuple[str, ...]
    deleted: tuple[str, ...]
    unowned: tuple[str, ...] = ()
    broken: tuple[BrokenSchedules, ...] = ()


@dataclass(frozen=True, slots=True)
class _Review:
    """`is_owned_by_orphan` has the names of the orphans, each with whether the app may delete it."""

    is_owned_by_orphan: Mapping[str, bool]
    broken: tuple[BrokenSchedules, ...]
    is_complete: bool


async def keep_schedules(client: AsyncClient, tasks: Iterable[Task[Any]], policy: SchedulePolicy) -> None:
    """Store the tasks' schedules, warn about broken ones, and restore what another version replaces. The caller cancels this at shutdown.

    Raises the server's error if it rejects a schedule permanently at the start. That is a mistake in the program, and the worker should
    exit rather than wait for runs that never come.
    """
    served = list(tasks)
    tasks = members_of(served)
    if not policy.store:
        return
    declared = _declared(tasks, policy.app_name)
    await _store_patiently(client, declared)
    try:
        _log_review(await _review(client, served, policy, pages_max=_PAGES_AT_START_MAX))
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
    """Store the tasks' schedules once, as a deploy step, which also undoes manual changes. Then check all the stored schedules.

    With `prune`, delete the schedules that the app owns but no longer declares.
    """
    served = list(tasks)
    declared = _declared(members_of(served), policy.app_name)
    for schedule, error in await _store(client, declared):
        error.add_note(f"schedule {schedule.name}")
        raise error
    review = await _review(client, served, policy, pages_max=None)
    orphans = tuple(name for name, is_owned in review.is_owned_by_orphan.items() if is_owned)
    deleted = orphans if prune else ()
    for name in deleted:
        try:
            await client.schedules.delete(name)
        except NotFound:
            continue
    unowned = tuple(name for name, is_owned in review.is_owned_by_orphan.items() if not is_owned)
    return Synced(tuple(schedule.name for schedule in declared), orphans, deleted, unowned, review.broken)


def unowned_remedy(name: str) -> str:
    """Return the advice about an orphan that is never pruned."""
    return f"unless it belongs to another application, run: wheelsched schedules delete {name}"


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
    for work in (template, *template.get("tasks", {}).values()):
        drop_untyped_details(work)  # They would change the digest of a schedule that an earlier release has stored.
        if hides_payloads and "payload" in work:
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
    results = await client.schedules.put_many([schedule for schedule, _ in needed], return_errors=True)
    for (schedule, before), result in zip(needed, results, strict=True):
        if isinstance(result, WheelschedError):
            failed.append((schedule, result))
        elif before is not None and (fields := _changed_fields(before, result)):
            log.warning("schedule_overwritten", schedule=schedule.name, fields=fields)
    for schedule, error in failed:
        if not isinstance(error, _TEMPORARY):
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
    """Store the schedules, however long an outage, a hold, a quota or an old data format lasts. Warn of that once in each interval."""
    failures, rng = 0, Random()
    warned_at_s: dict[tuple[str, str, int | None], float] = {}
    while schedules and (failed := await _store(client, schedules, keep_edits=True)):
        for schedule, error in failed:
            if not isinstance(error, _TEMPORARY):
                raise error
            cause = (schedule.name, error.code, error.required_format)
            if cause not in warned_at_s or time.monotonic() >= warned_at_s[cause] + _REMINDER_S:
                warned_at_s[cause] = time.monotonic()
                log.warning("schedule_postponed", schedule=schedule.name, why=error.detail)
        schedules = [schedule for schedule, _ in failed]
        failures += 1
        await asyncio.sleep(_BACKOFF.wait_s(failures, rng))
    if failures:
        log.info("postponed_schedules_stored")


async def _review(client: AsyncClient, served: Sequence[Task[Any]], policy: SchedulePolicy, *, pages_max: int | None) -> _Review:
    """Read the stored schedules. Find those that came from code and are no longer in it, and any others that the code could not run."""
    wanted = {task.schedule.name for task in members_of(served) if task.schedule is not None}
    by_queue = {task.queue: task for task in served}
    check = ScheduleCheck(by_queue, policy.other_queues)

    def has_own_name(stored: Schedule) -> bool:
        return policy.app_name is not None and stored.labels.get(APP_LABEL) == policy.app_name

    orphans: dict[str, bool] = {}
    cursor, pages = None, 0
    while True:
        page = await client.schedules.list(limit=_PAGE_SIZE, cursor=cursor)
        for stored in page.items:
            is_undeclared = DEFINITION_LABEL in stored.labels and stored.name not in wanted and stored.queue not in policy.other_queues
            is_served = stored.queue in by_queue
            if is_undeclared and (has_own_name(stored) or (is_served and is_from_code(stored.name, stored.queue, stored.labels))):
                # Many applications are called `tasks:app`, so the name alone does not show that a schedule is this one's.
                orphans[stored.name] = has_own_name(stored) and is_served
            elif is_served or APP_LABEL not in stored.labels:
                check.add(stored)
        cursor, pages = page.next_cursor, pages + 1
        if cursor is None or pages == pages_max:
            return _Review(orphans, check.results(), is_complete=cursor is None)


def _log_review(review: _Review) -> None:
    for broken in review.broken:
        log.warning("schedules_broken", **asdict(broken))
    if not review.is_complete:
        remedy = "to check them all, run the worker command with --schedules sync"
        log.info("schedules_partly_checked", checked_max=_PAGES_AT_START_MAX * _PAGE_SIZE, remedy=remedy)
