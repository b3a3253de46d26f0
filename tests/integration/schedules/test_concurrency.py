"""Concurrency per definition: runs beyond it wait, cost nothing while they do, and come back as leases end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from tests.harness.node import DirectNode, open_test_node
from wheelsched.model.rows import ClaimedJob, JobSpec, encode_spec
from wheelsched.model.schedules import Definition, Overlap

HOUR_MS = 3_600_000


async def _backfilled(node: DirectNode, count: int, *, limit: int) -> None:
    definition = Definition(
        b"",
        node.tenant,
        "reports",
        "q",
        every_ms=60_000,
        anchor_ms=node.now_ms - count * 60_000,
        max_concurrency=limit,
        overlap=Overlap.ALLOW,
        spec=encode_spec(JobSpec()),
    )
    await node.node.schedules.put(definition)
    counts = await node.node.schedules.backfill(node.tenant, "reports", from_ms=definition.anchor_ms, to_ms=node.now_ms)
    assert counts.created == count
    await node.settle()


async def test_no_more_runs_are_leased_than_the_definition_allows() -> None:
    async with open_test_node() as node:
        await _backfilled(node, 30, limit=2)
        first = await node.claim("q", jobs_max=10)
        assert len(first) == 2
        assert await node.claim("q", jobs_max=10) == []
        await node.complete(first[0])
        second = await node.claim("q", jobs_max=10)
        assert len(second) == 1
        assert second[0].state.fire_at_ms >= first[1].state.fire_at_ms


async def test_runs_put_aside_do_not_hold_back_other_jobs_of_the_queue() -> None:
    async with open_test_node() as node:
        await _backfilled(node, 200, limit=1)
        await node.advance(ms=1)  # Within one millisecond, the order would depend on the random id.
        await node.create("q", payload="plain")
        # The first call comes as far as the run that may start; the next one passes over all that is put aside.
        claimed = await node.claim("q", jobs_max=100) + await node.claim("q", jobs_max=100)
        assert [job.state.run is None for job in claimed] == [False, True]
        assert await node.node.dispatcher.audit.sweep() == 0


async def test_every_run_comes_to_its_turn_also_after_a_crash() -> None:
    async with open_test_node() as node:
        await _backfilled(node, 25, limit=3)
        seen = set()
        for turn in range(30):
            if turn == 4:
                await node.crash_and_restart()
            jobs = await node.claim("q", jobs_max=100)
            assert len(jobs) <= 3
            for job in jobs:
                assert job.state.job_id not in seen
                seen.add(job.state.job_id)
                await node.complete(job)
        assert len(seen) == 25


async def test_a_raised_limit_counts_for_runs_that_wait() -> None:
    async with open_test_node() as node:
        await _backfilled(node, 10, limit=1)
        assert len(await node.claim("q", jobs_max=10)) == 1
        record = await node.node.schedules.read(node.tenant, "reports")
        assert record is not None
        await node.node.schedules.put(replace(record.definition, max_concurrency=5))
        assert len(await node.claim("q", jobs_max=10)) == 4


async def test_a_run_that_was_cancelled_behind_the_cap_leaves_its_place_to_the_next() -> None:
    """The place that became free is given to the first that waits behind the cap. Where that one has been cancelled, nobody but who
    finds that out can tell the next."""
    async with open_test_node() as node:
        await _backfilled(node, 4, limit=1)
        waiting = [record.state.job_id for record in await node.list_jobs("q")]
        (first,) = await node.claim("q", jobs_max=10)
        assert first.state.job_id == waiting[0]
        await node.cancel(waiting[1])
        await node.complete(first)
        (second,) = await node.claim("q", jobs_max=10) or await node.claim("q", jobs_max=10)
        assert second.state.job_id == waiting[2]


async def test_a_cap_binds_what_waits_already() -> None:
    """Who sets one because a backlog hurts does not get all of the backlog at once."""
    async with open_test_node() as node:
        await _backfilled(node, 5, limit=-1)
        record = await node.node.schedules.read(node.tenant, "reports")
        assert record is not None
        await node.node.schedules.put(replace(record.definition, max_concurrency=1))
        assert len(await node.claim("q", jobs_max=9)) == 1


@pytest.mark.parametrize("limit", [-1, 2])
async def test_nothing_is_kept_of_schedules_whose_runs_have_ended(limit: int) -> None:
    async with open_test_node() as node:
        await _backfilled(node, 5, limit=limit)
        while jobs := await node.claim("q", jobs_max=9):
            assert len(node.node.dispatcher.caps) == 1
            for job in jobs:
                await node.complete(job)
        assert len(node.node.dispatcher.caps) == 0


# What a leader knows of running runs, it reads from their rows; workers go on meanwhile.


async def _restart_amid_runs(
    node: DirectNode, monkeypatch: pytest.MonkeyPatch, *, limit: int, before: Callable[[], Awaitable[list[ClaimedJob]]]
) -> list[ClaimedJob]:
    """The node crashes after `before()`, which finds the runs of two instants due, and is back without having read all rows: 2,000 other
    jobs lie between those of the two runs."""
    monkeypatch.setattr("wheelsched.scheduler.firing.timer_loader.SLICE_ROWS", 8)
    start_ms = node.now_ms
    definition = node.definition("s", queue="runs", every_s=60, anchor_ms=start_ms, end_ms=start_ms + 600_000, window_s=60)
    await node.node.schedules.put(replace(definition, max_concurrency=limit))
    await node.create_many([{"delay_s": 90, "window_s": 60}] * 2_000)
    await node.advance(s=900)
    found = await before()
    await node.crash()
    monkeypatch.setattr(node, "_wait_loaded", lambda: asyncio.sleep(0))  # nor do workers wait for it
    await node.open(settle=False)
    return found


@pytest.mark.slow
async def test_a_cap_holds_while_the_leases_of_runs_are_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run that waits is due before the one that is running, so its row is read first."""
    async with open_test_node() as node:

        async def one_runs_and_an_earlier_one_waits() -> list[ClaimedJob]:
            (first,) = await node.claim("runs")
            await node.complete(first, "retryable_failure", retry_after_s=10)
            running = await node.claim("runs", lease_s=3_600)
            await node.advance(s=20)
            assert await node.claim("runs") == []
            return running

        (running,) = await _restart_amid_runs(node, monkeypatch, limit=1, before=one_runs_and_an_earlier_one_waits)
        assert not node.node.dispatcher.is_loaded
        while not node.node.dispatcher.is_loaded:
            assert await node.claim("runs") == []
        assert await node.claim("runs") == []
        await node.complete(running)
        assert len(await node.claim("runs", jobs_max=9)) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("act", "free"), [("complete", 1), ("cancel", 0), ("heartbeat", 0)])
