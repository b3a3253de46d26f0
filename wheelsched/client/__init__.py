"""The Python client: typed calls of the HTTP API (docs/api.md), asynchronous (`AsyncClient`) and blocking (`Client`).

What it promises:

- Payloads are exact. A number that no float of Python can hold, or that has more digits than it reads as an `int` (4,300), comes back
  as `decimal.Decimal`; `payload_raw` is the bytes as they were sent. NaN and Infinity are a `ValueError` before anything leaves the
  process. `bytes` are taken as JSON text and sent as they are, once it is sure that they are one JSON value.
- A repeated call does no harm. Every call is repeated where the server said that nothing was accepted (429, 503) or could not be
  reached; where the outcome is unknown (504, a broken connection, a timeout) only calls are repeated that a repetition does not
  change. Creates make an idempotency key where they are given none, so they are among them; a claim is not.
- A claim that is cancelled resets its connection, so a server that had just answered gives the jobs back at once.
- One taxonomy: a refusal is the subclass of `WheelschedError` with its code; a server nobody could connect to is `Unreachable`
  (nothing was accepted), a connection lost under way is `OutcomeUnknown`.

How it is called: `client.jobs.create`, `client.queues.pause`, `client.schedules.list`, and one verb means one thing everywhere. `get`
and `list` look; `create` makes and refuses a name that is taken; `put` stores as a whole, again and again; `set` changes what is named and
leaves the rest.

Decided: there is one set of calls, all `async def`. A blocking client runs them over a transport that never waits for an event loop
(`blocking.py`), so it needs no thread, works after a fork, and does not import aiohttp, which takes longer than a call.

Read `aio.py` first, then `jobs.py`, one method a call; `transport.py` below them decides about repetition, `access.py` has what
a client gets in by; `sync.py` is the facade.
"""

from wheelsched.client.aio import AsyncClient, Completion, Heartbeat
from wheelsched.client.calls import BatchFailed
from wheelsched.client.events import FeedEvent, Sink
from wheelsched.client.insight import BulkResult, DeadLetterGroup, DeadLetterSummary, Overview, Trouble, Waiting
from wheelsched.client.jobs import JobOptions, NewJob, RetryPolicy
from wheelsched.client.schedules import NewSchedule
from wheelsched.client.sync import Client
from wheelsched.client.transport import Backoff, Unreachable
from wheelsched.client.types import (
    Attempt,
    Backfilled,
    ClaimedJob,
    Completed,
    DataInterval,
    Event,
    FlowTask,
    Forecast,
    Job,
    LastRun,
    Lateness,
    Lease,
    MadeToken,
    MinuteForecast,
    Page,
    Pause,
    Preview,
    Queue,
    QueueForecast,
    QueueSettings,
    RecentRun,
    Runs,
    Schedule,
    SigningSecret,
    Skipped,
    Target,
    Tenant,
    Token,
    ZonesReloaded,
)

__all__ = [
    "AsyncClient",
    "Attempt",
    "Backfilled",
    "Backoff",
    "BatchFailed",
    "BulkResult",
    "ClaimedJob",
    "Client",
    "Completed",
    "Completion",
    "DataInterval",
    "DeadLetterGroup",
    "DeadLetterSummary",
    "Event",
    "FeedEvent",
    "FlowTask",
    "Forecast",
    "Heartbeat",
    "Job",
    "JobOptions",
    "LastRun",
    "Lateness",
    "Lease",
    "MadeToken",
    "MinuteForecast",
    "NewJob",
    "NewSchedule",
    "Overview",
    "Page",
    "Pause",
    "Preview",
    "Queue",
    "QueueForecast",
    "QueueSettings",
    "RecentRun",
    "RetryPolicy",
    "Runs",
    "Schedule",
    "SigningSecret",
    "Sink",
    "Skipped",
    "Target",
    "Tenant",
    "Token",
    "Trouble",
    "Unreachable",
    "Waiting",
    "ZonesReloaded",
]
