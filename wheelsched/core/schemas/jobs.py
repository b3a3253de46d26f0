"""Request and response models for creating, changing and reading jobs."""

from __future__ import annotations

import re
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from wheelsched.core import limits
from wheelsched.core.placed_keys import KEY_PATTERN
from wheelsched.core.retry_policies import GROWTH_FIELDS
from wheelsched.core.schemas.base import (
    BATCH_LENGTH,
    NAME_PATTERN,
    BatchItemResponse,
    DelayS,
    Instant,
    Json,
    Labels,
    Name,
    RequestModel,
    ResponseModel,
    SpreadS,
    TimeoutS,
    batch_item,
)
from wheelsched.core.schemas.declarations import since
from wheelsched.core.schemas.enums import (
    MethodName,
    OnConflictName,
    ParentWhenName,
    PriorityName,
    StatusName,
    TaskStatusName,
    TriggerName,
    WhenName,
)
from wheelsched.core.schemas.nulls import NULL
from wheelsched.core.schemas.problem import Fault, invalid
from wheelsched.core.schemas.strict_json import shown


class Precise(RequestModel, tag_field="class", tag="precise", kw_only=True):
    """The job is due exactly at `run_at`. This is the default timing."""


class Flexible(RequestModel, tag_field="class", tag="flexible", kw_only=True):
    """The job is due at some point in the window that starts at `run_at`."""

    window_s: Annotated[float, Meta(ge=1, le=limits.WINDOW_S_MAX)]


Timing = Precise | Flexible


_DELAYS = Meta(
    min_length=1,
    max_length=limits.RETRY_DELAYS_MAX,
    description="The exact delay before each retry. The job gets one attempt more than the list has delays, unless `max_attempts` or "
    "`for_s` is given, and then the last delay repeats. Cannot be combined with the backoffs or `factor`.",
)
_FACTOR = Meta(
    ge=1,
    le=limits.RETRY_FACTOR_MAX,
    description="How much the delay grows with each retry, with up to three decimal places. The default is 2.",
)
_JITTER = Meta(
    description="Wait for a random time between 0 and the delay. The default is true, or false with `delays_s`. If it is false, "
    "`max_backoff_s` has no default, and a delay stops growing at 366 days."
)


class Retry(RequestModel, kw_only=True):
    """The retry policy. The delay after failure n is entry n of `delays_s`, or else `min(max_backoff_s, initial_backoff_s * factor^(n -
    1))`. It counts from the end of the attempt. With `delays_s`, `factor` or `jitter`, a redrive starts again at the first delay. A job's
    policy never takes fields from its queue's.
    """

    max_attempts: (
        Annotated[
            int,
            Meta(
                ge=1,
                extra_json_schema={"maximum": limits.ATTEMPTS_MAX},
                description="The default is 6. With `for_s`, only 1,000,000 may be sent, which is what responses show.",
            ),
        ]
        | UnsetType
    ) = UNSET
    initial_backoff_s: (
        Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX, description="The first delay. The default is 10.")] | UnsetType
    ) = UNSET
    max_backoff_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.BACKOFF_S_MAX,
                description="The longest delay. The default is 600, or `initial_backoff_s` if that is longer.",
            ),
        ]
        | UnsetType
    ) = UNSET
    for_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.DELAY_S_MAX,
                description="Retry for this long after the first attempt starts, instead of `max_attempts`. A later failure makes the "
                "job DEAD, unless it is the first. A random backoff ends with the period, but an exact delay or "
                "`retry_after_s` is not shortened. A redrive starts a new period.",
            ),
        ]
        | UnsetType
    ) = UNSET
    delays_s: Annotated[list[Annotated[float, Meta(ge=0, le=limits.BACKOFF_S_MAX)]], _DELAYS] | UnsetType = UNSET
    factor: Annotated[float, _FACTOR] | UnsetType = UNSET
    jitter: Annotated[bool, _JITTER] | UnsetType = UNSET

    @property
    def has_curve(self) -> bool:
        """Whether the policy has `delays_s`, `factor` or `jitter`."""
        return self.delays_s is not UNSET or self.factor is not UNSET or self.jitter is not UNSET


