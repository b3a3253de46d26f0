"""The stored form of a recurring schedule, and the `Run` that links a job to it.

A schedule has two rows, so that each firing rewrites little. The *definition* holds the payload, so it is large, but it rarely changes. The
*course* is the schedule's progress, which is small and changes with every occurrence. Both are structs encoded as msgpack arrays, so fields
may only be appended, with a default.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

import msgspec

from wheelsched.model.audit import PauseAuditInfo


class Overlap(IntEnum):
    """What happens to a run that comes due while an earlier run of its schedule is unfinished."""

    ALLOW = 0
    FORBID = 1
    REPLACE = 2
    BUFFER_ONE = 3


class MissedRunPolicy(IntEnum):
    """What happens to occurrences that came due while the cluster could not fire them."""

    RUN_LATEST = 0
    RUN_ALL = 1
    SKIP = 2


class ScheduleRunPhase(IntEnum):
    """The stage of a schedule's run, which says whether the overlap policy has let it through yet.

    NEXT, SET and BUFFERED runs are still waiting. They are marked `held`, which keeps the watermark from firing them, so that a command can
    apply the overlap policy first. FREE and COUNTED runs have been let through. The schedule tracks a COUNTED run until it ends, and does
    not track a FREE run.
    """

    NEXT = 1  # the schedule's one next occurrence; a command that removes it must carry its successor
    SET = 2  # moved or manually scheduled to a specific time, at which overlap is checked
    BUFFERED = 3  # due, but waiting for an earlier run to end
    FREE = 4  # fired, or decided ahead of its time, under `allow`, so the schedule does not track it
    COUNTED = 5  # fired under another policy, and listed in `Course.runs` until it ends


class ScheduleRunCause(IntEnum):
    """Why a run was created."""

    ON_TIME = 0
    CATCH_UP = 1
    MANUAL = 2
    BACKFILL = 3


class SkipReason(IntEnum):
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


REASONS: Final = tuple(reason.name.lower() for reason in SkipReason)
# After an outage, `run_all` runs at most this many of the newest missed occurrences.
CATCH_UP_MAX: Final = 100
# An occurrence that is processed within this delay is still on time. Beyond it, the starting deadline applies.
LATE_ALLOWED_MS: Final = 1_000
# The most `SkipRow`s that a schedule keeps. The oldest are deleted first.
SKIP_ROWS_MAX: Final = 1_000
# The stages of a flow's own job (`Run.flow`): not started or already ended; tasks running; tasks running after a cancel request.
FLOW_IDLE, FLOW_RUNS, FLOW_CANCELLING = 1, 2, 3
# A flow that is due, but waits for its schedule's `max_concurrency`. Like `FLOW_IDLE`, this stage is below `FLOW_RUNS`.
FLOW_PARKED: Final = -1


class ChildCounts(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """How many children a parent has, in total and by status."""

    total: int = 0
    unfinished: int = 0
    succeeded: int = 0
    dead: int = 0
    cancelled: int = 0
    skipped: int = 0


class FanOutLink(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A job's part in a fan-out, as a child, a parent or both (`fan_out.py`). Since format 3."""

    parent: bytes = b""  # the id of the job's parent, or empty
    stage: int = 0  # `OPEN`, `CLOSED` or `RELEASED` for a parent, and otherwise 0
    close_within_ms: int = 0
    claimed_counts: ChildCounts | None = None  # a parent's counts at its latest claim, so that they reach the worker with its state


