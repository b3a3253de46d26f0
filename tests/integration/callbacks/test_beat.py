"""What waits for a busy node's beat, and what must not. Most tests compare the same load with the beat on and off."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest

from tests.harness.calling import OK, Calling, on_virtual_loop, open_calling
from wheelsched.client import Completion
from wheelsched.core.beat import beat_at_or_after
from wheelsched.executor.held_reports import HeldReports
from wheelsched.model.commands import Claim
from wheelsched.model.rows import QueueSettings

FAST = OK._replace(after_s=0.002)


@asynccontextmanager
async def busy_node(beat_ms: int = 40, *, every_s: float = 0.01, seconds: float = 2) -> AsyncIterator[Calling]:
    """Run a node on which other tenants' callbacks fall due steadily. Yield on a whole second, once it is busy."""
    async with open_calling(lambda *_: FAST, claims=2) as calling:
        calling.node.dispatcher.beat.period_ms = beat_ms
        for number in range(round(seconds / every_s)):
            await calling.create(tenant=f"t{number % 50}", delay_s=0.1 + number * every_s)
        await asyncio.sleep(1 - calling.node.clock.wall_ms() % 1_000 / 1_000)
        assert calling.node.dispatcher.beat.is_active == bool(beat_ms)
        yield calling


def off_and_on(measure: Callable[[Calling], Awaitable[float]]) -> tuple[float, float]:
    async def run(beat_ms: int) -> float:
        async with busy_node(beat_ms) as calling:
            return await measure(calling)

    return on_virtual_loop(run(0)), on_virtual_loop(run(40))


async def last_start_ms(calling: Calling, *, delay_s: float = 0, **options) -> int:
    """Create callbacks, and return how late the last of them starts."""
    due_s = calling.now_s + delay_s
    job_ids = set(await calling.create(delay_s=delay_s, **options))
    await asyncio.sleep(delay_s + 0.8)
    starts = [call.at_s for call in calling.calls if call.job_id in job_ids]
    assert len(starts) == len(job_ids)
    return round((max(starts) - due_s) * 1000)


@pytest.mark.parametrize("period_ms", [1, 30, 40, 100])
def test_whole_seconds_are_beats_and_no_beat_is_a_period_away(period_ms: int) -> None:
    assert beat_at_or_after(7_000, period_ms) == beat_at_or_after(6_999 + (period_ms == 1), period_ms) == 7_000
    assert all(0 <= beat_at_or_after(at_ms, period_ms) - at_ms < period_ms for at_ms in range(2_000))


@pytest.mark.slow
def test_a_timer_waits_for_the_beat_only_while_the_node_is_busy() -> None:
    async def story() -> None:
        async with busy_node() as calling:
            assert 30 <= await last_start_ms(calling, delay_s=0.045) <= 40
            await asyncio.sleep(0.6)
            for _ in range(20):
                assert await last_start_ms(calling, delay_s=0.013) <= 1

    on_virtual_loop(story())


@pytest.mark.slow
def test_one_entry_for_each_group_and_beat_fires_claims_and_completes() -> None:
    async def entries(calling: Calling) -> float:
        before = calling.node.replicas.entry_count
        await asyncio.sleep(1)
        return calling.node.replicas.entry_count - before

    off, on = off_and_on(entries)
    assert on <= 2 * 25 and off >= 190


@pytest.mark.slow
@pytest.mark.parametrize(
    ("limit", "options"),
    [
        pytest.param(-1, {}, id="due at once"),
        pytest.param(-1, {"delay_s": 0.045, "start_deadline_ms": 20}, id="short start deadline"),
        pytest.param(-1, {"delay_s": 1, "count": 300}, id="burst on a whole second"),
        pytest.param(-1, {"delay_s": 0.04, "count": 1_000}, id="backlog for one fast host"),
        pytest.param(1, {"delay_s": 0.04, "count": 100}, id="backlog behind max_concurrency 1"),
    ],
)
def test_the_beat_does_not_delay(limit: int, options: dict) -> None:
    async def measure(calling: Calling) -> float:
        await calling.node.queues.put("default", "q", QueueSettings(max_concurrency=limit))
        return await last_start_ms(calling, **options)

    off, on = off_and_on(measure)
    assert on <= off + 1  # the precise alarm does not work on a virtual loop