def check_retry(retry: Retry, faults: list[Fault]) -> None:
    """Validate a retry policy.

    A schedule's template can be sent back as a response shows it. So `for_s` may come with the `max_attempts` that stands for it, and any
    `max_backoff_s` with the default `initial_backoff_s`.
    """
    initial_s, max_s = retry.initial_backoff_s, retry.max_backoff_s
    if initial_s is not UNSET and max_s is not UNSET and max_s < initial_s != limits.INITIAL_BACKOFF_S_DEFAULT:
        detail = f"retry.max_backoff_s {max_s:g} limits every delay, but is below retry.initial_backoff_s {initial_s:g}; raise or omit it"
        faults.append({"pointer": "/retry/max_backoff_s", "detail": detail})
    if retry.delays_s is not UNSET:
        for name in GROWTH_FIELDS:
            if getattr(retry, name) is not UNSET:
                detail = f"retry.delays_s lists every delay, so it cannot be combined with retry.{name}; remove one of them"
                faults.append({"pointer": f"/retry/{name}", "detail": detail})
    if not isinstance(retry.factor, UnsetType) and round(retry.factor, 3) != retry.factor:
        faults.append({"pointer": "/retry/factor", "detail": f"retry.factor {retry.factor} has more than three decimal places; round it"})
    attempts = retry.max_attempts
    if isinstance(attempts, UnsetType):
        return
    if retry.for_s is not UNSET and attempts != limits.RETRY_PERIOD_ATTEMPTS:
        faults.append({"pointer": "/retry/for_s", "detail": "retry.for_s and retry.max_attempts cannot be combined; send only one of them"})
    elif retry.for_s is UNSET and attempts > limits.ATTEMPTS_MAX:
        detail = f"retry.max_attempts {attempts} is above {limits.ATTEMPTS_MAX}; use retry.for_s to retry for a period"
        faults.append({"pointer": "/retry/max_attempts", "detail": detail})


class TaskTarget(RequestModel, tag_field="type", tag="task", kw_only=True):
    """A worker claims and runs the job. This is the default target."""


class SecretHeader(RequestModel, kw_only=True):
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
        description="Request headers, up to 8 KiB in total. A value can be a string or a reference to a secret, which needs an https URL. "
        "You cannot set the headers that HTTP itself controls, `Idempotency-Key`, `traceparent`, `tracestate`, `webhook-…` or "
        "`Wheelsched-…`.",
    ),
]


class HttpTarget(RequestModel, tag_field="type", tag="http", kw_only=True):
    """The cluster runs the job by sending an HTTP request."""

    url: TargetUrl
    method: (
        Annotated[
            MethodName,
            Meta(
                extra_json_schema={"default": "POST"},
                description="GET and DELETE send no body, so they cannot be combined with a payload or `body`.",
            ),
        ]
        | UnsetType
    ) = UNSET
    headers: TargetHeaders | UnsetType = UNSET
    body: (
        Annotated[str, Meta(description="Text to send as the request body, in UTF-8, instead of a payload. It has a payload's size limit.")]
        | UnsetType
    ) = UNSET
    timeout_s: (
        Annotated[TimeoutS, Meta(description="An alias for the job's `timeout_s`. If both are given, they must be equal.")] | UnsetType
    ) = UNSET
    retry_on: (
        Annotated[
            list[Annotated[int, Meta(ge=400, le=499)]],
            Meta(max_length=limits.RETRY_ON_MAX, description="Additional 4xx statuses to retry."),
        ]
        | UnsetType
    ) = UNSET


