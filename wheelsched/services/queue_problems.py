"""Diagnoses a queue's problems ("trouble"), such as having no worker. Queue responses, the overview and events all use these rules.

The diagnosis is not stored. It is derived from the queue's `QueueBacklogReport`, summed over all nodes, so every node reports the same.
"""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from wheelsched.core.ids import format_job_id
from wheelsched.core.instants import format_instant
from wheelsched.core.problems import problem_kind
from wheelsched.core.schemas.enums import ReleaseReason, TroubleCode
from wheelsched.model.rows import QueueSettings

NEVER: Final = 1 << 62
AT_CAP_MS: Final = 10_000
# A limit still counts as reached for this long, because a slot is always briefly free between a completion and the next claim.
LIMIT_GRACE_MS: Final = 2_000
# The error in the history of a job that was snoozed for a reason. Stored rows are compared with these exact bytes.
SNOOZE_ERRORS: Final[dict[ReleaseReason, bytes]] = {
    "undecodable": b'{"type":"undecodable","message":"the worker lacks the codec or the key of this job"}',
    "payload-unavailable": b'{"type":"payload-unavailable","message":"the payload of this job cannot be downloaded for now"}',
    "unknown-task": b'{"type":"unknown-task","message":"the worker has no handler for this job"}',
    "unknown-schedule": b'{"type":"unknown-schedule","message":"the worker does not declare the schedule of this job"}',
}


