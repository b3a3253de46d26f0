"""Decides when a job of a queue with `ordered_keys` is due, so that it overtakes no earlier job of its key. Since format 6.

A key's jobs start in the order of `fire_at`, then creation. Besides the time that the caller gave, four things could set `fire_at`:

- A spread and a start window. Here both hash the key instead of the job's id, so they move all of a key's jobs alike.
- `requested_at`. Here it shortens the start deadline instead of backdating the job.
- The leader's clock, which may be behind that of an earlier entry. A job is therefore not placed before the watermark.

A job also waits for the earlier jobs of its priority and timing class that were given no later time. The key's summary row remembers those
that are not yet due, as `KeyTail`s. A job is never due before the time that it was given.

Jobs that a spread or window would have kept apart wait for each other instead. They get that whole period to run, from when they are due,
and the start deadline of a job behind them counts from its end.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from msgspec.structs import replace

from wheelsched.core.ids import key_digest, spread_hash
from wheelsched.engine.context import ApplyContext, placed
from wheelsched.engine.stable_keys import is_repeatable, with_key_of
from wheelsched.model import keys
from wheelsched.model.commands import CreateInOrder, RedriveInOrder
from wheelsched.model.job_keys import FRESH, UNFINISHED, JobKeySummary, KeySpread, KeyTail, OnConflict, section_prefix
from wheelsched.model.rows import JobState

# If the clock has gone back further than this, no job waits for it to catch up, because a wrong clock could block a key for years.
CLOCK_WAIT_MS_MAX: Final = 60_000
# A key remembers this many different delays and times, besides its jobs that were given none.
TIMED_TAILS_MAX: Final = 16
# If this many jobs still wait up to the time of a tail, a new job waits for that time without looking for the last of them.
JOBS_SEARCHED_MAX: Final = 16


class GivenTime(NamedTuple):
    """The time that a caller gave a job: a `run_at_ms` in the future, a delay, or neither."""

    run_at_ms: int = 0
    delay_ms: int = 0

    def at_ms(self, now_ms: int) -> int:
        return self.run_at_ms or now_ms + self.delay_ms


def place_new(context: ApplyContext, command: CreateInOrder, job: JobState, *, replaces: bool) -> JobState | None:
    """Return a new job's state in its key's order, or None if its start deadline has already passed.

    `job` is the state that it would have in another queue. If it `replaces` the key's waiting jobs, it does not wait for them.
    """
    digest, given = _digest_of(job), _given_time(context, command)
    # With the key's fixed offset, a job that is replaced at shorter intervals than that offset would never come due.
    restarts_wait = replaces and command.on_conflict == OnConflict.REPLACE and command.max_delay_ms < 0
    hashed = job.job_id if restarts_wait else digest
    spread_ms = _spread_ms(hashed, command.spread_ms)
    run_at_ms = (command.run_at_ms if command.run_at_ms != -1 else context.stamp_ms + command.delay_ms) + spread_ms
    own_ms = placed(hashed, run_at_ms, command.window_ms)[1]
    # Another machine's clock decided `requested_at`, so a backdated job may seem to lie in the future.
    skew_ms = max(run_at_ms - spread_ms - given.at_ms(context.stamp_ms), 0)
    ordered = replace(_behind_earlier(context, digest, job, given, own_ms - skew_ms, replaces=replaces), run_at_ms=run_at_ms - skew_ms)
    if command.close_within_ms and any(given):
        # A parent gets a new `fire_at` when it is closed, and by then only its `run_at` can tell how long it had to wait.
        ordered = replace(ordered, run_at_ms=run_at_ms + ordered.fire_at_ms - own_ms)
    if command.is_backdated:
        deadline_at_ms = own_ms + job.start_deadline_ms
        if deadline_at_ms < context.stamp_ms:
            return None
        if ordered.held or ordered.fire_at_ms > context.group_state.watermark_ms:
            # As for any other job, the wait for the key's earlier jobs to come due does not count.
            deadline_at_ms += ordered.fire_at_ms - max(own_ms - skew_ms, context.stamp_ms)
        ordered = replace(ordered, start_deadline_ms=min(max(deadline_at_ms - ordered.fire_at_ms, 0), job.start_deadline_ms))
    if not replaces:
        ordered = _with_time_for_earlier(context, ordered)
    return with_key_of(context, ordered, job) if is_repeatable(command) else ordered


def note_new(context: ApplyContext, command: CreateInOrder, job: JobState, *, has_inherited_time: bool) -> None:
    """Record a job that is about to be stored, after the jobs that it replaces were cancelled, so that later ones wait for it."""
    given, period_ms = _given_time(context, command), command.spread_ms + command.window_ms
    if command.close_within_ms:
        job, given, period_ms = replace(job, fire_at_ms=0), GivenTime(), 0  # nothing waits for a parent until `place_released`
    elif has_inherited_time:
        inherited_ms = job.run_at_ms - _spread_ms(_digest_of(job), command.spread_ms)
        if job.run_at_ms < (given_ms := given.at_ms(context.stamp_ms)) + command.spread_ms:
            inherited_ms = min(inherited_ms, given_ms)  # the replaced job may have been spread by its id
        given = GivenTime(inherited_ms if inherited_ms > context.time_ms else 0)
    _note(context, job, given, period_ms)


def place_redriven(context: ApplyContext, command: RedriveInOrder, job: JobState) -> JobState:
    """Return a redriven job's state at the end of its key, and record it. Its delay comes from a spread, and is not a given time."""
    digest = _digest_of(job)
    delay_ms = _spread_ms(digest, command.spread_ms) if command.spread_ms else command.delay_ms
    job = _behind_earlier(context, digest, job, GivenTime(), context.stamp_ms + delay_ms)
    return _note(context, job, GivenTime(), command.spread_ms)