@pytest.mark.slow
def test_the_executor_may_hold_no_report_that_a_backlog_waits_for(monkeypatch) -> None:
    async def story() -> None:
        async with busy_node() as calling:
            call, periods = calling._call, defaultdict(set)
            monkeypatch.setattr(calling, "_call", lambda job: periods[job.state.tenant].add(calling.service.beat_ms_of(job)) or call(job))
            await last_start_ms(calling, delay_s=0.04, count=300)
            assert (periods["t0"], periods["default"]) == ({40}, {0})

    on_virtual_loop(story())


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 20])
def test_creates_in_sequence_never_wait(count: int) -> None:
    async def duration(calling: Calling) -> float:
        began_s = calling.now_s
        for _ in range(20):
            await calling.create(delay_s=60, count=count)
        return calling.now_s - began_s

    off, on = off_and_on(duration)
    assert on <= off


@pytest.mark.slow
def test_steady_precise_jobs_do_not_pause_flexible_ones_but_a_burst_does() -> None:
    async def story() -> None:
        async with busy_node(every_s=0.0015, seconds=1.4) as calling:
            assert not calling.node.dispatcher.budget.is_paused
            for number in range(100):
                await calling.create(tenant=f"t{number}", delay_s=0.04)
            await asyncio.sleep(0.1)
            assert calling.node.dispatcher.budget.is_paused

    on_virtual_loop(story())


def test_a_callback_whose_early_claim_is_rejected_still_starts_once(monkeypatch) -> None:
    async def story() -> None:
        async with open_calling(lambda *_: FAST, claims=2) as calling:
            replicas, claims = calling.node.replicas, []
            propose_many = replicas.propose_many

            def spoil_first_claim(pairs, **options):
                if isinstance(command := pairs[0][1], Claim):
                    claims.append(command)
                    if len(claims) == 1:
                        command.jobs[:] = [(job_id, version + 1) for job_id, version in command.jobs]
                return propose_many(pairs, **options)

            monkeypatch.setattr(replicas, "propose_many", spoil_first_claim)
            assert await last_start_ms(calling, delay_s=0.1) <= 1
            assert len(claims) == 2

    on_virtual_loop(story())


@pytest.mark.slow
def test_a_completion_goes_ahead_if_the_clock_is_set_back_while_it_waits() -> None:
    async def story() -> None:
        async with busy_node() as calling:
            job_ids = await calling.create(delay_s=0.04)
            await asyncio.sleep(0.06)
            assert await calling.statuses(job_ids) == {"RUNNING": 1}
            calling.node.clock.stepped_ms -= 3_600_000
            await asyncio.sleep(0.04)
            assert await calling.statuses(job_ids) == {"SUCCEEDED": 1}

    on_virtual_loop(story())


def test_the_executor_holds_only_successes_and_only_until_just_before_the_beat() -> None:
    async def story() -> None:
        tokens: list[str] = []
        held = HeldReports(lambda end: tokens.append(end.token), lambda: 1_000)
        held.add(Completion("failed", "retryable_failure"), 40)
        held.add(Completion("patient", "succeeded"), 40)
        held.add(Completion("awaited", "succeeded"), 0)
        await asyncio.sleep(0.03)
        assert tokens == ["failed", "awaited"]
        await asyncio.sleep(0.004)
        assert tokens == ["failed", "awaited", "patient"]

    on_virtual_loop(story())


@pytest.mark.parametrize("period_ms", [0, 40])
def test_failures_do_not_overtake_held_successes(period_ms: int) -> None:
    """A circuit breaker would take scattered failures for consecutive ones."""

    async def story() -> None:
        submitted: list[Completion] = []
        held = HeldReports(submitted.append, lambda: 1_000)
        ends = [Completion(str(number), "succeeded" if number % 4 else "retryable_failure") for number in range(24)]
        for end in ends:
            held.add(end, 40 if end.outcome == "succeeded" else period_ms)
        await asyncio.sleep(0.04)
        assert submitted == ends

    on_virtual_loop(story())
