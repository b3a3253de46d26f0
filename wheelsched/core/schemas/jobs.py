"""What bodies hold: requests are checked by these models, answers are made of them, and so is `/openapi.json`.

Bounds stand in the annotations and are checked by msgspec; patterns are stated for the document only and checked by `check_name`,
which remembers good names (a regular expression costs more than decoding the rest).
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Annotated, Final, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched.core import limits
from wheelsched.core.errors import PayloadTooLarge
from wheelsched.core.instants import to_ms
from wheelsched.core.schemas.enums import (
    MethodName,
    MissedPolicy,
    OnConflictName,
    OutcomeName,
    OutcomeShown,
    OverlapPolicy,
    PriorityName,
    StatusName,
    TargetStateName,
    TaskStatusName,
    TriggerName,
    TroubleCode,
    WhenName,
)
from wheelsched.core.schemas.problem import Fault, Problem, invalid
from wheelsched.core.schemas.strict_json import shown

T = TypeVar("T")
D = TypeVar("D")

NAME_PATTERN: Final = f"^{limits.NAME_PATTERN}$"
_NAME: Final = re.compile(limits.NAME_PATTERN + r"\Z")
_NAME_LETTER: Final = re.compile(r"[A-Za-z0-9._-]")
_known_names: set[str] = set()
_KNOWN_NAMES_MAX: Final = 10_000


Name = Annotated[
    str,
    Meta(
        description="1 to 128 characters from A-Z a-z 0-9 . _ -, starting with a letter or digit.",
        extra_json_schema={"pattern": NAME_PATTERN, "minLength": 1, "maxLength": limits.NAME_LENGTH_MAX},
    ),
]
Instant = Annotated[str, Meta(description="An RFC 3339 timestamp with an offset or Z.", extra_json_schema={"format": "date-time"})]
Json = Annotated[Raw, Meta(description="Any JSON value. It is returned byte for byte.")]
_LabelValue = Annotated[str, Meta(extra_json_schema={"maxLength": limits.LABEL_VALUE_LENGTH_MAX})]
Labels = Annotated[
    dict[str, _LabelValue],
    Meta(
        description=(
            f"Up to {limits.LABELS_MAX} string pairs. Names have 1 to {limits.LABEL_KEY_LENGTH_MAX} characters, and values up to "
            f"{limits.LABEL_VALUE_LENGTH_MAX}."
        ),
        max_length=limits.LABELS_MAX,
        extra_json_schema={"propertyNames": {"minLength": 1, "maxLength": limits.LABEL_KEY_LENGTH_MAX}},
    ),
]

LeaseS = Annotated[float, Meta(ge=limits.LEASE_S_MIN, le=limits.LEASE_S_MAX, description="Length of the lease in seconds.")]
DelayS = Annotated[
    float, Meta(ge=0, description="Seconds to wait after the request is accepted.", extra_json_schema={"maximum": limits.DELAY_S_MAX})
]
SpreadS = Annotated[float, Meta(ge=0, le=limits.WINDOW_S_MAX, description="Spread the jobs over a window of this many seconds, by job id.")]
TimeoutS = Annotated[float, Meta(ge=limits.TIMEOUT_S_MIN, le=limits.TIMEOUT_S_MAX, description="How long one attempt may run, in seconds.")]


class Model(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    pass


# --- requests -------------------------------------------------------------------------------------------------------------------


class Precise(Model, tag_field="class", tag="precise", kw_only=True):
    """The job is due exactly at `run_at`."""


class Flexible(Model, tag_field="class", tag="flexible", kw_only=True):
    """The job is due at some point in the window that starts at `run_at`."""

    window_s: Annotated[float, Meta(ge=1, le=limits.WINDOW_S_MAX)]


Timing = Precise | Flexible


class Retry(Model, kw_only=True):
    """The retry policy. Each delay is random between 0 and min(max_backoff_s, initial_backoff_s * 2^(attempt - 1))."""

    max_attempts: Annotated[int, Meta(ge=1, le=limits.ATTEMPTS_MAX)] | UnsetType = UNSET
    initial_backoff_s: Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX)] | UnsetType = UNSET
    max_backoff_s: Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX)] | UnsetType = UNSET


class TaskTarget(Model, tag_field="type", tag="task", kw_only=True):
    """A worker claims and runs the job."""


class SecretHeader(Model, kw_only=True):
    """A header value that the node reads from `executor.secrets_dir` when it sends the request."""

    secret: Name


TargetUrl = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=limits.URL_LENGTH_MAX,
        description="An absolute http or https URL without a user name, password or fragment. The path and query are sent unchanged.",
    ),
]
TargetHeaders = Annotated[
    dict[str, str | SecretHeader],
    Meta(
        max_length=limits.TARGET_HEADERS_MAX,
        description="Request headers, up to 8 KiB in total. A value can be a string or a reference to a secret.",
    ),
]


class HttpTarget(Model, tag_field="type", tag="http", kw_only=True):
    """The cluster runs the job by sending an HTTP request."""

    url: TargetUrl
    method: Annotated[MethodName, Meta(extra_json_schema={"default": "POST"})] | UnsetType = UNSET
    headers: TargetHeaders | UnsetType = UNSET
    body: (
        Annotated[str, Meta(description="Text to send as the request body, in UTF-8, instead of a payload. It has a payload's size limit.")]
        | UnsetType
    ) = UNSET
    timeout_s: Annotated[TimeoutS, Meta(description="An alias for the job's `timeout_s`.")] | UnsetType = UNSET
    retry_on: (
        Annotated[
            list[Annotated[int, Meta(ge=400, le=499)]],
            Meta(max_length=limits.RETRY_ON_MAX, description="Additional 4xx statuses to retry."),
        ]
        | UnsetType
    ) = UNSET


Target = TaskTarget | HttpTarget
PayloadRef = Annotated[str, Meta(description="A blob uploaded within the last 24 hours, to use instead of `payload`.")]


class JobContent(Model, kw_only=True):
    """What a job and a task of a flow have alike."""

    timing: Timing | UnsetType = UNSET
    priority: PriorityName | UnsetType = UNSET
    target: Target | UnsetType = UNSET
    payload: Json | UnsetType = UNSET
    payload_ref: PayloadRef | UnsetType = UNSET
    retry: Retry | UnsetType = UNSET
    timeout_s: TimeoutS | UnsetType = UNSET
    start_deadline_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.DELAY_S_MAX,
                description="The job is SKIPPED if its first attempt has not started this many seconds after `fire_at`.",
            ),
        ]
        | UnsetType
    ) = UNSET
    labels: Labels | UnsetType = UNSET


TasksJson = Annotated[
    Raw,
    Meta(
        description=(
            "Makes the job a flow of named tasks, up to 256 KiB in total. Cannot be combined with target, retry, timeout_s or "
            "start_deadline_s."
        ),
        extra_json_schema={
            "type": "object",
            "minProperties": 1,
            "maxProperties": limits.FLOW_TASKS_MAX,
            "propertyNames": {"pattern": NAME_PATTERN},
            "additionalProperties": {"$ref": "#/components/schemas/FlowTask"},
        },
    ),
]


class JobTemplate(JobContent, kw_only=True):
    """The fields of a job, without a time."""

    queue: Name
    tasks: TasksJson | UnsetType = UNSET


JobKey = Annotated[
    str,
    Meta(
        description="Your name for what the job is about, scoped to its queue: 1 to 255 characters, and no control characters.",
        extra_json_schema={"minLength": 1, "maxLength": limits.JOB_KEY_LENGTH_MAX, "pattern": r"^[^\x00-\x1f\x7f-\x9f]*$"},
    ),
]


class JobCreate(JobTemplate, kw_only=True):
    run_at: Instant | UnsetType = UNSET
    delay_s: DelayS | UnsetType = UNSET
    job_key: JobKey | UnsetType = UNSET
    on_conflict: (
        Annotated[OnConflictName, Meta(description="What to do if an unfinished job has this `job_key`. The default is `allow`.")]
        | UnsetType
    ) = UNSET


class BatchJob(JobCreate, kw_only=True):
    """One job in a batch."""

    idempotency_key: (
        Annotated[str, Meta(description="1 to 255 visible ASCII characters.", extra_json_schema={"pattern": "^[!-~]{1,255}$"})] | UnsetType
    ) = UNSET


class JobBatch(Model, kw_only=True):
    # Items are decoded one by one: a bad one is its own problem. The document says what they are.
    jobs: Annotated[
        list[Raw],
        Meta(min_length=1, extra_json_schema={"maxItems": limits.BATCH_ITEMS_MAX, "items": {"$ref": "#/components/schemas/BatchJob"}}),
    ]
    spread_s: SpreadS | UnsetType = UNSET


class JobPatch(Model, kw_only=True):
    run_at: Instant | UnsetType = UNSET
    delay_s: DelayS | UnsetType = UNSET
    timing: Timing | UnsetType = UNSET
    priority: PriorityName | UnsetType = UNSET
    payload: Json | UnsetType = UNSET
    payload_ref: PayloadRef | UnsetType = UNSET
    retry: Retry | UnsetType = UNSET
    timeout_s: TimeoutS | UnsetType = UNSET
    labels: Labels | UnsetType = UNSET


class Nothing(Model, kw_only=True):
    """An empty request body, or an empty object."""


_COMPLETIONS: Final = {"maxItems": limits.BATCH_ITEMS_MAX, "items": {"$ref": "#/components/schemas/BatchCompletion"}}


class ClaimRequest(Model, kw_only=True):
    max: Annotated[int, Meta(ge=1, le=limits.CLAIM_JOBS_MAX, extra_json_schema={"default": 1})] | UnsetType = UNSET
    lease_s: LeaseS | UnsetType = UNSET
    wait_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.WAIT_S_MAX,
                description="How long to wait for the first ready job, in seconds.",
                extra_json_schema={"default": 0},
            ),
        ]
        | UnsetType
    ) = UNSET
    worker: Name | UnsetType = UNSET
    completions: (
        Annotated[list[Raw], Meta(description="Attempts to complete before new jobs are claimed.", extra_json_schema=_COMPLETIONS)]
        | UnsetType
    ) = UNSET


CLAIM_QUEUES_MAX: Final = 100


class ClaimMany(ClaimRequest, kw_only=True):
    queues: Annotated[
        list[Name], Meta(min_length=1, max_length=CLAIM_QUEUES_MAX, description="The queues to claim from, in order of preference.")
    ]


class Heartbeat(Model, kw_only=True):
    lease_s: LeaseS | UnsetType = UNSET
    progress: Json | UnsetType = UNSET


class BatchHeartbeat(Heartbeat, kw_only=True):
    token: str


_ErrorJson = Annotated[
    Raw, Meta(description="A string or an object, truncated to 4 KiB.", extra_json_schema={"type": ["string", "object"]})
]


class Completion(Model, kw_only=True):
    outcome: OutcomeName
    error: _ErrorJson | UnsetType = UNSET
    result: Json | UnsetType = UNSET
    retry_after_s: Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX)] | UnsetType = UNSET


class ReleaseRequest(Model, kw_only=True):
    delay_s: Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX, description="Snooze the job for this many seconds.")] | UnsetType = UNSET


class BatchCompletion(Completion, kw_only=True):
    token: str


class HeartbeatBatch(Model, kw_only=True):
    heartbeats: Annotated[
        list[Raw],
        Meta(
            min_length=1, extra_json_schema={"maxItems": limits.BATCH_ITEMS_MAX, "items": {"$ref": "#/components/schemas/BatchHeartbeat"}}
        ),
    ]


class CompletionBatch(Model, kw_only=True):
    completions: Annotated[list[Raw], Meta(min_length=1, extra_json_schema=_COMPLETIONS)]


def _weight(default: int) -> Meta:
    return Meta(ge=1, le=1_000, extra_json_schema={"default": default})


class Weights(Model, kw_only=True):
    critical: Annotated[int, _weight(70)] | UnsetType = UNSET
    default: Annotated[int, _weight(25)] | UnsetType = UNSET
    bulk: Annotated[int, _weight(5)] | UnsetType = UNSET


RETENTION_S_MAX: Final = 10 * limits.DELAY_S_MAX


class QueuePut(Model, kw_only=True):
    """A queue's settings. Omitted settings return to their defaults, and `null` means no limit."""

    max_concurrency: Annotated[int, Meta(ge=1, le=1000000)] | UnsetType | None = UNSET
    max_concurrency_per_key: (
        Annotated[int, Meta(ge=1, le=1000000, description="How many jobs with the same `job_key` may run at once.")] | UnsetType | None
    ) = UNSET
    rate_per_s: Annotated[float, Meta(ge=limits.RATE_PER_S_MIN, le=1000000)] | UnsetType | None = UNSET
    rate_burst: (
        Annotated[int, Meta(ge=1, le=limits.RATE_BURST_MAX, description="The most starts at once; by default one second's worth.")]
        | UnsetType
        | None
    ) = UNSET
    lease_s: LeaseS | UnsetType = UNSET
    retention_s: Annotated[float, Meta(ge=0, le=RETENTION_S_MAX)] | UnsetType = UNSET
    weights: Weights | UnsetType = UNSET
    retry: Retry | UnsetType | None = UNSET
    late_after_s: (
        Annotated[
            float,
            Meta(ge=1, le=86_400, description="How many seconds a job may be overdue before the queue reports `late` or `no-worker`."),
        ]
        | UnsetType
    ) = UNSET
    private: (
        Annotated[bool, Meta(description="Show payloads, results, progress and errors only to tokens with the `operate` scope.")]
        | UnsetType
    ) = UNSET


