"""The Python client for the HTTP API: `AsyncClient` for asyncio and `Client` for blocking code. See docs/guides/jobs.md.

Methods are grouped by resource, as in `client.jobs.create` and `client.queues.pause`, and a verb always means the same thing. `get` and
`list` read. `create` fails if the name is taken. `put` creates or replaces. `set` changes only the fields that you pass.

Guarantees:

- Payloads are exact. A number that a float cannot hold, or an integer of more than 4,300 digits, is returned as `decimal.Decimal`.
  `payload_raw` has the bytes that were sent. NaN and Infinity raise ValueError before anything is sent. `bytes` must be one JSON value.
- Retries are safe. A request is retried, up to `retries` times, if the server was unreachable or accepted nothing (429, 503). If the
  outcome is unknown (504, a broken connection, a timeout), only idempotent requests are retried. Creates get an idempotency key, so they
  are retried. Claims are not.
- Cancelling a claim resets its connection, so the server releases any jobs that it had just leased.
- A rejected request raises the subclass of `WheelschedError` for its error code. A failed connection raises `Unreachable`, and a lost
  response raises `OutcomeUnknown`.

Every method is written once, as `async def`. The blocking client runs the same methods over a transport that never waits for an event loop
(`blocking_transport.py`). It therefore needs no thread, survives a fork, and avoids the slow import of asyncio.

Read `aio.py` first, then `jobs.py`. `creating.py` sends creates, and `auto_batch.py` combines concurrent ones. `transport.py` decides about
retries, `access.py` handles authentication, and `sync.py` is the blocking client.
"""

from wheelsched.client.aio import AsyncClient, Completion, Heartbeat
from wheelsched.client.blocking_fan_out import BlockingFanOut
from wheelsched.client.broadcasts import Broadcast, BroadcastPage
from wheelsched.client.calls import BatchFailed
from wheelsched.client.cluster import PromotedGroup, Promotion
from wheelsched.client.codec import Codec, CodecError
from wheelsched.client.events import FeedEvent, Sink
from wheelsched.client.fan_out import FanOut
from wheelsched.client.insight import (
    BulkResult,
    DeadLetterGroup,
    DeadLetterSummary,
    DeadQueue,
    History,
    JobMatches,
    Overview,
    Trouble,
    Waiting,
)
from wheelsched.client.job_options import JobOptions, NewJob, RetryPolicy
from wheelsched.client.jobs import JobFailed
from wheelsched.client.lost_results import ResultUnavailable
from wheelsched.client.schedules import NewSchedule
from wheelsched.client.sync import Client
from wheelsched.client.tasks import TaskDuration, TaskSummary
from wheelsched.client.transport import Backoff, Unreachable
from wheelsched.client.types import (
    Attempt,
    AttemptLog,
    Backfilled,
    Children,
    ClaimedJob,
    Completed,
    DataInterval,
    Event,
    FailingUrl,
    FlowTask,
    Forecast,
    Job,
    LastRun,
    Lateness,
    Lease,
    LogLine,
    MadeToken,
    MinuteForecast,
    Page,
    Pause,
    Preview,
    Queue,
    QueueForecast,
    QueueSettings,
    RecentRun,
    RunningAttempt,
    Runs,
    Schedule,
    SearchProgress,
    SigningSecret,
    Skipped,
    Target,
    Tenant,
    Token,
    ZonesReloaded,
)
from wheelsched.client.values import register_type
from wheelsched.client.workers import WorkerStatus

__all__ = [
    "AsyncClient",
    "Attempt",
    "AttemptLog",
    "Backfilled",
    "Backoff",
    "BatchFailed",
    "BlockingFanOut",
    "Broadcast",
    "BroadcastPage",
    "BulkResult",
    "Children",
    "ClaimedJob",
    "Client",
    "Codec",
    "CodecError",
    "Completed",
    "Completion",
    "DataInterval",
    "DeadLetterGroup",
    "DeadLetterSummary",
    "DeadQueue",
    "Event",
    "FailingUrl",
    "FanOut",
    "FeedEvent",
    "FlowTask",
    "Forecast",
    "Heartbeat",
    "History",
    "Job",
    "JobFailed",
    "JobMatches",
    "JobOptions",
    "LastRun",
    "Lateness",
    "Lease",
    "LogLine",
    "MadeToken",
    "MinuteForecast",
    "NewJob",
    "NewSchedule",
    "Overview",
    "Page",
    "Pause",
    "Preview",
    "PromotedGroup",
    "Promotion",
    "Queue",
    "QueueForecast",
    "QueueSettings",
    "RecentRun",
    "ResultUnavailable",
    "RetryPolicy",
    "RunningAttempt",
    "Runs",
    "Schedule",
    "SearchProgress",
    "SigningSecret",
    "Sink",
    "Skipped",
    "Target",
    "TaskDuration",
    "TaskSummary",
    "Tenant",
    "Token",
    "Trouble",
    "Unreachable",
    "Waiting",
    "WorkerStatus",
    "ZonesReloaded",
    "register_type",
]
