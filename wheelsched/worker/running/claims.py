"""Claims jobs for a worker's free slots, and hands them to `attempts.py`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from random import Random
from typing import Any, Final

import structlog

from wheelsched.client import AsyncClient, Backoff, ClaimedJob, Client
from wheelsched.client.blocking_transport import finished
from wheelsched.core.errors import OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.core.limits import CLAIM_JOBS_MAX
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.reporter import UPLOADS_IN_FLIGHT_MAX
from wheelsched.worker.host.stalls import StallWatch
from wheelsched.worker.running.attempts import Attempts
from wheelsched.worker.running.capacity import Capacity
from wheelsched.worker.running.lanes import Claimer, Lane, is_invalid_claim
from wheelsched.worker.running.settings import WorkerSettings
from wheelsched.worker.running.stop_state import StopState

log = structlog.get_logger("wheelsched.worker")

# A response without jobs that comes sooner than this was no wait: a paused queue, a node that drains.
EMPTY_ANSWER_MS_MIN: Final = 100
SLOTS_WARNING_S: Final = 60.0
# How long a job that was claimed out of turn may wait for a slot.
SLOT_WAIT_S: Final = 0.5
# A poll for lent slots must not outlast the loan by much.
LOAN_POLL_S: Final = 0.5
# How many more claims a lane may have in flight during a backlog, so that the worker and the server do not wait for each other.
EXTRA_CLAIMS_MAX: Final = 2


class ClaimLoops:
    """The loops that keep a worker's slots filled. `started_count` is the number of jobs that they have started."""

    def __init__(
        self, settings: WorkerSettings, client: AsyncClient, attempts: Attempts, stop: StopState, counts: Counter[str], capacity: Capacity
    ) -> None:
        self._capacity = capacity
        self._settings = settings
        self._client = client
        self._attempts = attempts
        self._reporter = attempts.reporter
        self._stop = stop
        self._counts = counts
        # Low, because a node that is back has jobs waiting: the cap is how late their workers are.
        self._backoff = Backoff(initial_s=0.2, cap_s=1.0)
        self._rng = Random()
        self.started_count = 0
        self.has_begun = False
        self.stalls = StallWatch(self._withdraw_claims, lease_s=settings.lease_s)

    def _withdraw_claims(self) -> None:
        """Abandon the open claims. The event loop is blocked, so this runs on another thread, with a client of its own."""
        claim_ids = self._client._transport.open_claims.take_all()
        self._client._transport.break_claims()
        if claim_ids:
            with Client(self._settings.base_urls, **self._settings.access) as client:
                finished(client._noun._transport.abandon_claims(claim_ids))

    async def run(self, claimer: Claimer, claiming: asyncio.TaskGroup) -> None:
        """Claim until the worker stops. Extra claims run in `claiming`.

        If a lane has several claimers, those with jobs take turns at the free slots. One whose queues are empty must not hold up the
        others, so it long-polls out of turn, for a single job.
        """
        lane, failures, has_jobs = claimer.lane, 0, True
        self.has_begun = True
        while not self._stop.stopping.done():
            in_turn, reports = claimer.is_alone or has_jobs, False
            try:
                async with lane.turn:
                    if not await self._wait_slots(lane):
                        return
                    asked_at_ms = mono_ms()
                    if in_turn:
                        reports = self._reporter.has_unsent
                        jobs = await self._fill(claimer, reports=reports, waits=claimer.is_alone)
                if not in_turn:
                    jobs = await self._poll(claimer, slots=1, reports=False, waits=True)
                    await self._take_in_turn(jobs, lane, asked_at_ms=asked_at_ms)
            except WheelschedError as error:
                failures += 1
                self._counts["claim_errors"] += 1
                is_invalid = is_invalid_claim(error, self._client._transport.url)
                # A rejection of a claim that carries reports may be due to one of those.
                if not reports and (is_invalid or claimer.is_hopeless(error, asyncio.get_running_loop().time())):
                    log.error("claim_rejected", lane=lane.name, error=str(error), code=error.code)
                    # The exit code for a 400 tells a service manager that a restart cannot help.
                    self._stop.fail(Unavailable(error.detail) if error.status == 400 and not is_invalid else error)
                    return
                log.warning("claim_failed", lane=lane.name, error=str(error), code=error.code)
                await self._stop.pause(self._backoff.wait_s(failures, self._rng, retry_after_s=error.retry_after_s))
                continue
            claimer.on_claimed(jobs)
            if len(jobs) == CLAIM_JOBS_MAX and claimer.is_alone and self._settings.limits.max_jobs is None:
                for _ in range(min(EXTRA_CLAIMS_MAX - lane.extra_claims, lane.free // CLAIM_JOBS_MAX - 1)):
                    lane.extra_claims += 1
                    claiming.create_task(self._claim_backlog(claimer), name=f"extra claims {lane.name}")
            has_jobs, has_waited = bool(jobs), not reports and (claimer.is_alone or not in_turn)
            if not jobs and has_waited and mono_ms() - asked_at_ms < EMPTY_ANSWER_MS_MIN and not self._capacity.has_shrunk(asked_at_ms):
                failures += 1
                await self._stop.pause(self._backoff.wait_s(failures, self._rng))
            elif jobs or has_waited or claimer.is_alone:
                failures = 0

    async def _claim_backlog(self, claimer: Claimer) -> None:
        """Claim beside the lane's own loop, for as long as there are both slots and jobs for a full claim."""
        lane = claimer.lane
        try:
            while lane.free >= CLAIM_JOBS_MAX and not self._is_server_behind() and not self._stop.stopping.done():
                jobs = await self._fill(claimer, reports=self._reporter.has_unsent, waits=False)
                claimer.on_claimed(jobs)
                if len(jobs) < CLAIM_JOBS_MAX:
                    return
        except WheelschedError as error:  # the lane's own loop retries, and decides when to give up
            self._counts["claim_errors"] += 1
            log.warning("claim_failed", lane=lane.name, error=str(error), code=error.code)
        finally:
            lane.extra_claims -= 1

    async def _fill(self, claimer: Claimer, *, reports: bool, waits: bool) -> Sequence[ClaimedJob]:
        """Claim jobs for the lane's free slots, start them and return them. No other claim may count on those slots meanwhile."""
        lane, asked_at_ms = claimer.lane, mono_ms()
        slots = min(CLAIM_JOBS_MAX, lane.free)
        lane.claiming += slots
        try:
            jobs = await self._poll(claimer, slots=slots, reports=reports, waits=waits)
        finally:
            lane.claiming -= slots
            lane.freed.set()
        await self._take(jobs, lane, asked_at_ms=asked_at_ms)
        return jobs

    async def _take_in_turn(self, jobs: Sequence[ClaimedJob], lane: Lane, *, asked_at_ms: int) -> None:
        """Start a job that was claimed out of turn, or release it if no slot becomes free soon."""
        if not jobs:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(min(SLOT_WAIT_S, self._settings.lease_s / 6)) as limit, lane.turn:
                await self._wait_slots(lane)
                limit.reschedule(None)
                await self._take(jobs, lane, asked_at_ms=asked_at_ms)
                return
        self._counts["claimed"] += len(jobs)
        for claimed in jobs:
            await self._attempts.release(claimed)

    def _is_server_behind(self) -> bool:
        # A large result that waits for its upload takes memory, and the time that its attempt has left.
        return self._reporter.pending >= self._attempts.reports_pending_max or self._reporter.upload_count > UPLOADS_IN_FLIGHT_MAX

    async def _wait_slots(self, lane: Lane) -> bool:
        """Wait until the lane may claim. Return False if the worker is stopping."""
        warning = None
        try:
            while (lane.free <= 0 or self._is_server_behind()) and not self._stop.stopping.done():
                warning = warning or asyncio.get_running_loop().call_later(SLOTS_WARNING_S, _warn_of_exhaustion, lane)
                lane.freed.clear()
                await lane.freed.wait()
        finally:
            if warning is not None:
                warning.cancel()
        return not self._stop.stopping.done()

    async def _poll(self, claimer: Claimer, *, slots: int, reports: bool, waits: bool) -> Sequence[ClaimedJob]:
        """Return the jobs of one claim, or none if a shutdown or a loss of slots broke it off. The server then takes its jobs back.

        A claim that carries `reports` does not wait for jobs, because the response to the reports would wait as long.
        """
        settings, client = self._settings, self._client
        if settings.limits.max_jobs is not None:
            slots = min(slots, max(1, settings.limits.max_jobs - self.started_count))
        wanted: dict[str, Any] = {"jobs_max": slots, "lease_s": settings.lease_s, "worker": settings.worker, "fetch_blobs": False}
        wanted["slots"], wanted["enforces_timeouts"] = self._capacity.slots, True
        queues = claimer.queues
        if reports:
            call = self._reporter.send_along(lambda ends: client.complete_and_claim(ends, queues, **wanted))
        else:
            wait_s = min(settings.wait_s, LOAN_POLL_S) if claimer.lane.loans else settings.wait_s
            call = client.claim(queues, wait_s=wait_s if waits else 0, **wanted)
        stalls = self.stalls.count
        try:
            # Jobs in a response that is already on its way would be lost to their leases, so a busy worker waits for that response.
            lingers = reports or not waits
            jobs = await self._stop.unless_stopped(call, lingers=lingers, unless=() if lingers else (self._capacity.shrunk,)) or ()
        except OutcomeUnknown:
            if self.stalls.count == stalls:
                raise
            jobs = ()
        if self.stalls.count == stalls:
            return jobs
        # The server may or may not have taken these jobs back.
        log.warning("claim_withdrawn", lane=claimer.lane.name)
        self._counts["claimed"] += len(jobs)
        await asyncio.gather(*map(self._attempts.release, jobs))
        return ()

    async def _take(self, jobs: Sequence[ClaimedJob], lane: Lane, *, asked_at_ms: int) -> None:
        """Start the jobs of a response. Release those that have no handler or no slot here, and all if the worker is stopping."""
        self._counts["claimed"] += len(jobs)
        queues = () if self._stop.stopping.done() else self._attempts.tasks
        wanted = [claimed for claimed in jobs if claimed.queue in queues]
        self._capacity.update()  # Another thread may have just paused the worker.
        if self._capacity.has_shrunk(asked_at_ms):
            del wanted[max(0, lane.slots - lane.running) :]
        if wanted:
            self.started_count += len(wanted)
            self._attempts.start(wanted, lane, asked_at_ms=asked_at_ms)
        if (max_jobs := self._settings.limits.max_jobs) is not None and self.started_count >= max_jobs:
            self._stop.begin_restart(f"it has started {self.started_count} jobs, and max_jobs is {max_jobs}")
        if len(wanted) < len(jobs):
            started = {claimed.lease_token for claimed in wanted}
            async with asyncio.TaskGroup() as releasing:
                for claimed in jobs:
                    if claimed.lease_token not in started:
                        releasing.create_task(self._attempts.release(claimed), name=f"release {claimed.job_id}")


def _warn_of_exhaustion(lane: Lane) -> None:
    if lane.slots:  # A paused worker's lanes have none.
        log.warning("slots_exhausted", lane=lane.name, slots=lane.slots, waited_s=SLOTS_WARNING_S)
