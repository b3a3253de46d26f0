"""Request and response models for schedules: definitions, previews, runs, backfills and the forecast."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched.core import limits
from wheelsched.core.schemas.base import (
    BATCH_LENGTH,
    BatchItemResponse,
    DelayS,
    Instant,
    Json,
    Name,
    RequestModel,
    ResponseModel,
    batch_item,
)
from wheelsched.core.schemas.enums import MissedPolicy, OverlapPolicy, PriorityName, StatusName
from wheelsched.core.schemas.jobs import Job, JobTemplate, PayloadDetails, PayloadRef, RetryInfo, TargetJson, TasksJson, Timing
from wheelsched.core.schemas.queues import PauseInfo

StartingDeadlineS = Annotated[
    float,
    Meta(
        ge=0,
        le=limits.DELAY_S_MAX,
        description="How many seconds after its scheduled time a run may still start. There is no deadline by default.",
    ),
]


class MissedRuns(RequestModel, kw_only=True):
    """What to do with occurrences that could not be fired when they were due, for example during an outage."""

    policy: Annotated[MissedPolicy, Meta(extra_json_schema={"default": "run_latest"})] | UnsetType = UNSET
    starting_deadline_s: StartingDeadlineS | UnsetType | None = UNSET


SkipDates = Annotated[
    list[Annotated[str, Meta(extra_json_schema={"format": "date"})]],
    Meta(max_length=limits.SKIP_DATES_MAX, description="Dates without runs, such as 2027-12-25, in `time_zone` (UTC for `every_s`)."),
]


class _ScheduleFields(RequestModel, kw_only=True):
    """The fields of a schedule other than its name and job template. Setting a field to `null` selects its default."""

    cron: (
        Annotated[
            str,
            Meta(
                description=(
                    "Five cron fields, or a macro such as @daily. H picks a value from a hash of the name. Cannot be combined with every_s."
                )
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    time_zone: (
        Annotated[str, Meta(description="The IANA time zone in which `cron` is evaluated.", extra_json_schema={"default": "UTC"})]
        | UnsetType
        | None
    ) = UNSET
    every_s: (
        Annotated[
            float,
            Meta(
                ge=limits.EVERY_S_MIN,
                le=limits.DELAY_S_MAX,
                description="Elapsed seconds between runs. Cannot be combined with cron or time_zone.",
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    anchor_at: (
        Annotated[
            str,
            Meta(
                description="The time from which `every_s` is counted. The default is `start_at`, or else when `every_s` was set.",
                extra_json_schema={"format": "date-time"},
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    jitter_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.WINDOW_S_MAX,
                extra_json_schema={"default": 0},
                description="Delays every run by a stable offset below this many seconds, hashed from the name. `fire_at` includes the "
                "offset, and `scheduled_for` and `next_runs` do not.",
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    missed_runs: MissedRuns | UnsetType | None = UNSET
    overlap: (
        Annotated[
            OverlapPolicy,
            Meta(extra_json_schema={"default": "allow"}, description="What an occurrence does while an earlier run is unfinished."),
        ]
        | UnsetType
        | None
    ) = UNSET
    max_concurrency: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=1000000,
                description="The most runs that may be in progress at once. There is no limit by default. Further runs stay QUEUED, and "
                "further flows SCHEDULED.",
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    start_at: (
        Annotated[str, Meta(description="Nothing runs before this time.", extra_json_schema={"format": "date-time"})] | UnsetType | None
    ) = UNSET
    end_at: (
        Annotated[
            str,
            Meta(
                description="No run is scheduled at or after this time. With jitter or a start window, the last run may still start later.",
                extra_json_schema={"format": "date-time"},
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    skip_dates: SkipDates | UnsetType | None = UNSET
    paused: (
        Annotated[
            bool,
            Meta(
                description="Whether the schedule is paused. A PUT that omits this field leaves it unchanged.",
                extra_json_schema={"default": False},
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    shadow: (
        Annotated[bool, Meta(description="Record occurrences without running them.", extra_json_schema={"default": False})]
        | UnsetType
        | None
    ) = UNSET


DefaultTimeZone = Annotated[
    str,
    Meta(description="The zone of `cron` if `time_zone` is omitted. The request is rejected if this would move a schedule stored in UTC."),
]


class ScheduleCreate(_ScheduleFields, kw_only=True):
    """A new schedule. Set `cron` with `time_zone`, or `every_s` with `anchor_at`. With neither, it runs only on demand."""

    name: Name
    job_template: JobTemplate
    default_time_zone: DefaultTimeZone | UnsetType = UNSET


class SchedulePut(_ScheduleFields, kw_only=True):
    """A schedule's full definition. Omitted fields return to their defaults, except `paused`. `name`, if given, must match the path."""

    name: Name | UnsetType = UNSET
    job_template: JobTemplate
    default_time_zone: DefaultTimeZone | UnsetType = UNSET


