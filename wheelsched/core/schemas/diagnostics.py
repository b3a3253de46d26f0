"""Request and response models for diagnosing problems and for repairing them with bulk operations."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, UnsetType

from wheelsched.core.limits import BATCH_ITEMS_MAX, SEARCH_TEXT_LENGTH_MAX, WINDOW_S_MAX
from wheelsched.core.schemas.base import Instant, Labels, Name, RequestModel, ResponseModel
from wheelsched.core.schemas.enums import StatusName, TroubleCode, WaitCode
from wheelsched.core.schemas.jobs import Job, JobId, JobKey
from wheelsched.core.schemas.queues import LatenessInfo

_CountedSince = Annotated[Instant, Meta(description="The latest start of a node. Attempts before it may be missing from the figures.")]


class TroubleInfo(ResponseModel, kw_only=True):
    """A current problem. `queue` is null if it concerns the cluster or a whole tenant."""

    tenant: Annotated[str, Meta(description="Only with `all_tenants`, and omitted for a problem of the cluster.")] | UnsetType = UNSET
    code: TroubleCode
    severity: Literal["error", "warning"]
    queue: str | None
    count: Annotated[int, Meta(description="The number of jobs affected or, for a cluster problem, of nodes or groups.")]
    since: Instant
    detail: str
    job_id: Annotated[str, Meta(description="Only for `key-blocked`: the job that has blocked its key for longest.")] | UnsetType = UNSET


class WorkerInfo(ResponseModel, kw_only=True):
    worker: str
    queues: Annotated[list[str], Meta(description="The queues that it has claimed from.")]
    running: Annotated[int, Meta(description="The number of jobs that are leased to it.")]
    slots: (
        Annotated[
            int, Meta(description="The most jobs that it runs at once, from the `Wheelsched-Worker-Slots` header of its latest claim.")
        ]
        | None
    )
    last_seen_at: Annotated[
        Instant, Meta(description="When its last claim or heartbeat arrived. A failover or restart counts as a heartbeat.")
    ]
    is_stopped: Annotated[bool, Meta(description="True if it has said that it stopped, and has not claimed since.")] | UnsetType = UNSET
    is_polling: (
        Annotated[bool, Meta(description="Whether a claim of it is waiting for jobs, or it has claimed in the last 5 seconds.")] | UnsetType
    ) = UNSET


class WorkerStop(RequestModel, kw_only=True):
    worker: Annotated[Name, Meta(description="The name that the worker gave in its claims.")]


class WorkerPage(ResponseModel, kw_only=True):
    workers: list[WorkerInfo]
    next_cursor: str | None


class TaskDuration(ResponseModel, kw_only=True):
    """How long a task's attempts took, from claim to outcome. `p50_s` and `p95_s` are estimates within 10%."""

    mean_s: float
    p50_s: float
    p95_s: float
    max_s: float


class TaskSummary(ResponseModel, kw_only=True):
    """The last hour of one task in one queue. `task` is null for the sum of the queue's tasks that exceed the limit on tracked tasks."""

    queue: str
    task: str | None
    running: Annotated[int, Meta(description="The number of its jobs that are running now.")]
    succeeded: Annotated[int, Meta(description="The number of attempts that succeeded.")]
    failed: Annotated[int, Meta(description="The number of attempts that failed, timed out or lost their lease.")]
    dead: Annotated[int, Meta(description="The number of those failures that made their job DEAD.")]
    retried: Annotated[int, Meta(description="The number of successes after which Celery retries the task, if any.")] | UnsetType = UNSET
    duration: TaskDuration | None
    last_ended_at: Instant | None


class TaskPage(ResponseModel, kw_only=True):
    tasks: list[TaskSummary]
    counted_since: _CountedSince
    next_cursor: str | None


