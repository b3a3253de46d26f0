"""Request and response models for queues: settings, pauses, statistics and dead letters."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from wheelsched.core import limits
from wheelsched.core.schemas.base import Instant, RequestModel, ResponseModel, SpreadS
from wheelsched.core.schemas.callback_rewrites import REWRITES_MAX, CallbackRewrite, CallbackRewriteInfo
from wheelsched.core.schemas.declarations import setting
from wheelsched.core.schemas.enums import TroubleCode
from wheelsched.core.schemas.jobs import Retry


def _weight(default: int) -> Meta:
    return Meta(ge=1, le=1_000, extra_json_schema={"default": default})


class Weights(RequestModel, kw_only=True):
    critical: Annotated[int, _weight(70)] | UnsetType = UNSET
    default: Annotated[int, _weight(25)] | UnsetType = UNSET
    bulk: Annotated[int, _weight(5)] | UnsetType = UNSET


class QueuePut(RequestModel, kw_only=True):
    """A queue's settings. Omitted settings return to their defaults, and `null` means no limit."""

    # fmt: off
    max_concurrency: Annotated[int, setting(
        "How many jobs may run at once, across all workers.",
        title="Running at once", hint="in the whole cluster", ge=1, le=1_000_000,
    )] | UnsetType | None = UNSET
    max_concurrency_per_key: Annotated[int, setting(
        "How many jobs with the same `job_key` may run at once, across all workers.",
        title="Running at once per job key", ge=1, le=1_000_000, waits=True,
        details="Jobs without a key and flows are not limited. A CANCEL_REQUESTED job holds its key until its attempt ends. A change "
        "applies to the jobs that already wait, and stops no running job. See [Job keys](../guides/job-keys.md#one-job-at-a-time).",
    )] | UnsetType | None = UNSET
    rate_per_s: Annotated[float, setting(
        "How many jobs may start per second, across all workers. The lowest rate is one a day.",
        title="Starts per second", flag="--rate", ge=limits.RATE_PER_S_MIN, le=1_000_000,
    )] | UnsetType | None = UNSET
    rate_per_key_per_s: Annotated[float, setting(
        "How many jobs with the same `job_key` may start per second. Their starts are evenly spaced, and other keys are not delayed.",
        title="Starts per second per job key", flag="--rate-per-key", ge=limits.RATE_PER_S_MIN, le=limits.RATE_PER_KEY_PER_S_MAX,
        waits=True,
        details="Retries count too. A key's last start is remembered, whatever the retention, but discarding its job lets the next "
        "job start at once.",
    )] | UnsetType | None = UNSET
    rate_burst: Annotated[int, setting(
        "How many jobs may start at once under `rate_per_s`, which it requires. With 1, starts are evenly spaced.",
        title="Starts at once", hint="1 spaces starts evenly", flag="--burst", ge=1, le=limits.RATE_BURST_MAX,
        default_text="one second's worth", details="The default is at least 1. See [Strict rates](../guides/queues.md#strict-rates).",
    )] | UnsetType | None = UNSET
    lease_s: Annotated[float, setting(
        "The length of a lease if the claim does not specify one.",
        title="Lease", hint="unless the worker sets its own", ge=limits.LEASE_S_MIN, le=limits.LEASE_S_MAX,
        default=limits.LEASE_MS_DEFAULT / 1_000,
    )] | UnsetType = UNSET
    retention_s: Annotated[float, setting(
        "How long finished jobs are kept.",
        title="Keep finished jobs for", ge=0, le=limits.RETENTION_S_MAX, default=limits.RETENTION_MS_DEFAULT / 1_000,
        default_text="30 days",
        details="Dead letters are kept for 90 days, or until they are redriven or discarded.",
    )] | UnsetType = UNSET
    weights: Annotated[Weights, setting(
        "The share of claims for each of the priorities `critical`, `default` and `bulk`.",
        title="Weights", default_text="70, 25 and 5",
    )] | UnsetType = UNSET
    late_after_s: Annotated[float, setting(
        "How long a job may be overdue before the queue reports `late`, `no-worker` or `key-blocked`.",
        title="Late after", hint="when waiting counts as a problem", ge=1, le=86_400, default=limits.LATE_AFTER_MS_DEFAULT / 1_000,
    )] | UnsetType = UNSET
    private: Annotated[bool, setting(
        "Show payloads, results, progress and errors only to tokens with the `operate` scope.",
        title="Payloads, results and errors", choices=("Visible to read-only tokens", "Visible only with the operate scope"), waits=True,
        details="A change reaches every node within a second. See [Private queues](#private-queues).",
    )] | UnsetType = UNSET
    retry: Annotated[Retry, setting(
        "The retry policy of the jobs that have none, neither their own nor their function's.",
        title="Retries", default_text="none", waits=True,
        details="It has the same fields as a job's, and responses omit it if it is unset. A change also reaches existing jobs.",
    )] | UnsetType | None = UNSET
    retry_on: Annotated[list[Annotated[int, Meta(ge=400, le=499)]], Meta(max_length=limits.RETRY_ON_MAX), setting(
        "Additional 4xx statuses after which the queue's callbacks are retried, including those that are already waiting.",
        title="Retried statuses", default_text="none", waits=True,
        details="It holds up to 20, which add to each target's own `retry_on`. Responses omit it if it is empty.",
    )] | UnsetType | None = UNSET
    count_every_response: Annotated[bool, setting(
        "Make every response to a callback use an attempt, even a 502 or 503 to a circuit breaker's probe.",
        title="A probe's 502 or 503", choices=("Uses no attempt", "Uses an attempt"), waits=True,
        details="See [Attempts](../guides/callbacks.md#attempts).",
    )] | UnsetType = UNSET
    connect_when_due: Annotated[bool, setting(
        "Connect to a callback's host only when the job is due, and never ahead of a crowded second.",
        title="HTTPS connections", choices=("May be opened ahead", "Opened only when a job is due"), waits=True,
        details="See [Connections](../guides/callbacks.md#connections).",
    )] | UnsetType = UNSET
    fair_keys: Annotated[bool, setting(
        "Let the job keys that have due jobs take turns, so that one key's backlog does not delay the others.",
        title="Jobs of different keys", choices=("Start in order of due time", "Take turns"), waits=True,
        details="See [Fair turns](../guides/job-keys.md#fair-turns).",
    )] | UnsetType = UNSET
    ordered_keys: Annotated[bool, setting(
        "Run one job of each job key at a time, and let no other overtake it while it waits for a retry.",
        title="Jobs of the same key", choices=("May overtake a retry", "Run in strict order"), waits=True,
        details="If more than 256 retries of a key and priority are due at once, their order holds among the 256 that became due first. "
        "If a key has started several jobs when you turn this on, those that wait for a retry finish one by one before any other starts. "
        "See [Strict order](../guides/job-keys.md#strict-order).",
    )] | UnsetType = UNSET
    callback_rewrites: Annotated[list[CallbackRewrite], Meta(max_length=REWRITES_MAX), setting(
        "Rules that send the queue's callbacks to other URLs, including those that are already waiting. "
        "Each has `from`, `to` and optionally `secret_headers`.",
        title="Callback rewrites", default_text="none", waits=True,
        details="Changing them also needs the `read` scope. See [Rewrites](../guides/callbacks.md#rewrites). "
        "Responses omit it if it is empty.",
    )] | UnsetType | None = UNSET
    # fmt: on


