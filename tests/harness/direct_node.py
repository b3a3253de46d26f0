"""`DirectNode`: a `TestNode` with methods that work below HTTP.

They take and return the node's own commands and rows, with ids as bytes and times in milliseconds.
"""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from datetime import datetime
from typing import Any, TypeVar

import msgspec

from wheelsched.api.codec.job_history import archive_line
from wheelsched.client.durations import Seconds
from wheelsched.core.errors import BY_CODE, NotFound, WheelschedError
from wheelsched.core.ids import CreationSequenceCounter, keyed_job_id
from wheelsched.core.instants import format_instant
from wheelsched.cron import ZoneData, jitter_of
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import (
    AnyCommand,
    Cancel,
    CancelUnstarted,
    Create,
    DiscardJob,
    Redrive,
    ReleaseLease,
    Reply,
    RunNow,
    UpdateJob,
)
from wheelsched.model.rows import AttemptRow, ClaimedJob, JobSpec, JobState, QueueSettings, encode_spec
from wheelsched.model.schedules import Definition, MissedRunPolicy, Overlap, SkipRow
from wheelsched.model.states import Outcome, Priority, Status
from wheelsched.node import Node
from wheelsched.node.build import open_alone
from wheelsched.scheduler.running.leases import HeartbeatReply
from wheelsched.services.result_types import BackfillCounts, JobFilter, JobRecord, QueueView, ScheduleRecord
from wheelsched.testing.node import TestNode

START_MS = 1_767_413_106_007  # 2026-01-03T04:05:06.007Z: every field of a date differs
TENANT = "default"

T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class TenantQueueView(QueueView):
    tenant: str

    @classmethod
    def of(cls, view: QueueView, tenant: str) -> TenantQueueView:
        return cls(tenant=tenant, **{field.name: getattr(view, field.name) for field in dataclasses.fields(view)})

    @property
    def lateness_p50_s(self) -> float | None:
        return self.lateness[0] if self.lateness else None

    @property
    def lateness_p99_s(self) -> float | None:
        return self.lateness[1] if self.lateness else None


