"""One run of an app: it starts the worker's parts, watches its limits, and shuts them down in order."""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

import structlog

from wheelsched.client import AsyncClient, Heartbeat
from wheelsched.core import distributions
from wheelsched.core.errors import WheelschedError
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.retries import LAST_RELEASE_S
from wheelsched.worker.attempt import logs
from wheelsched.worker.attempt.flask_context import with_flask_context
from wheelsched.worker.attempt.hooks import Hooks, pickle_if_possible
from wheelsched.worker.attempt.phases import ShutdownStage
from wheelsched.worker.attempt.scope import containing_exits
from wheelsched.worker.execution.batches import Batches
from wheelsched.worker.execution.handlers import Coroutines, Starter, Threads
from wheelsched.worker.execution.interrupts import watching
from wheelsched.worker.execution.pool import Processes
from wheelsched.worker.execution.pool_process import Setup
from wheelsched.worker.handover import LEASE_S as HANDOVER_LEASE_S
from wheelsched.worker.handover import Handover
from wheelsched.worker.host import system
from wheelsched.worker.host.gc_threshold import raised_gc_threshold
from wheelsched.worker.running import attempts
from wheelsched.worker.running.capacity import Capacity
from wheelsched.worker.running.claims import ClaimLoops
from wheelsched.worker.running.lanes import are_slots_taken, claimers_of, lanes_of
from wheelsched.worker.running.settings import WorkerSettings
from wheelsched.worker.running.stop_state import RESPONSE_WAIT_S, StopState
from wheelsched.worker.running.throttle import Throttle
from wheelsched.worker.tasks.dead_jobs import DeadHook, DeadJobs
from wheelsched.worker.tasks.queue_settings import store_limits
from wheelsched.worker.tasks.schedules import keep_schedules
from wheelsched.worker.tasks.task import Kind, Task

log = structlog.get_logger("wheelsched.worker")

# How long a handler that was stopped at the end of the grace period may take to clean up.
STOP_S: Final = 5.0
LIMITS_INTERVAL_S: Final = 1.0


class RestartNeeded(Exception):
    """Raised by `App.serve` when the worker has reached one of its limits and has finished its jobs. Start it again in a new process."""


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
        abandoned: Handlers that could not be stopped, after a timeout, a lost lease or the grace period.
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