class QueuePatch(QueuePut, kw_only=True):
    """Changes to a queue's settings. Omitted settings are kept, also within `weights` and `retry`, and `null` restores a default.
    `retry.delays_s` replaces the whole policy, and a backoff or `factor` removes `delays_s`.
    """


class PauseRequest(RequestModel, kw_only=True):
    note: (
        Annotated[str, Meta(max_length=limits.NOTE_LENGTH_MAX, description="The reason for the pause, shown to other operators.")]
        | UnsetType
    ) = UNSET


class QueuePauseRequest(PauseRequest, kw_only=True):
    for_s: Annotated[float, Meta(ge=0.001, le=limits.DELAY_S_MAX, description="Resume the queue after this many seconds.")] | UnsetType = (
        UNSET
    )


class DeadSelection(RequestModel, kw_only=True):
    """Selects dead letters, with either `job_ids` or `all` and its optional filters."""

    null_means_omitted = False

    job_ids: Annotated[list[str], Meta(min_length=1, max_length=limits.BATCH_ITEMS_MAX)] | UnsetType = UNSET
    all: Literal[True] | UnsetType = UNSET
    error_contains: (
        Annotated[
            str,
            Meta(
                min_length=1,
                description="Case-sensitive text in the whole error, including its traceback. To match the line that lists show, use a "
                "bulk action with `error`.",
            ),
        ]
        | UnsetType
    ) = UNSET
    limit: Annotated[int, Meta(ge=1)] | UnsetType = UNSET
    cursor: (
        Annotated[str, Meta(description="The `start_cursor` of a dry run of the same bulk action, with this queue as its only filter.")]
        | UnsetType
    ) = UNSET


