"""The private protocol between a node and its executor processes. None of it is in the OpenAPI document.

The node writes `ExecutorStartupMessage` to the process's standard input. The executor then acts as a worker over a Unix socket:
`POST /v1/claims` returns the due callbacks of all tenants, and heartbeats, completions and releases use the usual paths.
Event sinks have two paths of their own: `/v1/batches:take` returns `OutgoingWebhookRequest`s by number, and `/v1/batches:report` takes the
result. `/v1/batches:forecast` returns the `CallbackForecast`s of the coming seconds.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

import msgspec
from msgspec import UNSET, Raw, UnsetType

from wheelsched.core.schemas.attempts import ClaimedJobInfo
from wheelsched.core.schemas.callbacks import OutgoingWebhookRequest, StoredCallbackTarget

# How a target's circuit breaker counts a request. `CircuitBreakerCallOutcome` explains the values.
Endpoint: TypeAlias = Literal["success", "alive", "failure", "busy", "unavailable"]


class ExecutorStartupMessage(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of an executor process, sent as the first line of its standard input.

    `drain_s` is how long requests in flight may continue after the executor is asked to stop. `socket` is the path of the node's Unix
    socket. If there is a `token`, as on Windows, it is a loopback URL instead, and each request must carry that token.
    """

    socket: str
    token: str = ""
    node: str
    max_concurrency: int
    allow_networks: tuple[str, ...] = ()
    proxy: str = ""
    no_proxy: tuple[str, ...] = ()
    proxy_auth_file: str = ""
    secrets_dir: str = ""
    drain_s: float = 30.0
    version: str = ""
    log_level: str = "info"
    log_format: str = "text"


class ClaimedCallback(OutgoingWebhookRequest, frozen=True, kw_only=True):
    """A claimed callback job as the executor decodes it, with only the fields that it needs.

    The node sends the fuller `ClaimedCallbackInfo`. Timestamps stay strings, because they are copied into request headers.
    """

    job_id: str
    queue: str
    attempt: int
    max_attempts: int
    lease_token: str
    lease_expires_at: str
    fencing_token: int
    fire_at: str
    schedule: str | None = None
    scheduled_for: str | None = None
    traceparent: str | None = None
    beat_ms: int = 0
    may_wait: bool = False
    reports_send_time: bool = False
    count_every_response: bool = False
    attempts_left: int | None = None
    rewritten_to: str = ""
    is_period_ending: bool = False

    @property
    def is_last_attempt(self) -> bool:
        return self.attempts_left == 0 or self.is_period_ending


class ClaimedCallbackInfo(ClaimedJobInfo, kw_only=True):
    """A claimed callback as the node sends it: an ordinary claimed job, plus its tenant, target and signing secrets."""

    tenant: str
    target: StoredCallbackTarget
    signing_secrets: list[str]
    beat_ms: int = 0  # the period of the beat for which a report of success may wait, or 0
    may_wait: bool = False  # whether the call may wait briefly for a connection that is in use
    reports_send_time: bool = False  # whether the node needs to know when the request was sent, to measure the job's lateness
    count_every_response: bool = False
    attempts_left: int | None = None  # after this one; None if the job is retried for a period
    is_period_ending: bool | UnsetType = UNSET  # set only for such a job
    rewritten_to: str | UnsetType = UNSET  # the origin of `target`, if one of the queue's rules has been applied to it


class ExpectedCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A callback that will soon be due. `may_connect` is False if its queue forbids that, or its host gets enough connections."""

    tenant: str
    url: str
    may_connect: bool = True
    secret: str = ""  # the name of the secret in its Authorization header


class CallbackForecast(msgspec.Struct, frozen=True):
    """The precise callbacks of one crowded Unix second, from `due_in_s` for `length_s`. It replaces an earlier forecast of that second.

    Any executor may get any of the `calls`, and `call_count` is this one's share of them.
    """

    number: int
    second: int
    due_in_s: float
    length_s: float
    call_count: int
    calls: list[ExpectedCall]


class CallbackForecastRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A long poll for the forecasts whose numbers are above `after`."""

    after: int


class CallbackClaimRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The executor's request for up to `max` due callbacks. The node waits up to `wait_s` for the first one."""

    max: int = 1
    wait_s: float = 0.0
    worker: str = ""
    precise_only: bool | UnsetType = UNSET
    claim_id: str = ""


class CallbackCompletion(msgspec.Struct, forbid_unknown_fields=True):
    """The outcome of one callback attempt, as the executor reports it to the node.

    The node stores only `result` or `error`, so those contain a copy of `http_status`.
    """

    token: str
    outcome: Literal["succeeded", "retryable_failure", "fatal_failure", "timed_out", "cancelled"]
    endpoint: Endpoint | None = None
    http_status: int | None = None
    error: Raw = Raw()
    result: Raw = Raw()
    retry_after_s: float | UnsetType = UNSET
    sent_at_s: float | None = None  # Unix time


class CallbackCompletionBatchRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A request that completes several callback attempts."""

    completions: list[CallbackCompletion]


class CallbackHeartbeat(msgspec.Struct, forbid_unknown_fields=True):
    """The renewal of one callback's lease. `progress` says whether its request has a connection, or is None if it needs none now.

    Instead of True, it can be the Unix time at which the request was sent. Instead of False, it is "token" while the call waits for an
    OAuth token.
    """

    token: str
    progress: bool | float | Literal["token"] | None = None


class CallbackHeartbeatBatchRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A request that renews several leases."""

    heartbeats: list[CallbackHeartbeat]


class SinkDeliveryReport(msgspec.Struct, forbid_unknown_fields=True):
    """The result of sending one batch of events to a sink, as the executor reports it to the node.

    `number` identifies the batch. `error` is empty after a 2xx response. `http_status` and `retry_after_s` are 0 if there was none.
    """

    number: int
    error: str
    http_status: int = 0
    retry_after_s: float = 0.0
