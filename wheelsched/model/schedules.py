"""A recurring schedule as it is stored, and what ties a job to it.

Two rows each, so that a firing rewrites little: the *definition* (large, for it holds the payload; rarely changed) and the *course*
(small; changed by every occurrence). Both are msgpack arrays of a struct: fields are only ever appended, with a default.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from wheelsched.model.audit import Pause


class Overlap(IntEnum):
    ALLOW = 0
    FORBID = 1
    REPLACE = 2
    BUFFER_ONE = 3


class Missed(IntEnum):
    """What happens to occurrences that were due while nothing could fire."""

    RUN_LATEST = 0
    RUN_ALL = 1
    SKIP = 2


class Phase(IntEnum):
    """Where a run stands in the course of its schedule. The first three are held: the watermark passes over them."""

    NEXT = 1  # the schedule's one next occurrence; whatever takes it away carries its successor
    SET = 2  # waits for a time of its own: moved, or asked for by hand; overlap is decided then
    BUFFERED = 3  # due, and waits for an earlier run's end
    FREE = 4  # fired under `allow`: its end concerns nobody
    COUNTED = 5  # fired under another policy: in `Course.runs` until its end


class Cause(IntEnum):
    """Why there is a run."""

    ON_TIME = 0
    CATCH_UP = 1
    MANUAL = 2
    BACKFILL = 3


class Reason(IntEnum):
    """Why an occurrence did not run."""

    OVERLAP = 0
    BUFFER_FULL = 1
    REPLACED = 2
    MISSED = 3
    MISSED_DEADLINE = 4
    SUPERSEDED = 5
    CATCH_UP_CAP = 6
    PAUSED = 7
    SHADOW = 8


REASONS: Final = tuple(reason.name.lower() for reason in Reason)
# Catch-up runs of `run_all` at one recovery: the newest so many.
CATCH_UP_MAX: Final = 100
# An occurrence decided this late is still on time; above it the starting deadline counts.
LATE_ALLOWED_MS: Final = 1_000
# Records of what was left out, for each schedule; the oldest go first.
SKIP_ROWS_MAX: Final = 1_000
# `Run.flow` of a flow's own job: it has not begun or has ended; its tasks are under way; the same after a cancel request.
FLOW_IDLE, FLOW_RUNS, FLOW_CANCELLING = 1, 2, 3
# A flow that is due, but waits for its schedule's `max_concurrency`. Like `FLOW_IDLE`, this stage is below `FLOW_RUNS`.
FLOW_PARKED: Final = -1


class Run(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What ties a job to its schedule, its flow or its key; part of its state row."""

    schedule_id: bytes  # empty: it is no run itself, but a flow without a schedule or a task, which only tells of its flow's
    schedule: str  # empty: none
    scheduled_for_ms: int  # the occurrence's nominal instant; -1: a run by hand
    phase: int
    cause: int = Cause.ON_TIME
    from_ms: int = -1  # the interval the run covers is [from, to); -1: none
    nominal: str = ""  # what the zone's clock was to show, where it jumped over that: `2026-03-08T02:30`
    to_ms: int = -1  # -1: `scheduled_for_ms`
    flow: int = 0  # 0: the job is no flow
    flow_width: int = 0  # of a flow: how many tasks start with it
    flow_run: bytes = b""  # of a task: its flow's job, and its name there
    flow_task: str = ""  # without `flow_run` it holds `JobState.job_key`, so that jobs without a key store no field for it
    flow_size: int = 0  # of a flow and of its tasks: how many tasks it has
    payload_queue: str = ""  # of a task that has its flow's payload: the flow's queue, which may be private


NO_RUN: Final = Run(b"", "", -1, int(Phase.FREE))


class Definition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What the client asked for. Neither cron nor interval: run by hand only. Instants are UTC Unix ms, -1 where there is none."""

    schedule_id: bytes
    tenant: str
    name: str
    queue: str
    version: int = 1
    created_at_ms: int = 0
    updated_at_ms: int = 0
    cron: str = ""
    zone: str = "UTC"
    every_ms: int = 0
    anchor_ms: int = -1
    jitter_ms: int = 0
    offset_ms: int = 0  # hash(name) mod jitter
    start_ms: int = -1  # inclusive
    end_ms: int = -1  # exclusive
    paused: bool = False
    missed: int = Missed.RUN_LATEST
    starting_deadline_ms: int = -1
    overlap: int = Overlap.ALLOW
    max_concurrency: int = -1
    shadow: bool = False  # record what would have fired, run nothing
    priority: int = 1
    window_ms: int = 0
    spec: bytes = b""  # JobSpec
    payload: bytes = b"null"
    key_digest: bytes = b""  # of the Idempotency-Key it was made with
    fingerprint: bytes = b""  # of that request's body
    pause: Pause | None = None  # while it is paused
    skip_days: tuple[int, ...] = ()  # sorted days since 1970 without runs, in its zone


class Course(msgspec.Struct, array_like=True, gc=False):
    """How far a schedule has come. `decided_ms`: every occurrence up to here has run, was left out, or waits in a row of its own."""

    schedule_id: bytes
    version: int  # of the definition
    decided_ms: int
    zone: str = "UTC"
    zone_version: str = ""
    zone_digest: str = ""
    next_at_ms: int = -1
    next_fire_at_ms: int = -1
    next_job: bytes = b""
    runs: list[bytes] = []
    buffered: bytes = b""
    last_at_ms: int = -1  # scheduled_for of the last run, or when it was asked for by hand
    last_job: bytes = b""
    covered_ms: int = -1  # the interval given to the last run ended here
    skipped: list[int] = []  # by Reason
    skip_row_count: int = 0
    # The last record of what was left out, extended while nothing ran in between.
    skip_from_ms: int = -1
    skip_count: int = 0
    skip_reason: int = 0
    first_from_ms: int = -1  # where the interval of the first run begins


class SkipRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Occurrences left out without a job: the first and the last of them."""

    from_ms: int
    to_ms: int
    count: int
    reason: int


class NextRun(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An occurrence as the leader computed it, with the zone data it used. `at_ms` -1: there is none any more."""

    at_ms: int = -1
    nominal: str = ""
    zone_version: str = ""
    zone_digest: str = ""
    before_ms: int = -1  # of one that a definition begins with: the instant that its pattern had before


class Successor(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What follows the occurrence `at_ms` of a definition's version, for a command that takes that one away."""

    version: int
    at_ms: int
    next: NextRun


def same_definition(one: Definition, other: Definition) -> bool:
    """Whether a client asked for the same thing twice; what the server keeps beside it does not count."""
    return _asked(one) == _asked(other)


def same_timing(one: Definition, other: Definition) -> bool:
    """Whether both have the same pattern. Neither the start times of their runs nor their skipped days count, so editing those does not
    lose an occurrence that is waiting for its jitter."""
    return all(getattr(one, name) == getattr(other, name) for name in _TIMING)


_TIMING: Final = ("cron", "zone", "every_ms", "anchor_ms", "start_ms", "end_ms")
_KEPT: Final = frozenset({"schedule_id", "version", "created_at_ms", "updated_at_ms", "paused", "pause", "key_digest", "fingerprint"})
_ASKED: Final = tuple(name for name in Definition.__struct_fields__ if name not in _KEPT)


def _asked(definition: Definition) -> tuple[object, ...]:
    return tuple(getattr(definition, name) for name in _ASKED)
