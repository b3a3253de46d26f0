"""What the calls answer: frozen records. Fields a later server adds are ignored, those it leaves out are None.

JSON values (`payload`, `result`, `progress`, errors) stay bytes until they are asked for: `payload_raw` is what was sent,
`payload` decodes it each time. Instants are aware datetimes in UTC; a `status` is the name the API gives it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final, Generic, TypeVar

import msgspec
from msgspec import field

from wheelsched.client.encoding import decode_json
from wheelsched.contract.names import FINAL

T = TypeVar("T")

_NULL: Final = msgspec.Raw(b"null")


def _payload(raw: msgspec.Raw, ref: str | None) -> Any:
    if ref is not None and raw is _NULL:
        raise LookupError(f"the payload is {ref}, which this call did not fetch; use client.jobs.get or client.get_blob")
    return decode_json(raw)


class _Record(msgspec.Struct, frozen=True, kw_only=True):
    pass


class DataInterval(_Record, frozen=True, kw_only=True):
    """What a run of a schedule covers: from its predecessor's instant up to its own."""

    from_at: datetime = field(name="from")
    to_at: datetime = field(name="to")


class FlowTask(_Record, frozen=True, kw_only=True):
    """A task of a flow. `status`: that of its job, BLOCKED or UPSTREAM_FAILED; `job_id`: None before its first start."""

    status: str
    after: tuple[str, ...]
    when: str
    queue: str
    job_id: str | None = None
    started_at: datetime | None = None
    finished_at: datetime | None = None


class Job(_Record, frozen=True, kw_only=True):
    """A job as it was when the server answered. `version` grows with every change and is what `jobs.set(if_version=)` compares."""

    job_id: str
    queue: str
    status: str
    fire_at: datetime
    run_at: datetime | None = None
    timing: Mapping[str, Any] = {}
    priority: str = "default"
    target: Mapping[str, Any] = {}
    payload_raw: msgspec.Raw = field(name="payload", default=_NULL)
    payload_ref: str | None = None
    retry: Mapping[str, Any] = {}
    timeout_s: float | None = None
    start_deadline_s: float | None = None
    labels: Mapping[str, str] = {}
    version: int = 1
    attempt: int = 0
    created_at: datetime | None = None
    updated_at: datetime | None = None
    started_at: datetime | None = None
    finished_at: datetime | None = None
    next_attempt_at: datetime | None = None
    last_error_raw: msgspec.Raw = field(name="last_error", default=_NULL)
    error_summary: str | None = None
    result_raw: msgspec.Raw = field(name="result", default=_NULL)
    progress_raw: msgspec.Raw = field(name="progress", default=_NULL)
    schedule: str | None = None
    scheduled_for: datetime | None = None
    data_interval: DataInterval | None = None
    trigger: str | None = None
    scheduled_local: str | None = None
    flow_run: str | None = None
    flow_task: str | None = None
    tasks: Mapping[str, FlowTask] = {}  # of a flow; not in lists and batches

    @property
    def payload(self) -> Any:
        return _payload(self.payload_raw, self.payload_ref)

    @property
    def result(self) -> Any:
        return decode_json(self.result_raw)

    @property
    def progress(self) -> Any:
        return decode_json(self.progress_raw)

    @property
    def last_error(self) -> Any:
        return decode_json(self.last_error_raw)

    @property
    def is_final(self) -> bool:
        """Whether nothing happens to it any more, short of a redrive."""
        return self.status in FINAL


class Attempt(_Record, frozen=True, kw_only=True):
    attempt: int
    outcome: str
    worker: str | None = None
    started_at: datetime | None = None
    ended_at: datetime | None = None
    lease_expires_at: datetime | None = None
    error_raw: msgspec.Raw = field(name="error", default=_NULL)
    http_status: int | None = None

    @property
    def error(self) -> Any:
        return decode_json(self.error_raw)


class Event(_Record, frozen=True, kw_only=True):
    """One recorded transition of a job."""

    at: datetime
    to_status: str | None = field(name="to", default=None)
    from_status: str | None = field(name="from", default=None)
    attempt: int | None = None
    version: int | None = None
    actor: str | None = None
    detail: Any = None


class Lateness(_Record, frozen=True, kw_only=True):
    """Start minus `fire_at` over the last five minutes; None where nothing started."""

    p50_s: float | None = None
    p99_s: float | None = None


class QueueSettings(_Record, frozen=True, kw_only=True):
    max_concurrency: int | None = None
    rate_per_s: float | None = None
    lease_s: float | None = None
    retention_s: float | None = None
    weights: Mapping[str, int] = {}
    late_after_s: float | None = None
    private: bool = False


