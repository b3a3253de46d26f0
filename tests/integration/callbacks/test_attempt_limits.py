"""What a receiver sees while its handler fails, is down or takes minutes: how often each job runs, and when. On virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from tests.harness.calling import DOWN, FAILS, HANGS, OK, Answer, on_virtual_loop, open_calling
from tests.harness.process import size
from wheelsched.core.limits import RETRY_PERIOD_ATTEMPTS
from wheelsched.model.rows import QueueSettings
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.scheduler.firing import timer_loader
from wheelsched.store.memory import MemoryStore

pytestmark = pytest.mark.slow

MINUTE_CALL = Answer(60, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED)
TIMES_OUT = HANGS._replace(after_s=0.5)
QUICK = {"initial_backoff_ms": 100, "max_backoff_ms": 1_000}


@pytest.mark.parametrize(
    "count", [1, pytest.param(11, marks=pytest.mark.slow), pytest.param(size("FAILING_JOBS", 40), marks=pytest.mark.slow)]
)
@pytest.mark.parametrize(("failure", "max_attempts"), [(FAILS, 1), (FAILS, 3), (TIMES_OUT, 2)], ids=["500-1", "500-3", "timeout-2"])
def test_a_failing_job_runs_exactly_max_attempts_times(failure: Answer, max_attempts: int, count: int) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: failure) as calling:
            jobs = await calling.create(count=count, max_attempts=max_attempts, **QUICK)
            await asyncio.sleep(1.1 * count * max_attempts + 3)
            assert Counter(call.job_id for call in calling.calls) == dict.fromkeys(jobs, max_attempts)
            assert await calling.statuses(jobs) == {"DEAD": count}

    on_virtual_loop(story())


def test_a_retry_period_ends_although_the_route_is_slowed() -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: FAILS) as calling:
            jobs = await calling.create(max_attempts=RETRY_PERIOD_ATTEMPTS, retry_for_ms=10_000, initial_backoff_ms=10, max_backoff_ms=10)
            await asyncio.sleep(12)
            assert await calling.statuses(jobs) == {"DEAD": 1}
            assert 10 < len(calling.calls) <= 21

    on_virtual_loop(story())


@pytest.mark.parametrize(("failure", "max_concurrency"), [(FAILS, -1), (FAILS, 1), (TIMES_OUT, -1)], ids=["500", "limited", "timeout"])
def test_healthy_jobs_do_not_wait_behind_a_thousand_failing_ones(failure: Answer, max_concurrency: int) -> None:
    async def story() -> None:
        bad: set[bytes] = set()
        async with open_calling(lambda host, job, now: failure if job in bad else OK) as calling:
            await calling.node.queues.put("default", "q", QueueSettings(max_concurrency=max_concurrency))
            bad.update(await calling.create(count=1_000, delay_s=1, **QUICK))
            await asyncio.sleep(21)
            assert 20 <= len(calling.calls) <= 30, "ten requests, and then one a second"
            created = {}
            for count, pause_s in ((1, 3), (5, 14), (1, 3)):
                created |= dict.fromkeys(await calling.create(count=count), calling.now_s)
                await asyncio.sleep(pause_s)
            late = [call.at_s - created[call.job_id] for call in calling.calls if call.answer is OK]
            assert len(late) == 7 and max(late) < 3

    on_virtual_loop(story())


def test_newer_jobs_that_get_503_do_not_take_every_probe() -> None:
    async def story() -> None:
        good: list[bytes] = []
        async with open_calling(lambda host, job, now: OK if job in good else DOWN) as calling:
            await calling.create(count=5, max_attempts=1)
            await asyncio.sleep(0.5)
            good += await calling.create()
            for _ in range(20):
                await asyncio.sleep(0.4)
                await calling.create(max_attempts=1)
            assert await calling.statuses(good) == {"SUCCEEDED": 1}

    on_virtual_loop(story())


def test_a_probe_honours_retry_after() -> None:
    async def story() -> None:
        busy = Answer(0.1, CircuitBreakerCallOutcome.BUSY, Outcome.RETRYABLE_FAILURE, retry_after_s=3_600)
        async with open_calling(lambda host, job, now: busy) as calling:
            jobs = await calling.create(count=11)
            await asyncio.sleep(130)
            assert sorted(call.job_id for call in calling.calls) == sorted(jobs)
            assert await calling.statuses(jobs) == {"RETRYING": 11}

    on_virtual_loop(story())


@pytest.mark.parametrize("count", [1, 11, size("FAILING_JOBS", 40)])
def test_an_outage_causes_no_dead_letter(count: int) -> None:
    """At full length the jobs have the default retry policy. A shorter outage shortens their backoffs alike."""
    outage_s = size("OUTAGE_S", 108)
    scale = outage_s / (3 * 3_600)

    async def story() -> None:
        async with open_calling(lambda host, job, now: DOWN if now < outage_s else OK) as calling:
            jobs = await calling.create(count=count, initial_backoff_ms=int(10_000 * scale), max_backoff_ms=int(600_000 * scale))
            await asyncio.sleep(outage_s + 20)
            assert await calling.statuses(jobs) == {"SUCCEEDED": count}

    on_virtual_loop(story())


@pytest.mark.parametrize(("max_concurrency", "within_s"), [(200, 0.1), (-1, 21)])
def test_long_calls_to_a_new_host_do_not_wait_for_each_other(max_concurrency: int, within_s: float) -> None:
    async def story() -> None:
        async with open_calling(lambda host, job, now: MINUTE_CALL) as calling:
            await calling.node.queues.put("default", "q", QueueSettings(max_concurrency=max_concurrency))
            await calling.create(count=200, timeout_ms=100_000)
            await asyncio.sleep(within_s)
            assert calling.in_flight == 200
            await calling.create(queue="other", priority="critical")
            await asyncio.sleep(1.5)
            assert calling.in_flight == 201

    on_virtual_loop(story())


def test_callbacks_that_were_queued_before_a_restart_are_sent(monkeypatch: pytest.MonkeyPatch) -> None:
    """A backlog is loaded in slices, so some queues are complete before the node starts to hand out jobs."""
    monkeypatch.setattr(timer_loader, "SLICE_ROWS", 8)

    async def story() -> None:
        store = MemoryStore()
        async with open_calling(lambda host, job, now: OK, places=0, store=store) as calling:
            jobs = [job for number in range(40) for job in await calling.create(queue=f"q{number}")]
        async with open_calling(lambda host, job, now: OK, store=store.crash()) as calling:
            await asyncio.sleep(3)
            assert sorted(call.job_id for call in calling.calls) == sorted(jobs)

    on_virtual_loop(story())