class Runner:
    """Made on the loop it runs on; `run` returns when everything has ended, after `stop` was called."""

    def __init__(
        self, settings: WorkerSettings, tasks: Mapping[str, Task[Any]], hooks: Hooks, on_dead: Sequence[DeadHook], throttle: Throttle
    ) -> None:
        self._hooks = hooks
        self._throttle = throttle
        self._settings = settings
        self._tasks = tasks
        self._client = AsyncClient(settings.base_urls, timeout_s=settings.timeout_s, retries=2, codec=settings.codec, **settings.access)
        self._dead_jobs = DeadJobs(self._client, tasks, on_dead, hooks)
        tasks = {**tasks, **self._dead_jobs.tasks}
        self._lanes = lanes = lanes_of(tasks.values(), settings.slots)
        self._capacity = Capacity(throttle, lanes, self._on_capacity_changed)
        self._batches: Batches | None = None
        self._claimers = [claimer for lane in lanes for claimer in claimers_of(lane, strict_order=settings.strict_order)]
        self._loop = asyncio.get_running_loop()
        self._context = contextvars.copy_context()  # A signal may arrive in a job's context, which would label the shutdown's log.
        self._pool = Processes(
            cache(
                lambda: Setup(
                    settings.application,
                    hooks.references(),
                    settings.base_urls,
                    settings.access,
                    settings.job_logs,
                    pickle_if_possible(settings.codec),
                    settings.lease_s,
                )
            ),
            jobs_max=settings.limits.max_jobs_per_process,
            memory_mb_max=settings.limits.max_memory_mb_per_process,
        )
        self._starters: dict[Kind, Starter] = {Kind.PROCESS: self._pool}
        self._counts: Counter[str] = Counter()
        self._stop = StopState(lanes, settings.grace_s)
        self._stop_asked_at_ms: int | None = None
        self._attempts = attempts.Attempts(settings, self._client, tasks, self._starters, lanes, self._counts)
        self._claims = ClaimLoops(settings, self._client, self._attempts, self._stop, self._counts, self._capacity)
        self._stop.stopping.add_done_callback(lambda _: self._on_capacity_changed())
        self._stop.shutdown.add_done_callback(lambda _: self._attempts.limit_releases(settings.grace_s))
        self.leftovers = self._attempts.leftovers
        self.unreleased = self._attempts.unreleased

    # For the app

    @property
    def restart_reason(self) -> str | None:
        """Why the worker has stopped of its own accord, if it has."""
        return self._stop.restart_reason

    def stop(self) -> None:
        """Begin the shutdown; from any thread and from signal handlers, any number of times."""
        if self._stop_asked_at_ms is None:
            self._stop_asked_at_ms = mono_ms()
            self._attempts.signal_shutdown(ShutdownStage.REQUESTED)
        with suppress(RuntimeError):  # the loop is closed: it has ended already
            self._loop.call_soon_threadsafe(self._stop.begin_shutdown, context=self._context)

    def check_slots(self, slots: int) -> None:
        """Raise ValueError if the reservations need more than this many slots."""
        lanes_of(self._attempts.tasks.values(), slots)

    def on_throttled(self) -> None:
        """Apply a change of the throttle. This is safe in any thread and in a signal handler."""
        with suppress(RuntimeError):  # The loop is closed.
            self._loop.call_soon_threadsafe(self._capacity.update, context=self._context)

    def _on_capacity_changed(self) -> None:
        self._attempts.reports_pending_max = max(attempts.REPORTS_PENDING_MAX, self._capacity.slots)
        if self._batches is not None:
            self._batches.check_slots()

    def _are_slots_taken(self, queue: str, count: int, tokens: Iterable[str]) -> bool:
        return self._stop.stopping.done() or are_slots_taken(self._lanes, queue, count, self._attempts.lanes_of(tokens))

    def kill_children(self) -> None:
        """Kill the pool processes and the programs of running handlers, because the worker is about to exit."""
        self._pool.kill()
        self._attempts.kill_programs()

    def handover(self) -> Handover:
        settings = self._settings
        retry_s = LAST_RELEASE_S - (mono_ms() - self._attempts.handlers_ended_at_ms) / 1000
        return Handover(self.unreleased, settings.base_urls, dict(settings.access), max(settings.lease_s, HANDOVER_LEASE_S), retry_s)

    def statistics(self) -> WorkerStatistics:
        return WorkerStatistics(
            running=self._attempts.running_count,
            reporting=self._attempts.reporter.pending,
            heartbeats=self._attempts.heartbeats.sent,
            heartbeats_missed=self._attempts.heartbeats.missed,
            **self._counts,
        )

    async def run(self) -> None:
        """Run the start hooks, work until stopped, and run the stop hooks."""
        if distributions.are_both_installed():
            log.warning("installed_twice", why=distributions.PROBLEM, remedy=distributions.REMEDY)
        await self._hooks.start()
        self._throttle.on_started()
        logs.after_start(keeps_job_logs=self._settings.job_logs != "never")
        try:
            hooks = with_flask_context(self._hooks)  # A start hook may have pushed that context.
            self._starters |= {Kind.COROUTINE: Coroutines(hooks), Kind.THREAD: Threads(hooks)}
            self._starters[Kind.BATCH] = self._batches = Batches(
                self._starters, self._are_slots_taken, self._attempts.check_leases, has_hooks=bool(hooks.around)
            )
            self._capacity.update()
            self.leftovers.begin()
            with (
                containing_exits(self._loop),
                watching(self._loop, self._on_blocked),
                self._claims.stalls.watching(self._loop),
                raised_gc_threshold(self._settings.slots),
            ):
                await self._work()
        finally:
            await self._hooks.stop()
        if self.restart_reason is not None and self._stop_asked_at_ms is None:
            raise RestartNeeded(f"the worker must be restarted, because {self.restart_reason}")

    async def _work(self) -> None:
        """Claim and work until stopped, then drain: the order below is the shutdown."""
        log.info("worker_started", worker=self._settings.worker, queues=list(self._tasks), slots=self._settings.slots)
        self._attempts.heartbeats.start()
        try:
            async with self._client, asyncio.TaskGroup() as work:
                reporting = work.create_task(self._attempts.reporter.run(), name="reporter")
                ending = work.create_task(self._attempts.run(), name="attempts")
                streaming = work.create_task(self._attempts.stream_logs(), name="job logs")
                async with asyncio.TaskGroup() as claiming:
                    claiming.create_task(
                        self._store(keep_schedules(self._client, self._tasks.values(), self._settings.schedules)), name="schedules"
                    )
                    if self._settings.schedule_keeper is not None:
                        claiming.create_task(self._store(self._settings.schedule_keeper(self._client)), name="schedule keeper")
                    claiming.create_task(self._watch_limits(), name="limits")
                    if self._dead_jobs.tasks:
                        claiming.create_task(self._store(self._dead_jobs.watch()), name="dead jobs")
                    if self._settings.schedules.store:
                        await self._store(store_limits(self._client, self._tasks.values()))
                    for claimer in self._claimers:
                        claiming.create_task(self._claims.run(claimer, claiming), name=f"claims {claimer.lane.name}")
                stopped_at_ms = mono_ms()
                await self._drain()
                await self._wait_reported(since_ms=max(stopped_at_ms, self._attempts.handlers_ended_at_ms))
                await self._attempts.wait_released()
                await self._extend_unreleased()
                reporting.cancel()
                ending.cancel()
                streaming.cancel()
                if self._claims.has_begun and self._stop.rejection is None:
                    await self._client._transport.report_stop(self._settings.worker)
            await self._pool.shut_down()
            if self._stop.rejection is not None:
                raise self._stop.rejection
        finally:
            self._attempts.heartbeats.stop()
            self._attempts.failures.close()
            for starter in self._starters.values():
                starter.close()
            log.info("worker_stopped", **{name: count for name, count in sorted(self._counts.items()) if count})

    async def _store(self, storing: Coroutine[Any, Any, object]) -> None:
        """Store the app's schedules, its limits per key or its notices of dead jobs. If the server rejects one, the worker ends."""
        try:
            await self._stop.unless_stopped(storing)
        except WheelschedError as error:
            self._stop.fail(error)

    async def _watch_limits(self) -> None:
        limits = self._settings.limits
        while not self._stop.stopping.done():
            await self._stop.pause(LIMITS_INTERVAL_S)
            if (stuck := self.leftovers.count_stuck(attempts.ABANDON_S)) > limits.max_abandoned:
                self._stop.begin_restart(f"{stuck} handlers have left code running, and max_abandoned is {limits.max_abandoned}")
            # A worker that is over the limit from the start must still get some work done.
            elif (
                limits.max_memory_mb is not None and self._claims.started_count and (memory_mb := system.memory_mb()) > limits.max_memory_mb
            ):
                self._stop.begin_restart(f"it uses {memory_mb:.0f} MiB, and max_memory_mb is {limits.max_memory_mb:g}")

    def _on_blocked(self) -> None:
        """Tell the handlers if the grace period is over. This is called from a signal handler while the loop is blocked."""
        if self._stop_asked_at_ms is not None and mono_ms() - self._stop_asked_at_ms >= self._settings.grace_s * 1000:
            self._attempts.signal_shutdown(ShutdownStage.GRACE_OVER)

    # Shutdown

    async def _drain(self) -> None:
        """Wait for the handlers, then stop them, then leave them. Heartbeats go on all the while."""
        # A restart is in no hurry. With a grace period, a job that is longer than the time between restarts would never finish.
        idle = asyncio.ensure_future(self._attempts.idle.wait())
        try:
            await asyncio.wait((idle, self._stop.shutdown), return_when=asyncio.FIRST_COMPLETED)
        finally:
            idle.cancel()
        # A new process would have neither the pause nor the code that is going to end it.
        while self._throttle.is_paused and not self._stop.shutdown.done():
            await asyncio.wait((self._stop.shutdown,), timeout=LIMITS_INTERVAL_S)
        if not self._stop.shutdown.done():
            self._attempts.abandon_all()  # Only handlers that have timed out are left, and the worker claims nothing while it waits.
        for stage, share in ((ShutdownStage.REQUESTED, 0.5), (ShutdownStage.LATE, 0.25), (ShutdownStage.LAST_QUARTER, 0.25)):
            self._attempts.signal_shutdown(stage)
            if await self._wait_idle(self._settings.grace_s * share):
                return
        self._attempts.stop_all()
        if await self._wait_idle(STOP_S):
            return
        self._attempts.abandon_all()
        await self._attempts.all_ended.wait()

    async def _extend_unreleased(self) -> None:
        """Make the leases of the jobs that are still running last until this process is gone."""
        for token in self.unreleased:
            self._attempts.forget(token)
        if self.unreleased:
            lease_s = self.handover().lease_s
            with suppress(TimeoutError, WheelschedError):
                async with asyncio.timeout(RESPONSE_WAIT_S):
                    await self._client.heartbeat_many(Heartbeat(token, lease_s=lease_s) for token in self.unreleased)

    async def _wait_reported(self, *, since_ms: int) -> None:
        """Wait for the outcomes until a lease has passed without the server accepting any.

        The first lease counts from `since_ms`, so that the time spent on releases counts too.
        """
        reporter = self._attempts.reporter
        while True:
            left_s = max(self._settings.lease_s, STOP_S) - (mono_ms() - since_ms) / 1000
            # A server that takes heartbeats and no reports would keep the leases, and so this, alive for ever.
            with suppress(TimeoutError):
                async with asyncio.timeout(max(left_s, RESPONSE_WAIT_S)):
                    return await reporter.wait_settled()
            if reporter.answered_at_ms <= since_ms:
                break
            since_ms = reporter.answered_at_ms
        self._counts["unreported"] += reporter.pending
        log.error("outcomes_unreported", reports=reporter.pending)

    async def _wait_idle(self, bound_s: float) -> bool:
        try:
            async with asyncio.timeout(bound_s):
                await self._attempts.all_ended.wait()
        except TimeoutError:
            return False
        return True
