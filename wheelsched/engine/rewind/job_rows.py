"""Stores a job's true times in its state, its history, its flow's progress and its job key's summary."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.core.ids import key_digest
from wheelsched.engine import expiries
from wheelsched.engine.attempt_data import attempt_data_of, put_attempt_data
from wheelsched.engine.context import DISCARDED, SUCCEEDED, ApplyContext
from wheelsched.engine.flow_concurrency import slots_of
from wheelsched.engine.rewind.job_times import JobClock
from wheelsched.model import keys
from wheelsched.model.effects import JobsChanged
from wheelsched.model.expiries import EXPIRED, expiry_key
from wheelsched.model.flows import decode_flow, encode_flow, flow_key, is_flow, is_parked_flow
from wheelsched.model.job_keys import KeySpread
from wheelsched.model.rows import JobState, decode_attempt, decode_spec, done_key_of, due_at_ms, encode_row, run_instant_ms, split_job

# The history of this many of a job's latest versions is corrected.
_VERSIONS_MAX: Final = 256


def correct_job(context: ApplyContext, before: JobState) -> JobState:
    """Give a job its true times, and return its new state. Its version stays, so this is no event."""
    clock = JobClock(context.group_state, before)
    if before.fencing and before.status not in (SUCCEEDED, DISCARDED):
        before = _correct_waits(context, clock, before)
    after = _correct_finished(context, clock, before) if before.status >= SUCCEEDED else _correct_unfinished(context, clock, before)
    if before.version > 1 and before.status != DISCARDED:
        _correct_history(context, clock, before)
    if is_flow(before):
        _correct_progress(context, clock, before)
    if before.job_key:
        correct_job_key(context, key_digest(before.tenant, before.queue, before.job_key))
    return after


def _correct_waits(context: ApplyContext, clock: JobClock, job: JobState) -> JobState:
    """Correct the times of a job's waits and of its retry period."""
    data = attempt_data_of(context, job)
    waits = tuple(
        replace(wait, began_at_ms=clock.true_ms(wait.began_at_ms), until_ms=clock.moved_ms(wait.until_ms, wait.began_at_ms))
        for wait in data.waits
    )
    from_ms, snoozed_at_ms = clock.true_ms(data.progress.period_from_ms), clock.true_ms(data.progress.snoozed_at_ms)
    corrected = replace(data, waits=waits, progress=replace(data.progress, period_from_ms=from_ms, snoozed_at_ms=snoozed_at_ms))
    return job if corrected == data else put_attempt_data(context, job, corrected)


def _correct_unfinished(context: ApplyContext, clock: JobClock, before: JobState) -> JobState:
    spec, payload = split_job(context.job_row(before))
    after = clock.corrected(before, decode_spec(spec).window_ms)
    has_moved = after.fire_at_ms != before.fire_at_ms
    if has_moved or before.run is not None:  # a manual run's entry in its schedule's list has its creation time
        context.drop_job(before)
    if has_moved or before.run is not None or before.version > 1:  # above the watermark, the loader takes the version from the job row
        context.put_job(after, spec, payload)
    context.txn.put_state(after.job_id, after)
    if has_moved and is_parked_flow(before) and (slots := slots_of(context, before)) is not None:
        slots.release(before)
        slots.park(after)
    if has_moved or due_at_ms(after) != due_at_ms(before):
        if after.job_key:
            context.key_index().on_change(before, after)
        context.effects.append(JobsChanged("rewind", [before], [after]))
    return after


def _correct_finished(context: ApplyContext, clock: JobClock, before: JobState) -> JobState:
    txn, group, done = context.txn, context.group, context.done_row(before)
    after = clock.corrected(before, decode_spec(split_job(done.job)[0]).window_ms if done.job else 0)
    if after.fire_at_ms != before.fire_at_ms or after.created_at_ms != before.created_at_ms:
        txn.delete(keys.DONE, done_key_of(group, before))
        if after.run is not None and after.run.schedule_id and after.status != DISCARDED:
            context.drop_run(before)
            txn.put(keys.SCHEDULES, keys.run_key(group, after.run.schedule_id, after.fire_at_ms, run_instant_ms(after), after.job_id), b"")
    expiries.remove(txn, context.group_state.format, done.state, done.job)
    if before.status == DISCARDED and done.error == EXPIRED:
        txn.delete(keys.SCHEDULES, expiry_key(group, before.keep_until_ms, before.job_id))
        expiries.add_at(txn, context.effects, after.job_id, after.keep_until_ms)
    context.put_done(replace(done, state=after))
    txn.put_state(after.job_id, after)
    return after


def _correct_history(context: ApplyContext, clock: JobClock, job: JobState) -> None:
    for version in range(job.version, max(job.version - _VERSIONS_MAX, 1), -1):
        key = keys.attempt_key(context.group, job.job_id, version)
        if (stored := context.txn.get(keys.ATTEMPTS, key)) is None or not clock.is_wrong((row := decode_attempt(stored)).at_ms):
            continue
        row = replace(
            row,
            at_ms=clock.true_ms(row.at_ms),
            started_at_ms=clock.true_ms(row.started_at_ms),
            lease_expires_at_ms=_moved_if_near(clock, row.lease_expires_at_ms, row.started_at_ms),
            next_attempt_at_ms=_moved_if_near(clock, row.next_attempt_at_ms, row.at_ms),
        )
        context.txn.put(keys.ATTEMPTS, key, encode_row(row))


def _moved_if_near(clock: JobClock, end_ms: int, from_ms: int) -> int:
    """Return the true end of a period. If it ends before it begins, the clock had been corrected, and only the timestamps stood still."""
    return clock.moved_ms(end_ms, from_ms) if end_ms >= from_ms else end_ms


def _correct_progress(context: ApplyContext, clock: JobClock, flow: JobState) -> None:
    key = flow_key(context.group, flow.job_id)
    if (stored := context.txn.get(keys.SCHEDULES, key)) is not None:
        row = decode_flow(stored)
        row.tasks = [
            replace(task, started_at_ms=clock.true_ms(task.started_at_ms), finished_at_ms=clock.true_ms(task.finished_at_ms))
            for task in row.tasks
        ]
        context.txn.put(keys.SCHEDULES, key, encode_flow(row))


def correct_job_key(context: ApplyContext, digest: bytes) -> None:
    """Correct the times in a job key's summary, so that the key's next job does not wait for the wrong date."""
    clock, now_ms, row = JobClock(context.group_state), context.time_ms, context.key_index().row_to_change(digest)
    if row.last_start is not None:
        row.last_start = row.last_start[0], clock.true_ms(row.last_start[1])
    if row.debounce is not None:
        row.debounce = row.debounce[0], clock.true_ms(row.debounce[1])
    row.debounces = tuple((job_id, clock.true_ms(since_ms)) for job_id, since_ms in row.debounces)
    if not row.tails:
        return
    # A tail is an upper bound for a search, so it is enough to make it no later than a right clock could have.
    period_ms = 0 if row.spread is None else row.spread.period_ms
    tails = tuple(
        tail._replace(fire_at_ms=min(tail.fire_at_ms, max(tail.run_at_ms, now_ms + tail.delay_ms) + period_ms)) for tail in row.tails
    )
    if tails != row.tails and row.spread is not None:
        row.spread = KeySpread(min(row.spread.from_ms, now_ms), max(tail.fire_at_ms for tail in tails) + period_ms, period_ms)
    row.tails = tails
