"""The executor's main loop: claim callbacks, send them, renew their leases, report their outcomes, and drain on shutdown."""

from __future__ import annotations

import asyncio
import gc
import math
import time
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass
from functools import lru_cache, partial
from random import Random
from typing import Final

import structlog
from msgspec.structs import replace

from wheelsched import tracing
from wheelsched.client import AsyncClient, Backoff, Completion, Heartbeat
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.core.instants import parse_instant
from wheelsched.core.limits import LEASE_MS_DEFAULT, LEASE_S_MIN
from wheelsched.core.schemas.executor import ClaimedCallback, ExecutorStartupMessage
from wheelsched.core.tracebacks import without_frames
from wheelsched.executor.blobs import BlobReadsBusy, BlobStoreDown
from wheelsched.executor.connections.connect_ahead import ConnectAhead
from wheelsched.executor.connections.handshake_backlog import HandshakeBacklog
from wheelsched.executor.connections.progress import HttpRequestProgress
from wheelsched.executor.connections.server_turns import ServerBusy
from wheelsched.executor.held_reports import HeldReports
from wheelsched.executor.node_client import CONNECTIONS_MAX, WAIT_S, UndecodableCallbackJob, claim_callbacks
from wheelsched.executor.outcomes import INTERNAL_ERROR, CallbackOutcomeReport, CallbackTransportFailure, end_of, record_rewrite
from wheelsched.executor.sender import CallbackSender
from wheelsched.executor.sink_batches import send_batches
from wheelsched.leasing.lease import LeaseState, is_lost, judge_renewal, renewal_interval_ms
from wheelsched.leasing.reporter import Answer, Reported, Reporter
from wheelsched.leasing.retries import PAYLOAD_SNOOZE_S
from wheelsched.runtime.error_boundary import LogAndSuppressErrors

log = structlog.get_logger("wheelsched.executor")

# How often leases are checked. It is frequent enough to renew the shortest possible lease after a third of its length.
_LEASE_CHECK_S: Final = LEASE_S_MIN / 4
# The first heartbeat tells the node that a call has a connection, which widens its target's window. Later ones learn of a cancellation.
# A call without a connection keeps the short interval, so that the node soon notices if it has lost its route to the receivers.
_FIRST_BEAT_S: Final = 0.8
_BEAT_INTERVAL_S_MAX: Final = 5.0
# How long a call may continue after the executor has learned that its job was cancelled.
CANCEL_GRACE_S: Final = 30.0
# An empty claim that returns within this share of its wait did not long-poll, so the next claim backs off.
_EMPTY_POLL_SHARE: Final = 0.1
# How long a claim waits for precise jobs while flexible ones are held back, before the handshakes are counted again.
_BEHIND_WAIT_S: Final = 0.03
# The sizes of the two concurrent claims. The first determines throughput: each claim waits for an fsync and for two event loops, so a
# worker's usual 100 would cap the rate. With many more, requests would queue in this loop while holding concurrency slots, which tenants
# share evenly and not by weight. The second claim keeps a job from waiting for the round trip of one that became due just before it.
_CLAIMED_MAX: Final = (250, 10)
# The most extra claims that wait for a crowd, so that the entries that fire it can claim all of it. Several claims are better than a
# larger one, because this process sends the first jobs while the node is encoding the next.
_CROWD_CLAIMS_MAX: Final = 8
# A batch of reports costs a log entry in every group, whatever its size. So while `_BUSY_CALLS` are in flight, the successes of
# flexible calls are gathered for `_GATHER_MS`.
_REPORTS_MAX, _BUSY_CALLS, _GATHER_MS = 500, 400, 100
_REPORTED_S: Final = 5.0
# Each requeue is a request of its own. They may use only half of the connections to the node, or claims would wait behind them.
_REQUEUES_MAX: Final = CONNECTIONS_MAX // 2
# The jobs of one claim have few different expiry times.
_parse_expiry: Final = lru_cache(64)(parse_instant)