class JobMatches(ResponseModel, kw_only=True):
    """The result of a search for jobs. `is_exact` is false if a search by job key was cut short, so that more jobs may have the key."""

    jobs: list[Job]
    is_exact: bool
    next_cursor: str | None
    tenants: Annotated[dict[str, str], Meta(description="With `all_tenants`, the tenant of each job, by job id.")] | UnsetType = UNSET


class JobSums(ResponseModel):
    """The numbers of unfinished and dead jobs. `ready` counts the QUEUED ones."""

    scheduled: int
    ready: int
    running: int
    retrying: int
    dead: int


class FinishedSums(ResponseModel):
    succeeded: int
    cancelled: int
    skipped: int


class LatenessByTiming(ResponseModel):
    precise: LatenessInfo
    flexible: LatenessInfo


class HistoryInfo(ResponseModel):
    """Job statistics for the last hour, as time series with one value per `step_s` seconds. An unknown value is null. `ready` and `running`
    count the jobs in those states. `started` and `failed` count the attempts that started and failed in each step, and `dead` counts the
    jobs that died in it.
    """

    from_: Instant = msgspec.field(name="from")
    step_s: int
    ready: list[int | None]
    running: list[int | None]
    started: list[int | None]
    failed: list[int | None]
    dead: list[int | None]


class DeadQueue(ResponseModel, kw_only=True):
    """A queue and the number of its dead letters. It has `tenant` with `all_tenants`."""

    tenant: str | UnsetType = UNSET
    queue: str
    jobs: int


class Overview(ResponseModel, kw_only=True):
    now: Instant
    oldest_ready_age_s: float | None
    lateness: LatenessByTiming
    jobs: JobSums
    finished: Annotated[FinishedSums, Meta(description="The finished jobs that are still kept, other than dead ones.")]
    trouble: Annotated[list[TroubleInfo], Meta(description="Up to 50 problems, errors first and then oldest first.")]
    dead_queues: Annotated[list[DeadQueue], Meta(description="Up to five queues with the most dead letters.")] | UnsetType = UNSET
    history: HistoryInfo
    counted_since: _CountedSince
    tenant_count: Annotated[int, Meta(description="With `all_tenants`, the number of tenants.")] | UnsetType = UNSET
    trouble_count: Annotated[int, Meta(description="With `all_tenants`, the number of problems, listed or not.")] | UnsetType = UNSET
    is_loading: (
        Annotated[bool, Meta(description="True while a node is still loading due jobs, which count as scheduled until then.")] | UnsetType
    ) = UNSET


class TenantActivity(ResponseModel, kw_only=True):
    """What a tenant is doing. The rates are averages over the last minute."""

    jobs: JobSums
    oldest_ready_age_s: float | None
    lateness: LatenessByTiming
    creates_per_s: float
    starts_per_s: float
    load_share: Annotated[float, Meta(description="Its share of all tenants' creates and starts, from 0 to 1.")]
    trouble: Annotated[list[TroubleCode], Meta(description="The codes of its problems, worst first.")]


class WaitReason(ResponseModel):
    code: WaitCode
    detail: str


class Waiting(ResponseModel, kw_only=True):
    status: StatusName
    since: Annotated[Instant, Meta(description="When the job entered this status.")]
    until: Annotated[Instant, Meta(description="The time that the job is waiting for.")] | None
    reasons: list[WaitReason]
    ahead: Annotated[int, Meta(description="The number of QUEUED jobs ahead of this one, up to 1,000.")]


class DeadLetterGroup(ResponseModel, kw_only=True):
    """Dead letters with a similar error. `error` has numbers and ids replaced by #, and is null if the caller may not see it. `job_id` is
    the job that died last."""

    error_group: str
    queue: str
    task: Annotated[str, Meta(description="The value of the jobs' `task` label.")] | None
    source: Annotated[str, Meta(description="A callback's endpoint, or the schedule or flow task of other jobs.")] | UnsetType = UNSET
    error: str | None
    jobs: int
    first_at: Instant
    last_at: Instant
    job_id: str