async def test_a_cap_counts_a_run_that_is_heard_of_before_its_row_is_read(monkeypatch: pytest.MonkeyPatch, act: str, free: int) -> None:
    async with open_test_node() as node:
        first, second = await _restart_amid_runs(node, monkeypatch, limit=2, before=lambda: node.claim("runs", jobs_max=9, lease_s=3_600))
        dispatcher = node.node.dispatcher
        while dispatcher.leases.get(first.state.job_id) is None:  # noqa: ASYNC110  # each turn of the loop reads on
            await asyncio.sleep(0)
        assert dispatcher.leases.get(second.state.job_id) is None
        call: Callable[[ClaimedJob], Awaitable[Any]] = getattr(node, act)
        await call(second)
        while not dispatcher.is_loaded:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await node.settle()
        assert len(await node.claim("runs", jobs_max=9)) == free


@pytest.mark.slow
async def test_runs_that_waited_for_the_leases_to_be_read_start_by_themselves(monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that polls is answered without anything else happening in the queue."""
    async with open_test_node() as node:

        async def nothing_runs() -> list[ClaimedJob]:
            return []

        await _restart_amid_runs(node, monkeypatch, limit=1, before=nothing_runs)
        assert not node.node.dispatcher.is_loaded
        assert len(await node.claim("runs", jobs_max=9, wait_s=60)) == 1


async def test_a_free_place_is_not_spent_on_a_run_in_a_queue_without_workers() -> None:
    async with open_test_node() as node:
        await _backfilled(node, 2, limit=1)
        (first,) = await node.claim("q", jobs_max=10, lease_s=3_600)
        record = await node.node.schedules.read(node.tenant, "reports")
        await node.node.schedules.put(replace(record.definition, queue="new"))
        await node.advance(s=60)
        assert await node.claim("new", jobs_max=10) == []
        await node.complete(first)
        (second,) = await node.claim("new", jobs_max=10)
        assert await node.claim("q", jobs_max=10) == [], "the cap holds"
        await node.complete(second)
        assert len(await node.claim("q", jobs_max=10)) == 1