def is_ordered(context: ApplyContext, job: JobState) -> bool:
    """Return whether a job has a key whose jobs were placed by this module."""
    return bool(job.job_key) and context.key_index().row(_digest_of(job)).tails is not None


def place_released(context: ApplyContext, parent: JobState, window_ms: int) -> JobState:
    """Return the state of a parent whose children have finished at the end of its key, and record it."""
    digest, base_ms = _digest_of(parent), max(parent.fire_at_ms, context.stamp_ms)
    given = GivenTime(base_ms if base_ms > context.time_ms else 0)
    parent = _behind_earlier(context, digest, parent, given, placed(digest, base_ms, window_ms)[1])
    return _note(context, _with_time_for_earlier(context, parent), given, window_ms)


def _behind_earlier(
    context: ApplyContext, digest: bytes, job: JobState, given: GivenTime, own_ms: int, *, replaces: bool = False
) -> JobState:
    """Return `job`, due at `own_ms` or together with the last job that it must not overtake."""
    now_ms, watermark_ms, row = context.stamp_ms, context.group_state.watermark_ms, context.key_index().row(digest)
    fire_at_ms, must_wait = max(own_ms, now_ms), own_ms > now_ms
    if context.time_ms - now_ms > CLOCK_WAIT_MS_MAX:
        follows_watermark = not must_wait and _has_queued_after_now(context, digest, job.priority)
    else:
        has_earlier = row.job_count > row.leased and not replaces
        follows_watermark = True  # even if the earlier jobs have finished, because a redrive takes them in the order of `fire_at`
        for tail in _open_tails(context, row) if has_earlier else ():
            is_no_later = GivenTime(tail.run_at_ms, tail.delay_ms).at_ms(now_ms) <= given.at_ms(now_ms)
            if (tail.priority, tail.lane) == (job.priority, job.lane) and is_no_later and tail.fire_at_ms > fire_at_ms:
                fire_at_ms = _last_due_ms(context, digest, fire_at_ms, tail.fire_at_ms)
        must_wait = fire_at_ms > now_ms
    if follows_watermark:
        fire_at_ms = max(fire_at_ms, watermark_ms)
    context.wants_fire |= not must_wait
    return replace(job, fire_at_ms=fire_at_ms, held=must_wait and fire_at_ms <= watermark_ms)


