"""Deletes finished jobs whose retention has expired, a bounded batch at a time."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.engine import expiries
from wheelsched.engine.blobs import free_result_blob
from wheelsched.engine.context import DISCARDED, SUCCEEDED, ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.model import keys
from wheelsched.model.commands import PurgeExpiredJobs, PurgeFinishedJobs, Reply
from wheelsched.model.expiries import EXPIRED, expiry_key, expiry_ms
from wheelsched.model.fan_out import link_of, needs_child
from wheelsched.model.flows import is_flow, needs_task_job
from wheelsched.model.idempotency import kept_until_ms
from wheelsched.model.rows import FinishedJobRow, JobState, decode_done, done_key_of

# The version of a job after create, claim and success. Such a job has no rows in `attempts`.
_VERSION_PLAIN: Final = 3
# A range deletion costs about three point deletions and slows later reads, so it is used only for at least this many rows.
_RANGE_ROWS_MIN: Final = 8
# An expired job that must stay is examined again after a tenth of the time that it is overdue, within these bounds.
_RECHECK_MS_MIN, _RECHECK_MS_MAX = 60_000, 86_400_000


@rule(PurgeFinishedJobs)
def purge(context: ApplyContext, command: PurgeFinishedJobs) -> Reply:
    """Examine up to `command.limit` finished jobs, and delete those that ended before `command.before_ms`.

    A job stays while its idempotency key must be remembered, or its flow or parent needs it. One with a retention of its own is left to
    `purge_expired`. The reply's `cursor` says where to continue, and is empty at the end.
    """
    assert command.limit > 0
    prefix = keys.done_prefix(context.group, command.tenant, command.queue, command.status)
    start = prefix + command.after + b"\0" if command.after else prefix
    rows = context.txn.scan(keys.DONE, start, keys.prefix_end(prefix), command.limit)
    removed: list[bytes] = []
    only = None if command.only is None else dict(command.only)
    head = 0  # the number of consecutive rows removed from the start of the scan
    for looked_at, (key, row) in enumerate(rows):
        done = decode_done(row)
        state = done.state
        if state.finished_at_ms >= command.before_ms or kept_until_ms(state) > context.stamp_ms:
            continue
        if state.run is not None and (_is_needed_by_flow(context, state) or _is_needed_by_parent(context, state)):
            continue
        if (only is not None and only.get(state.job_id) != state.version) or expiry_ms(state, done.job) is not None:
            continue
        forget_finished(context, done)
        removed.append(key)
        if head == looked_at:
            head += 1
    _delete_done(context, removed, head, start)
    cursor = rows[-1][0][len(prefix) :] if len(rows) == command.limit else b""
    return Reply(count=len(removed), cursor=cursor)


@rule(PurgeExpiredJobs)
def purge_expired(context: ApplyContext, command: PurgeExpiredJobs) -> Reply:
    """Delete the listed jobs whose own retention has ended, unless their flow or parent needs them. The reply counts them."""
    txn, only, count = context.txn, dict(command.only), 0
    for entry_ms, job_id in command.entries:
        txn.delete(keys.SCHEDULES, expiry_key(context.group, entry_ms, job_id))
        job = txn.state(job_id)
        if job is None or job.status < SUCCEEDED:
            continue
        done = context.done_row(job)
        if job.status == DISCARDED and done.error == EXPIRED:
            _purge_tombstone(context, done, command.now_ms)
            continue
        if (at_ms := expiries.due_ms(context.group_state.format, job, done.job)) is None:
            continue
        if at_ms > command.now_ms:
            expiries.add_at(txn, context.effects, job_id, at_ms)
        elif only.get(job_id) != job.version or _is_needed_by_flow(context, job) or _is_needed_by_parent(context, job):
            wait_ms = min(max((command.now_ms - at_ms) // 10, _RECHECK_MS_MIN), _RECHECK_MS_MAX)
            expiries.add_at(txn, context.effects, job_id, command.now_ms + wait_ms)
        else:
            _expire(context, job, command.now_ms)
            count += 1
    return Reply(count=count)


def _expire(context: ApplyContext, job: JobState, now_ms: int) -> None:
    """Delete a job. Leave a tombstone if its idempotency key, or its start under a rate per key, must be remembered for longer."""
    until_ms = kept_until_ms(job)
    if until_ms <= now_ms:
        forget_finished(context, context.take_done(job))
        return
    with context.key_index().keeping_last_start(job):
        forget_finished(context, context.take_done(job))
    tombstone = replace(job, status=DISCARDED, version=job.version + 1, updated_at_ms=context.time_ms, keep_until_ms=until_ms)
    context.txn.put_state(job.job_id, tombstone)
    context.put_done(FinishedJobRow(tombstone, b"", EXPIRED))
    expiries.add_at(context.txn, context.effects, job.job_id, until_ms)


def _purge_tombstone(context: ApplyContext, tombstone: FinishedJobRow, now_ms: int) -> None:
    state = tombstone.state
    if state.keep_until_ms > now_ms:
        expiries.add_at(context.txn, context.effects, state.job_id, state.keep_until_ms)
    else:
        forget_finished(context, context.take_done(state))


def _is_needed_by_flow(context: ApplyContext, state: JobState) -> bool:
    run = state.run
    if run is None or not run.flow_run or context.group_state.format < 3:
        return False
    return needs_task_job(context.txn.state(run.flow_run), state)


def _is_needed_by_parent(context: ApplyContext, state: JobState) -> bool:
    parent_id = link_of(state).parent
    return bool(parent_id) and state.status != DISCARDED and needs_child(context.txn.state(parent_id), state)


def drop_attempts(context: ApplyContext, state: JobState) -> None:
    """Delete a job's history rows.

    The rows are keyed by job version, from 2 up to the current version, so they can be deleted without being read.
    """
    if state.status == SUCCEEDED and state.version <= _VERSION_PLAIN and not is_flow(state):
        return
    group, job_id = context.group, state.job_id
    if state.version <= _VERSION_PLAIN:
        for version in range(2, state.version + 1):
            context.txn.delete(keys.ATTEMPTS, keys.attempt_key(group, job_id, version))
        return
    context.txn.delete_range(keys.ATTEMPTS, keys.attempt_key(group, job_id, 0), keys.attempt_key(group, job_id, state.version) + b"\0")


def forget_finished(context: ApplyContext, done: FinishedJobRow) -> None:
    """Delete a finished job's state, history and related rows. The caller must delete the job's `FinishedJobRow` itself."""
    state = done.state
    if state.status == DISCARDED:
        # This is a tombstone. The discard has already removed the history, updated the counts and emitted the event.
        context.txn.put_state(state.job_id, None)
        _forget_expiry(context, done)
        return
    drop_attempts(context, state)
    expiries.remove(context.txn, context.group_state.format, state, done.job)
    if done.result:
        free_result_blob(context.txn, context.effects, done)
    context.forget("purge", state, done.job)


def drop_tombstone(context: ApplyContext, tombstone: JobState) -> None:
    """Delete the rows of an expired tombstone whose id is being used again. The caller overwrites its state."""
    _forget_expiry(context, context.done_row(tombstone))
    context.txn.delete(keys.DONE, done_key_of(context.group, tombstone))


def _forget_expiry(context: ApplyContext, tombstone: FinishedJobRow) -> None:
    """Delete what refers to a tombstone, if `_expire` has left it."""
    if tombstone.error == EXPIRED:
        state = tombstone.state
        context.txn.delete(keys.SCHEDULES, expiry_key(context.group, state.keep_until_ms, state.job_id))
        if state.job_key:
            context.key_index().forget_start(state)


def _delete_done(context: ApplyContext, removed: list[bytes], head: int, start: bytes) -> None:
    if head >= _RANGE_ROWS_MIN:
        context.txn.delete_range(keys.DONE, start, removed[head - 1] + b"\0")
        removed = removed[head:]
    for key in removed:
        context.txn.delete(keys.DONE, key)