class Run(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The part of a job's state that says which schedule or flow the job belongs to, or which job key it has.

    Despite the name, it is not only for a schedule's runs: flows, their tasks, jobs with a key, parents and children have one too.
    """

    schedule_id: bytes  # empty unless the job itself is a schedule's run; a task copies the other fields from its flow
    schedule: str  # the schedule's name, or empty
    scheduled_for_ms: int  # the time of the occurrence; -1 for a manual run
    phase: int
    cause: int = ScheduleRunCause.ON_TIME
    from_ms: int = -1  # the interval the run covers is [from, to); -1: none
    # The intended local time, such as `2026-03-08T02:30`, if a clock change skipped it. From format 8 on, any other fixed-time occurrence
    # outside UTC has its local time here too, after `UNMOVED`.
    nominal: str = ""
    to_ms: int = -1  # -1 to use `scheduled_for_ms`
    flow: int = 0  # a `FLOW_` stage, or 0 if the job is not a flow
    flow_width: int = 0  # for a flow, the number of tasks that start immediately
    flow_run: bytes = b""  # for a task, the id of its flow's job
    flow_task: str = ""  # a task's name; without `flow_run`, `JobState.job_key`, so that jobs without a key need no extra field
    flow_size: int = 0  # for a flow and its tasks, the number of tasks in the flow
    # For a task that inherits its flow's payload, the flow's queue, which may be private. A parent or a child is never a task, and keeps
    # its link here, because an appended field would change the rows of earlier formats. Read that with `fan_out.link_of`.
    payload_queue: str | FanOutLink = ""


UNMOVED: Final = "="
NO_RUN: Final = Run(b"", "", -1, int(ScheduleRunPhase.FREE))


class Definition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A schedule as the client defined it. With neither `cron` nor `every_ms` it only runs manually. Times are Unix ms, or -1 for none."""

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
    missed: int = MissedRunPolicy.RUN_LATEST
    starting_deadline_ms: int = -1
    overlap: int = Overlap.ALLOW
    max_concurrency: int = -1
    shadow: bool = False  # record what would have fired, run nothing
    priority: int = 1
    window_ms: int = 0
    spec: bytes = b""  # an encoded `JobSpec`
    payload: bytes = b"null"
    key_digest: bytes = b""  # a hash of the Idempotency-Key that created the schedule
    fingerprint: bytes = b""  # a hash of that request's body
    pause: PauseAuditInfo | None = None  # set while the schedule is paused
    skip_days: tuple[int, ...] = ()  # sorted days since 1970 without runs, in its zone


class EarlyOccurrenceJobRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A record of a schedule's occurrence that was turned into an ordinary waiting job shortly before it was due ("decided ahead").

    `decided_ms` and `covered_ms` save the values that the schedule's progress row (`Course`) had before, so that the decision can be
    undone.
    """

    job_id: bytes
    at_ms: int
    fire_at_ms: int
    decided_ms: int
    covered_ms: int


class Course(msgspec.Struct, array_like=True, gc=False):
    """A schedule's progress: its next occurrence, its unfinished runs and what it has skipped. The code calls this its "course".

    Every occurrence up to `decided_ms` has run, was skipped, or is waiting as a job of its own.
    """

    schedule_id: bytes
    version: int  # the definition's version
    decided_ms: int
    zone: str = "UTC"
    zone_version: str = ""
    zone_digest: str = ""
    next_at_ms: int = -1
    next_fire_at_ms: int = -1
    next_job: bytes = b""
    runs: list[bytes] = []
    buffered: bytes = b""
    last_at_ms: int = -1  # the last run's `run_instant_ms`
    last_job: bytes = b""
    covered_ms: int = -1  # the end of the interval that was assigned to the last run
    skipped: list[int] = []  # the number of skipped occurrences, indexed by `SkipReason`
    skip_row_count: int = 0
    # The latest `SkipRow`, which further skips extend until a run comes in between.
    skip_from_ms: int = -1
    skip_count: int = 0
    skip_reason: int = 0
    first_from_ms: int = -1  # where the interval of the first run begins
    ahead: EarlyOccurrenceJobRecord | None = None  # the run before `next_job`, if it was decided ahead of its time (format 2)
    # The occurrences whose jobs have been deleted (`deleted_runs.py`, format 8). A range is its first and last time.
    deleted_runs: tuple[int, ...] | None = None  # empty for none, and None if the schedule is older than this record
    deleted_backfills: tuple[tuple[int, int], ...] = ()
    # `NextOccurrence.local` of the next occurrence, or of the one that a pause removed, and of the run in `ahead` (format 8).
    local: tuple[int, int] | None = None
    ahead_local: tuple[int, int] | None = None
    timing_changed_ms: int = -1  # when the timing last changed; 0 for never, and -1 if that was not recorded (format 9)
    # The periods of the runs that a wrong clock has started less than a day early, each as its first and last time (format 9).
    covered_early: tuple[tuple[int, int], ...] = ()

    def note_time(self, now_ms: int) -> bool:
        """Update the schedule's progress for the passage of time up to `now_ms`, and return whether anything changed.

        This affects only `ahead`, a run that was turned into an ordinary waiting job before it was due. If that run is now due, it is
        recorded as the last run and `ahead` is cleared.
        """
        if self.ahead is None or self.ahead.fire_at_ms > now_ms:
            return False
        self.last_at_ms, self.last_job, self.ahead = self.ahead.at_ms, self.ahead.job_id, None
        return True

    def as_shown(self, now_ms: int) -> Course:
        """Return a copy of the schedule's progress as clients should see it at `now_ms`.

        A run may be turned into an ordinary waiting job before it is due (`ahead`). The copy hides this optimisation, and shows that run as
        the next occurrence until it is due.
        """
        shown = msgspec.structs.replace(self)
        shown.note_time(now_ms)
        shown.rewind()
        return shown

    def rewind(self) -> None:
        """Make the run in `ahead` the schedule's next occurrence again. Do nothing if `ahead` is None.

        `ahead` is a run that was turned into an ordinary waiting job before it was due. Only this row changes, not the run's job.
        """
        if (ahead := self.ahead) is not None:
            self.next_at_ms, self.next_fire_at_ms, self.next_job = ahead.at_ms, ahead.fire_at_ms, ahead.job_id
            self.decided_ms, self.covered_ms, self.ahead = ahead.decided_ms, ahead.covered_ms, None
            self.local = self.ahead_local


class SkipRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A range of skipped occurrences that have no jobs. `from_ms` and `to_ms` are the first and the last of them."""

    from_ms: int
    to_ms: int
    count: int
    reason: int


class NextOccurrence(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The next occurrence as the leader computed it, and the time zone data that it used. `at_ms` is -1 if there is none left."""

    at_ms: int = -1
    nominal: str = ""
    zone_version: str = ""
    zone_digest: str = ""
    before_ms: int = -1  # for a definition's first occurrence, the previous time that its pattern matches
    # For a fixed-time expression outside UTC, the first local minute that is undecided before this occurrence, and after it
    # (cron/local_positions.py). They identify it under any time zone data. Ignored before format 8.
    local: tuple[int, int] | None = None


class SuccessorOccurrence(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The occurrence (`next`) that follows the one at `at_ms`, as computed from one `version` of a schedule.

    A command that runs, moves or cancels a schedule's next occurrence carries this, so that the engine can create the following one.
    """

    version: int
    at_ms: int
    next: NextOccurrence


def same_definition(one: Definition, other: Definition) -> bool:
    """Return whether two definitions are equal in every field that the client sets."""
    return _asked(one) == _asked(other)


def same_timing(one: Definition, other: Definition) -> bool:
    """Return whether two schedule definitions have the same cron expression or interval, time zone, anchor, start and end.

    Jitter, start windows and skipped days are not compared. A change of timing drops all occurrences before now. If editing those settings
    counted as such a change, it would drop an occurrence whose time has passed but whose start is still delayed by jitter.
    """
    return all(getattr(one, name) == getattr(other, name) for name in _TIMING)


_TIMING: Final = ("cron", "zone", "every_ms", "anchor_ms", "start_ms", "end_ms")
_KEPT: Final = frozenset({"schedule_id", "version", "created_at_ms", "updated_at_ms", "paused", "pause", "key_digest", "fingerprint"})
_ASKED: Final = tuple(name for name in Definition.__struct_fields__ if name not in _KEPT)


def _asked(definition: Definition) -> tuple[object, ...]:
    return tuple(getattr(definition, name) for name in _ASKED)
