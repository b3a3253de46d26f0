"""One run of an app: claim, start, settle, and at the end drain."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from random import Random
from typing import Any, Final, TypeVar

import structlog

from wheelsched import tracing
from wheelsched.client import AsyncClient, Backoff, ClaimedJob, Completion, Heartbeat
from wheelsched.client.access import Access, AccessOptions
from wheelsched.client.blobs import holding
from wheelsched.core.errors import StaleLease, WheelschedError
from wheelsched.core.limits import CLAIM_JOBS_MAX
from wheelsched.worker import logs, system
from wheelsched.worker.failures import FailureLog
from wheelsched.worker.handlers import Coroutines, Running, Starter, Threads
from wheelsched.worker.handover import LEASE_S as HANDOVER_LEASE_S
from wheelsched.worker.handover import Handover
from wheelsched.worker.heartbeats import Heartbeats
from wheelsched.worker.hooks import Hooks
from wheelsched.worker.interrupts import watching
from wheelsched.worker.job import Job, Signs, mono_ms
from wheelsched.worker.lanes import Claimer, Lane, claimers_of, lanes_of
from wheelsched.worker.leftovers import Leftovers
from wheelsched.worker.outcomes import GiveBack, Postponement, Stopped, StopReason, end_of
from wheelsched.worker.pool import Processes
from wheelsched.worker.pool_process import Setup
from wheelsched.worker.queue_settings import store_defaults, store_limits
from wheelsched.worker.reporter import Answer, Reporter
from wheelsched.worker.schedules import SchedulePolicy, keep_schedules
from wheelsched.worker.scope import tracking
from wheelsched.worker.task import SERVER_TIMEOUT_S, Kind, Task

log = structlog.get_logger("wheelsched.worker")

T = TypeVar("T")

# How long a handler that was stopped at the end of the grace period may take to clean up.
STOP_S: Final = 5.0
# Reports without an answer beyond this many, or the slots if they are more, hold up claims: the server is behind.
REPORTS_PENDING_MAX: Final = 100
# An answer without jobs that comes sooner than this was no wait: a paused queue, a node that drains.
EMPTY_ANSWER_MS_MIN: Final = 100
SLOTS_WARNING_S: Final = 60.0
# How long a handler may run on after its attempt has timed out or lost its lease. Then its slot is given to another job.
ABANDON_S: Final = 10.0
# How long a job that was claimed out of turn may wait for a slot.
SLOT_WAIT_S: Final = 0.5
# How long a stopping worker waits for the response to a claim that the server should answer at once.
RESPONSE_WAIT_S: Final = 1.0
LIMITS_INTERVAL_S: Final = 1.0


class RestartNeeded(Exception):
    """Raised by `App.serve` when the worker has reached one of its limits and has finished its jobs. Start it again in a new process."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """When to replace a pool process or the worker itself. See `App` for their meanings."""

    max_jobs_per_process: int | None = None
    max_memory_mb_per_process: float | None = None
    max_jobs: int | None = None
    max_memory_mb: float | None = None
    max_abandoned: int = 20

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            least = 0 if name == "max_abandoned" else 1
            if (value is not None or not least) and (isinstance(value, bool) or not isinstance(value, int | float) or not value >= least):
                raise ValueError(f"{name} must be a number of at least {least}, not {value!r}")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerSettings:
    base_urls: tuple[str, ...]
    worker: str
    slots: int
    lease_s: float
    wait_s: float
    grace_s: float
    timeout_s: float
    access: AccessOptions = field(repr=False)
    schedules: SchedulePolicy = field(default_factory=SchedulePolicy)
    application: str | None = None
    strict_order: bool = False
    limits: Limits = field(default_factory=Limits)


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerStatistics:
    """A worker's counters since it started.

    Attributes:
        running: Handlers that are running now.
        reporting: Outcomes that are waiting to be reported now.
        released: Jobs returned to their queue without using an attempt.
        lost: Attempts whose lease was lost while they ran.
        stale: Outcomes that the server rejected because the lease had ended.
        unreported: Outcomes that the server never received or accepted.
        abandoned: Handlers that the worker stopped waiting for, after a timeout, a lost lease or the grace period.
    """

    running: int = 0
    reporting: int = 0
    claimed: int = 0
    succeeded: int = 0
    retryable_failures: int = 0
    fatal_failures: int = 0
    cancelled: int = 0
    released: int = 0
    lost: int = 0
    stale: int = 0
    unreported: int = 0
    abandoned: int = 0
    claim_errors: int = 0
    heartbeats: int = 0
    heartbeats_missed: int = 0


_COUNTER_BY_OUTCOME: Final = {
    "succeeded": "succeeded",
    "retryable_failure": "retryable_failures",
    "fatal_failure": "fatal_failures",
    "cancelled": "cancelled",
}


@dataclass(slots=True, eq=False)
class _Attempt:
    claimed: ClaimedJob
    task: Task[Any]
    lane: Lane
    job: Job
    signs: Signs
    timeout_s: float | None
    abandoned: asyncio.Future[None]
    running: Running | None = None
    reason: StopReason | None = None
    ended: bool = False
    abandon_timer: asyncio.TimerHandle | None = None


def _reason_of(attempt: _Attempt) -> StopReason | None:
    """Why the handler may have ended early. It sees the signs before the loop does, which it may have been blocking."""
    if attempt.signs.lease_lost:
        return StopReason.LOST
    if attempt.reason is not None:
        return attempt.reason
    if attempt.signs.cancel_requested:
        return StopReason.CANCEL
    if attempt.job.timed_out:
        return StopReason.TIMEOUT
    return StopReason.SHUTDOWN if attempt.signs.shutting_down else None


def timeout_of(claimed: ClaimedJob, task: Task[Any]) -> float | None:
    """Return an attempt's time limit: the job's own, or the task's if the job has only the server's default."""
    if claimed.timeout_s is None or task.timeout_s is None:
        return task.timeout_s if claimed.timeout_s is None else claimed.timeout_s
    return min(claimed.timeout_s, task.timeout_s) if claimed.timeout_s == SERVER_TIMEOUT_S else claimed.timeout_s


class Runner:
    """Made on the loop it runs on; `run` returns when everything has ended, after `stop` was called."""

    def __init__(self, settings: WorkerSettings, tasks: Mapping[str, Task[Any]], hooks: Hooks) -> None:
        self._hooks = hooks
        self._settings = settings
        self._tasks = tasks
        self._lanes = lanes_of(tasks.values(), settings.slots)
        self._claimers = [claimer for lane in self._lanes for claimer in claimers_of(lane, strict_order=settings.strict_order)]
        self._loop = asyncio.get_running_loop()
        self._client = AsyncClient(settings.base_urls, timeout_s=settings.timeout_s, retries=2, **settings.access)
        self._lease_ms = max(1, round(settings.lease_s * 1000))
        self._heartbeats = Heartbeats(settings.base_urls, lease_ms=self._lease_ms, owner=self, access=Access(**settings.access))
        self._reporter = Reporter(self._client.complete_many, self)
        self._failures = FailureLog()
        self._pool = Processes(
            cache(lambda: Setup(settings.application, hooks.references(), settings.base_urls, settings.access)),
            jobs_max=settings.limits.max_jobs_per_process,
            memory_mb_max=settings.limits.max_memory_mb_per_process,
        )
        self._starters: dict[Kind, Starter] = {Kind.COROUTINE: Coroutines(hooks), Kind.THREAD: Threads(hooks), Kind.PROCESS: self._pool}
        # Low, for a node that is back has jobs waiting: the cap is how late their workers are.
        self._backoff = Backoff(initial_s=0.2, cap_s=1.0)
        self._rng = Random()
        # `_stopping` ends the claims. `_shutdown` also starts the grace period, which a restart does not.
        self._shutdown: asyncio.Future[None] = self._loop.create_future()
        self._stop_asked_at_ms: int | None = None
        self._stopping: asyncio.Future[None] = self._loop.create_future()
        # From the claim to the last word on the report; read by the heartbeat thread.
        self._attempts: dict[str, _Attempt] = {}
        self._idle = asyncio.Event()
        self._idle.set()
        self._counts: dict[str, int] = {}
        self._refusal: WheelschedError | None = None
        self._started = 0
        self.leftovers = Leftovers()
        # Why the worker has stopped of its own accord, if it has.
        self.restart_reason: str | None = None
        # The leases of jobs whose code was still running at the end. They may be released only when this process is gone.
        self.unreleased: list[str] = []

    # For the app

    def stop(self) -> None:
        """Begin the shutdown; from any thread and from signal handlers, any number of times."""
        if self._stop_asked_at_ms is None:
            self._stop_asked_at_ms = mono_ms()
        with suppress(RuntimeError):  # the loop is closed: it has ended already
            self._loop.call_soon_threadsafe(self._begin_stop)

    def kill_children(self) -> None:
        """Kill the pool processes and the programs of running handlers, because the worker is about to exit."""
        self._pool.kill()
        for attempt in self._at_work():
            if attempt.running is not None:
                attempt.running.scope.kill_programs()

    def handover(self) -> Handover:
        settings = self._settings
        return Handover(self.unreleased, settings.base_urls, dict(settings.access), max(settings.lease_s, HANDOVER_LEASE_S))

    def _begin_stop(self) -> None:
        if not self._shutdown.done():
            log.info("worker_stopping", running=self._running(), grace_s=self._settings.grace_s)
            self.restart_reason = None
            self._shutdown.set_result(None)
        if not self._stopping.done():
            self._stopping.set_result(None)

    def _begin_restart(self, reason: str) -> None:
        if not self._stopping.done():
            log.warning("worker_restarting", why=reason, running=self._running())
            self.restart_reason = reason
            self._stopping.set_result(None)

    async def _watch_limits(self) -> None:
        limits = self._settings.limits
        while not self._stopping.done():
            await self._pause(LIMITS_INTERVAL_S)
            self.leftovers.prune()
            if (stuck := self.leftovers.count_stuck(self._loop.time() - ABANDON_S)) > limits.max_abandoned:
                self._begin_restart(f"{stuck} handlers have left code running, and max_abandoned is {limits.max_abandoned}")
            # A worker that is over the limit from the start must still get some work done.
            elif limits.max_memory_mb is not None and self._started and (memory_mb := system.memory_mb()) > limits.max_memory_mb:
                self._begin_restart(f"it uses {memory_mb:.0f} MiB, and max_memory_mb is {limits.max_memory_mb:g}")

    def _on_blocked(self) -> None:
        """Tell the handlers if the grace period is over. This is called from a signal handler while the loop is blocked."""
        if self._stop_asked_at_ms is not None and mono_ms() - self._stop_asked_at_ms >= self._settings.grace_s * 1000:
            for attempt in self._at_work():
                attempt.signs.shutting_down = True

    def statistics(self) -> WorkerStatistics:
        return WorkerStatistics(
            running=self._running(),
            reporting=self._reporter.pending,
            heartbeats=self._heartbeats.sent,
            heartbeats_missed=self._heartbeats.missed,
            **self._counts,
        )

    def _running(self) -> int:
        return sum(lane.running for lane in self._lanes)

    def _count(self, name: str, by: int = 1) -> None:
        self._counts[name] = self._counts.get(name, 0) + by

    async def run(self) -> None:
        """Run the start hooks, work until stopped, and run the stop hooks."""
        await self._hooks.start()
        try:
            with tracking(self._loop), watching(self._loop, self._on_blocked):
                await self._work()
        finally:
            await self._hooks.stop()
            self.leftovers.terminate_programs()
        if self.restart_reason is not None and self._stop_asked_at_ms is None:
            raise RestartNeeded(f"the worker must be restarted, because {self.restart_reason}")

    async def _work(self) -> None:
        """Claim and work until stopped, then drain: the order below is the shutdown."""
        log.info("worker_started", worker=self._settings.worker, queues=list(self._tasks), slots=self._settings.slots)
        self._heartbeats.start()
        try:
            async with self._client, asyncio.TaskGroup() as work:
                reporting = work.create_task(self._reporter.run(), name="reporter")
                async with asyncio.TaskGroup() as claiming:
                    claiming.create_task(self._store_schedules(), name="schedules")
                    claiming.create_task(self._watch_limits(), name="limits")
                    if self._settings.schedules.store:
                        await self._store_key_limits()
                        claiming.create_task(self._unless_stopped(store_defaults(self._client, self._tasks.values())), name="defaults")
                    for claimer in self._claimers:
                        claiming.create_task(self._claim_for(claimer, work), name=f"claims {claimer.lane.name}")
                await self._drain()
                await self._wait_reported()
                await self._extend_unreleased()
                reporting.cancel()
            await self._pool.shut_down()
            if self._refusal is not None:
                raise self._refusal
        finally:
            self._heartbeats.stop()
            self._failures.close()
            for starter in self._starters.values():
                starter.close()
            log.info("worker_stopped", **{name: count for name, count in sorted(self._counts.items()) if count})

    async def _store_schedules(self) -> None:
        """Keep the app's schedules stored while jobs are worked on. A schedule that the server rejects ends the worker."""
        try:
            await self._unless_stopped(keep_schedules(self._client, self._tasks.values(), self._settings.schedules))
        except WheelschedError as error:
            self._refusal = error
            self._begin_stop()

    async def _store_key_limits(self) -> None:
        """Store each `max_concurrency_per_key` before the first claim. A limit that the server rejects ends the worker."""
        try:
            await self._unless_stopped(store_limits(self._client, self._tasks.values()))
        except WheelschedError as error:
            self._refusal = error
            self._begin_stop()

    # Claiming

    async def _claim_for(self, claimer: Claimer, work: asyncio.TaskGroup) -> None:
        """Claim until the worker stops.

        If a lane has several claimers, those with jobs take turns at the free slots. One whose queues are empty must not hold up the
        others, so it long-polls out of turn, for a single job.
        """
        lane, failures, has_jobs = claimer.lane, 0, True
        while not self._stopping.done():
            in_turn, reports = claimer.is_alone or has_jobs, False
            try:
                async with lane.turn:
                    if not await self._wait_slots(lane):
                        return
                    asked_at_ms = mono_ms()
                    if in_turn:
                        reports = self._reporter.has_unsent
                        jobs = await self._poll(claimer, slots=lane.slots - lane.running, reports=reports, waits=claimer.is_alone)
                        await self._take(jobs, lane, work, asked_at_ms=asked_at_ms)
                if not in_turn:
                    jobs = await self._poll(claimer, slots=1, reports=False, waits=True)
                    await self._take_in_turn(jobs, lane, work, asked_at_ms=asked_at_ms)
            except WheelschedError as error:
                failures += 1
                self._count("claim_errors")
                # A rejection of a claim that carries reports may be due to one of those.
                if not reports and claimer.is_hopeless(error, self._loop.time()):
                    log.error("claim_rejected", lane=lane.name, error=str(error), code=error.code)
                    self._refusal = error
                    self._begin_stop()
                    return
                log.warning("claim_failed", lane=lane.name, error=str(error), code=error.code)
                await self._pause(self._backoff.wait_s(failures, self._rng, retry_after_s=error.retry_after_s))
                continue
            claimer.on_claimed(jobs)
            has_jobs, has_waited = bool(jobs), not reports and (claimer.is_alone or not in_turn)
            if not jobs and has_waited and mono_ms() - asked_at_ms < EMPTY_ANSWER_MS_MIN:
                failures += 1
                await self._pause(self._backoff.wait_s(failures, self._rng))
            elif jobs or has_waited or claimer.is_alone:
                failures = 0

    async def _take_in_turn(self, jobs: Sequence[ClaimedJob], lane: Lane, work: asyncio.TaskGroup, *, asked_at_ms: int) -> None:
        """Start a job that was claimed out of turn, or release it if no slot becomes free soon."""
        if not jobs:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(min(SLOT_WAIT_S, self._settings.lease_s / 6)) as limit, lane.turn:
                await self._wait_slots(lane)
                limit.reschedule(None)
                await self._take(jobs, lane, work, asked_at_ms=asked_at_ms)
                return
        self._count("claimed", len(jobs))
        for claimed in jobs:
            await self._release(claimed)

    async def _wait_slots(self, lane: Lane) -> bool:
        """Wait until the lane may claim; False: stopping."""
        waiting_since_ms, warned = mono_ms(), False
        while lane.running >= lane.slots or self._reporter.pending >= max(REPORTS_PENDING_MAX, self._settings.slots):
            if self._stopping.done():
                return False
            lane.freed.clear()
            freed = asyncio.ensure_future(lane.freed.wait())
            try:
                await asyncio.wait((freed, self._stopping), timeout=SLOTS_WARNING_S, return_when=asyncio.FIRST_COMPLETED)
            finally:
                freed.cancel()
            if not warned and mono_ms() - waiting_since_ms >= SLOTS_WARNING_S * 1000:
                warned = True
                log.warning("slots_exhausted", lane=lane.name, slots=lane.slots, waited_s=SLOTS_WARNING_S)
        return not self._stopping.done()

    async def _poll(self, claimer: Claimer, *, slots: int, reports: bool, waits: bool) -> Sequence[ClaimedJob]:
        """The jobs of one claim; () also when the shutdown broke it off, whose jobs the server takes back as those of a client
        that hung up. One that carries `reports` does not wait for work: the word on them would wait as long."""
        settings, client = self._settings, self._client
        if settings.limits.max_jobs is not None:
            slots = min(slots, max(1, settings.limits.max_jobs - self._started))
        wanted: dict[str, Any] = {
            "jobs_max": min(CLAIM_JOBS_MAX, slots),
            "lease_s": settings.lease_s,
            "worker": settings.worker,
            "fetch_blobs": False,
        }
        if reports:
            call = self._reporter.send_along(lambda ends: client.complete_and_claim(ends, claimer.queues, **wanted))
        else:
            call = client.claim(claimer.queues, wait_s=settings.wait_s if waits else 0, **wanted)
        # Jobs in a response that is already on its way would be lost to their leases, so a busy worker waits for that response.
        return await self._unless_stopped(call, lingers=reports or not waits) or ()

    async def _unless_stopped(self, call: Coroutine[Any, Any, T], *, lingers: bool = False) -> T | None:
        """What a call returns; None where the shutdown broke it off."""
        calling = asyncio.ensure_future(call)
        try:
            await asyncio.wait((calling, self._stopping), return_when=asyncio.FIRST_COMPLETED)
            if not calling.done() and (lingers or self.restart_reason is not None):
                await asyncio.wait((calling,), timeout=RESPONSE_WAIT_S)
        finally:
            if not calling.done():
                calling.cancel()
                await asyncio.wait((calling,))
        return None if calling.cancelled() else calling.result()

    async def _take(self, jobs: Sequence[ClaimedJob], lane: Lane, work: asyncio.TaskGroup, *, asked_at_ms: int) -> None:
        """Start the jobs of an answer, or give them back: all once the shutdown has begun, and those nobody here knows."""
        received_at_ms = mono_ms()
        self._count("claimed", len(jobs))
        # The lease counts from some instant between question and answer. Of an answer that took long to arrive, nobody knows how
        # much is gone: the first heartbeat goes out at once and says whether it is ours.
        started_at_ms = min(received_at_ms, asked_at_ms + round(self._settings.wait_s * 1000))
        soon = received_at_ms - asked_at_ms > self._lease_ms // 3
        unwanted = []
        for claimed in jobs:
            if self._stopping.done() or claimed.queue not in self._tasks:
                unwanted.append(claimed)
                continue
            attempt = self._attempt_of(claimed, lane)
            self._started += 1
            self._heartbeats.add(claimed.lease_token, expires_at_ms=started_at_ms + self._lease_ms, soon=soon)
            work.create_task((self._traced if tracing.is_on() else self._work_on)(attempt), name=f"attempt {claimed.job_id}")
        if (max_jobs := self._settings.limits.max_jobs) is not None and self._started >= max_jobs:
            self._begin_restart(f"it has started {self._started} jobs, and max_jobs is {max_jobs}")
        async with asyncio.TaskGroup() as releasing:
            for claimed in unwanted:
                releasing.create_task(self._release(claimed), name=f"release {claimed.job_id}")

    def _attempt_of(self, claimed: ClaimedJob, lane: Lane) -> _Attempt:
        task = self._tasks[claimed.queue]._for_job(claimed)
        token = claimed.lease_token
        timeout_s = timeout_of(claimed, task)
        signs = Signs(
            None if timeout_s is None else mono_ms() + round(timeout_s * 1000),
            lambda progress: self._heartbeats.report_progress(token, progress),
        )
        attempt = _Attempt(
            claimed=claimed,
            task=task,
            lane=lane,
            job=Job(claimed, signs),
            signs=signs,
            timeout_s=timeout_s,
            abandoned=self._loop.create_future(),
        )
        self._attempts[token] = attempt
        lane.running += 1
        self._idle.clear()
        return attempt

    async def _pause(self, wait_s: float) -> None:
        await asyncio.wait((self._stopping,), timeout=wait_s)

    # Working

    async def _traced(self, attempt: _Attempt) -> None:
        with tracing.processing(attempt.claimed):
            await self._work_on(attempt)

    async def _work_on(self, attempt: _Attempt) -> None:
        logs.bind(attempt.job)
        attempt.running = running = self._start(attempt) if attempt.claimed.payload_ref is None else self._fetch_and_start(attempt)
        timer = None
        if attempt.timeout_s is not None:
            timer = self._loop.call_later(attempt.timeout_s, self._ask_to_stop, attempt, StopReason.TIMEOUT)
        if attempt.reason is not None:
            running.stop()  # asked to while it was not there yet
        try:
            await asyncio.wait((running.future, attempt.abandoned), return_when=asyncio.FIRST_COMPLETED)
            reason = _reason_of(attempt)
            is_left = reason is not None and not await self._wind_up(attempt, running.future)
        except asyncio.CancelledError:
            running.future.cancel()
            attempt.running.scope.kill_programs()
            raise
        finally:
            for handle in (timer, attempt.abandon_timer):
                if handle is not None:
                    handle.cancel()
            attempt.ended = True
        future = running.future
        if is_left:
            future = self._abandon(attempt, future)
        self.leftovers.add(attempt.running.scope, self._loop.time(), abandoned=is_left)
        await self._settle(attempt, future, is_left=is_left)
        self._free(attempt.lane)

    async def _wind_up(self, attempt: _Attempt, handler: asyncio.Future[Any]) -> bool:
        """Stop what a stopped handler has started, and wait for it. Return False if some of the attempt's code is still running."""
        assert attempt.running is not None
        scope = attempt.running.scope
        if handler.done() and scope.is_active() and not attempt.abandoned.done():
            scope.stop()
            self._abandon_later(attempt)
            inactive = asyncio.ensure_future(scope.wait_inactive())
            try:
                await asyncio.wait((inactive, attempt.abandoned), return_when=asyncio.FIRST_COMPLETED)
            finally:
                inactive.cancel()
        return handler.done() and not scope.is_active()

    def _abandon_later(self, attempt: _Attempt) -> None:
        if attempt.abandon_timer is None:
            attempt.abandon_timer = self._loop.call_later(ABANDON_S, self._stop_waiting, attempt)

    def _stop_waiting(self, attempt: _Attempt) -> None:
        if not attempt.abandoned.done():
            self._count("abandoned")
            attempt.abandoned.set_result(None)

    def _abandon(self, attempt: _Attempt, handler: asyncio.Future[Any]) -> asyncio.Future[Any]:
        """Give up on code that does not stop, and log where it is. Return a finished future that stands for the handler's."""
        assert attempt.running is not None
        scope, reason = attempt.running.scope, _reason_of(attempt)
        facts = {"job_id": attempt.claimed.job_id, "queue": attempt.claimed.queue, "attempt": attempt.claimed.attempt}
        why = StopReason.TIMEOUT if attempt.job.timed_out else reason
        log.warning("handler_abandoned", **facts, reason=why and why.value, stack=scope.stacks())
        scope.stop()
        scope.kill_programs()
        if handler.done():
            return handler
        # A thread goes on all the same, and must not report to a loop that may be closed by then.
        handler.cancel()
        handler.add_done_callback(lambda _: handler.cancelled() or handler.exception())
        stopped = self._loop.create_future()
        stopped.set_exception(Stopped())
        return stopped

    def _fetch_and_start(self, attempt: _Attempt) -> Running:
        """Fetching the blob is part of the attempt: heartbeats go on, and it may fail or be stopped as the handler may."""

        async def both() -> Any:
            assert attempt.claimed.payload_ref is not None
            attempt.job = Job(holding(attempt.claimed, await self._client.get_blob(attempt.claimed.payload_ref)), attempt.signs)
            attempt.running = self._start(attempt)
            return await attempt.running.future

        task = self._loop.create_task(both(), name=f"blob of {attempt.claimed.job_id}")
        return Running(task, task.cancel)

    def _start(self, attempt: _Attempt) -> Running:
        try:
            return self._starters[attempt.task.kind].start(attempt.task, attempt.job)
        except Exception as error:  # no thread to be had: this attempt fails, and not the worker with all its others
            failed = self._loop.create_future()
            failed.set_exception(error)
            return Running(failed, lambda: None)

    async def _settle(self, attempt: _Attempt, future: asyncio.Future[Any], *, is_left: bool) -> None:
        claimed = attempt.claimed
        end = end_of(claimed.lease_token, future, _reason_of(attempt), timeout_s=attempt.timeout_s)
        if isinstance(end, Postponement) and await self._postpone(claimed, end):
            tracing.processed("released")
            self._forget(claimed.lease_token)
            return
        self._failures.on_ended(claimed, future, end)
        if isinstance(end, Completion):
            tracing.processed(end.outcome, end.error)
            self._reporter.submit(end)
            return
        tracing.processed("lease_lost" if end is None else "released")
        if end is None and attempt.job.timed_out and not is_left:
            # The server has noticed the timeout first, so there is no failure to report.
            log.warning("attempt_timed_out", job_id=claimed.job_id, queue=claimed.queue, attempt=claimed.attempt)
        if end is GiveBack.RELEASE and is_left:
            self.unreleased.append(claimed.lease_token)
            return
        if end is GiveBack.RELEASE:
            await self._release(claimed)
        self._forget(claimed.lease_token)

    async def _postpone(self, claimed: ClaimedJob, end: Postponement) -> bool:
        """Snooze the job without using an attempt. Return False if the snooze must be reported as an ordinary one instead."""
        try:
            await self._client.release(claimed.lease_token, delay_s=end.retry_after_s)
        except StaleLease:
            return True
        except WheelschedError as error:
            log.warning("release_failed", job_id=claimed.job_id, attempt=claimed.attempt, error=str(error))
            return False
        self._count("released")
        return True

    def _free(self, lane: Lane) -> None:
        lane.running -= 1
        assert lane.running >= 0
        lane.freed.set()
        if not self._running():
            self._idle.set()

    def _forget(self, token: str) -> None:
        self._heartbeats.remove(token)
        self._attempts.pop(token, None)

    async def _release(self, claimed: ClaimedJob) -> None:
        try:
            await self._client.release(claimed.lease_token)
        except StaleLease:
            return
        except WheelschedError as error:
            log.warning("release_failed", job_id=claimed.job_id, attempt=claimed.attempt, error=str(error))
            return
        self._count("released")
        log.info("job_released", job_id=claimed.job_id, queue=claimed.queue, attempt=claimed.attempt)

    def _ask_to_stop(self, attempt: _Attempt, reason: StopReason) -> None:
        """The first reason stops a handler; a later one is shown to it, but does not break into its cleanup. Shutdown insists."""
        if attempt.ended:
            return
        first = attempt.reason is None
        if first:
            attempt.reason = reason
            log.info("handler_stopped", job_id=attempt.claimed.job_id, attempt=attempt.claimed.attempt, reason=reason.value)
        if reason in (StopReason.TIMEOUT, StopReason.LOST):
            # After a cancellation alone the attempt is still this worker's, and a success would count.
            self._abandon_later(attempt)
        if attempt.running is not None and (first or reason is StopReason.SHUTDOWN):
            attempt.running.stop()

    # Heartbeats: called on their thread

    def on_lease_lost(self, token: str, why: str) -> None:
        if (attempt := self._attempts.get(token)) is None:
            return
        # The sign is set here and now: a handler that blocks the loop sees it before its result counts.
        attempt.signs.lease_lost = True
        self._tell_loop(attempt, StopReason.LOST, why)

    def on_cancel_requested(self, token: str) -> None:
        if (attempt := self._attempts.get(token)) is not None:
            attempt.signs.cancel_requested = True
            self._tell_loop(attempt, StopReason.CANCEL, "")

    def _tell_loop(self, attempt: _Attempt, reason: StopReason, why: str) -> None:
        with suppress(RuntimeError):  # the loop is closed: the run is over
            self._loop.call_soon_threadsafe(self._on_sign, attempt, reason, why)

    def _on_sign(self, attempt: _Attempt, reason: StopReason, why: str) -> None:
        if reason is StopReason.LOST and not attempt.ended:
            self._count("lost")
            log.warning("lease_lost", job_id=attempt.claimed.job_id, attempt=attempt.claimed.attempt, why=why)
        self._ask_to_stop(attempt, reason)

    # Reports

    def is_held(self, token: str) -> bool:
        return self._heartbeats.is_held(token)

    def on_reported(self, completion: Completion, answer: Answer | None) -> None:
        attempt = self._attempts.get(completion.token)
        self._forget(completion.token)
        for lane in self._lanes:
            lane.freed.set()  # they may have waited for the reports
        assert attempt is not None, "an attempt is kept until its report has had the last word"
        self._failures.on_reported(attempt.claimed, completion, answer)
        facts = {"job_id": attempt.claimed.job_id, "queue": attempt.claimed.queue, "attempt": attempt.claimed.attempt}
        if answer is None:
            self._count("stale" if attempt.signs.lease_lost else "unreported")
            log.warning("outcome_unreported", **facts, outcome=completion.outcome)
        elif isinstance(answer, WheelschedError):
            self._count("stale" if isinstance(answer, StaleLease) else "unreported")
            log.warning("outcome_refused", **facts, outcome=completion.outcome, code=answer.code, error=answer.detail)
        else:
            self._count(_COUNTER_BY_OUTCOME[completion.outcome])
            level = log.debug if completion.outcome == "succeeded" else log.info
            level("attempt_ended", **facts, outcome=completion.outcome, status=answer.status)

    # Shutdown

    async def _drain(self) -> None:
        """Wait for the handlers, then stop them, then leave them. Heartbeats go on all the while."""
        # A restart is in no hurry. With a grace period, a job that is longer than the time between restarts would never finish.
        idle = asyncio.ensure_future(self._idle.wait())
        try:
            await asyncio.wait((idle, self._shutdown), return_when=asyncio.FIRST_COMPLETED)
        finally:
            idle.cancel()
        if await self._wait_idle(self._settings.grace_s):
            return
        for attempt in self._at_work():
            attempt.signs.shutting_down = True
            self._ask_to_stop(attempt, StopReason.SHUTDOWN)
        if await self._wait_idle(STOP_S):
            return
        for attempt in self._at_work():
            self._stop_waiting(attempt)
        await self._idle.wait()

    async def _extend_unreleased(self) -> None:
        """Make the leases of the jobs that are still running last until this process is gone."""
        for token in self.unreleased:
            self._forget(token)
        if self.unreleased:
            lease_s = self.handover().lease_s
            with suppress(TimeoutError, WheelschedError):
                async with asyncio.timeout(RESPONSE_WAIT_S):
                    await self._client.heartbeat_many(Heartbeat(token, lease_s=lease_s) for token in self.unreleased)

    async def _wait_reported(self) -> None:
        try:
            # A server that takes heartbeats and no reports would keep the leases, and so this, alive for ever.
            async with asyncio.timeout(max(self._settings.lease_s, STOP_S)):
                await self._reporter.wait_settled()
        except TimeoutError:
            self._count("unreported", self._reporter.pending)
            log.error("outcomes_unreported", reports=self._reporter.pending)

    def _at_work(self) -> list[_Attempt]:
        return [attempt for attempt in self._attempts.values() if not attempt.ended]

    async def _wait_idle(self, bound_s: float) -> bool:
        try:
            async with asyncio.timeout(bound_s):
                await self._idle.wait()
        except TimeoutError:
            return False
        return True
