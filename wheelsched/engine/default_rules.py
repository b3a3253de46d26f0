"""Gives a job the timeout and retry policy that nobody gave it: its function's, or else its queue's current ones. Since format 8.

`JobSpec.defaulted` says which of the two were not given. Every claim brings the queue's policy. A worker then sends its function's values
before it starts the handler, and from then on they count as given, so that they hold even if that worker is lost.
"""

from __future__ import annotations

from functools import lru_cache
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.commands import SetDefaults
from wheelsched.model.effects import RESIZE
from wheelsched.model.rows import (
    DEFAULTED_RETRY,
    DEFAULTED_TIMEOUT,
    JobSpec,
    JobState,
    RetryDefault,
    decode_spec,
    encode_spec,
    job_key_of,
    split_job,
    with_default_retention,
    with_retry,
    with_spec,
)

_policy_of: Final = attrgetter("max_attempts", "initial_backoff_ms", "max_backoff_ms")


def follow_queue(context: ApplyContext, claimed: list[JobState | None], retry: RetryDefault) -> tuple[bytes, ...]:
    """Give the queue's policy to each of the jobs just `claimed` that has none of its own, in place. Return the changed jobs' ids."""
    usual = _usual_policy(retry)
    if {usual}.issuperset(map(_policy_of, filter(None, claimed))):
        return ()
    changed = []
    for index, job in enumerate(claimed):
        if job is None or _policy_of(job) == usual:
            continue
        row = context.job_row(job)
        spec = decode_spec(split_job(row)[0])
        if spec.defaulted & DEFAULTED_RETRY and (wanted := with_retry(spec, retry)) != spec:
            claimed[index] = _put_spec(context, RESIZE, job, row, wanted)
            changed.append(job.job_id)
    return tuple(changed)


@lru_cache(maxsize=256)
def _usual_policy(retry: RetryDefault) -> tuple[int, int, int] | None:
    """Return what a job's state has under this policy. Return None for a retry period or a curve, which only the spec shows."""
    spec = with_retry(JobSpec(), retry)
    return _policy_of(spec) if spec.retry_for_ms < 0 and spec.retry_curve is None else None


def follow_function(context: ApplyContext, job: JobState, command: SetDefaults) -> JobState:
    """Give a running job those of its function's values that it lacks, and return its state."""
    row = context.job_row(job)
    wanted = spec = decode_spec(split_job(row)[0])
    if command.retry is not None and spec.defaulted & DEFAULTED_RETRY:
        wanted = replace(with_retry(wanted, command.retry), defaulted=wanted.defaulted & ~DEFAULTED_RETRY)
    if command.timeout_ms >= 0 and spec.defaulted & DEFAULTED_TIMEOUT:
        wanted = replace(wanted, timeout_ms=command.timeout_ms, defaulted=wanted.defaulted & ~DEFAULTED_TIMEOUT)
    wanted = with_default_retention(wanted, command.retention_ms, command.dead_retention_ms)
    return job if wanted is spec else _put_spec(context, "defaults", job, row, wanted)


def _put_spec(context: ApplyContext, cause: str, before: JobState, old_row: bytes, spec: JobSpec) -> JobState:
    row = with_spec(old_row, encode_spec(spec))
    after = replace(
        before,
        max_attempts=spec.max_attempts,
        initial_backoff_ms=spec.initial_backoff_ms,
        max_backoff_ms=spec.max_backoff_ms,
        timeout_ms=spec.timeout_ms,
        stored_bytes=before.stored_bytes + len(row) - len(old_row),
    )
    context.txn.put(keys.JOBS, job_key_of(context.group, after), row)
    context.change(cause, before, after)
    return after