class DeadRedrive(DeadSelection, kw_only=True):
    spread_s: SpreadS | UnsetType = UNSET


class WeightsInfo(ResponseModel, kw_only=True):
    critical: int
    default: int
    bulk: int


class DefaultRetryInfo(ResponseModel, kw_only=True):
    """The retry policy of the jobs that have none. An omitted field has the server's default."""

    max_attempts: int | UnsetType = UNSET
    initial_backoff_s: float | UnsetType = UNSET
    max_backoff_s: float | UnsetType = UNSET
    for_s: float | UnsetType = UNSET
    delays_s: list[float] | UnsetType = UNSET
    factor: float | UnsetType = UNSET
    jitter: bool | UnsetType = UNSET


class QueueSettingsInfo(ResponseModel, kw_only=True):
    # BEGIN GENERATED settings: `make generate` writes this from `QueuePut`.
    max_concurrency: int | None
    max_concurrency_per_key: int | None
    rate_per_s: float | None
    rate_per_key_per_s: float | None
    rate_burst: int | None
    lease_s: float
    retention_s: float
    weights: WeightsInfo
    late_after_s: float
    private: bool
    retry: DefaultRetryInfo | UnsetType = UNSET
    retry_on: list[int] | UnsetType = UNSET
    count_every_response: bool
    connect_when_due: bool
    fair_keys: bool
    ordered_keys: bool
    callback_rewrites: list[CallbackRewriteInfo] | UnsetType = UNSET
    # END GENERATED


class PauseInfo(ResponseModel, kw_only=True):
    """Details of a pause. `by` is the token's name, or null if authentication is off. `until` is the end of a queue's timed pause."""

    at: Instant
    by: str | None
    note: str | None
    until: Instant | UnsetType = UNSET


class LatenessInfo(ResponseModel, kw_only=True):
    """How late the latest first attempts of the last five minutes started."""

    p50_s: float | None
    p99_s: float | None


class Queue(ResponseModel, kw_only=True):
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
    empty_in_s: (
        Annotated[
            float,
            Meta(
                description="The time to drain the QUEUED jobs at the current start rate. It is null if none are starting, or if a "
                "circuit breaker holds some back."
            ),
        ]
        | None
    )
    trouble: list[TroubleCode]
    late_for: Annotated[Literal["workers", "targets"], Meta(description="With `late`: what the late jobs wait for.")] | UnsetType = UNSET
    failing_target: Annotated[str, Meta(description="The failing host for which the oldest waiting callback waits.")] | UnsetType = UNSET
    settings: QueueSettingsInfo
    warnings: (
        Annotated[list[str], Meta(description="The settings that have no effect or an unintended one, and why. Omitted if there are none.")]
        | UnsetType
    ) = UNSET
    is_loading: (
        Annotated[bool, Meta(description="True while a node is still loading due jobs, which count as scheduled until then.")] | UnsetType
    ) = UNSET


class Demand(ResponseModel, kw_only=True):
    """How many jobs workers could be running now in some queues."""

    jobs: Annotated[int, Meta(description="The sum of `due` and `running`.")]
    due: Annotated[
        int,
        Meta(
            description="The QUEUED jobs, without those that a pause or a concurrency limit holds back. Each node checks the keys "
            "of up to 2,000 jobs, and a schedule's limit counts once a worker has asked for its runs."
        ),
    ]
    running: int


class QueuePage(ResponseModel, kw_only=True):
    queues: list[Queue]
    next_cursor: str | None


class Redriven(ResponseModel, kw_only=True):
    redriven: int


class Discarded(ResponseModel, kw_only=True):
    discarded: int
