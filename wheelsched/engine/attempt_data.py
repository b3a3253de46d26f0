"""Stores what attempts leave behind in their job's spec (`AttemptData`). None of this changes the job's version."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.effects import RESIZE
from wheelsched.model.rows import (
    AttemptData,
    JobState,
    decode_spec,
    done_key_of,
    encode_row,
    encode_spec,
    is_final,
    job_key_of,
    split_job,
    with_spec,
)


def attempt_data_of(context: ApplyContext, job: JobState) -> AttemptData:
    row = context.done_row(job).job if is_final(job) else context.job_row(job)
    return decode_spec(split_job(row)[0]).attempt_data


def put_attempt_data(context: ApplyContext, before: JobState, data: AttemptData, *, log_growth_bytes: int = 0) -> JobState:
    """Replace a job's attempt data, and return the job's state with its new size, which includes the growth of its logs."""
    done = context.done_row(before) if is_final(before) else None
    old_row = context.job_row(before) if done is None else done.job
    row = with_spec(old_row, encode_spec(replace(decode_spec(split_job(old_row)[0]), attempt_data=data)))
    after = replace(before, stored_bytes=before.stored_bytes + len(row) - len(old_row) + log_growth_bytes)
    if done is not None:
        context.txn.put(keys.DONE, done_key_of(context.group, after), encode_row(replace(done, state=after, job=row)))
    elif row != old_row:
        context.txn.put(keys.JOBS, job_key_of(context.group, after), row)
    context.change(RESIZE, before, after)
    return after


def mark_released(context: ApplyContext, job: JobState) -> JobState:
    """Record that a worker is handing back the job's first attempt, so that the next claim says `redelivered`. Return the job's state."""
    if job.attempt > 1 or (data := attempt_data_of(context, job)).was_released:
        return job
    return put_attempt_data(context, job, replace(data, was_released=True))