Target = TaskTarget | HttpTarget
PayloadRef = Annotated[str, Meta(description="A blob uploaded within the last 24 hours, to use instead of `payload`.")]
PayloadDetails = Annotated[
    str,
    Meta(
        max_length=limits.LABEL_VALUE_LENGTH_MAX,
        description="The label `wheelsched.details` for the new payload, or empty for none. The Python SDK sends it.",
    ),
]
RetentionS = Annotated[
    float,
    Meta(
        ge=0,
        le=limits.RETENTION_S_MAX,
        description="How long the job is kept after it has succeeded, or was cancelled or skipped. The default is its queue's retention.",
    ),
]
DeadRetentionS = Annotated[
    float,
    Meta(
        ge=0,
        le=limits.RETENTION_S_MAX,
        description="How long the job is kept as a dead letter. The default is 90 days, or its queue's retention if that is longer.",
    ),
]


class CommonJobRequestFields(RequestModel, kw_only=True):
    """The fields that a job and a flow's task have in common."""

    timing: Timing | UnsetType = UNSET
    priority: (
        Annotated[PriorityName, Meta(description="The order in which jobs are claimed within a queue. The default is `default`.")]
        | UnsetType
    ) = UNSET
    target: Target | UnsetType = UNSET
    payload: Json | UnsetType = UNSET
    payload_ref: PayloadRef | UnsetType = UNSET
    retry: Retry | UnsetType = UNSET
    timeout_s: (
        Annotated[
            TimeoutS,
            Meta(
                description="How long one attempt may run, in seconds. The default is 3,600, or 30 for a callback. The maximum stands "
                "for no limit."
            ),
        ]
        | UnsetType
    ) = UNSET
    start_deadline_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.DELAY_S_MAX,
                description="The job is SKIPPED if its first attempt has not started this many seconds after `fire_at`. The first claim "
                "meets the deadline, even if it is later released.",
            ),
        ]
        | UnsetType
    ) = UNSET
    retention_s: RetentionS | UnsetType = UNSET
    dead_retention_s: DeadRetentionS | UnsetType = UNSET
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


class JobTemplate(CommonJobRequestFields, kw_only=True):
    """The definition of a job, without the time at which it runs."""

    queue: Name
    tasks: TasksJson | UnsetType = UNSET

    def __post_init__(self) -> None:
        if self.tasks == NULL:  # The decoder accepts any value for raw JSON.
            self.tasks = UNSET


JobKey = Annotated[
    str,
    Meta(
        description="Your name for what the job is about, scoped to its queue: 1 to 255 characters, and no control characters.",
        extra_json_schema={"minLength": 1, "maxLength": limits.JOB_KEY_LENGTH_MAX, "pattern": r"^[^\x00-\x1f\x7f-\x9f]*$"},
    ),
]


JOB_ID_PATTERN = "^job_[0-9a-f]{32}$"
JobId = Annotated[str, Meta(extra_json_schema={"pattern": JOB_ID_PATTERN})]


class JobCreate(JobTemplate, kw_only=True):
    run_at: (
        Annotated[
            Instant,
            Meta(
                description="When to run. The default is now. A time in the past is due at once, and `fire_at` is then the time of "
                "acceptance. Cannot be combined with `delay_s`. A time before 1970 may be rejected."
            ),
        ]
        | UnsetType
    ) = UNSET
    delay_s: DelayS | UnsetType = UNSET
    requested_at: (
        Annotated[
            Instant,
            Meta(
                description="When the job was requested, if it is sent later. `start_deadline_s` counts as if it had been sent then. "
                "`fire_at` is then what it would have been, even if that has passed, except under `ordered_keys`. It needs "
                "`start_deadline_s`, is not allowed on a parent, and is not compared for an idempotency key."
            ),
        ]
        | UnsetType
    ) = UNSET
    job_key: JobKey | UnsetType = UNSET
    on_conflict: (
        Annotated[OnConflictName, Meta(description="What to do if an unfinished job of this task has this `job_key`. Default: `allow`.")]
        | UnsetType
    ) = UNSET
    max_delay_s: (
        Annotated[
            float,
            Meta(
                ge=0,
                le=limits.DELAY_S_MAX,
                description="With `on_conflict: replace`, the job is due at most this long after the first request that it replaces. "
                "Jobs that have already run do not count. If that time has passed, it is still the new job's `fire_at`. "
                "Send it with every request.",
            ),
        ]
        | UnsetType
    ) = UNSET
    parent: (
        Annotated[
            JobId,
            Meta(
                description="Makes the job a child of the job with this id, which must be waiting for children. A child can be in any "
                "queue. It can have a `job_key` only if that and its queue are its parent's, and not under `ordered_keys`. It then "
                "counts towards the key's limits, but `on_conflict` ignores it. Its idempotency key is scoped to its parent."
            ),
        ]
        | UnsetType
    ) = UNSET
    wait_for_children: (
        Annotated[
            bool,
            Meta(
                description="Makes the job a parent, which is due once it is closed and none of its children is unfinished. A parent "
                "cannot be a flow."
            ),
        ]
        | UnsetType
    ) = UNSET
    close_within_s: (
        Annotated[
            float,
            Meta(ge=1, le=limits.DELAY_S_MAX, description="A parent becomes DEAD unless it is closed this soon. The default is one hour."),
        ]
        | UnsetType
    ) = UNSET
    when: (
        Annotated[
            ParentWhenName,
            Meta(description="A parent runs if all its children have `succeeded` (the default), or however they have `ended`."),
        ]
        | UnsetType
    ) = UNSET