class Queue(_Record, frozen=True, kw_only=True):
    """`depth` is {status: {priority: count}}."""

    name: str
    depth: Mapping[str, Mapping[str, int]] = {}
    oldest_ready_age_s: float | None = None
    running: int = 0
    lateness: Lateness | None = None
    paused: bool = False
    pause: Pause | None = None
    waiting_workers: int = 0
    last_claim_at: datetime | None = None
    starts_per_s: float = 0.0
    empty_in_s: float | None = None
    trouble: tuple[str, ...] = ()
    settings: QueueSettings = QueueSettings()


class Target(_Record, frozen=True, kw_only=True):
    """Where callbacks go, `scheme://host:port`. `failures`: in a row; `waiting`: jobs that are due and wait for it."""

    target: str
    state: str
    in_flight: int = 0
    waiting: int = 0
    failures: int = 0
    last_error: str | None = None
    next_probe_at: datetime | None = None


class SigningSecret(_Record, frozen=True, kw_only=True):
    """What a host checks signatures with."""

    secret: str
    created_at: datetime
    expires_at: datetime | None = None


class ClaimedJob(_Record, frozen=True, kw_only=True):
    """A job leased to this caller until `lease_expires_at`, by the server's clock; `lease_token` is the handle of that right."""

    job_id: str
    queue: str
    attempt: int
    lease_token: str
    lease_expires_at: datetime
    idempotency_key: str
    fencing_token: int
    payload_raw: msgspec.Raw = field(name="payload", default=_NULL)
    payload_ref: str | None = None
    run_at: datetime | None = None
    fire_at: datetime | None = None
    timeout_s: float | None = None
    max_attempts: int | None = None
    labels: Mapping[str, str] = {}
    schedule: str | None = None
    scheduled_for: datetime | None = None
    data_interval: DataInterval | None = None
    trigger: str | None = None
    scheduled_local: str | None = None
    flow_run: str | None = None
    flow_task: str | None = None
    traceparent: str | None = None

    @property
    def payload(self) -> Any:
        return _payload(self.payload_raw, self.payload_ref)


class Lease(_Record, frozen=True, kw_only=True):
    """The answer to a heartbeat."""

    lease_expires_at: datetime
    cancel_requested: bool = False


class Completed(_Record, frozen=True, kw_only=True):
    """The answer to a completion: what became of the job."""

    job_id: str
    status: str
    next_attempt_at: datetime | None = None


class LastRun(_Record, frozen=True, kw_only=True):
    """The newest run of a schedule; `scheduled_for` is None for one by hand."""

    job_id: str
    status: str
    fire_at: datetime
    scheduled_for: datetime | None = None
    finished_at: datetime | None = None


class RecentRun(_Record, frozen=True, kw_only=True):
    """What became of an occurrence. `job_id` is None where it was left out without a job; `reason` says why it was SKIPPED."""

    status: str
    scheduled_for: datetime | None = None
    job_id: str | None = None
    reason: str | None = None


class Pause(_Record, frozen=True, kw_only=True):
    """When a queue or a schedule was paused, by which token, and why."""

    at: datetime
    by: str | None = None
    note: str | None = None


class Schedule(_Record, frozen=True, kw_only=True):
    """A schedule as it was when the server answered, with the fields of `NewSchedule` and what became of it.

    `next_runs` are the next five instants, and `next_runs_local` the same as the zone's clock shows them; `warnings` is what may surprise,
    in words; `skipped` counts by reason what did not run.
    """

    name: str
    queue: str
    version: int
    cron: str | None = None
    time_zone: str | None = None
    every_s: float | None = None
    anchor_at: datetime | None = None
    start_at: datetime | None = None
    end_at: datetime | None = None
    jitter_s: float = 0.0
    missed_runs: str | None = None
    starting_deadline_s: float | None = None
    overlap: str = "allow"
    max_concurrency: int | None = None
    paused: bool = False
    pause: Pause | None = None
    shadow: bool = False
    payload_raw: msgspec.Raw = field(name="payload", default=_NULL)
    payload_ref: str | None = None
    window_s: float | None = None
    priority: str = "default"
    target: Mapping[str, Any] = {}
    tasks_raw: msgspec.Raw = field(name="tasks", default=_NULL)
    retry: Mapping[str, Any] = {}
    timeout_s: float | None = None
    start_deadline_s: float | None = None
    labels: Mapping[str, str] = {}
    next_runs: tuple[datetime, ...] = ()
    next_runs_local: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    words: str = ""
    last_run: LastRun | None = None
    recent_runs: tuple[RecentRun, ...] = ()
    skipped: Mapping[str, int] = {}
    created_at: datetime | None = None
    updated_at: datetime | None = None

    @property
    def payload(self) -> Any:
        return _payload(self.payload_raw, self.payload_ref)

    @property
    def tasks(self) -> Any:
        """Of a schedule of flows, as they may be sent again; else None."""
        return decode_json(self.tasks_raw)


