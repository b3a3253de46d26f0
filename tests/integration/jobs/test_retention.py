"""The end of history: finished jobs go when their time is over, in slices, and take every row with them."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.harness.checks import all_rows, check_depth, check_rows
from tests.harness.node import DirectNode, open_test_node
from wheelsched.model import keys
from wheelsched.scheduler.upkeep.retention import STRETCH_MS_MIN

HOUR_S = 3_600


@pytest.fixture
async def node() -> AsyncIterator[DirectNode]:
    async with open_test_node() as node:
        await node.put_queue(retention_ms=HOUR_S * 1_000)
        yield node


async def finish(node: DirectNode, outcome: str = "succeeded") -> None:
    while claimed := await node.claim(jobs_max=100):
        await node.together(*(node.complete(job, outcome) for job in claimed))


@pytest.mark.slow
async def test_more_jobs_than_a_slice_holds_leave_no_row_of_any_family(node: DirectNode) -> None:
    """Retries, releases, updates and cancels on the way, so that there are attempt rows of all kinds."""
    for _ in range(4):
        await node.create_many([{"initial_backoff_s": 0}] * 300)
    for job in await node.claim(jobs_max=100):
        await node.complete(job, "retryable_failure", retry_after_s=0)
    for job in await node.claim(jobs_max=50):
        await node.release(job)
    later = [await node.create(delay_s=5) for _ in range(20)]
    for number, job in enumerate(later):
        await (node.cancel(job) if number % 2 else node.update(job, priority="bulk"))
    await node.advance(s=5)
    await finish(node)
    await node.advance(s=HOUR_S - 5)
    assert len(check_rows(node.store, node.settings.cluster.group_count)) == 1_220
    await node.advance(s=15)
    rows = all_rows(node.store)
    rows[keys.META] = {key: row for key, row in rows[keys.META].items() if key[2:3] not in b"eE"}  # the feed has its own retention
    assert {family: len(found) for family, found in rows.items() if found} == {keys.META: 1}
    assert await node.depth() == {} and await node.list_jobs("default") == []


async def test_purging_in_a_queue_touches_no_other_and_nothing_that_waits_or_runs(node: DirectNode) -> None:
    kept = [await node.create("other"), await node.create(delay_s=10 * HOUR_S), await node.create()]
    await node.complete((await node.claim("other"))[0])
    (running,) = await node.claim(lease_s=43_200)
    await node.create_many([{}] * 10)
    await finish(node)
    for _ in range(3):
        await node.advance(s=1_300)
        await node.heartbeat(running) if (await node.status(running)) == "RUNNING" else None
    assert set(check_rows(node.store, node.settings.cluster.group_count)) == {job.job_id for job in kept}
    for name in ("default", "other"):
        await check_depth(node, name)


async def test_a_longer_retention_set_later_keeps_what_is_still_there(node: DirectNode) -> None:
    await node.create_many([{}] * 10)
    await finish(node)
    await node.advance(s=HOUR_S - 60)
    await node.put_queue(retention_ms=2 * HOUR_S * 1_000)
    await node.advance(s=HOUR_S)
    assert (await node.depth())["SUCCEEDED"] == (0, 10, 0)
    await node.advance(s=75)
    assert await node.depth() == {}


async def test_keyed_jobs_between_others_are_left_until_their_day_is_over(node: DirectNode) -> None:
    """A slice with gaps: what may go goes, what must stay stays."""
    await node.create_many([{"key": f"k{number}"} if number % 7 == 0 else {} for number in range(350)])
    await finish(node)
    await node.advance(s=2 * HOUR_S)
    assert (await node.depth())["SUCCEEDED"] == (0, 50, 0)
    check_rows(node.store, node.settings.cluster.group_count)
    await node.advance(s=23 * HOUR_S)
    assert await node.depth() == {}


async def test_dead_letters_stay_ninety_days_or_as_long_as_the_queue_says_if_that_is_longer(node: DirectNode) -> None:
    await node.create_many([{}] * 3)
    await finish(node, "fatal_failure")
    await node.advance(s=89 * 86_400)
    assert (await node.depth())["DEAD"] == (0, 3, 0)
    await node.put_queue(retention_ms=100 * 86_400_000)
    await node.advance(s=10 * 86_400)
    assert (await node.depth())["DEAD"] == (0, 3, 0)
    await node.advance(s=86_400 + 15)
    assert await node.depth() == {}


# A sweep every ten seconds may meet a hundred thousand queues, or millions of jobs that stay.


class Reads:
    """Counts what is read of finished jobs."""

    def __init__(self, node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self.scans = self.rows = 0
        self._scan = node.store.scan
        monkeypatch.setattr(node.store, "scan", self._counted)

    def _counted(self, family: str, *arguments: Any) -> Any:
        rows = self._scan(family, *arguments)
        if family == keys.DONE:
            self.scans += 1
            self.rows += len(rows)
        return rows

    def take(self) -> tuple[int, int]:
        """(scans, rows) since the last call."""
        taken, self.scans, self.rows = (self.scans, self.rows), 0, 0
        return taken


@pytest.mark.slow
async def test_queues_in_which_nothing_is_over_are_not_looked_at_again(node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(50):
        await node.put_queue(f"q{number}", retention_ms=12 * HOUR_S * 1_000)
        await node.cancel(await node.create(f"q{number}", delay_s=60))
    await node.advance(s=10)
    reads = Reads(node, monkeypatch)
    for _ in range(10):
        await node.advance(s=10)
    assert reads.take() == (0, 0)
    await node.advance(s=12 * HOUR_S - 120)
    assert len(check_rows(node.store, node.settings.cluster.group_count)) == 50
    await node.advance(s=30)
    assert not check_rows(node.store, node.settings.cluster.group_count)


@pytest.mark.slow
async def test_jobs_kept_for_their_key_are_not_read_in_every_sweep(node: DirectNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """They stay for a day, whatever the queue's retention."""
    await node.put_queue(retention_ms=1_000)
    for first in range(0, 6_000, 500):
        await node.create_many([{"key": f"k{number}"} for number in range(first, first + 500)])
        await finish(node)
    reads = Reads(node, monkeypatch)
    for _ in range(3):
        await node.advance(s=10)
    assert 6_000 <= reads.take()[1] < 7_000, "each of them once"
    await node.create_many([{}] * 10)
    await finish(node)
    for _ in range(30):
        await node.advance(s=10)
    assert (await node.depth())["SUCCEEDED"] == (0, 6_000, 0), "what is not kept is gone"
    assert reads.take()[1] < 1_000
    await node.advance(s=24 * HOUR_S)
    assert await node.depth() == {}