def _with_time_for_earlier(context: ApplyContext, job: JobState) -> JobState:
    """Return `job` with its start deadline extended by what remains of the period in which its key's spread jobs run."""
    if job.start_deadline_ms < 0:
        return job
    spread = _open_spread(context, context.key_index().row(_digest_of(job)))
    if spread is None or not spread.from_ms <= job.fire_at_ms < spread.until_ms:
        return job
    return replace(job, start_deadline_ms=job.start_deadline_ms + min(spread.until_ms - job.fire_at_ms, spread.period_ms))


def _open_spread(context: ApplyContext, row: JobKeySummary) -> KeySpread | None:
    return row.spread if row.spread is not None and row.job_count and row.spread.until_ms > context.stamp_ms else None


def _note(context: ApplyContext, job: JobState, given: GivenTime, period_ms: int) -> JobState:
    """Make `job` the tail of its key's jobs with the same priority, timing class and given time, and return it.

    `period_ms` is the length of its spread and its window.
    """
    row = context.key_index().row(_digest_of(job))  # storing the job writes this row
    row.spread = _open_spread(context, row)
    if period_ms > 0:
        own = KeySpread(job.fire_at_ms, job.fire_at_ms + period_ms, period_ms)
        known = row.spread or own
        row.spread = KeySpread(min(known.from_ms, own.from_ms), max(known.until_ms, own.until_ms), max(known.period_ms, period_ms))
    tails = _open_tails(context, row) if row.job_count > row.leased else []
    new = KeyTail(job.priority, job.lane, *given, job.fire_at_ms, job.held)
    if job.fire_at_ms > given.run_at_ms:  # a job that is due at exactly its `run_at` sorts correctly by itself
        tails = [tail for tail in tails if tail.kind != new.kind] + [new]
    if len(timed := [tail for tail in tails if tail.run_at_ms or tail.delay_ms]) > TIMED_TAILS_MAX:
        tails.remove(timed[0])
    row.tails = tuple(tails)
    return job


def _open_tails(context: ApplyContext, row: JobKeySummary) -> list[KeyTail]:
    """Return the tails whose time has not come."""
    return [tail for tail in row.tails or () if tail.fire_at_ms > (context.stamp_ms if tail.held else context.group_state.watermark_ms)]


def _last_due_ms(context: ApplyContext, digest: bytes, after_ms: int, tail_ms: int) -> int:
    """Return when the key's last job up to `tail_ms` is due, or `after_ms` if that is later. A tail's own job may be cancelled or moved."""
    prefix = section_prefix(context.group, digest, UNFINISHED)
    start, end = (prefix + keys.time_prefix(at_ms + 1) for at_ms in (after_ms, tail_ms))
    rows = context.txn.scan(keys.SCHEDULES, start, end, JOBS_SEARCHED_MAX)
    if len(rows) == JOBS_SEARCHED_MAX:
        return tail_ms
    return keys.parse_place(rows[-1][0][len(prefix) :])[0] if rows else after_ms


def _has_queued_after_now(context: ApplyContext, digest: bytes, priority: int) -> bool:
    """Return whether the key has a QUEUED job whose `fire_at` lies in the future, because the clock has gone back."""
    prefix = section_prefix(context.group, digest, FRESH + priority)
    start, end = (prefix + keys.time_prefix(at_ms + 1) for at_ms in (context.stamp_ms, context.group_state.watermark_ms))
    return start < end and bool(context.txn.scan(keys.SCHEDULES, start, end, 1))


def _given_time(context: ApplyContext, command: CreateInOrder) -> GivenTime:
    return GivenTime(command.given_run_at_ms if command.given_run_at_ms > context.stamp_ms else 0, command.delay_ms)


def _spread_ms(digest: bytes, period_ms: int) -> int:
    return spread_hash(digest) % period_ms if period_ms else 0


def _digest_of(job: JobState) -> bytes:
    return key_digest(job.tenant, job.queue, job.job_key)