class SchedulePatch(_ScheduleFields, kw_only=True):
    """Changes to a schedule. Each given field is replaced as a whole, and `null` resets it to its default. Setting `cron` removes
    `every_s`, and vice versa."""

    null_means_omitted = False

    name: Name | UnsetType = UNSET
    job_template: JobTemplate | UnsetType = UNSET


class SchedulePreview(_ScheduleFields, kw_only=True):
    name: Name | UnsetType = UNSET
    job_template: JobTemplate | UnsetType = UNSET
    after: Annotated[Instant, Meta(description="List the runs after this time. The default is now.")] | UnsetType = UNSET
    count: Annotated[int, Meta(ge=1, le=limits.PREVIEW_MAX, extra_json_schema={"default": limits.NEXT_RUNS})] | UnsetType = UNSET


class ScheduleBatch(RequestModel, kw_only=True):
    schedules: Annotated[list[Annotated[Raw, batch_item("ScheduleCreate")]], BATCH_LENGTH]


class Interval(RequestModel, kw_only=True):
    from_: Annotated[Instant, Meta(description="Inclusive.")] = msgspec.field(name="from")
    to: Annotated[Instant, Meta(description="Exclusive.")]


class RunCreate(RequestModel, kw_only=True):
    """A manual run, now or at a given time."""

    run_at: Instant | UnsetType = UNSET
    delay_s: DelayS | UnsetType = UNSET
    data_interval: Annotated[Interval, Meta(description="The time range that the run covers. There is none by default.")] | UnsetType = (
        UNSET
    )
    payload: Annotated[Json, Meta(description="Replaces the template's payload for this run.")] | UnsetType = UNSET
    payload_ref: PayloadRef | UnsetType = UNSET
    payload_details: PayloadDetails | UnsetType = UNSET


class BackfillRequest(Interval, kw_only=True):
    null_means_omitted = False

    again: Annotated[bool, Meta(description="Also repeat the runs that have been deleted.")] | UnsetType = UNSET
    dry_run: Annotated[bool, Meta(description="Only count the runs, without creating them.")] | UnsetType = UNSET


class MissedRunsInfo(ResponseModel, kw_only=True):
    policy: MissedPolicy
    starting_deadline_s: float | None


class JobTemplateInfo(ResponseModel, kw_only=True):
    """A schedule's job template, in a form that is also valid in a request. The template of a flow has `tasks` instead of `target`, `retry`
    and `timeout_s`. Any other has `retry` and `timeout_s` only if they were given.
    """

    queue: str
    timing: Timing
    priority: PriorityName
    target: TargetJson | UnsetType = UNSET
    tasks: TasksJson | UnsetType = UNSET
    payload: Json | UnsetType = UNSET
    payload_ref: str | UnsetType = UNSET
    retry: RetryInfo | UnsetType = UNSET
    timeout_s: float | UnsetType = UNSET
    start_deadline_s: float | UnsetType = UNSET
    retention_s: float | UnsetType = UNSET
    dead_retention_s: float | UnsetType = UNSET
    labels: dict[str, str]


