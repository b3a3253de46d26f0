"""What a node shows of its jobs, queues and schedules, in milliseconds and bytes: RFC 3339, seconds and JSON envelopes stay in `api/`."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from wheelsched.model.flows import TaskState
from wheelsched.model.rows import JobSpec, JobState, QueueSettings
from wheelsched.model.schedules import Course, Definition, SkipRow
from wheelsched.model.states import Status
from wheelsched.scheduler.queue_stats import Quantiles
from wheelsched.services.trouble import Load, age_s


class JobRecord(msgspec.Struct, frozen=True, gc=False):
    """A job as seen now. `payload` is the client's JSON bytes, `error`, `result`, `progress` JSON bytes; empty: none."""

    state: JobState
    status: Status
    spec: JobSpec
    payload: bytes
    error: bytes = b""
    result: bytes = b""
    progress: bytes = b""
    tasks: tuple[TaskState, ...] = ()  # of a flow that was read by itself, each with the status that is seen


@dataclass(frozen=True, slots=True)
class JobFilter:
    """Which jobs a listing gives. Empty `queue` or `statuses`: any. Instants bound `fire_at`: from <= fire_at < to."""

    tenant: str
    queue: str = ""
    statuses: frozenset[Status] = frozenset()
    labels: tuple[tuple[str, str], ...] = ()
    from_ms: int = 0
    to_ms: int = 2**62
    schedule: str = ""
    error_group: str = ""
    descending: bool = False
    is_basic: bool = False  # records come without payload, result and progress
    job_key: str = ""  # only unfinished jobs with this key; needs `queue`


@dataclass(frozen=True, slots=True)
class JobPage:
    """`cursor` is the position after the last job looked at (24 bytes: fire_at, id), None on the last page."""

    jobs: list[JobRecord]
    cursor: bytes | None


@dataclass(frozen=True, slots=True)
class QueueView:
    """Depth by seen status and priority (critical, default, bulk)."""

    name: str
    now_ms: int
    settings: QueueSettings
    depth: dict[Status, tuple[int, int, int]]
    load: Load
    lateness: Quantiles | None
    starts_per_s: float

    @property
    def running(self) -> int:
        return self.load.running

    @property
    def oldest_ready_age_s(self) -> float | None:
        return age_s(self.load.due_at_ms, self.now_ms)


@dataclass(frozen=True, slots=True)
class Preview:
    """The next instants of a schedule (UTC ms), each as its zone's clock shows it (RFC 3339 with offset), and what may surprise."""

    next_runs: tuple[int, ...]
    local: tuple[str, ...]
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RecentRun:
    """What became of an occurrence, or of a run by hand (`scheduled_for_ms` -1). `reason`: why it was skipped. `job_id` may be empty."""

    fire_at_ms: int
    scheduled_for_ms: int
    status: Status
    reason: str
    job_id: bytes = b""
    queue: str = ""


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A schedule as it is now. `last_run`: the job of its last run, None before the first or once that is purged."""

    definition: Definition
    course: Course
    preview: Preview
    last_run: JobRecord | None
    words: str
    recent_runs: list[RecentRun]


@dataclass(frozen=True, slots=True)
class RunPage:
    """Runs of a schedule, newest first, and what that stretch left out without a job. `cursor`: opaque bytes, None on the last page."""

    jobs: list[JobRecord]
    skipped: list[SkipRow]
    cursor: bytes | None


@dataclass(frozen=True, slots=True)
class BackfillCounts:
    """Occurrences of the range: runs made, left out by the overlap policy, and those that had a job already."""

    created: int
    skipped: int
    existing: int


class MinuteForecast(msgspec.Struct, frozen=True, gc=False):
    """One minute to come. `queues`: jobs due by queue, the most first; `other_jobs`: those of queues that are left out."""

    at_ms: int
    queues: tuple[tuple[str, int], ...]
    other_jobs: int


@dataclass(frozen=True, slots=True)
class ZonesReloaded:
    """Time-zone data after a reload: its version, the zones that changed, how many waiting occurrences moved."""

    version: str
    zones: tuple[str, ...]
    moved: int


@dataclass(frozen=True, slots=True)
class Readiness:
    """`ready` False: `reasons` say what is missing, in words."""

    ready: bool
    reasons: tuple[str, ...]