class DirectNode(TestNode):
    """To name a job, pass its id or what `create`, `claim` or `get` returned.

    `start_ms` is `start` in Unix milliseconds. `read_zones` supplies other time zone data, and is called at each start.
    """

    def __init__(self, *, start_ms: int | None = None, read_zones: Callable[[], ZoneData] | None = None, **options: Any) -> None:
        super().__init__(**options if start_ms is None else {**options, "start": format_instant(start_ms)})
        self.tenant = TENANT
        self.read_zones = read_zones
        self._orders = CreationSequenceCounter(self.clock)

    async def _open_node(self) -> Node:
        return await open_alone(
            self.settings, store=self.store, clock=self.clock, rng=self.rng, read_zones=self.read_zones, archive_line=archive_line
        )

    # Time.

    @property
    def now_ms(self) -> int:
        return self.clock.wall_ms()

    async def advance(
        self,
        *,
        s: Seconds = 0.0,
        to: datetime | str | int | None = None,
        ms: int = 0,
        before_deciding: Callable[[], Awaitable[object]] | None = None,
    ) -> int:
        """`ms` is added to `s`. `before_deciding` is awaited at the new time, before anything that is due at that time fires."""
        to_ms = self._target_ms(s, to) + ms
        if before_deciding:
            if to_ms > self.now_ms + 1:
                await super().advance(to=to_ms - 1)
            self.clock.advance_to(to_ms)
            await before_deciding()
        return await super().advance(to=to_ms)

    async def step_wall_clock(self, *, s: float = 0.0, ms: int = 0) -> None:
        await super().step_wall_clock(s=s + ms / 1000)

    # Jobs.

    def command(
        self,
        queue: str = "default",
        *,
        payload: Any = None,
        delay_s: float = 0.0,
        run_at_ms: int | None = None,
        window_s: float = 0.0,
        priority: str = "default",
        max_attempts: int = 6,
        initial_backoff_s: float = 10.0,
        max_backoff_s: float = 600.0,
        timeout_s: float = 3_600.0,
        start_deadline_s: float | None = None,
        retention_s: float | None = None,
        dead_retention_s: float | None = None,
        labels: Mapping[str, str] | None = None,
        key: str = "",
        spread_s: float = 0.0,
    ) -> Create:
        """The command that `create` proposes."""
        fields = {name: value for name, value in locals().items() if name not in ("self", "key")}
        spec = JobSpec(
            _ms(window_s),
            max_attempts=max_attempts,
            initial_backoff_ms=_ms(initial_backoff_s),
            max_backoff_ms=_ms(max_backoff_s),
            timeout_ms=_ms(timeout_s),
            start_deadline_ms=-1 if start_deadline_s is None else _ms(start_deadline_s),
            labels=dict(labels or {}),
            **{name: _ms(s) for name, s in (("retention_ms", retention_s), ("dead_retention_ms", dead_retention_s)) if s is not None},
        )
        return Create(
            keyed_job_id(self.tenant, key) if key else self.node.new_job_id(),
            self.tenant,
            queue,
            Priority[priority.upper()],
            -1 if run_at_ms is None else run_at_ms,
            _ms(delay_s),
            _ms(window_s),
            _ms(spread_s),
            encode_spec(spec),
            msgspec.json.encode(payload),
            _fingerprint(fields) if key else b"",
            self._orders.take(),
        )

    async def create(self, queue: str = "default", **options: Any) -> JobState:
        """A new job, as acknowledged; options as of `command`, seconds as in the API. `key`: its Idempotency-Key."""
        self.node.check_admission()
        return _state(await self.propose(self.command(queue, **options)))

    async def create_many(self, jobs: Sequence[Mapping[str, Any]]) -> list[Reply]:
        """A batch, with one wait; each reply by itself."""
        self.node.check_admission()
        return await self.while_running(self.node.propose_many([self.command(**job) for job in jobs]))

    async def propose(self, command: AnyCommand) -> Reply:
        if isinstance(command, (Cancel, RunNow, UpdateJob)):
            return await self.while_running(self.node.jobs.change(command))
        return await self.while_running(self.node.propose(command))

    async def update(self, job: Job, **changes: Any) -> JobState:
        """PATCH: `delay_s`, `run_at_ms`, `window_s`, `priority`, `payload`, `max_attempts`, `labels`, `if_version`, …"""
        return _state(await self.propose(self._update(_id(job), **changes)))

    def _update(
        self,
        job_id: bytes,
        *,
        delay_s: float | None = None,
        run_at_ms: int | None = None,
        window_s: float | None = None,
        priority: str | None = None,
        payload: bytes | None = None,
        if_version: int = 0,
        **spec_changes: Any,
    ) -> UpdateJob:
        return UpdateJob(
            job_id,
            self.tenant,
            -1 if run_at_ms is None else run_at_ms,
            -1 if delay_s is None else _ms(delay_s),
            -1 if priority is None else Priority[priority.upper()],
            -1 if window_s is None else _ms(window_s),
            spec_changes,
            payload,
            if_version,
        )

    async def cancel(self, job: Job) -> JobState:
        return _state(await self.propose(Cancel(_id(job), self.tenant)))

    async def cancel_unstarted(self, job: Job) -> JobState:
        return _state(await self.propose(CancelUnstarted(_id(job), self.tenant)))

    async def run_now(self, job: Job) -> JobState:
        return _state(await self.propose(RunNow(_id(job), self.tenant)))

    async def redrive(self, job: Job, *, delay_s: float = 0.0) -> JobState:
        return _state(await self.propose(Redrive(_id(job), self.tenant, _ms(delay_s))))

    async def discard(self, job: Job) -> None:
        _state(await self.propose(DiscardJob(_id(job), self.tenant)))

    async def get(self, job: Job) -> JobRecord:
        """The job as seen now. Raises `NotFound`."""
        record = await self.node.jobs.read(self.tenant, _id(job))
        if record is None:
            raise NotFound("no such job, or its history has been purged")
        return record

    async def status(self, job: Job) -> str:
        """The name of its status."""
        return (await self.get(job)).status.name

    async def attempts(self, job: Job) -> list[AttemptRow]:
        """Its recorded transitions, oldest first."""
        found = await self.node.jobs.attempts(self.tenant, _id(job))
        if found is None:
            raise NotFound("no such job, or its history has been purged")
        return [row for _, row in found[1]]

    async def list_jobs(self, queue: str = "", *, statuses: Sequence[Status] = (), limit: int = 100) -> list[JobRecord]:
        """All pages of a listing, in order."""
        wanted = JobFilter(self.tenant, queue, frozenset(statuses))
        jobs: list[JobRecord] = []
        cursor: bytes | None = None
        while True:
            page = await self.node.jobs.page(wanted, cursor=cursor, limit=limit)
            jobs += page.jobs
            if (cursor := page.cursor) is None:
                return jobs

    # Work.

    async def claim(
        self, *queues: str, jobs_max: int = 1, lease_s: float | None = None, wait_s: float = 0.0, worker: str = "worker-1"
    ) -> list[ClaimedJob]:
        """Up to `jobs_max` ready jobs of the queues, in that order of preference; `wait_s` is real time."""
        claim = asyncio.ensure_future(
            self.node.claim(
                self.tenant,
                queues or ("default",),
                jobs_max=jobs_max,
                lease_ms=None if lease_s is None else _ms(lease_s),
                wait_ms=_ms(wait_s),
                worker=worker,
            )
        )
        try:
            return await self.while_running(claim)
        except asyncio.CancelledError:
            # Cancelled in the very turn in which it was served: as for a worker that hangs up, the jobs go back.
            if claim.done() and not claim.cancelled() and claim.exception() is None:
                self.node.give_back(claim.result())
            raise

    async def complete(
        self, job: ClaimedJob, outcome: str = "succeeded", *, error: Any = None, result: Any = None, retry_after_s: float | None = None
    ) -> JobState:
        """End the attempt. Raises `StaleLease` where it is not the job's current one."""
        state = job.state
        completion = (
            state.job_id,
            state.attempt,
            state.fencing,
            int(Outcome[outcome.upper()]),
            b"" if error is None else msgspec.json.encode(error),
            b"" if result is None else msgspec.json.encode(result),
            -1 if retry_after_s is None else _ms(retry_after_s),
        )
        (reply,) = await self.while_running(self.node.complete_many([completion]))
        return _state(reply)

    async def heartbeat(self, job: ClaimedJob, *, lease_s: float | None = None, progress: Any = None) -> HeartbeatReply:
        """Extend the lease. Raises `StaleLease` where the attempt is not the job's current one."""
        state = job.state
        lease_ms = None if lease_s is None else _ms(lease_s)
        beat = (state.job_id, state.attempt, state.fencing, lease_ms, None if progress is None else msgspec.json.encode(progress))
        (reply,) = await self.while_running(self.node.heartbeat_many([beat]))
        if reply.refusal:
            raise BY_CODE[reply.refusal](reply.detail)
        return reply

    async def release(self, job: ClaimedJob) -> JobState:
        """Give the job back, its attempt uncounted."""
        return _state(await self.propose(ReleaseLease(job.state.job_id, job.state.attempt, job.state.fencing)))

    # Queues.

    async def queue(self, name: str = "default") -> TenantQueueView:
        view = await self.node.queues.view(self.tenant, name)
        if view is None:
            raise NotFound(f"no queue {name}")
        return TenantQueueView.of(view, self.tenant)

    async def depth(self, name: str = "default") -> dict[str, tuple[int, int, int]]:
        """Jobs by status and priority (critical, default, bulk), statuses without any left out."""
        return {status.name: counts for status, counts in (await self.queue(name)).depth.items() if any(counts)}

    async def put_queue(self, name: str = "default", **settings: Any) -> TenantQueueView:
        """Replace its settings: fields of `QueueSettings`."""
        row = QueueSettings(**settings)
        return TenantQueueView.of(await self.while_running(self.node.queues.put(self.tenant, name, row)), self.tenant)

    async def pause(self, name: str = "default") -> None:
        await self.while_running(self.node.queues.pause(self.tenant, name, True))

    async def resume(self, name: str = "default") -> None:
        await self.while_running(self.node.queues.pause(self.tenant, name, False))

    # Schedules.

    async def put_schedule(self, name: str = "schedule", *, paused: bool | None = None, **options: Any) -> ScheduleRecord:
        """Create or replace; options as of `definition`."""
        record, _ = await self.while_running(self.node.schedules.put(self.definition(name, **options), paused=paused))
        return record

    def definition(
        self,
        name: str = "schedule",
        *,
        queue: str = "default",
        cron: str = "",
        zone: str = "UTC",
        every_s: float = 0.0,
        anchor_ms: int | None = None,
        start_ms: int | None = None,
        end_ms: int | None = None,
        missed: str = "run_latest",
        starting_deadline_s: float | None = None,
        overlap: str = "allow",
        jitter_s: float = 0.0,
        shadow: bool = False,
        priority: str = "default",
        window_s: float = 0.0,
        payload: Any = None,
        max_attempts: int = 6,
        initial_backoff_s: float = 10.0,
        max_backoff_s: float = 600.0,
        timeout_s: float = 3_600.0,
        start_deadline_s: float | None = None,
        max_concurrency: int = -1,
    ) -> Definition:
        """What `put_schedule` puts: names and seconds as in the API, the template's fields among them. `anchor_ms` of an interval: now."""
        spec = JobSpec(
            _ms(window_s),
            max_attempts=max_attempts,
            initial_backoff_ms=_ms(initial_backoff_s),
            max_backoff_ms=_ms(max_backoff_s),
            timeout_ms=_ms(timeout_s),
            start_deadline_ms=-1 if start_deadline_s is None else _ms(start_deadline_s),
        )
        every_ms, jitter_ms = _ms(every_s), _ms(jitter_s)
        return Definition(
            b"",
            self.tenant,
            name,
            queue,
            cron=cron,
            zone=zone,
            every_ms=every_ms,
            anchor_ms=-1 if not every_ms else self.now_ms if anchor_ms is None else anchor_ms,
            jitter_ms=jitter_ms,
            offset_ms=jitter_of(name, jitter_ms),
            start_ms=-1 if start_ms is None else start_ms,
            end_ms=-1 if end_ms is None else end_ms,
            missed=MissedRunPolicy[missed.upper()],
            starting_deadline_ms=-1 if starting_deadline_s is None else _ms(starting_deadline_s),
            overlap=Overlap[overlap.upper()],
            max_concurrency=max_concurrency,
            shadow=shadow,
            priority=Priority[priority.upper()],
            window_ms=_ms(window_s),
            spec=encode_spec(spec),
            payload=msgspec.json.encode(payload),
        )

    async def schedule(self, name: str = "schedule") -> ScheduleRecord:
        record = await self.node.schedules.read(self.tenant, name)
        if record is None:
            raise NotFound(f"no schedule {name}")
        return record

    async def pause_schedule(self, name: str = "schedule") -> ScheduleRecord:
        return await self.while_running(self.node.schedules.pause(self.tenant, name, True))

    async def resume_schedule(self, name: str = "schedule") -> ScheduleRecord:
        return await self.while_running(self.node.schedules.pause(self.tenant, name, False))

    async def drop_schedule(self, name: str = "schedule") -> None:
        await self.while_running(self.node.schedules.drop(self.tenant, name, author=AuditAuthor("test")))

    async def start_run(
        self, name: str = "schedule", *, delay_s: float = 0.0, run_at_ms: int | None = None, payload: Any = None, key: str = ""
    ) -> JobState:
        """A run by hand. `key`: its Idempotency-Key."""
        fields = {"delay_s": delay_s, "run_at_ms": run_at_ms, "payload": payload}
        reply = await self.while_running(
            self.node.schedules.start_run(
                self.tenant,
                name,
                run_at_ms=-1 if run_at_ms is None else run_at_ms,
                delay_ms=_ms(delay_s),
                payload=None if payload is None else msgspec.json.encode(payload),
                key=key,
                fingerprint=_fingerprint(fields) if key else b"",
                actor="test",
            )
        )
        return _state(reply)

    async def backfill(self, name: str = "schedule", *, from_ms: int, to_ms: int) -> BackfillCounts:
        return await self.while_running(self.node.schedules.backfill(self.tenant, name, from_ms=from_ms, to_ms=to_ms))

    async def runs(self, name: str = "schedule") -> tuple[list[JobRecord], list[SkipRow]]:
        """All pages: its jobs, the one that waits included, and the records of what was left out; oldest first."""
        jobs: list[JobRecord] = []
        skipped: list[SkipRow] = []
        cursor: bytes | None = None
        while True:
            page = await self.node.schedules.runs(self.tenant, name, cursor=cursor, limit=1_000)
            if page is None:
                raise NotFound(f"no schedule {name}")
            jobs += page.jobs
            skipped += page.skipped
            if (cursor := page.cursor) is None:
                return jobs[::-1], skipped[::-1]

    # Several things at once.

    async def together(self, *calls: Coroutine[Any, Any, T]) -> list[T | BaseException]:
        """Start all calls in this turn of the loop; their results or errors, in order."""
        return await asyncio.gather(*calls, return_exceptions=True)


Job = JobState | ClaimedJob | JobRecord | bytes


def _id(job: Job) -> bytes:
    if isinstance(job, bytes):
        return job
    return job.job_id if isinstance(job, JobState) else job.state.job_id


def _ms(seconds: float) -> int:
    return round(seconds * 1000)


def _state(reply: Reply) -> JobState:
    if reply.refusal:
        raise BY_CODE.get(reply.refusal, WheelschedError)(reply.detail)
    assert reply.state is not None
    return reply.state


def _fingerprint(fields: Mapping[str, Any]) -> bytes:
    """Two creates are the same where they would make the same job."""
    return hashlib.blake2b(msgspec.json.encode(fields, order="deterministic"), digest_size=16).digest()