StartingDeadlineS = Annotated[
    float,
    Meta(
        ge=0,
        le=limits.DELAY_S_MAX,
        description="How many seconds after its scheduled time a run may still start. There is no deadline by default.",
    ),
]


class MissedRuns(Model, kw_only=True):
    """What to do with occurrences that were due while nothing could fire."""

    policy: Annotated[MissedPolicy, Meta(extra_json_schema={"default": "run_latest"})] | UnsetType = UNSET
    starting_deadline_s: StartingDeadlineS | UnsetType | None = UNSET


SkipDates = Annotated[
    list[Annotated[str, Meta(extra_json_schema={"format": "date"})]],
    Meta(max_length=limits.SKIP_DATES_MAX, description="Dates without runs, such as 2027-12-25, in `time_zone` (UTC for `every_s`)."),
]


class _ScheduleFields(Model, kw_only=True):
    """What a schedule has beside its name and template. `null` is the default."""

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
                description="The time from which `every_s` is counted. The default is when `every_s` was set.",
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
                description="Delays every run by a stable offset below this many seconds, hashed from the name.",
            ),
        ]
        | UnsetType
        | None
    ) = UNSET
    missed_runs: MissedRuns | UnsetType | None = UNSET
    overlap: Annotated[OverlapPolicy, Meta(extra_json_schema={"default": "allow"})] | UnsetType | None = UNSET
    max_concurrency: (
        Annotated[int, Meta(ge=1, le=1000000, description="The most runs that may be in progress at once. There is no limit by default.")]
        | UnsetType
        | None
    ) = UNSET
    start_at: (
        Annotated[str, Meta(description="Nothing runs before this time.", extra_json_schema={"format": "date-time"})] | UnsetType | None
    ) = UNSET
    end_at: (
        Annotated[str, Meta(description="Nothing runs at or after this time.", extra_json_schema={"format": "date-time"})]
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


class ScheduleCreate(_ScheduleFields, kw_only=True):
    """A new schedule. Set `cron` with `time_zone`, or `every_s` with `anchor_at`. With neither, it runs only on demand."""

    name: Name
    job_template: JobTemplate


class SchedulePut(_ScheduleFields, kw_only=True):
    """A schedule's full definition. Omitted fields return to their defaults, except `paused`. `name`, if given, must match the path."""

    name: Name | UnsetType = UNSET
    job_template: JobTemplate


class SchedulePatch(_ScheduleFields, kw_only=True):
    """Changes to a schedule. Each given field is replaced as a whole, and `null` resets it to its default. Setting `cron` removes
    `every_s`, and vice versa."""

    name: Name | UnsetType = UNSET
    job_template: JobTemplate | UnsetType = UNSET


class SchedulePreview(_ScheduleFields, kw_only=True):
    name: Name | UnsetType = UNSET
    job_template: JobTemplate | UnsetType = UNSET
    after: Annotated[Instant, Meta(description="List the runs after this time. The default is now.")] | UnsetType = UNSET
    count: Annotated[int, Meta(ge=1, le=limits.PREVIEW_MAX, extra_json_schema={"default": limits.NEXT_RUNS})] | UnsetType = UNSET


class ScheduleBatch(Model, kw_only=True):
    schedules: Annotated[
        list[Raw],
        Meta(
            min_length=1, extra_json_schema={"maxItems": limits.BATCH_ITEMS_MAX, "items": {"$ref": "#/components/schemas/ScheduleCreate"}}
        ),
    ]


class Interval(Model, kw_only=True):
    from_: Annotated[Instant, Meta(description="Inclusive.")] = msgspec.field(name="from")
    to: Annotated[Instant, Meta(description="Exclusive.")]


class RunCreate(Model, kw_only=True):
    """A manual run, now or at a given time."""

    run_at: Instant | UnsetType = UNSET
    delay_s: DelayS | UnsetType = UNSET
    data_interval: Annotated[Interval, Meta(description="The time range that the run covers. There is none by default.")] | UnsetType = (
        UNSET
    )
    payload: Annotated[Json, Meta(description="Replaces the template's payload for this run.")] | UnsetType = UNSET
    payload_ref: PayloadRef | UnsetType = UNSET


class BackfillRequest(Interval, kw_only=True):
    dry_run: Annotated[bool, Meta(description="Only count the runs, without creating them.")] | UnsetType = UNSET


class PauseRequest(Model, kw_only=True):
    note: (
        Annotated[str, Meta(max_length=limits.NOTE_LENGTH_MAX, description="The reason for the pause, shown to other operators.")]
        | UnsetType
    ) = UNSET


class DeadSelection(Model, kw_only=True):
    """Selects dead letters, with either `job_ids` or `all` and its optional filters."""

    job_ids: Annotated[list[str], Meta(min_length=1, max_length=limits.BATCH_ITEMS_MAX)] | UnsetType = UNSET
    all: Literal[True] | UnsetType = UNSET
    error_contains: Annotated[str, Meta(min_length=1)] | UnsetType = UNSET
    limit: Annotated[int, Meta(ge=1)] | UnsetType = UNSET


class DeadRedrive(DeadSelection, kw_only=True):
    spread_s: SpreadS | UnsetType = UNSET


class TargetReset(Model, kw_only=True):
    target: Annotated[str, Meta(description="`scheme://host:port`, as in `GET /v1/targets`. A full URL also works.")]


class SigningRotation(Model, kw_only=True):
    """How long requests are signed with both the old and the new secrets."""

    overlap_s: (
        Annotated[float, Meta(ge=0, le=limits.OVERLAP_S_MAX, extra_json_schema={"default": limits.OVERLAP_S_DEFAULT})] | UnsetType
    ) = UNSET


class ClockAdvance(Model, kw_only=True):
    """How far to advance the clock. Set either `by_s` or `to`."""

    by_s: Annotated[float, Meta(ge=0)] | UnsetType = UNSET
    to: Instant | UnsetType = UNSET


# --- answers --------------------------------------------------------------------------------------------------------------------


class Answer(msgspec.Struct, kw_only=True, forbid_unknown_fields=True, gc=False):
    """Members that are UNSET are left out."""


class Result(Answer, kw_only=True):
    """What became of one item of a batch; `status` is the one it would have been answered with alone."""

    status: int
    problem: Problem | UnsetType = UNSET


class RetryInfo(Answer, kw_only=True):
    max_attempts: int
    initial_backoff_s: float
    max_backoff_s: float


TargetJson = Annotated[Raw, Meta(examples=[{"type": "task"}], extra_json_schema={"type": "object"})]
_NominalReading = Annotated[str, Meta(description="The intended local time, if a DST transition skipped it: 2026-03-08T02:30.")]


class IntervalInfo(Answer, kw_only=True):
    """The time range that a run covers, from the previous occurrence to its own."""

    from_: Instant = msgspec.field(name="from")
    to: Instant


class FlowTaskInfo(Answer, kw_only=True):
    """The state of a flow's task. `job_id` is its latest job, or null if it has not started."""

    status: TaskStatusName
    after: list[str]
    when: WhenName
    queue: str
    job_id: str | None
    started_at: Instant | UnsetType = UNSET
    finished_at: Instant | UnsetType = UNSET


class Job(Answer, kw_only=True):
    job_id: str
    queue: str
    status: StatusName
    run_at: Instant
    fire_at: Instant
    timing: Timing
    priority: PriorityName
    target: TargetJson
    payload: Json | UnsetType = UNSET
    payload_ref: str | UnsetType = UNSET
    retry: RetryInfo
    timeout_s: float
    start_deadline_s: float | UnsetType = UNSET
    labels: dict[str, str]
    version: int
    attempt: int
    created_at: Instant
    updated_at: Instant
    started_at: Instant | UnsetType = UNSET
    finished_at: Instant | UnsetType = UNSET
    next_attempt_at: Instant | UnsetType = UNSET
    last_error: Json | UnsetType = UNSET
    error_summary: Annotated[str, Meta(description="With `view=basic`: the first line of `last_error`.")] | UnsetType = UNSET
    result: Json | UnsetType = UNSET
    progress: Json | UnsetType = UNSET
    schedule: str | UnsetType = UNSET
    scheduled_for: Annotated[Instant, Meta(description="The occurrence's scheduled time. Absent for a manual run.")] | UnsetType = UNSET
    data_interval: IntervalInfo | UnsetType = UNSET
    trigger: TriggerName | UnsetType = UNSET
    scheduled_local: _NominalReading | UnsetType = UNSET
    flow_run: str | UnsetType = UNSET
    flow_task: str | UnsetType = UNSET
    tasks: Annotated[dict[str, FlowTaskInfo], Meta(description="A flow's tasks. Omitted in lists and batches.")] | UnsetType = UNSET
    job_key: str | UnsetType = UNSET
    conflict: Annotated[Literal["kept"], Meta(description="With `on_conflict: keep`: this job already had the key.")] | UnsetType = UNSET
    replaced: Annotated[list[str], Meta(description="The ids of the jobs that this create replaced, oldest first.")] | UnsetType = UNSET


class JobResult(Result, kw_only=True):
    job: Job | UnsetType = UNSET


class JobResults(Answer, kw_only=True):
    results: list[JobResult]


class JobPage(Answer, kw_only=True):
    jobs: list[Job]
    next_cursor: str | None


class Attempt(Answer, kw_only=True):
    attempt: int
    worker: str | None
    started_at: Instant | None
    ended_at: Instant | None
    lease_expires_at: Instant | None
    outcome: OutcomeShown
    error: Json
    http_status: int | UnsetType = UNSET


class Attempts(Answer, kw_only=True):
    attempts: list[Attempt]


class Event(Answer, kw_only=True):
    at: Instant
    from_: StatusName | None = msgspec.field(name="from")
    to: StatusName
    attempt: int
    version: int
    actor: str | None
    detail: str | None
    job_key: str | UnsetType = UNSET


class Events(Answer, kw_only=True):
    events: list[Event]


class ClaimedJobInfo(Answer, kw_only=True):
    job_id: str
    queue: str
    attempt: int
    lease_token: str
    lease_expires_at: Instant
    idempotency_key: str
    fencing_token: int
    payload: Json | UnsetType = UNSET
    payload_ref: str | UnsetType = UNSET
    run_at: Instant
    fire_at: Instant
    timeout_s: float
    max_attempts: int
    labels: dict[str, str]
    schedule: str | UnsetType = UNSET
    scheduled_for: Instant | UnsetType = UNSET
    data_interval: IntervalInfo | UnsetType = UNSET
    trigger: TriggerName | UnsetType = UNSET
    scheduled_local: _NominalReading | UnsetType = UNSET
    flow_run: str | UnsetType = UNSET
    flow_task: str | UnsetType = UNSET
    job_key: str | UnsetType = UNSET
    traceparent: str | UnsetType = UNSET


class Claimed(Answer, kw_only=True):
    jobs: list[ClaimedJobInfo]
    results: list[CompletionResult] | UnsetType = UNSET


class HeartbeatInfo(Answer, kw_only=True):
    lease_expires_at: Instant
    cancel_requested: bool


class CompletionInfo(Answer, kw_only=True):
    job_id: str
    status: StatusName
    next_attempt_at: Instant | UnsetType = UNSET


class ReleaseInfo(Answer, kw_only=True):
    job_id: str
    status: StatusName
    next_attempt_at: Instant | UnsetType = UNSET


class HeartbeatResult(Result, kw_only=True):
    lease_expires_at: Instant | UnsetType = UNSET
    cancel_requested: bool | UnsetType = UNSET


class HeartbeatResults(Answer, kw_only=True):
    results: list[HeartbeatResult]


class CompletionResult(Result, kw_only=True):
    job_id: str | UnsetType = UNSET
    job_status: StatusName | UnsetType = UNSET
    next_attempt_at: Instant | UnsetType = UNSET


class CompletionResults(Answer, kw_only=True):
    results: list[CompletionResult]


class WeightsInfo(Answer, kw_only=True):
    critical: int
    default: int
    bulk: int


class DefaultRetryInfo(Answer, kw_only=True):
    """The retry policy of new jobs that have none. An omitted field has the server's default."""

    max_attempts: int | UnsetType = UNSET
    initial_backoff_s: float | UnsetType = UNSET
    max_backoff_s: float | UnsetType = UNSET


class QueueSettingsInfo(Answer, kw_only=True):
    max_concurrency: int | None
    max_concurrency_per_key: int | UnsetType | None = UNSET
    rate_per_s: float | None
    rate_burst: int | UnsetType | None = UNSET
    lease_s: float
    retention_s: float
    weights: WeightsInfo
    late_after_s: float
    private: bool
    retry: DefaultRetryInfo | UnsetType = UNSET


class PauseInfo(Answer, kw_only=True):
    """Details of a pause. `by` is the token's name, or null if authentication is off."""

    at: Instant
    by: str | None
    note: str | None


class LatenessInfo(Answer, kw_only=True):
    p50_s: float | None
    p99_s: float | None


class Queue(Answer, kw_only=True):
    name: str
    depth: Annotated[dict[str, dict[str, int]], Meta(description="Jobs by status and priority.")]
    oldest_ready_age_s: float | None
    running: int
    lateness: LatenessInfo
    paused: bool
    pause: PauseInfo | None
    waiting_workers: Annotated[int, Meta(description="The number of claims that are long-polling.")]
    last_claim_at: Annotated[Instant, Meta(description="When a worker last polled, even if it got no job.")] | None
    starts_per_s: Annotated[float, Meta(description="Attempts started per second over the last minute.")]
    empty_in_s: Annotated[float, Meta(description="The time to drain the QUEUED jobs at the current start rate.")] | None
    trouble: list[TroubleCode]
    settings: QueueSettingsInfo


class QueuePage(Answer, kw_only=True):
    queues: list[Queue]
    next_cursor: str | None


class MissedRunsInfo(Answer, kw_only=True):
    policy: MissedPolicy
    starting_deadline_s: float | None


class JobTemplateInfo(Answer, kw_only=True):
    """A job template, in a form that can be sent back. A flow has `tasks` instead of `target`, `retry` and `timeout_s`."""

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
    labels: dict[str, str]


class LastRun(Answer, kw_only=True):
    job_id: str
    scheduled_for: Annotated[Instant, Meta(description="The occurrence's scheduled time, or null for a manual run.")] | None
    status: StatusName
    fire_at: Instant
    finished_at: Instant | UnsetType = UNSET


class RecentRun(Answer, kw_only=True):
    """A recent run. `scheduled_for` is null for a manual run. `job_id` is absent if the occurrence has no job. `reason` says why it was
    SKIPPED."""

    scheduled_for: Instant | None
    status: StatusName
    job_id: str | UnsetType = UNSET
    reason: str | UnsetType = UNSET


class Schedule(Answer, kw_only=True):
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


class ScheduleResult(Result, kw_only=True):
    schedule: Schedule | UnsetType = UNSET


class ScheduleResults(Answer, kw_only=True):
    results: list[ScheduleResult]


class SchedulePage(Answer, kw_only=True):
    schedules: list[Schedule]
    next_cursor: str | None


class PreviewInfo(Answer, kw_only=True):
    next_runs: list[Instant]
    next_runs_local: list[str]
    warnings: list[str]


class SkippedInfo(Answer, kw_only=True):
    """A range of occurrences that were skipped without a job, with their count and the reason."""

    from_: Instant = msgspec.field(name="from")
    to: Instant
    count: int
    reason: str


class RunPage(Answer, kw_only=True):
    jobs: list[Job]
    skipped: list[SkippedInfo]
    next_cursor: str | None


class BackfillInfo(Answer, kw_only=True):
    created: int
    skipped: int
    existing: int


class QueueDue(Answer, kw_only=True):
    queue: Name
    jobs: int


class MinuteDue(Answer, kw_only=True):
    """The jobs due in the minute that starts at `at`. With `top`, `other_jobs` sums the queues that are not listed."""

    at: Instant
    jobs: int
    queues: list[QueueDue]
    other_jobs: int | UnsetType = UNSET


class Forecast(Answer, kw_only=True):
    """The jobs due in each minute. Minutes without jobs are omitted."""

    from_: Instant = msgspec.field(name="from")
    to: Instant
    minutes: list[MinuteDue]


class ZonesInfo(Answer, kw_only=True):
    version: str
    zones: list[str]
    moved: int


class TargetInfo(Answer, kw_only=True):
    """A callback target, combined across all nodes. `failures` counts consecutive failures, and `waiting` counts the due jobs that are
    waiting for it."""

    target: str
    state: TargetStateName
    in_flight: int
    waiting: int
    failures: int
    last_error: str | None
    next_probe_at: Instant | None


class TargetPage(Answer, kw_only=True):
    targets: list[TargetInfo]
    next_cursor: str | None


class SigningSecret(Answer, kw_only=True):
    secret: str
    created_at: Instant
    expires_at: Instant | None


class SigningSecrets(Answer, kw_only=True):
    """A host's signing secrets, newest first."""

    secrets: list[SigningSecret]


class SigningRotated(Answer, kw_only=True):
    created_at: Instant
    expires_at: Instant | None


class Redriven(Answer, kw_only=True):
    redriven: int


class Discarded(Answer, kw_only=True):
    discarded: int


class ClockInfo(Answer, kw_only=True):
    now: Instant


class Alive(Answer, kw_only=True):
    status: Literal["ok"]


class Ready(Answer, kw_only=True):
    ready: bool
    reasons: list[str]


# --- the cluster, and backups ---------------------------------------------------------------------------------------------------

_ADDRESS = r"^([A-Za-z0-9][A-Za-z0-9._-]*|\[[0-9A-Fa-f:.%]+\]):[0-9]{1,5}$"
Address = Annotated[str, Meta(pattern=_ADDRESS, description="host:port, with an IPv6 address in brackets.")]


class NodeAdd(Model, kw_only=True):
    """A node to add. Set `replace` if the node with this id has permanently lost its data; `http` and `peer` are then optional."""

    id: Name
    http: Address | UnsetType = UNSET
    peer: Address | UnsetType = UNSET
    replace: Annotated[bool, Meta(extra_json_schema={"default": False})] | UnsetType = UNSET


class GroupTransfer(Model, kw_only=True):
    to: Name


class ClusterMember(msgspec.Struct, kw_only=True):
    """A node of the cluster. `leaves` means that it is removed once it has no replicas, and `lost` that it is permanently gone. `leads` and
    `holds` count groups, excluding the meta group. `clock_offset_s` is how far its clock is ahead of the responding node's. `ready` and
    `reasons` come from its `/readyz`. A replaced node's `id` ends in its generation, such as `n3/1`."""

    id: str
    state: Literal["joining", "active", "draining", "removed"]
    http: str
    peer: str
    up: bool
    leads: int
    holds: int
    leaves: bool
    lost: bool
    release: str | None
    uptime_s: float | None
    clock_offset_s: float | None
    clock_off: bool
    ready: bool
    reasons: list[str]
    disk_free_bytes: int | None
    dispatch_lag_s: float | None
    time_zone_data: str | None
    format_max: Annotated[int | None, Meta(description="The newest data format that the node offers; null if it did not respond.")]


class GroupReplica(msgspec.Struct, kw_only=True):
    """One replica of a group. `lag` is how many log entries it is behind, according to the leader."""

    node: str
    role: Literal["voter", "learner"]
    state: str
    up: bool
    lag: int | None


class GroupChange(msgspec.Struct, kw_only=True):
    """A membership change in progress. `fault` says what is blocking it."""

    enter: str | None
    leave: str | None
    fault: str | None


class ClusterGroup(msgspec.Struct, kw_only=True):
    group: str
    leader: str | None
    preferred: str | None
    term: int
    commit: int
    log_bytes: int
    replicas: list[GroupReplica]
    change: GroupChange | None
    transfer_to: str | None
    format: Annotated[int | None, Meta(description="The group's data format; null while the group has no leader.")]


class ClusterInfo(msgspec.Struct, kw_only=True):
    """`version` counts the changes of members and groups."""

    name: str
    id: str
    version: int
    replication_factor: int
    format: Annotated[int, Meta(description="The cluster's data format. It rises once every node offers a newer one.")]
    nodes: list[ClusterMember]
    groups: list[ClusterGroup]


class Transferring(msgspec.Struct, kw_only=True):
    group: str
    to: str


_PATH_LENGTH_MAX = 4_096


class BlobInfo(msgspec.Struct, kw_only=True):
    payload_ref: str
    size: int


class BackupRequest(Model, kw_only=True):
    path: Annotated[
        str,
        Meta(
            min_length=1,
            max_length=_PATH_LENGTH_MAX,
            description="An absolute directory path on the receiving node, or an s3://, gs:// or az:// URL. It must be new or empty.",
        ),
    ]


class BackupInfo(msgspec.Struct, kw_only=True):
    """A backup. `groups` includes the meta group, and `error` says why it failed. `id` is stored in the manifest and identifies clusters
    restored from it."""

    id: str
    path: str
    state: Literal["running", "done", "failed"]
    groups: int
    groups_done: int
    rows: int
    bytes: int
    began_at: Instant
    ended_at: Instant | None
    error: str | None


class BackupList(msgspec.Struct, kw_only=True):
    backups: list[BackupInfo]


class HoldReleased(msgspec.Struct, kw_only=True):
    """The result of a release. `was_held` is false if the cluster was not on hold."""

    was_held: bool


# --- what may be left out -------------------------------------------------------------------------------------------------------


def given(value: T | UnsetType | None, default: D) -> T | D:
    """A member of a request, or `default` where it was left out or null."""
    return default if value is None or isinstance(value, UnsetType) else value


def ms_of(seconds: float | UnsetType | None, default: D) -> int | D:
    """The same of a duration, in ms."""
    return default if seconds is None or isinstance(seconds, UnsetType) else to_ms(seconds)


# --- checks that annotations do not make ----------------------------------------------------------------------------------------


def check_item_count(items: Sequence[Raw], field: str) -> None:
    """Raise where a batch holds too many: a limit of size, so a 413, as bytes are."""
    if len(items) > limits.BATCH_ITEMS_MAX:
        detail = f"{field} has {len(items)} items, but the limit is {limits.BATCH_ITEMS_MAX}; send several batches"
        raise PayloadTooLarge(detail, errors=({"pointer": "/" + field, "detail": detail},))


def check_name(name: str, pointer: str, what: str) -> None:
    """Raise unless `name` may name a queue, a worker, a schedule or a tenant; the message says which character is wrong."""
    if name in _known_names:
        return
    if _NAME.match(name) is None:
        raise invalid(
            pointer,
            f"{what} {shown(name)} {_fault_of_name(name)}; use 1 to 128 characters from A-Z a-z 0-9 . _ -, starting with a letter or digit",
        )
    if len(_known_names) >= _KNOWN_NAMES_MAX:
        _known_names.clear()
    _known_names.add(name)


def _fault_of_name(name: str) -> str:
    if not name:
        return "is empty"
    for character in name:
        if _NAME_LETTER.match(character) is None:
            return f"contains {shown(character)} (U+{ord(character):04X})"
    if len(name) > limits.NAME_LENGTH_MAX:
        return f"has {len(name)} characters, but the limit is {limits.NAME_LENGTH_MAX}"
    return f"starts with {shown(name[0])}"


def check_labels(labels: dict[str, str], faults: list[Fault]) -> None:
    for key, value in labels.items():
        if not 1 <= len(key) <= limits.LABEL_KEY_LENGTH_MAX:
            faults.append(
                {
                    "pointer": "/labels",
                    "detail": f"the label name {shown(key)} has {len(key)} characters; 1 to {limits.LABEL_KEY_LENGTH_MAX} are allowed",
                }
            )
        if len(value) > limits.LABEL_VALUE_LENGTH_MAX:
            faults.append(
                {
                    "pointer": "/labels",
                    "detail": (
                        f"the value of label {shown(key)} has {len(value)} characters, but the limit is {limits.LABEL_VALUE_LENGTH_MAX}"
                    ),
                }
            )