class LastRun(ResponseModel, kw_only=True):
    job_id: str
    scheduled_for: Annotated[Instant, Meta(description="The occurrence's scheduled time, or null for a manual run.")] | None
    status: StatusName
    fire_at: Instant
    finished_at: Instant | UnsetType = UNSET


class RecentRun(ResponseModel, kw_only=True):
    """A recent run. `scheduled_for` is null for a manual run. `job_id` is absent if the occurrence has no job. `reason` says why it was
    SKIPPED."""

    scheduled_for: Instant | None
    status: StatusName
    job_id: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET


class Schedule(ResponseModel, kw_only=True):
    """A schedule. It has `cron` with `time_zone`, `every_s` with `anchor_at`, or neither."""

    schedule_id: str
    name: str
    cron: str | UnsetType = UNSET
    time_zone: str | UnsetType = UNSET
    every_s: float | UnsetType = UNSET
    anchor_at: Instant | UnsetType = UNSET
    words: Annotated[str, Meta(description="An English description of when the schedule runs.")]
    job_template: JobTemplateInfo
    jitter_s: float
    missed_runs: MissedRunsInfo
    overlap: OverlapPolicy
    max_concurrency: int | None
    start_at: Instant | None
    end_at: Instant | None
    skip_dates: SkipDates
    paused: bool
    pause: PauseInfo | None
    shadow: bool
    next_runs: Annotated[list[Instant], Meta(description="The next five occurrences, without jitter. Empty while the schedule is paused.")]
    next_runs_local: Annotated[list[str], Meta(description="The same occurrences in local time, with their offsets.")]
    warnings: list[str]
    last_run: LastRun | None
    recent_runs: (
        Annotated[list[RecentRun], Meta(description="The latest runs, newest first. Present only in a list requested with `recent`.")]
        | UnsetType
    ) = UNSET
    skipped: Annotated[dict[str, int], Meta(description="Occurrences that did not run, by reason.")]
    version: int
    created_at: Instant
    updated_at: Instant
    time_zone_data: Annotated[str, Meta(description="The version of the time zone data used to compute the next occurrence.")] | None


class ScheduleResult(BatchItemResponse, kw_only=True):
    schedule: Schedule | UnsetType = UNSET


class ScheduleResults(ResponseModel, kw_only=True):
    results: list[ScheduleResult]


class SchedulePage(ResponseModel, kw_only=True):
    schedules: list[Schedule]
    next_cursor: str | None


class PreviewInfo(ResponseModel, kw_only=True):
    next_runs: list[Instant]
    next_runs_local: list[str]
    warnings: list[str]


class SkippedInfo(ResponseModel, kw_only=True):
    """A range of occurrences that were skipped without a job, with their count and the reason."""

    from_: Instant = msgspec.field(name="from")
    to: Instant
    count: int
    reason: str


class RunPage(ResponseModel, kw_only=True):
    jobs: list[Job]
    skipped: list[SkippedInfo]
    next_cursor: str | None


class BackfillInfo(ResponseModel, kw_only=True):
    created: int
    skipped: int
    existing: int
    unknown: (
        Annotated[int, Meta(description="The occurrences that may have had a job that was deleted. Only `again` runs them. Absent if 0.")]
        | UnsetType
    ) = UNSET


class QueueDue(ResponseModel, kw_only=True):
    tenant: Annotated[str, Meta(description="Only with `all_tenants`.")] | UnsetType = UNSET
    queue: Name
    jobs: int


class MinuteDue(ResponseModel, kw_only=True):
    """The jobs due in the minute that starts at `at`. If the request's `top` parameter limits the list of queues, `other_jobs` counts the
    jobs of the queues that are not listed.
    """

    at: Instant
    jobs: int
    queues: list[QueueDue]
    other_jobs: int | UnsetType = UNSET


class Forecast(ResponseModel, kw_only=True):
    """The jobs due in each minute. Minutes without jobs are omitted."""

    from_: Instant = msgspec.field(name="from")
    to: Instant
    minutes: list[MinuteDue]


class ZonesInfo(ResponseModel, kw_only=True):
    version: str
    zones: list[str]
    moved: int