class Preview(_Record, frozen=True, kw_only=True):
    """When a schedule would run, also as the zone's clock shows it, and what may surprise."""

    next_runs: tuple[datetime, ...] = ()
    next_runs_local: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()


class Skipped(_Record, frozen=True, kw_only=True):
    """Occurrences of a schedule that were left out without a job: the first, the last, how many, and why."""

    from_at: datetime = field(name="from")
    to_at: datetime = field(name="to")
    count: int
    reason: str


class Backfilled(_Record, frozen=True, kw_only=True):
    """Occurrences of a backfill's range: runs made, left out by the overlap policy, and those that had a job already."""

    created: int
    skipped: int
    existing: int


class ZonesReloaded(_Record, frozen=True, kw_only=True):
    """Time-zone data after a reload: its version, the zones that changed, how many waiting runs moved."""

    version: str
    zones: tuple[str, ...] = ()
    moved: int = 0


class Token(_Record, frozen=True, kw_only=True):
    """A token without what is secret. `tenant` None: a cluster token; `queues` None: all. `last_used_at` is the hour."""

    token_id: str
    name: str
    scopes: tuple[str, ...]
    tenant: str | None = None
    queues: tuple[str, ...] | None = None
    created_at: datetime | None = None
    expires_at: datetime | None = None
    last_used_at: datetime | None = None


class MadeToken(Token, frozen=True, kw_only=True):
    """`token`: what callers show. Only this answer has it."""

    token: str

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.token_id} {self.name}>"  # it may end up in a log


class AuditActor(_Record, frozen=True, kw_only=True):
    """`token_id` None: of a token in a file."""

    name: str
    token_id: str | None = None


class AuditEntry(_Record, frozen=True, kw_only=True):
    """`tenant` None: it concerned the cluster. `actor` None: nobody had to say who they are. `object`: what was changed."""

    at: datetime
    action: str
    object: str
    detail: str = ""
    tenant: str | None = None
    actor: AuditActor | None = None


class TenantSettings(_Record, frozen=True, kw_only=True):
    """`weight`: its part of what tenants share while it is short. Limits, None for none: jobs that run at once, are created a
    second and are unfinished; bytes in jobs, finished ones included; jobs created for one UTC minute."""

    weight: int = 1
    max_concurrency: int | None = None
    creates_per_s: int | None = None
    max_pending: int | None = None
    max_stored_bytes: int | None = None
    max_due_per_minute: int | None = None


class TenantUsage(_Record, frozen=True, kw_only=True):
    """Jobs of a tenant: `pending` are all that have not finished."""

    running: int
    creates_per_s: int
    pending: int
    stored_bytes: int


class Tenant(_Record, frozen=True, kw_only=True):
    """`usage`: None while it cannot be counted. `deleting`: no other call knows it any more, and what it had is going."""

    name: str
    settings: TenantSettings = TenantSettings()
    usage: TenantUsage | None = None
    deleting: bool = False


class QueueForecast(_Record, frozen=True, kw_only=True):
    queue: str
    jobs: int


class MinuteForecast(_Record, frozen=True, kw_only=True):
    """Jobs due in the minute that begins at `at`. `other_jobs`: those of the queues that `top` left out."""

    at: datetime
    jobs: int
    queues: tuple[QueueForecast, ...] = ()
    other_jobs: int = 0


class Forecast(_Record, frozen=True, kw_only=True):
    """Jobs that will be due by minute, those with none left out, of the minutes from `from_at` up to `to_at`."""

    from_at: datetime | None = field(name="from", default=None)
    to_at: datetime | None = field(name="to", default=None)
    minutes: tuple[MinuteForecast, ...] = ()


class Runs(_Record, frozen=True, kw_only=True):
    """One page of a schedule's runs, newest first, and what that stretch left out without a job."""

    items: tuple[Job, ...] = field(name="jobs")
    skipped: tuple[Skipped, ...] = ()
    next_cursor: str | None = None

    def __iter__(self) -> Iterator[Job]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)


class Page(_Record, Generic[T], frozen=True, kw_only=True):
    """One page of a listing. It may be short or empty and still have a `next_cursor`; None there means the end."""

    items: tuple[T, ...]
    next_cursor: str | None = None

    def __iter__(self) -> Iterator[T]:
        return iter(self.items)

    def __len__(self) -> int:
        return len(self.items)
