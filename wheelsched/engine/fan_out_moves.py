"""Moves a parent between its stages, and makes it wait again when one of its children is redriven."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import RETRYING, SCHEDULED, ApplyContext
from wheelsched.engine.fan_out_index import counts_of
from wheelsched.model.fan_out import CLOSED, RELEASED, link_of, with_link
from wheelsched.model.rows import SCHEDULER, JobState, due_at_ms, idempotency_instant_ms, split_job


def at_stage(parent: JobState, stage: int) -> JobState:
    return with_link(parent, replace(link_of(parent), stage=stage))


def move(context: ApplyContext, cause: str, before: JobState, after: JobState, actor: str) -> JobState:
    """Store a waiting parent's new state under its next version, and move its rows to its new `fire_at`."""
    after = replace(after, version=before.version + 1, updated_at_ms=context.time_ms)
    spec, payload = split_job(context.job_row(before))
    context.drop_job(before)
    context.put_job(after, spec, payload)
    context.record_event(cause, before, after, actor=actor)
    context.change(cause, before, after)
    return after


def child_revived(context: ApplyContext, child: JobState) -> None:
    """Make a job's parent wait for it again, now that the finished job is to run again. Do nothing if the job has no parent."""
    if (parent_id := link_of(child).parent) and (parent := context.txn.state(parent_id)) is not None:
        wait_again(context, parent)


def wait_again(context: ApplyContext, job: JobState) -> bool:
    """Make a parent wait again if it is ready for an attempt although one of its children is unfinished. Return whether it does.

    The parent keeps its attempts, its idempotency key and any delay that is left.
    """
    if link_of(job).stage != RELEASED or job.status not in (SCHEDULED, RETRYING) or context.group_state.format < 4:
        return False
    if not counts_of(context.txn, job).unfinished:
        return False
    was_claimed = job.fencing != 0
    # A flexible parent's window begins anew, so its earliest start is the time that was requested and not the one in its old window.
    earliest_ms = due_at_ms(job) if was_claimed else min(job.run_at_ms, job.fire_at_ms)
    after = replace(
        at_stage(job, CLOSED),
        status=SCHEDULED,
        held=True,
        fire_at_ms=max(earliest_ms, context.stamp_ms),
        next_attempt_at_ms=0,
        key_at_ms=idempotency_instant_ms(job) if was_claimed else job.key_at_ms,
    )
    move(context, "child_redriven", job, after, SCHEDULER)
    return True
