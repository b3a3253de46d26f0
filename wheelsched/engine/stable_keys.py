"""Keeps the clock out of the idempotency keys that handlers receive, so that a job that runs again after a restore has the same key.

A key is `JOB_ID@TIME`, and its time is the job's `fire_at` unless `key_at_ms` is set. From format 4 on, the rules set that field wherever
`fire_at` depends on when something happened to run.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.model.commands import Create
from wheelsched.model.rows import JobState, idempotency_instant_ms


def with_key_at(context: ApplyContext, state: JobState, at_ms: int) -> JobState:
    """Return `state` with `at_ms` as the time in its idempotency key, whatever happens to its `fire_at` later."""
    return replace(state, key_at_ms=at_ms) if context.group_state.format >= 4 and at_ms > 0 else state


def with_key_of(context: ApplyContext, state: JobState, source: JobState) -> JobState:
    """Return `state` with the time from the key of `source`, which is the job's flow or an earlier state of the job itself."""
    return with_key_at(context, state, idempotency_instant_ms(source))


def is_repeatable(command: Create) -> bool:
    """Return whether a request determines both the id and the time of its job, because it has an `Idempotency-Key` and a `run_at`."""
    return bool(command.fingerprint) and command.run_at_ms > 0