class DeadLetterSummary(ResponseModel, kw_only=True):
    """Dead letters grouped by error. `jobs` is the total of all groups. `is_exact` is false if there are more dead letters than the summary
    covers.
    """

    groups: list[DeadLetterGroup]
    jobs: int
    is_exact: bool


# The handlers check these lengths, because the decoder's error would quote the text, which is often personal data.
SEARCH_TEXT_LENGTHS = {"minLength": 1, "maxLength": SEARCH_TEXT_LENGTH_MAX}
PAYLOAD_FILTER = "Only jobs whose payload has this text as whole words, ignoring case. Blobs and encoded payloads are not searched."
ERROR_FILTER = "Only jobs whose error, in the one line that lists show, contains this text, ignoring case."
UPCOMING_RUNS_FILTER = (
    "Whether to include the runs of schedules whose time has not come, even if they were rescheduled. The default is true. "
    "Manual runs, backfills and runs that wait for an earlier one are always included."
)
_BULK_UPCOMING_RUNS = "Whether to include the runs of schedules whose time has not come. The default is false, unless `schedule` is set."


class BulkFilter(RequestModel, kw_only=True):
    """Selects the jobs for a bulk action. Set at least one field. `status` defaults to the statuses that the action applies to. `from`
    (inclusive) and `to` limit the jobs' `fire_at`. `payload` and `error` also need the `read` scope. Null or an empty value gets 400.
    """

    queue: Name | UnsetType = UNSET
    status: Annotated[list[StatusName], Meta(min_length=1)] | UnsetType = UNSET
    labels: Labels | UnsetType = UNSET
    schedule: Name | UnsetType = UNSET
    from_: Instant | UnsetType = msgspec.field(name="from", default=UNSET)
    to: Instant | UnsetType = UNSET
    error_group: (
        Annotated[str, Meta(min_length=1, max_length=200, description="An `error_group` from `GET /v1/dead-letters`.")] | UnsetType
    ) = UNSET
    job_key: (
        Annotated[
            JobKey,
            Meta(
                description="Selects the unfinished jobs with this key. Without `queue`, a cancellation covers all of the token's "
                "queues. With no other filter than `queue`, it needs only the `produce` scope."
            ),
        ]
        | UnsetType
    ) = UNSET
    job_keys: (
        Annotated[list[JobKey], Meta(min_length=1, max_length=BATCH_ITEMS_MAX, description="Instead of `job_key`, for a cancellation.")]
        | UnsetType
    ) = UNSET
    parent: Annotated[JobId, Meta(description="Selects the children of the job with this id.")] | UnsetType = UNSET
    payload: Annotated[str, Meta(description=PAYLOAD_FILTER, extra_json_schema=SEARCH_TEXT_LENGTHS)] | UnsetType = UNSET
    error: Annotated[str, Meta(description=ERROR_FILTER, extra_json_schema=SEARCH_TEXT_LENGTHS)] | UnsetType = UNSET
    upcoming_runs: Annotated[bool, Meta(description=_BULK_UPCOMING_RUNS)] | UnsetType = UNSET


_BulkLimit = Annotated[
    int,
    Meta(
        ge=0,
        le=BATCH_ITEMS_MAX,
        description="The most jobs to take in this request. With 0, it changes nothing and returns the first `next_cursor`.",
        extra_json_schema={"default": BATCH_ITEMS_MAX},
    ),
]


class BulkRequest(RequestModel, kw_only=True):
    """Selects the jobs for a bulk action, with either `job_ids` or `filter`."""

    null_means_omitted = False

    job_ids: (
        Annotated[
            list[str],
            Meta(
                min_length=1,
                max_length=BATCH_ITEMS_MAX,
                description="The jobs that the action applies to count as matched. The others are already in the requested state, or "
                "are counted in `refused`.",
            ),
        ]
        | UnsetType
    ) = UNSET
    filter: BulkFilter | UnsetType = UNSET
    dry_run: (
        Annotated[
            bool,
            Meta(
                description="Count the matching jobs, up to 100,000, and change nothing. For a redrive, the tasks and children of "
                "cancelled flows and parents are counted in `refused`."
            ),
        ]
        | UnsetType
    ) = UNSET
    preview: Annotated[bool, Meta(description="With `dry_run`, also describe the matching jobs.")] | UnsetType = UNSET
    limit: _BulkLimit | UnsetType = UNSET
    cursor: (
        Annotated[str, Meta(description="`start_cursor` from a dry run, or `next_cursor` from the previous response.")] | UnsetType | None
    ) = UNSET