def check_max_delay(job: JobCreate) -> None:
    """Raise `InvalidRequest` if a job has `max_delay_s` but is not debounced."""
    if job.max_delay_s is not UNSET and job.on_conflict != "replace":
        raise invalid("/max_delay_s", 'max_delay_s limits debouncing, so it needs job_key and on_conflict "replace"')


def check_fan_out(job: JobCreate) -> None:
    """Raise `InvalidRequest` if a parent or a child has fields that cannot be combined, or its `parent` is not a job id."""
    if job.wait_for_children is not True and job.close_within_s is not UNSET:
        raise invalid("/close_within_s", "close_within_s applies only to a parent; add wait_for_children, or remove it")
    if job.wait_for_children is not True and job.when is not UNSET:
        raise invalid("/when", "when applies only to a parent or a flow's task; add wait_for_children, or remove it")
    if job.wait_for_children is True and job.tasks is not UNSET:
        raise invalid("/wait_for_children", "a flow cannot wait for children; let a parent without tasks create the flow when it runs")
    if job.parent is not UNSET:
        if job.job_key is not UNSET and job.on_conflict not in (UNSET, "allow"):
            raise invalid("/on_conflict", "a child cannot keep or replace the other jobs of its job_key; use an idempotency key instead")
        check_parent_id(job.parent, "/parent")


def check_parent_id(parent: str, pointer: str) -> None:
    if re.fullmatch(JOB_ID_PATTERN, parent) is None:
        raise invalid(pointer, f"parent {shown(parent)} is not a job id; use the job_id of a job that has wait_for_children")


class BatchJob(JobCreate, kw_only=True):
    """One job in a batch."""

    idempotency_key: (
        Annotated[str, Meta(description="1 to 255 visible ASCII characters, or a placed key.", extra_json_schema={"pattern": KEY_PATTERN})]
        | UnsetType
    ) = UNSET


class JobBatch(RequestModel, kw_only=True):
    jobs: Annotated[list[Annotated[Raw, batch_item("BatchJob")]], BATCH_LENGTH]
    spread_s: (
        Annotated[
            SpreadS, Meta(description="Spread the jobs over a window of this many seconds, by job id, or by job key under `ordered_keys`.")
        ]
        | UnsetType
    ) = UNSET


class JobPatch(RequestModel, kw_only=True):
    """Changes to a job. Within `retry`, only the given fields change, with three exceptions. `delays_s` replaces the whole policy. A
    backoff or `factor` removes `delays_s`. Turning off `jitter` removes a `max_backoff_s` that has the default value, unless you send it
    again.
    """

    null_means_omitted = False

    run_at: Instant | UnsetType = UNSET
    delay_s: DelayS | UnsetType = UNSET
    timing: Timing | UnsetType = UNSET
    priority: PriorityName | UnsetType = UNSET
    payload: Json | UnsetType = UNSET
    payload_ref: PayloadRef | UnsetType = UNSET
    payload_details: PayloadDetails | UnsetType = UNSET
    retry: Retry | UnsetType = UNSET
    timeout_s: TimeoutS | UnsetType = UNSET
    retention_s: RetentionS | UnsetType = UNSET
    dead_retention_s: DeadRetentionS | UnsetType = UNSET
    labels: (
        Annotated[Labels, Meta(description="Replaces the labels, except `task` and those that start with `wheelsched.` or `django.`.")]
        | UnsetType
    ) = UNSET


