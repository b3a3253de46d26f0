"""The application behind `wheelsched crontab`, which runs the line of its own file that a job's schedule names."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final

import structlog

from wheelsched.commands.crontab_entry import CrontabEntry
from wheelsched.commands.crontab_file import CrontabFile, CrontabVersion
from wheelsched.commands.crontab_keeper import CrontabKeeper, LineGone
from wheelsched.commands.crontab_schedules import BY_TIMETABLE, CrontabSchedules
from wheelsched.commands.environment import check_imported_variables
from wheelsched.commands.launcher import FIRST_LEASE_S, Launcher, not_started
from wheelsched.commands.reload_signals import ReloadRequest
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import TIMEOUT_S_MAX
from wheelsched.worker import App, Fatal, Job, Retry, Snooze
from wheelsched.worker.attempt.retry_rules import DEFAULT_ATTEMPTS
from wheelsched.worker.tasks.stray_jobs import HAND_BACK_S, Refusals

log = structlog.get_logger("wheelsched.worker")

SLOTS: Final = 100
_UNREAD_WAIT_S: Final = 5.0
_LATE: Final = timedelta(seconds=1)
_RUN_ADVICE: Final = "to run a line as it is now, use wheelsched schedules run"


def crontab_app(file: CrontabFile, crontab: CrontabVersion, *, lease_s: float | None, reload: ReloadRequest | None = None) -> App:
    """Return an app that stores the file's schedules, runs their commands and follows its edits. `crontab` is its first version."""
    first_lease_s = lease_s or FIRST_LEASE_S
    # No attempt outlasts this grace period.
    app = App(slots=SLOTS, lease_s=first_lease_s, grace_s=TIMEOUT_S_MAX, job_logs="always")
    launcher, keeper, refusals = Launcher(app, grows_lease=lease_s is None), CrontabKeeper(file, crontab, reload), Refusals()
    app._settings = replace(app._settings, schedule_keeper=keeper.run)

    @app.task(file.queue)
    async def run_entry(job: Job) -> None:
        if job.schedule is None:
            raise Fatal({"type": "NotInCrontab", "message": "the job has no schedule; to run a line now, use wheelsched schedules run"})
        if (entry := await _find_entry(keeper, job, job.schedule)) is None:
            raise _refusal(job, refusals)
        await _give_way_to_later_run(keeper.schedules, job, job.schedule, first_lease_s)
        if error := await _run(launcher, job, entry, outlives_lease=await keeper.schedules.allows_overlap(job.schedule)):
            log.warning("command_failed", error=error["message"])
            raise Fatal(error) if job.max_attempts == DEFAULT_ATTEMPTS else Retry(error=error)
        log.info("command_succeeded")

    run_entry._takes_any_job = True
    return app


async def _find_entry(keeper: CrontabKeeper, job: Job, schedule: str) -> CrontabEntry | None:
    try:
        return await keeper.find_entry(schedule, job.labels, is_repeat=job.attempt > 1)
    except LineGone:
        message = f"this run of {schedule} was made for a line that has since been edited or removed; {_RUN_ADVICE}"
        raise Fatal({"type": "NotInCrontab", "message": message}) from None
    except WheelschedError as error:
        log.warning("crontab_not_checked", error=str(error), code=error.code)
        raise Snooze(_UNREAD_WAIT_S, count=False) from None


async def _give_way_to_later_run(schedules: CrontabSchedules, job: Job, schedule: str, lease_s: float) -> None:
    """Cancel a run if its line came due again before a worker claimed it. A retry, a redrive and a manual run always start."""
    claimed_at = job._claimed.lease_expires_at - timedelta(seconds=lease_s)  # by the node's clock
    if job.attempt > 1 or job.trigger not in BY_TIMETABLE or job.fire_at is None or claimed_at - job.fire_at < _LATE:
        return
    try:
        later_id = await schedules.later_run(schedule, job.labels, after=job.fire_at, before=claimed_at)
    except WheelschedError as error:
        log.warning("crontab_not_checked", error=str(error), code=error.code)
        raise Snooze(_UNREAD_WAIT_S, count=False) from None
    if later_id is not None:
        log.info("crontab_run_superseded", schedule=schedule, later_run=later_id)
        job._signs.cancel_requested = True  # This makes the outcome a cancellation instead of a dead letter.
        raise Fatal({"type": "Superseded", "message": f"the command did not start, because the later run {later_id} was already due"})


async def _run(launcher: Launcher, job: Job, entry: CrontabEntry, *, outlives_lease: bool) -> dict[str, Any] | None:
    try:
        invocation = await asyncio.to_thread(entry.invocation, launcher.inherited)
    except (LookupError, OSError) as error:
        return not_started(error)
    check_imported_variables(job, invocation.variables)
    await job.acknowledge()
    log.info("command_starting", schedule=job.schedule)
    return await launcher.run(job, invocation, outlives_lease=outlives_lease)


def _refusal(job: Job, refusals: Refusals) -> Exception:
    """Return the exception that hands the job back for a worker that has its line, or that fails it if it has waited for long enough."""
    snooze, is_first = refusals.note(job._claimed, HAND_BACK_S, "unknown-schedule")
    if is_first:
        log.warning("crontab_entry_unknown", schedule=job.schedule)
    message = f"no worker has run the schedule {job.schedule}; check that its line is in the crontab, and that --shadow is not set"
    return snooze or Fatal({"type": "NotInCrontab", "message": f"{message}; {_RUN_ADVICE}"})
