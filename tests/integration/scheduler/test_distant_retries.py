"""Retries and sleepers beyond the horizon are on disk, and are still counted, listed, changed and started like any others."""

import asyncio
import tracemalloc

import pytest
from msgspec.structs import replace

from tests.harness.checks import check_audit, check_depth
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from tests.sim.simulate_node import run_seed
from tests.support.builders import an_id
from wheelsched.model.rows import JobState
from wheelsched.model.states import Status
from wheelsched.scheduler.firing import timer_loader
from wheelsched.scheduler.reporting import active_job_listing
from wheelsched.scheduler.timers import wheels
from wheelsched.scheduler.timers.distant_retries import DistantRetries

DAY_S = 86_400
SETTINGS = {"cluster": {"group_count": 2}, "scheduler": {"horizon_s": 10}}


@pytest.fixture(autouse=True)
def _spill_every_retry(monkeypatch):
    monkeypatch.setattr(wheels, "SPILL_FROM_COUNT", 0)
    monkeypatch.setattr(timer_loader, "SLICE_RETRIES", 2)
    monkeypatch.setattr(active_job_listing, "_FROM_DISK_AT_ONCE", 2)


async def add_retries(node, delays_s, **options):
    for delay_s in delays_s:
        await node.create(**options)
        await node.settle()
        (claimed,) = await node.claim()
        yield await node.complete(claimed, "retryable_failure", retry_after_s=delay_s)


async def listed(node, status):
    return {job.state.job_id for job in await node.list_jobs("default", statuses=[status], limit=3)}


@pytest.mark.parametrize("restarts", [False, True])
async def test_distant_retries_have_no_timers_and_start_on_time(restarts):
    async with open_test_node(settings=SETTINGS) as node:
        jobs = [job async for job in add_retries(node, [DAY_S] * 12 + [2 * DAY_S] * 3)]
        if restarts:
            await node.crash_and_restart()
        timers = node.node.dispatcher.timers
        assert (len(timers), timers.all_details(0), timers.all_details(1), len(timers.distant)) == (0, [], [], 15)
        assert await node.depth() == {"RETRYING": (0, 15, 0)}
        assert (await listed(node, Status.RETRYING), await listed(node, Status.QUEUED)) == ({job.job_id for job in jobs}, set())
        await check_audit(node)
        await node.cancel(jobs[0])
        await node.run_now(jobs[-1])
        assert [job.state.job_id for job in await node.claim(jobs_max=100, lease_s=600)] == [jobs[-1].job_id]
        await node.cancel(jobs[-1])
        await node.advance(to=jobs[0].next_attempt_at_ms - 1)
        assert await node.claim() == []
        await node.advance(ms=1)
        assert {job.state.job_id for job in await node.claim(jobs_max=100)} == {job.job_id for job in jobs[1:12]}
        assert len(timers.distant) == 2
        await check_depth(node, "default")
        await check_audit(node)


async def test_a_listing_finds_each_retry_once_while_they_move_to_memory():
    async with open_test_node(settings=SETTINGS) as node:
        jobs = [job async for job in add_retries(node, [DAY_S] * 12)]
        batches = node.node.dispatcher.active_jobs.find({0, 1}, node.tenant, "", {Status.RETRYING})
        found = await anext(batches)
        await node.advance(s=DAY_S - 1)
        assert len(node.node.dispatcher.timers.distant) == 0
        found += [place async for batch in batches for place in batch]
        assert sorted(place[-16:] for place in found) == sorted(job.job_id for job in jobs)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_a_node_that_spills_every_retry_agrees_with_the_model(seed):
    run_seed(seed, steps=150)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_sleepers_keep_their_signals_and_deadlines_across_a_failover():
    async def claim_and_wait(node_id):
        ended = {}
        while jobs := (await cluster.call(node_id, "POST", "/v1/queues/q:claim", {"max": 100, "wait_s": 1}))["jobs"]:
            for job in jobs:
                attempt = f"/v1/attempts/{job['lease_token']}"
                response = await cluster.call(node_id, "POST", f"{attempt}:wait", {"name": "paid", "timeout_s": 60})
                ended[job["job_id"]] = response["ended"]
                verb, body = ("complete", {"outcome": "succeeded"}) if response["ended"] else ("release", {"delay_s": 1})
                await cluster.call(node_id, "POST", f"{attempt}:{verb}", body)
        return ended

    async with open_test_cluster(3, scheduler={"horizon_s": 10}) as cluster:
        await cluster.wait_for_format()
        job_ids = [(await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"}))["job_id"] for _ in range(12)]
        assert await claim_and_wait(1) == {job_id: {} for job_id in job_ids}
        lost = max(cluster.nodes, key=lambda node_id: len(cluster.face(node_id).dispatcher.timers.distant))
        await cluster.call(lost, "POST", f"/v1/jobs/{job_ids[0]}:signal", {"name": "paid", "value": 7})
        cluster.isolate(lost)
        await asyncio.sleep(15)
        other = cluster.others(lost)[0]
        await cluster.call(other, "POST", f"/v1/jobs/{job_ids[1]}:signal", {"name": "paid", "value": 7})
        assert await claim_and_wait(other) == {job_id: {"paid": 7} for job_id in job_ids[:2]}
        counts = [len(cluster.face(node_id).dispatcher.timers.distant) for node_id in (lost, *cluster.others(lost))]
        assert (counts[0], sum(counts)) == (0, 10)
        await asyncio.sleep(45)
        assert await claim_and_wait(other) == {job_id: {"paid": None} for job_id in job_ids[2:]}


class Queue:
    number = 0

    def __init__(self):
        self.retrying = [0, 0, 0]


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_timers_that_overflow_the_cache_take_no_objects_and_leave_no_file(tmp_path, monkeypatch):
    monkeypatch.setattr("wheelsched.scheduler.timers.distant_retries._CACHE_KIB", 16)
    distant, queue, count = DistantRetries(tmp_path / "spill.tmp"), Queue(), 5_000
    job = JobState(an_id("a"), Status.RETRYING, 3, "acme", "q", 0, 1, 1, 1, 1)
    tracemalloc.start()
    try:
        for number in range(count):
            distant.add_many(number % 2, [(replace(job, serial=2**64 - 1 - number, next_attempt_at_ms=count - number), queue)])
        assert tracemalloc.get_traced_memory()[0] < 10 * count
    finally:
        tracemalloc.stop()
    assert (queue.retrying[1], list(tmp_path.iterdir())) == (count, [])
    distant.clear_group(0)
    assert [retry.due_ms for retry in distant.take_due(1, 0, count, count)] == list(range(1, count, 2))
    assert (queue.retrying[1], distant.first_ms()) == (0, None)