class JobRedrive(RequestModel, kw_only=True):
    when: (
        Annotated[
            Literal["ended"], Meta(description="Let a parent run however its children have ended, and redrive none of them."), since(9)
        ]
        | UnsetType
    ) = UNSET


class RetryInfo(ResponseModel, kw_only=True):
    """A retry policy. If it has `for_s`, then `max_attempts` is 1,000,000, which is the most attempts in one period."""

    max_attempts: int
    initial_backoff_s: Annotated[float, Meta(description="Absent with `delays_s`.")] | UnsetType = UNSET
    max_backoff_s: Annotated[float, Meta(description="Absent with `delays_s`, and if exact delays have no limit.")] | UnsetType = UNSET
    for_s: float | UnsetType = UNSET
    delays_s: list[float] | UnsetType = UNSET
    factor: float | UnsetType = UNSET
    jitter: bool | UnsetType = UNSET


TargetJson = Annotated[Raw, Meta(examples=[{"type": "task"}], extra_json_schema={"type": "object"})]
NominalReading = Annotated[str, Meta(description="The intended local time, if a DST transition skipped it: 2026-03-08T02:30.")]


class IntervalInfo(ResponseModel, kw_only=True):
    """The time range that a scheduled run covers: from the schedule's previous occurrence to the occurrence of this run."""

    from_: Instant = msgspec.field(name="from")
    to: Instant


class FlowTaskInfo(ResponseModel, kw_only=True):
    """The state of a flow's task. `job_id` is its latest job, or null if it has not started. A task has the status of its job. Without one
    it is BLOCKED (not started), UPSTREAM_FAILED (a task that it needs did not succeed), CANCELLED, or SKIPPED (it handles a failure that
    did not happen).
    """

    status: TaskStatusName
    after: list[str]
    when: WhenName
    queue: str
    job_id: str | None
    started_at: Instant | UnsetType = UNSET
    finished_at: Instant | UnsetType = UNSET


class ChildrenInfo(ResponseModel, kw_only=True):
    """How many children a parent has, in total and by status."""

    total: int
    unfinished: int
    succeeded: int
    dead: int
    cancelled: int
    skipped: int