@pytest.mark.slow
async def test_a_job_that_ends_long_after_its_time_is_found_among_those_that_stay(node: DirectNode) -> None:
    await node.put_queue(retention_ms=60_000)
    late = await node.create(timeout_s=HOUR_S)
    (running,) = await node.claim(lease_s=HOUR_S)
    await node.create_many([{"key": f"k{number}"} for number in range(1_000)])
    await finish(node)
    await node.advance(s=600)
    await node.complete(running)
    assert await node.status(late) == "SUCCEEDED"
    await node.advance(ms=STRETCH_MS_MIN)
    assert (await node.depth())["SUCCEEDED"] == (0, 1_000, 0)


async def test_a_shorter_retention_counts_for_what_ended_before(node: DirectNode) -> None:
    await node.create_many([{}] * 300)
    await finish(node)
    await node.advance(s=600)
    await node.put_queue(retention_ms=300_000)
    await node.advance(s=10)
    assert await node.depth() == {}


async def test_what_is_over_goes_also_after_a_change_of_leader(node: DirectNode) -> None:
    await node.create_many([{}] * 300)
    await finish(node)
    await node.advance(s=HOUR_S - 60)
    for group in range(node.settings.cluster.group_count):
        node.node.dispatcher.unlead(group)
    await node.advance(s=600)
    assert len(check_rows(node.store, node.settings.cluster.group_count)) == 300
    for group in range(node.settings.cluster.group_count):
        node.node.dispatcher.lead(group)
    await node.advance(s=10)
    assert not check_rows(node.store, node.settings.cluster.group_count)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_nothing_that_is_over_stays_whatever_happens_between_the_sweeps(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Jobs with and without keys, that end in time, late, or before their time; retentions that change; groups that come and go. Slices
    are small, so that ranges consist of many stretches."""
    monkeypatch.setattr("wheelsched.scheduler.upkeep.retention.SLICE_JOBS", 4)
    monkeypatch.setattr("wheelsched.scheduler.upkeep.retention.SLICES_MAX", 3)
    rng = random.Random(seed)
    async with open_test_node() as node:
        retention_s = HOUR_S
        for step in range(60):
            made = await node.create_many(
                [
                    {"key": f"{step} {number}" if rng.random() < 0.4 else "", "delay_s": rng.choice((0, 0, 0, 7_200, 86_400))}
                    for number in range(rng.randrange(12))
                ]
            )
            for reply in made:
                if reply.state is not None and rng.random() < 0.3:
                    await node.cancel(reply.state.job_id)
            for job in await node.claim(jobs_max=rng.randrange(12), lease_s=43_200):
                if rng.random() < 0.9:
                    await node.complete(job, rng.choice(("succeeded", "succeeded", "fatal_failure")))
            if rng.random() < 0.1:
                retention_s = rng.choice((0, 60, HOUR_S, 48 * HOUR_S))
                await node.put_queue(retention_ms=retention_s * 1_000)
            if rng.random() < 0.1:
                group = rng.randrange(node.settings.cluster.group_count)
                node.node.dispatcher.unlead(group)
                node.node.dispatcher.lead(group)
            await node.advance(s=rng.choice((1, 10, 300, 4_000)))
        while set(await node.depth()) - {"SUCCEEDED", "DEAD", "CANCELLED"}:
            await finish(node)
            await node.advance(s=12 * HOUR_S)
        await node.advance(s=24 * HOUR_S + retention_s)
        for _ in range(20):
            await node.advance(s=600)
        assert set(await node.depth()) <= {"DEAD"}, "dead letters stay for ninety days"
        await node.advance(s=91 * 24 * HOUR_S)
        for _ in range(20):
            await node.advance(s=600)
        assert not check_rows(node.store, node.settings.cluster.group_count)


async def test_a_queue_that_was_deleted_with_its_tenant_is_forgotten(node: DirectNode) -> None:
    dispatcher = node.node.dispatcher
    queue = dispatcher.queues.ensure("gone", "mail")
    await node.advance(s=60)
    assert queue in dispatcher.purger._next_scans
    dispatcher.queues.forget("gone", "mail")
    await node.advance(s=60)
    assert queue not in dispatcher.purger._next_scans