@dataclass(slots=True, eq=False)
class _InFlightCallback:
    """A callback in flight. `task` is None once the request has finished and its outcome is being reported."""

    job: ClaimedCallback
    renewal_interval_s: float
    beat_at_s: float
    progress: HttpRequestProgress
    task: asyncio.Task[None] | None = None
    cancel_at_s: float | None = None

    @property
    def is_connected(self) -> bool | None:
        """Whether the request has a connection, or None if it has finished or has not asked for one yet."""
        progress = self.progress
        is_waiting = progress.is_signing_blob or progress.is_waiting_to_share or progress.is_waiting_for_turn
        return None if self.task is None or is_waiting else progress.is_connected

    @property
    def sent_at_s(self) -> float | None:
        """The Unix time at which the request was sent, if it has been and the node wants to know."""
        if not (self.job.reports_send_time and self.progress.is_connected):
            return None
        return time.time() - (time.monotonic() - self.progress.connected_at_s)

    @property
    def reported_progress(self) -> bool | float | str | None:
        """The `progress` of its `CallbackHeartbeat`."""
        if self.task is not None and self.progress.is_waiting_for_token:
            return "token"
        return self.is_connected and (self.sent_at_s or True)


class Executor:
    """A worker that claims callback jobs from its node and sends their HTTP requests. `run` does so until `stop` is called.

    The node chooses the jobs. This class limits how many are in flight.
    """

    def __init__(self, settings: ExecutorStartupMessage, client: AsyncClient, caller: CallbackSender) -> None:
        self._settings = settings
        self._client = client
        self._caller = caller
        self._worker = f"executor.{settings.node}"
        self._reporter = Reporter(self._send_reports, self, batch_max=_REPORTS_MAX)
        self._held_reports = HeldReports(self._reporter.submit, lambda: time.time_ns() // 1_000_000)
        self._backoff = Backoff(initial_s=0.05, cap_s=1.0)
        self._rng = Random()
        self._handshakes = HandshakeBacklog()
        self._requeues = asyncio.Semaphore(_REQUEUES_MAX)
        # The callbacks in flight, by lease token. An entry stays until the node has accepted its outcome.
        self._calls: dict[str, _InFlightCallback] = {}
        self._asked_count = 0  # jobs requested by the claims in flight
        self._changed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._drained_at_s = 0.0
        self._claims: set[asyncio.Task[None]] = set()

    def stop(self) -> None:
        """Stop claiming. Requests in flight get `drain_s` to finish. The rest are aborted, and use up an attempt if they were sent."""
        if not self._stopping.is_set():
            self._drained_at_s = time.monotonic() + self._settings.drain_s
        self._stopping.set()
        self._changed.set()

    async def run(self) -> None:
        async with self._caller, self._client, asyncio.TaskGroup() as work:
            beside = [work.create_task(self._reporter.run(), name="reports"), work.create_task(self._keep_leases(), name="leases")]
            beside.append(work.create_task(send_batches(self._client, self._caller), name="batches"))
            ahead = work.create_task(ConnectAhead(self._caller, partial(self._on_crowd, work)).run(self._client), name="forecasts")
            for jobs_max in _CLAIMED_MAX:
                self._start_claiming(work, jobs_max, math.inf)
            await self._stopping.wait()
            ahead.cancel()
            await asyncio.gather(*self._claims)
            await self._drain()
            for task in beside:
                task.cancel()

    # Claims and calls

    def _on_crowd(self, work: asyncio.TaskGroup, call_count: int, until_s: float) -> None:
        gc.collect(0)  # or the crowd's calls would trigger this, and wait while it examines all the new connections
        room = _CROWD_CLAIMS_MAX + len(_CLAIMED_MAX) - len(self._claims)
        for _ in range(min(math.ceil(call_count / _CLAIMED_MAX[0]), room)):
            self._start_claiming(work, _CLAIMED_MAX[0], until_s)

    def _start_claiming(self, work: asyncio.TaskGroup, jobs_max: int, until_s: float) -> None:
        self._claims.add(task := work.create_task(self._claim(work, jobs_max, until_s), name="claims"))
        task.add_done_callback(self._claims.discard)
        task.add_done_callback(lambda _: self._changed.set())  # another claim may be waiting for its capacity

    async def _claim(self, work: asyncio.TaskGroup, jobs_max: int, until_s: float) -> None:
        failures = 0
        while not self._stopping.is_set() and time.monotonic() < until_s:
            capacity = min(self._settings.max_concurrency - len(self._calls) - self._asked_count, jobs_max)
            if capacity <= 0:
                await self._wait_change()
                continue
            asked_at_s = time.monotonic()
            self._asked_count += capacity
            is_behind = await self._is_behind()
            wait_s = _BEHIND_WAIT_S if is_behind else WAIT_S
            # A crowd's extra claims must not fill this process with flexible calls just before the crowd is due.
            jobs = await self._claim_once(capacity, wait_s, precise_only=is_behind or until_s < math.inf)
            self._asked_count -= capacity
            if self._stopping.is_set():
                await self._release(jobs)
                return
            for job in jobs:
                if isinstance(job, ClaimedCallback):
                    with LogAndSuppressErrors("callback", job_id=job.job_id):
                        self._begin(job, work)
                        continue
                self._reporter.submit(_internal_failure(job.lease_token))
            if jobs or time.monotonic() - asked_at_s >= wait_s * _EMPTY_POLL_SHARE:
                failures = 0
                continue
            failures += 1
            await self._wait_stopping(self._backoff.wait_s(failures, self._rng))

    async def _is_behind(self) -> bool:
        if not self._handshakes.is_full(time.monotonic()):
            return False
        await asyncio.sleep(0)  # the calls that have just been claimed may find open connections
        return self._handshakes.is_full(time.monotonic())

    async def _claim_once(self, jobs_max: int, wait_s: float, *, precise_only: bool) -> Sequence[ClaimedCallback | UndecodableCallbackJob]:
        with LogAndSuppressErrors("callback claim"):
            try:
                return await claim_callbacks(self._client, worker=self._worker, jobs_max=jobs_max, precise_only=precise_only, wait_s=wait_s)
            except WheelschedError as error:
                log.warning("claim_failed", error=str(error), code=error.code)
        return ()

    def _begin(self, job: ClaimedCallback, work: asyncio.TaskGroup) -> None:
        interval_s = renewal_interval_ms(int(self._lease_s(job) * 1000)) / 1000
        call = _InFlightCallback(job, interval_s, time.monotonic() + min(interval_s, _FIRST_BEAT_S), HttpRequestProgress(job.tenant))
        self._calls[job.lease_token] = call
        if job.may_wait and job.target.url.lower().startswith("https:"):
            self._handshakes.add(call.progress, time.monotonic())
        call.task = work.create_task(self._work_on(call), name=f"call {job.job_id}")

    @staticmethod
    def _lease_s(job: ClaimedCallback) -> float:
        """Return the seconds left on a newly claimed job's lease, erring on the short side.

        The expiry time comes from the node's clock, which may be virtual and far from this process's clock. The result is therefore clamped
        between `LEASE_S_MIN` and the default lease length.
        """
        left_s = _parse_expiry(job.lease_expires_at) / 1000 - time.time()
        return min(max(left_s, LEASE_S_MIN), LEASE_MS_DEFAULT / 1000)

    async def _work_on(self, call: _InFlightCallback) -> None:
        job, end = call.job, None
        with LogAndSuppressErrors("callback", job_id=job.job_id), tracing.processing(job) if tracing.is_on() else nullcontext():
            try:
                response = await self._caller.call(job, call.progress)
            except (BlobReadsBusy, BlobStoreDown, ServerBusy) as error:
                without_frames(error)
                call.task = None
                async with self._requeues:
                    await self._give_back(job, lacks_payload=isinstance(error, BlobStoreDown))
                self._forget(job.lease_token)
                return
            end = end_of(
                job.lease_token,
                response,
                retry_on=job.target.retry_on,
                now_s=time.time(),
                jitter=self._rng.random(),
                took_s=time.monotonic() - call.progress.connected_at_s,
                count_every_response=job.count_every_response,
            )
            end = replace(end, sent_at_s=call.sent_at_s)
            if job.rewritten_to:
                record_rewrite(end, job.rewritten_to)
            tracing.processed("timed_out" if end.has_timed_out else end.outcome, end.error)
        call.task = None
        period_ms = _GATHER_MS if job.may_wait and len(self._calls) >= _BUSY_CALLS else job.beat_ms
        self._held_reports.add(end or _internal_failure(job.lease_token), period_ms)

    def _abort(self, call: _InFlightCallback, reason: str, *, is_cancelled: bool = False) -> None:
        """Close a call's connection, and report that its attempt has ended."""
        assert call.task is not None
        call.task.cancel()
        call.task = None
        failure = CallbackTransportFailure("aborted", f"the response was not complete {reason}", call.progress.status)
        end = end_of(call.job.lease_token, failure, retry_on=(), now_s=0, jitter=0)
        if call.job.rewritten_to:
            record_rewrite(end, call.job.rewritten_to)
        self._reporter.submit(replace(end, outcome="cancelled") if is_cancelled else end)

    # Leases

    async def _keep_leases(self) -> None:
        while True:
            await asyncio.sleep(_LEASE_CHECK_S)
            now_s = time.monotonic()
            for call in self._calls.values():
                if call.cancel_at_s is not None and call.cancel_at_s <= now_s and call.task is not None:
                    self._abort(call, f"{CANCEL_GRACE_S:g} s after the job was cancelled", is_cancelled=True)
            due = [call for call in self._calls.values() if call.beat_at_s <= now_s]
            if due:
                with LogAndSuppressErrors("callback heartbeat"):
                    await self._beat(due, now_s)

    async def _beat(self, calls: list[_InFlightCallback], now_s: float) -> None:
        beats = [Heartbeat(call.job.lease_token, progress=call.reported_progress) for call in calls]
        for call, renewal in zip(calls, map(judge_renewal, await self._client.heartbeat_many(beats)), strict=True):
            if renewal.state is LeaseState.LOST:
                # The node has ended this attempt and reused its slot, so nobody needs the response.
                if call.task is not None:
                    call.task.cancel()
                    call.task = None
                    self._forget(call.job.lease_token)
            elif renewal.state is LeaseState.RENEWED:
                call.beat_at_s = now_s + min(call.renewal_interval_s, _FIRST_BEAT_S if call.is_connected is False else _BEAT_INTERVAL_S_MAX)
                if renewal.cancel_requested and call.task is not None and not call.progress.is_connected:
                    self._abort(call, "because the job was cancelled before its request was sent", is_cancelled=True)
                elif renewal.cancel_requested and call.cancel_at_s is None:
                    call.cancel_at_s = now_s + CANCEL_GRACE_S

    # Reports

    async def _send_reports(self, completions: Sequence[Completion]) -> Sequence[Answer]:
        with LogAndSuppressErrors("callback report"):
            return await self._client.complete_many(completions)
        # On this error the reporter sends each report alone, and then sends the bad one without its details.
        return [InvalidRequest("the executor could not send the report")] * len(completions)

    def is_held(self, token: str) -> bool:
        """Return False, meaning that the executor cannot be sure that it still holds the lease of `token`.

        The `Reporter`, which sends outcomes to the node, calls this to decide whether to keep retrying an unacknowledged report.
        False makes it give up after a while, and the lease then expires by itself.
        """
        return False

    def on_reported(self, reported: Reported) -> None:
        for completion, answer in reported:
            if isinstance(answer, WheelschedError) and not is_lost(answer):
                log.warning("outcome_refused", outcome=completion.outcome, code=answer.code, error=answer.detail)
            self._forget(completion.token)

    def _forget(self, token: str) -> None:
        self._calls.pop(token, None)
        self._changed.set()

    # Shutdown

    async def _drain(self) -> None:
        await self._wait_calls(max(0.0, self._drained_at_s - time.monotonic()))
        unsent = []
        for call in list(self._calls.values()):
            if call.task is not None and call.progress.is_connected:
                self._abort(call, f"{self._settings.drain_s:g} s after the node began to shut down (executor.grace_s)")
            elif call.task is not None:
                call.task.cancel()
                self._forget(call.job.lease_token)
                unsent.append(call.job)
        await self._release(unsent)
        await self._wait_calls(_REPORTED_S)

    async def _release(self, jobs: Iterable[ClaimedCallback | UndecodableCallbackJob]) -> None:
        async with asyncio.TaskGroup() as releasing:
            for job in jobs:
                releasing.create_task(self._give_back(job), name=f"release {job.job_id}")

    async def _give_back(self, job: ClaimedCallback | UndecodableCallbackJob, *, lacks_payload: bool = False) -> None:
        with LogAndSuppressErrors("callback release", job_id=job.job_id):
            try:
                if lacks_payload:
                    await self._client.release(job.lease_token, delay_s=PAYLOAD_SNOOZE_S, reason="payload-unavailable")
                else:
                    await self._client.release(job.lease_token)
            except WheelschedError as error:
                if not is_lost(error):
                    log.warning("release_failed", job_id=job.job_id, error=str(error))

    async def _wait_calls(self, bound_s: float) -> None:
        """Wait until every callback has finished and been reported, or for at most `bound_s`."""
        try:
            async with asyncio.timeout(bound_s):
                while self._calls:
                    await self._wait_change()
        except TimeoutError:
            pass

    async def _wait_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    async def _wait_stopping(self, bound_s: float) -> None:
        try:
            async with asyncio.timeout(bound_s):
                await self._stopping.wait()
        except TimeoutError:
            pass


def _internal_failure(token: str) -> CallbackOutcomeReport:
    return end_of(token, INTERNAL_ERROR, retry_on=(), now_s=0, jitter=0)