class DetectedProblem(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One problem of a queue, or of the cluster if `queue` is empty. `count` is the number of jobs, nodes or groups affected."""

    code: TroubleCode
    queue: str
    count: int
    since_ms: int
    detail: str
    job_id: bytes = b""  # the job that causes the problem, if there is one

    @property
    def severity(self) -> Literal["error", "warning"]:
        return problem_kind(self.code).severity or "error"

    def rank(self) -> tuple[bool, int, str]:
        """Return a sort key that puts errors before warnings, and older problems first."""
        return self.severity == "warning", self.since_ms, self.queue


class QueueBacklogReport(msgspec.Struct, array_like=True, gc=False):
    """A queue's backlog and worker activity, on one node or summed over several. The figures come from `scheduler/ready/queue_stats.py`."""

    name: str
    ready: int
    running: int
    waiting_workers: int
    last_claim_at_ms: int
    last_start_at_ms: int
    no_capacity_at_ms: int = 0
    is_at_tenant_cap: bool = False
    starts_peak: int = 0  # the recent peak of starts per second; only for a queue with a rate limit
    due_at_ms: int = NEVER  # due time of the oldest ready job
    task_due_at_ms: int = NEVER  # due time of the oldest ready job that needs a worker
    precise_due_at_ms: int = NEVER  # due time of the oldest ready job with precise timing
    deaths: int = 0
    first_death_at_ms: int = NEVER
    last_death: tuple[int, str] = (0, "")  # (time, error pattern)
    blocked_keys: int = 0  # see `scheduler/reporting/blocked_keys.py`
    blocked_jobs: int = 0
    longest_block: tuple[int, bytes] = (NEVER, b"")  # (since when, the id of the key's holder)
    undecodable_snoozes: int = 0
    first_undecodable_at_ms: int = NEVER
    is_loading: bool = False  # `ready` and the due times may leave out jobs that a leader has not loaded yet
    payload_snoozes: int = 0
    first_payload_snooze_at_ms: int = NEVER
    failing_host: str = ""  # the host whose circuit breaker holds back the oldest waiting callback

    @property
    def may_have_problems(self) -> bool:
        return bool(self.ready or self.deaths or self.undecodable_snoozes or self.payload_snoozes)

    def note_blocked(self, keys: int, jobs: int, longest: tuple[int, bytes]) -> None:
        self.blocked_keys += keys
        self.blocked_jobs += jobs
        self.longest_block = min(self.longest_block, longest)

    def note_due(self, at_ms: int, *, is_task: bool, is_precise: bool) -> None:
        self.due_at_ms = min(self.due_at_ms, at_ms)
        if is_task and at_ms < self.task_due_at_ms:
            self.task_due_at_ms = at_ms
        if is_precise and at_ms < self.precise_due_at_ms:
            self.precise_due_at_ms = at_ms

    def add(self, part: QueueBacklogReport) -> None:
        """Merge in another node's load of the same queue."""
        self.ready += part.ready
        self.running += part.running
        self.waiting_workers += part.waiting_workers
        self.last_claim_at_ms = max(self.last_claim_at_ms, part.last_claim_at_ms)
        self.last_start_at_ms = max(self.last_start_at_ms, part.last_start_at_ms)
        self.no_capacity_at_ms = max(self.no_capacity_at_ms, part.no_capacity_at_ms)
        self.is_at_tenant_cap |= part.is_at_tenant_cap
        self.is_loading |= part.is_loading
        self.starts_peak += part.starts_peak
        self.due_at_ms = min(self.due_at_ms, part.due_at_ms)
        self.task_due_at_ms = min(self.task_due_at_ms, part.task_due_at_ms)
        self.precise_due_at_ms = min(self.precise_due_at_ms, part.precise_due_at_ms)
        self.deaths += part.deaths
        self.first_death_at_ms = min(self.first_death_at_ms, part.first_death_at_ms)
        self.last_death = max(self.last_death, part.last_death)
        self.note_blocked(part.blocked_keys, part.blocked_jobs, part.longest_block)
        self.undecodable_snoozes += part.undecodable_snoozes
        self.first_undecodable_at_ms = min(self.first_undecodable_at_ms, part.first_undecodable_at_ms)
        self.payload_snoozes += part.payload_snoozes
        self.first_payload_snooze_at_ms = min(self.first_payload_snooze_at_ms, part.first_payload_snooze_at_ms)
        self.failing_host = self.failing_host or part.failing_host

    def is_at_cap(self, settings: QueueSettings, now_ms: int) -> bool:
        return settings.max_concurrency >= 0 and (
            self.running >= settings.max_concurrency or now_ms - self.no_capacity_at_ms < LIMIT_GRACE_MS
        )

    def is_at_rate(self, settings: QueueSettings, now_ms: int) -> bool:
        """Return whether the queue is starting jobs about as fast as its rate limit allows.

        This is judged from recent job starts. The rate limiter's token bucket would mislead: a cluster node has no tokens until it asks for
        some, so its bucket can be empty while the queue is idle.
        """
        rate = settings.rate_per_s
        if rate < 1:
            return rate > 0 and now_ms - self.last_start_at_ms < 1000 / rate + LIMIT_GRACE_MS
        return self.starts_peak >= 0.8 * int(rate)

    def has_late_tasks(self, settings: QueueSettings, now_ms: int) -> bool:
        """Return whether a job that needs a worker is late. If not, any late job is a callback."""
        return now_ms - self.task_due_at_ms >= settings.late_after_ms

    def has_no_workers(self, settings: QueueSettings, now_ms: int) -> bool:
        return not self.waiting_workers and now_ms - self.last_claim_at_ms >= settings.late_after_ms


def trouble_of(load: QueueBacklogReport, settings: QueueSettings, now_ms: int, *, is_held: bool) -> list[DetectedProblem]:
    """Return a queue's current problems, of which there are at most five.

    One is reported if queued jobs are not starting for a reason that needs attention, one if job keys are blocked, one if workers cannot
    decode jobs, one if payloads cannot be downloaded, and one if jobs have recently died. While the cluster `is_held`, no job can start,
    so workers, limits and job keys are not blamed.
    """
    found = []
    if load.ready and (settings.paused or not is_held) and (cause := _cause(load, settings, now_ms)) is not None:
        code, since_ms, why = cause
        waiting = "1 job queued" if load.ready == 1 else f"{load.ready:,} jobs queued"
        found.append(DetectedProblem(code, load.name, load.ready, since_ms, f"{waiting}; {why}"))
    if load.blocked_keys and not is_held and not any(problem.code in ("paused", "no-worker") for problem in found):
        found.append(_blocked_keys(load))
    if load.undecodable_snoozes:
        detail = "workers are snoozing jobs, because they lack the codec or the key"
        found.append(DetectedProblem("undecodable", load.name, load.undecodable_snoozes, load.first_undecodable_at_ms, detail))
    if load.payload_snoozes:
        detail = "jobs are waiting, because their payloads cannot be downloaded from the blob store"
        found.append(DetectedProblem("payload-unavailable", load.name, load.payload_snoozes, load.first_payload_snooze_at_ms, detail))
    if load.deaths:
        error = "" if settings.private else load.last_death[1]
        detail = ("1 job died" if load.deaths == 1 else f"{load.deaths:,} jobs died") + (error and f"; {error}")
        if "#" in error:
            detail += " (# stands for a number or id)"
        found.append(DetectedProblem("dying", load.name, load.deaths, load.first_death_at_ms, detail))
    return found


def _blocked_keys(load: QueueBacklogReport) -> DetectedProblem:
    since_ms, holder_id = load.longest_block
    waiting = "1 job waits" if load.blocked_jobs == 1 else f"{load.blocked_jobs:,} jobs wait"
    held = "a job key that is held by" if load.blocked_keys == 1 else f"{load.blocked_keys:,} job keys, of which the oldest is held by"
    detail = f"{waiting} for {held} {format_job_id(holder_id)} (ordered_keys)"
    return DetectedProblem("key-blocked", load.name, load.blocked_jobs, since_ms, detail, holder_id)


def _cause(load: QueueBacklogReport, settings: QueueSettings, now_ms: int) -> tuple[TroubleCode, int, str] | None:
    if settings.pause is not None:
        return "paused", max(settings.pause.at_ms, 0 if load.due_at_ms == NEVER else load.due_at_ms), format_pause(settings)
    if now_ms - load.due_at_ms >= AT_CAP_MS:
        if load.is_at_cap(settings, now_ms):
            return "at-cap", load.due_at_ms, format_concurrency_limit(load, settings)
        if load.is_at_rate(settings, now_ms):
            return "at-cap", load.due_at_ms, format_rate_limit(settings)
        if load.is_at_tenant_cap:
            return "at-cap", load.due_at_ms, "the tenant is at its concurrency limit (max_concurrency)"
    if load.has_late_tasks(settings, now_ms) and load.has_no_workers(settings, now_ms):
        return "no-worker", max(load.task_due_at_ms, load.last_claim_at_ms), f"no worker polling{format_busy_hint(load)}"
    if now_ms - load.precise_due_at_ms >= settings.late_after_ms:
        causes = ["workers cannot keep up"] if load.has_late_tasks(settings, now_ms) else []
        if load.failing_host:
            causes.append(f"callbacks to {load.failing_host} are failing")
        return "late", load.precise_due_at_ms, ", and ".join(causes) or "their callback targets cannot keep up"
    return None


def age_s(due_at_ms: int, now_ms: int) -> float | None:
    return None if due_at_ms == NEVER else max(now_ms - due_at_ms, 0) / 1000


def format_pause(settings: QueueSettings) -> str:
    pause = settings.pause
    assert pause is not None
    until = f" until {format_instant(settings.paused_until_ms)}" if settings.paused_until_ms else ""
    return f"the queue is paused{until}" + (pause.by and f" by {pause.by}") + (pause.note and f": {pause.note}")


def format_busy_hint(load: QueueBacklogReport) -> str:
    """Return what to add to the statement that no worker is polling. A worker whose slots are all in use does not poll."""
    return f"; the workers may all be busy, with {load.running:,} running" if load.running else ""


def format_concurrency_limit(load: QueueBacklogReport, settings: QueueSettings) -> str:
    return f"the queue is running {load.running:,} of at most {settings.max_concurrency:,} jobs (max_concurrency)"


def format_rate_limit(settings: QueueSettings) -> str:
    return f"the queue is at its rate limit of {settings.rate_per_s:g} per second (rate_per_s)"
