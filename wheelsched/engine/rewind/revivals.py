"""Brings back the jobs that a wrong clock has ended by passing their deadlines, and the flows and parents that failed with them."""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.engine import fan_out, flow_rerun
from wheelsched.engine.context import DEAD, SKIPPED, ApplyContext
from wheelsched.engine.fan_out_moves import child_revived
from wheelsched.engine.jobs import refuse_cancelled_work
from wheelsched.engine.rewind.job_rows import correct_job
from wheelsched.engine.rewind.job_times import is_affected
from wheelsched.engine.schedules.row_lookups import SET
from wheelsched.model.fan_out import OPEN, link_of
from wheelsched.model.rows import SCHEDULER, JobState

# Parents can be nested to any depth, but a command's work must be bounded.
_ANCESTORS_MAX: Final = 100


class _Error(msgspec.Struct):
    code: str = ""


def revive_if_ended_by_clock(context: ApplyContext, job: JobState) -> None:
    """Make a job wait again if it finished under the wrong clock, and only because of it. `job` has its true times."""
    if _was_skipped_early(context, job) or _was_closed_early(context, job):
        _revive(context, job)


def _was_skipped_early(context: ApplyContext, job: JobState) -> bool:
    if job.status != SKIPPED or job.attempt:
        return False
    if _error_code(context, job) == "start_deadline":
        return job.fire_at_ms + job.start_deadline_ms > context.time_ms
    return job.fire_at_ms > context.time_ms  # its schedule's overlap policy skipped it


def _was_closed_early(context: ApplyContext, job: JobState) -> bool:
    """Return whether a parent died of a deadline for closing it that had not come. Its `fire_at` is that deadline."""
    return job.status == DEAD and link_of(job).stage == OPEN and job.fire_at_ms > job.finished_at_ms


def _revive(context: ApplyContext, job: JobState) -> None:
    if refuse_cancelled_work(context.txn, job) is not None:
        return
    after = replace(context.waiting_again(job, job.fire_at_ms), key_at_ms=job.key_at_ms)
    run, member = job.run, job
    if run is not None and run.flow_run:
        if flow_rerun.task_redriven(context, job, SCHEDULER) is not None:
            return
        member = context.txn.state(run.flow_run) or job
    elif run is not None and run.schedule_id:
        after = replace(after, held=True, run=replace(run, phase=SET))
    elif run is not None and run.flow:
        after = replace(after, held=True)
    else:
        after = fan_out.redriven(context, after)
    child_revived(context, context.revive(job, after, actor=SCHEDULER))
    context.wants_fire = True
    _revive_ancestors(context, member)


def _revive_ancestors(context: ApplyContext, child: JobState) -> None:
    """Make the parents wait again that died because `child` had not succeeded."""
    for _ in range(_ANCESTORS_MAX):
        parent = context.txn.state(link_of(child).parent) if link_of(child).parent else None
        if parent is None or parent.serial > child.serial or parent.status != DEAD or _error_code(context, parent) != "children_failed":
            return
        if is_affected(context.group_state, parent):
            parent = correct_job(context, parent)
        after = fan_out.redriven(context, context.waiting_again(parent, max(parent.run_at_ms, context.stamp_ms)))
        child = context.revive(parent, after, actor=SCHEDULER)
        child_revived(context, child)


def _error_code(context: ApplyContext, job: JobState) -> str:
    """Return the code of the error with which the scheduler has ended a job before its first attempt, or an empty string."""
    error = b"" if job.attempt else context.done_row(job).error
    return msgspec.json.decode(error, type=_Error).code if error else ""
