"""The result types of the services. They use milliseconds and bytes; `api/` converts them to RFC 3339, seconds and JSON."""

from __future__ import annotations

from dataclasses import dataclass, field

import msgspec

from wheelsched.model.flows import FlowTaskProgressRecord
from wheelsched.model.rows import JobSpec, JobState, QueueSettings
from wheelsched.model.schedules import ChildCounts, Course, Definition, SkipRow
from wheelsched.model.states import Status
from wheelsched.scheduler.ready.queue_stats import Quantiles
from wheelsched.services.queue_problems import QueueBacklogReport, age_s


class JobRecord(msgspec.Struct, frozen=True, gc=False):
    """A job with its current status. `payload`, `error`, `result` and `progress` are JSON bytes, empty if absent."""

    state: JobState
    status: Status
    spec: JobSpec
    payload: bytes
    error: bytes = b""
    result: bytes = b""
    progress: bytes = b""
    tasks: tuple[FlowTaskProgressRecord, ...] = ()  # a flow's tasks with their current statuses; not filled in listings
    children: ChildCounts | None = None  # set for a parent


@dataclass(frozen=True, slots=True)
class JobFilter:
    """The criteria of a job listing. An empty field matches any job, and the times select from_ms <= fire_at < to_ms."""

    tenant: str
    queue: str = ""
    statuses: frozenset[Status] = frozenset()
    labels: tuple[tuple[str, str], ...] = ()
    from_ms: int = 0
    to_ms: int = 2**62
    schedule: str = ""
    error_group: str = ""
    descending: bool = False
    is_basic: bool = False  # records come without result and progress, and with only enough of the payload for a preview
    job_key: str = ""  # only unfinished jobs with this key; needs `queue`
    parent: str = ""  # only the children of the job with this id
    job_keys: tuple[str, ...] = ()  # like `job_key`, for a bulk cancellation
    payload: str = field(default="", repr=False)  # only jobs whose payload has these whole words
    error: str = field(default="", repr=False)  # only jobs whose error line contains this text
    upcoming_runs: bool = True  # whether a schedule's upcoming run can match
    hides_private: bool = False  # the caller may not see private content, so that content matches nothing
    # The queues of a restricted token. The content of a flow with a task elsewhere matches nothing.
    token_queues: tuple[str, ...] | None = None


@dataclass(frozen=True, slots=True)
class JobPage:
    """One page of a job listing. `cursor` is the 24-byte sort key (fire_at, id) of the last job scanned, or None on the last page."""

    jobs: list[JobRecord]
    cursor: bytes | None


@dataclass(frozen=True, slots=True)
class QueueView:
    """A queue's settings and statistics. `depth` counts its jobs by status and then by priority (critical, default, bulk)."""

    name: str
    now_ms: int
    settings: QueueSettings
    depth: dict[Status, tuple[int, int, int]]
    load: QueueBacklogReport
    lateness: Quantiles | None
    starts_per_s: float

    @property
    def running(self) -> int:
        return self.load.running

    @property
    def startable(self) -> int:
        """How many QUEUED jobs the queue's pause and concurrency limit would allow to start now."""
        limit = 0 if self.settings.paused else self.settings.max_concurrency
        return self.load.ready if limit < 0 else min(self.load.ready, max(limit - self.running, 0))

    @property
    def oldest_ready_age_s(self) -> float | None:
        return age_s(self.load.due_at_ms, self.now_ms)


@dataclass(frozen=True, slots=True)
class Preview:
    """A schedule's upcoming runs, in UTC milliseconds and in local time (RFC 3339 with offset), with warnings about its definition."""

    next_runs: tuple[int, ...]
    local: tuple[str, ...]
    warnings: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ScheduleRunOutcome:
    """The outcome of one occurrence or manual run of a schedule.

    `scheduled_for_ms` is -1 for a manual run. `reason` says why a run was skipped. `job_id` is empty if no job was created.
    """

    fire_at_ms: int
    scheduled_for_ms: int
    status: Status
    reason: str
    job_id: bytes = b""
    queue: str = ""


@dataclass(frozen=True, slots=True)
class ScheduleRecord:
    """A schedule's definition and current state.

    `last_run` is None before the first run and after that job is purged. `words` describes the timing in English.
    """

    definition: Definition
    course: Course
    preview: Preview
    last_run: JobRecord | None
    words: str
    recent_runs: list[ScheduleRunOutcome]


@dataclass(frozen=True, slots=True)
class RunPage:
    """One page of a schedule's runs, newest first.

    `skipped` lists the occurrences of the same period that got no job. `cursor` is opaque, and None on the last page.
    """

    jobs: list[JobRecord]
    skipped: list[SkipRow]
    cursor: bytes | None


@dataclass(frozen=True, slots=True)
class BackfillCounts:
    """The result of a backfill: how many occurrences got a run, were skipped by the overlap policy, or already had a job."""

    created: int
    skipped: int
    existing: int
    unproven: int = 0  # in a dry run, how many of `existing` may never have had a job


class MinuteForecast(msgspec.Struct, frozen=True, gc=False):
    """The jobs due in one future minute. `queues` has the counts of the busiest queues, and `other_jobs` the total of the rest."""

    at_ms: int
    queues: tuple[tuple[str, int], ...]
    other_jobs: int


@dataclass(frozen=True, slots=True)
class TimeZoneReloadResult:
    """The result of reloading time-zone data: its version, the zones that changed, and how many pending occurrences moved."""

    version: str
    zones: tuple[str, ...]
    moved: int


@dataclass(frozen=True, slots=True)
class Readiness:
    """Whether a node is ready to serve requests and, if not, the reasons in plain English."""

    ready: bool
    reasons: tuple[str, ...]