_Finished = Annotated[bool, Meta(description="Also delete SUCCEEDED, CANCELLED and SKIPPED jobs, not only DEAD ones.")]


class DiscardRequest(RequestModel, kw_only=True):
    finished: _Finished | UnsetType = UNSET


class BulkDiscard(BulkRequest, kw_only=True):
    finished: _Finished | UnsetType = UNSET


class BulkRedrive(BulkRequest, kw_only=True):
    spread_s: (
        Annotated[float, Meta(ge=0, le=WINDOW_S_MAX, description="Make this request's jobs due at even intervals over this many seconds.")]
        | UnsetType
    ) = UNSET


class WorkCount(ResponseModel, kw_only=True):
    """The number of selected jobs of one task or, if they have no task, of one schedule. Both are null for jobs that have neither."""

    task: str | None
    schedule: str | None
    jobs: int


class BulkPreview(ResponseModel, kw_only=True):
    """What a bulk action would change. It needs the `read` scope, and is omitted otherwise. Only 2,000 tasks and schedules are counted by
    name, and 120,000 children and tasks in each group.
    """

    counts: Annotated[list[WorkCount], Meta(description="The 20 largest counts, largest first.")]
    upcoming_runs: Annotated[int, Meta(description="How many of the jobs are runs of schedules whose time has not come.")]
    upcoming_schedules: Annotated[list[str], Meta(description="The names of up to 20 of those schedules.")]
    jobs: Annotated[list[Job], Meta(description="Up to 5 of the jobs, as with `view=preview`.")]
    statuses: Annotated[dict[str, int], Meta(description="The number of jobs by status.")] | UnsetType = UNSET
    linked: Annotated[int, Meta(description="How many children and tasks go with the jobs, without matching.")] | UnsetType = UNSET
    is_linked_exact: Annotated[bool, Meta(description="If false, `linked` is a lower bound.")] | UnsetType = UNSET
    failing: (
        Annotated[list[Job], Meta(description="Up to 20 flows and parents that become DEAD without the cancelled tasks and children.")]
        | UnsetType
    ) = UNSET


class BulkResult(ResponseModel, kw_only=True):
    """The result of a bulk action. The counts cover this page, including any earlier try with the same cursor. If `is_exact` is false,
    they are lower bounds. `refused` counts the jobs that could not be changed, by error code.
    """

    matched: int
    is_exact: Annotated[
        bool,
        Meta(
            description="False if a dry run has more than 100,000 matches or had to scan millions of jobs, if children follow in "
            "the background, and for the first request with a cursor of an action that began more than a day ago."
        ),
    ]
    changed: int
    refused: dict[str, int]
    next_cursor: str | None
    stopping: Annotated[int, Meta(description="How many of the changed jobs were running, and were asked to stop.")] | UnsetType = UNSET
    linked: Annotated[int, Meta(description="How many children and tasks went with the changed jobs.")] | UnsetType = UNSET
    start_cursor: (
        Annotated[str, Meta(description="In a dry run, the `cursor` with which the action takes only jobs that this dry run covered.")]
        | UnsetType
    ) = UNSET
    preview: BulkPreview | UnsetType = UNSET
    sort_keys: (
        Annotated[dict[str, str], Meta(description="In a dry run by `job_ids`, the order of the jobs whose order matters, by job id.")]
        | UnsetType
    ) = UNSET