class Job(ResponseModel, kw_only=True):
    """A job. Its definition is shown with the defaults filled in, but a `retry` or `timeout_s` that was not given may change when the job
    is claimed.
    """

    job_id: str
    queue: str
    status: StatusName
    run_at: Instant
    fire_at: Annotated[Instant, Meta(description="When the job becomes due.")]
    timing: Timing
    priority: PriorityName
    target: TargetJson
    payload: Json | UnsetType = UNSET
    payload_ref: str | UnsetType = UNSET
    payload_preview: (
        Annotated[
            str, Meta(description="With `view=preview`: the first 200 bytes of the payload's JSON text, unless it is null or hidden.")
        ]
        | UnsetType
    ) = UNSET
    retry: RetryInfo
    timeout_s: float
    start_deadline_s: float | UnsetType = UNSET
    retention_s: float | UnsetType = UNSET
    dead_retention_s: float | UnsetType = UNSET
    labels: dict[str, str]
    defaulted: (
        Annotated[
            list[Literal["retry", "timeout_s"]],
            Meta(description="The options that nobody has given. Leave them out of a copy, so that its function or queue can set them."),
        ]
        | UnsetType
    ) = UNSET
    version: Annotated[int, Meta(description="Starts at 1, and grows with every change. Becoming due is not a change.")]
    attempt: Annotated[int, Meta(description="The current attempt's number, or 0 before the first.")]
    attempt_base: Annotated[int, Meta(description="The attempts before the job's last redrive. It is absent if 0.")] | UnsetType = UNSET
    earned_attempts: (
        Annotated[int, Meta(description="The attempts that new steps and waits have added to the retry policy. It is absent if 0.")]
        | UnsetType
    ) = UNSET
    waiting_for: Annotated[str, Meta(description="The wait in which the job sleeps, until `next_attempt_at`.")] | UnsetType = UNSET
    created_at: Instant
    updated_at: Instant
    started_at: Instant | UnsetType = UNSET
    finished_at: Instant | UnsetType = UNSET
    next_attempt_at: Instant | UnsetType = UNSET
    idempotency_key: (
        Annotated[str, Meta(description="The key that handlers and callbacks get. Absent until the job is first claimed.")] | UnsetType
    ) = UNSET
    last_error: Json | UnsetType = UNSET
    error_summary: Annotated[str, Meta(description="With `view=basic`: the first line of `last_error`.")] | UnsetType = UNSET
    retry_reason: Annotated[str, Meta(description="With `view=basic`: why Celery retries this task in another job.")] | UnsetType = UNSET
    worker: Annotated[str, Meta(description="With `view=preview`: the worker that is running the job.")] | UnsetType = UNSET
    result: Json | UnsetType = UNSET
    result_size: (
        Annotated[
            int,
            Meta(
                description="The bytes of a result that is a blob. Download it, because `result` is only a placeholder. A `last_error` "
                "of the type `ResultRefused` says so too."
            ),
        ]
        | UnsetType
    ) = UNSET
    progress: Json | UnsetType = UNSET
    checkpoint: Json | UnsetType = UNSET
    schedule: str | UnsetType = UNSET
    scheduled_for: Annotated[Instant, Meta(description="The occurrence's scheduled time. Absent for a manual run.")] | UnsetType = UNSET
    data_interval: IntervalInfo | UnsetType = UNSET
    trigger: TriggerName | UnsetType = UNSET
    scheduled_local: NominalReading | UnsetType = UNSET
    flow_run: Annotated[str, Meta(description="For a flow's task: the flow's `job_id`.")] | UnsetType = UNSET
    flow_task: Annotated[str, Meta(description="For a flow's task: its name.")] | UnsetType = UNSET
    tasks: Annotated[dict[str, FlowTaskInfo], Meta(description="A flow's tasks. Omitted in lists and batches.")] | UnsetType = UNSET
    job_key: str | UnsetType = UNSET
    parent: str | UnsetType = UNSET
    children: ChildrenInfo | UnsetType = UNSET
    close_by: Annotated[Instant, Meta(description="An open parent's deadline for closing, which `fire_at` shows too.")] | UnsetType = UNSET
    conflict: Annotated[Literal["kept"], Meta(description="With `on_conflict: keep`: this job already had the key.")] | UnsetType = UNSET
    replaced: Annotated[list[str], Meta(description="The ids of the jobs that this create replaced, oldest first.")] | UnsetType = UNSET


class JobResult(BatchItemResponse, kw_only=True):
    job: Job | UnsetType = UNSET


class JobResults(ResponseModel, kw_only=True):
    results: list[JobResult]


class SearchProgress(ResponseModel, kw_only=True):
    """How far a search by payload or error has looked. `detail` says so in words, and names what is never searched."""

    reached: Annotated[Instant, Meta(description="The due time at which this page stopped, if the search goes on by due time.")] | None
    detail: str


class JobPage(ResponseModel, kw_only=True):
    jobs: list[Job]
    next_cursor: str | None
    search: SearchProgress | UnsetType = UNSET


class Event(ResponseModel, kw_only=True):
    at: Instant
    from_: StatusName | None = msgspec.field(name="from")
    to: StatusName
    attempt: int
    version: int
    actor: str | None
    detail: str | None
    job_key: str | UnsetType = UNSET


class Events(ResponseModel, kw_only=True):
    events: list[Event]


class BlobInfo(msgspec.Struct, kw_only=True):
    payload_ref: str
    size: int
