"""A node serves before it has loaded a large backlog, and a restart or a failover during a drain neither skips nor repeats a job."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import check_audit, check_depth
from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.node import make_settings, open_test_node
from wheelsched import testing
from wheelsched.client import Completion
from wheelsched.core.errors import Unavailable
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.scheduler.firing import timer_loader

pytestmark = pytest.mark.slow

SLICE_ROWS, START_SLICES, GROUPS = 8, 10, 4
LOADED_AT_START_MAX = (START_SLICES + GROUPS) * SLICE_ROWS
PRIORITIES = ("critical", "default", "bulk")


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(timer_loader, "SLICE_ROWS", SLICE_ROWS)
    monkeypatch.setattr(timer_loader, "START_SLICES", START_SLICES)
    monkeypatch.setattr("wheelsched.scheduler.upkeep.ready_queue_refill.REFILL_ROWS", 16)


def open_node(ready_queue_max=None):
    return open_test_node(settings=make_settings({"cluster": {"group_count": GROUPS}}, ready_queue_max=ready_queue_max))


def batch_of(numbers, queue="q", **fields):
    """Return the body of a batch whose payloads are these numbers. A field may be a function of the number."""
    jobs = [
        {name: value(number) if callable(value) else value for name, value in fields.items()} | {"payload": number} for number in numbers
    ]
    return {"jobs": [job | {"queue": queue} for job in jobs]}


async def fill(node, count, *, batch=100, **fields):
    for first in range(0, count, batch):
        await Callers(node).ok("POST", "/v1/jobs:batch", batch_of(range(first, first + batch), **fields), token=None)
        await node.advance(ms=1)


async def restart_with_loader_stopped(node, *, down_s=0):
    """Crash and start the node. Return the lock that keeps its loader from reading on, for the caller to release."""
    await node.crash()
    node.clock.advance(ms=down_s * 1000)
    await node.open(settle=False, load=False)
    lock = node.node.dispatcher.loader._lock
    await lock.acquire()
    return lock


async def work_off(node, *, jobs_max=20):
    """Claim and complete the jobs that can be claimed now, and return their numbers."""
    numbers = []
    while jobs := await node.claim("q", jobs_max=jobs_max):
        numbers += [int(job.payload) for job in jobs]
        await node.together(*map(node.complete, jobs))
        await node.node.dispatcher._refiller.run_once()
    return numbers


@pytest.mark.parametrize("count", [300, 900])
@pytest.mark.parametrize("came_due", ["before the stop", "while the node was down"])
async def test_a_start_reads_a_bounded_part_of_the_backlog(count, came_due):
    async with open_node() as node:
        delay_s = 0 if came_due == "before the stop" else 60
        await fill(node, count, delay_s=delay_s)
        lock = await restart_with_loader_stopped(node, down_s=2 * delay_s)
        statistics = node.node.dispatcher.statistics()
        assert START_SLICES * SLICE_ROWS <= statistics.ready + statistics.timers <= LOADED_AT_START_MAX
        lock.release()
        await node.settle()
        await check_depth(node, "q")
        assert await work_off(node) == list(range(count))


async def test_new_jobs_and_running_jobs_are_served_during_the_load():
    async with open_node() as node:
        await fill(node, 400)
        await node.create("other")
        (running,) = await node.claim("other")
        lock = await restart_with_loader_stopped(node)
        dispatcher = node.node.dispatcher
        assert not dispatcher.is_loaded
        assert dispatcher.find_lease(running.state.job_id) is not None
        await node.complete(running)
        assert [int(job.payload) for job in await node.claim("q", jobs_max=20)] == list(range(20))
        node.clock.advance(ms=1)
        created = await node.create("other")
        assert [job.state.job_id for job in await node.claim("other")] == [created.job_id]
        lock.release()
        await node.settle()
        assert await work_off(node) == list(range(20, 400))
        await check_audit(node)


async def test_the_oldest_jobs_get_half_of_the_load_even_if_they_lie_in_one_group():
    async with open_node() as node:
        await fill(node, 400, job_key="oldest")
        await fill(node, 800, queue="newer", idempotency_key=lambda number: f"order-{number}")
        lock = await restart_with_loader_stopped(node)
        dispatcher = node.node.dispatcher
        oldest = dispatcher.queues.get("default", "q")
        before = oldest.ready_count
        assert before >= (START_SLICES - GROUPS + 1) * SLICE_ROWS
        for _ in range(40):
            dispatcher.loader._read_next()
        assert oldest.ready_count - before >= 20 * SLICE_ROWS
        lock.release()


async def test_priorities_keep_their_weights_during_the_load(monkeypatch):
    monkeypatch.setattr(timer_loader, "START_SLICES", 40)
    async with open_node() as node:
        await fill(node, 900, priority=lambda number: PRIORITIES[number % 3])
        lock = await restart_with_loader_stopped(node)
        numbers = [int(job.payload) for job in await node.claim("q", jobs_max=100)]
        assert not node.node.dispatcher.is_loaded
        assert numbers == [*range(0, 70 * 3, 3), *range(1, 25 * 3, 3), *range(2, 5 * 3, 3)]
        lock.release()


@pytest.mark.parametrize("key_count", [3, 150], ids=["large keys", "small keys"])
@pytest.mark.parametrize(
    "settings", [{"ordered_keys": True}, {"max_concurrency_per_key": 1}, {"ordered_keys": True, "fair_keys": True}], ids=" ".join
)
async def test_keys_keep_their_order_during_the_load(settings, key_count):
    async with open_node(ready_queue_max=24) as node:
        await Callers(node).ok("PUT", "/v1/queues/q", settings, token=None)
        await fill(node, 300, job_key=lambda number: f"account-{number % key_count}")
        lock = await restart_with_loader_stopped(node)
        loader = node.node.dispatcher.loader
        # These are ready at once, while earlier jobs of their keys are not loaded yet.
        node.clock.advance(ms=1)
        newer = batch_of(range(300, 330), job_key=lambda number: f"account-{number % key_count}")
        await Callers(node).ok("POST", "/v1/jobs:batch", newer, token=None)
        numbers = []
        while loader.is_behind:
            numbers += await work_off(node)
            loader._read_next()
        assert numbers
        lock.release()
        await node.settle()
        numbers += await work_off(node)
        assert sorted(numbers, key=lambda number: number % key_count) == sorted(range(330), key=lambda number: number % key_count)
        await check_audit(node)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("node_count", "fault"), [(1, "crash"), (1, "stop"), (3, "crash"), (3, "stop"), (3, "freeze")])
async def test_a_fault_in_the_middle_of_a_drain_neither_skips_nor_repeats_a_job(node_count, fault, monkeypatch):
    monkeypatch.setattr("tests.harness.cluster.make_settings", lambda given: make_settings(given, ready_queue_max=24))
    count, key_count = 480, 40
    async with open_test_cluster(node_count) as cluster:
        await cluster.wait_for_format()
        victim = cluster.leader_of(0)
        entry = next(iter(cluster.others(victim)), victim)
        await cluster.call(entry, "PUT", "/v1/queues/q", {"ordered_keys": True})
        for first in range(0, count, 80):
            await cluster.call(entry, "POST", "/v1/jobs:batch", batch_of(range(first, first + 60)))
            keyed = batch_of(range(first + 60, first + 80), job_key=lambda number: f"account-{number % key_count}")
            await cluster.call(entry, "POST", "/v1/jobs:batch", keyed)
        assert cluster.face(victim).dispatcher.queues.get("default", "q").is_spilled
        claimed = []

        async def claim():
            jobs = (await cluster.call(entry, "POST", "/v1/queues/q:claim", {"max": 15, "wait_s": 1, "lease_s": 600}))["jobs"]
            claimed.extend(jobs)
            return jobs

        async def complete(jobs):
            completions = [{"token": job["lease_token"], "outcome": "succeeded"} for job in jobs]
            results = (await cluster.call(entry, "POST", "/v1/attempts:complete", {"completions": completions}))["results"]
            assert {result["status"] for result in results} == {200}

        async def work_until(claimed_count):
            async with asyncio.timeout(120):
                while len(claimed) < claimed_count:
                    if jobs := await claim():
                        await complete(jobs)

        await work_until(60)
        held = await claim()
        machine = cluster.nodes[victim]
        if fault == "freeze":
            cluster.loop.pause(victim)
        else:
            await getattr(machine, fault)()
        if node_count == 1:
            await machine.start()
            assert cluster.face(victim).readiness().ready
        else:
            while any(cluster.leader_of(group) in (None, victim) for group in range(GROUP_COUNT)):  # noqa: ASYNC110  # virtual time
                await asyncio.sleep(0.001)
        await complete(held)
        await work_until(count // 2)
        if fault == "freeze":
            cluster.loop.resume(victim)
        elif node_count > 1:
            await machine.start()
        await work_until(count)
        assert await claim() == []
        assert Counter(job["payload"] for job in claimed) == Counter(range(count))
        for key in {job.get("job_key") for job in claimed} - {None}:
            numbers = [job["payload"] for job in claimed if job.get("job_key") == key]
            assert numbers == sorted(numbers)
        depth = (await cluster.call(entry, "GET", "/v1/queues/q"))["depth"]
        assert {status: total for status, counts in depth.items() if (total := sum(counts.values()))} == {"SUCCEEDED": count}


@pytest.mark.virtual_time
@pytest.mark.parametrize("delay_s", [0, 60], ids=["due before the stop", "due while the node was down"])
async def test_a_queue_that_is_not_loaded_is_never_reported_as_empty(delay_s):
    async with open_node() as node:
        await fill(node, 400, delay_s=delay_s)
        await fill(node, 1, batch=1, queue="late", delay_s=delay_s)
        lock = await restart_with_loader_stopped(node, down_s=2 * delay_s)
        api = partial(Callers(node).call, token=None)
        for response in (await api("POST", "/v1/queues/late:claim", {}), await api("GET", "/v1/demand?queue=late")):
            assert (response.status, response.json["code"]) == (503, "unavailable")
        polled = await api("POST", "/v1/queues/late:claim", {"wait_s": 1}, Wheelsched_Worker_Slots="4")
        assert (polled.status, polled.json) == (200, {"jobs": [], "is_loading": True})
        for path in ("/v1/queues/late", "/v1/overview", "/v1/overview?all_tenants=true"):
            assert (await api("GET", path)).json["is_loading"] is True
        assert (await api("POST", "/v1/queues/done:claim", {})).json == {"jobs": []}, "a queue without waiting jobs is known to be empty"

        claiming = asyncio.ensure_future(api("POST", "/v1/queues/late:claim", {}))
        await asyncio.sleep(0.3)
        lock.release()
        assert len((await claiming).json["jobs"]) == 1
        await node.settle()
        assert (await api("GET", "/v1/demand?queue=q")).json["due"] == 400
        assert "is_loading" not in (await api("GET", "/v1/queues/q")).json


@pytest.mark.virtual_time
async def test_no_node_reports_an_empty_queue_while_a_new_leader_loads_it():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "mail"})
        (running,) = (await cluster.call(1, "POST", "/v1/queues/mail:claim", {"lease_s": 3_600}))["jobs"]
        job_id = (await cluster.call(1, "POST", "/v1/jobs", {"queue": "late"}))["job_id"]
        leader = cluster.leader_of(group_of(parse_job_id(job_id), GROUP_COUNT))
        others = cluster.others(leader)
        locks = [cluster.face(node).dispatcher.loader._lock for node in others]
        for lock in locks:
            await lock.acquire()
        await cluster.nodes[leader].crash()
        await asyncio.sleep(4)
        for node in others:
            for request in (("POST", "/v1/queues/late:claim", {}), ("GET", "/v1/demand?queue=late")):
                with pytest.raises(Unavailable, match="still loading"):
                    await cluster.call(node, *request)
            assert (await cluster.call(node, "GET", "/v1/queues/late"))["is_loading"]
        completions = [{"token": running["lease_token"], "outcome": "succeeded"}]
        response = await cluster.call(others[0], "POST", "/v1/queues/late:claim", {"completions": completions})
        assert (response["is_loading"], response["results"][0]["status"]) == (True, 200)
        for lock in locks:
            lock.release()
        assert [job["job_id"] for job in (await cluster.call(others[1], "POST", "/v1/queues/late:claim", {}))["jobs"]] == [job_id]


@pytest.mark.virtual_time
async def test_the_client_does_not_report_an_empty_queue_after_completions(monkeypatch):
    async with testing.open_test_node() as node:
        await node.client.jobs.create("mail")
        (job,) = await node.client.claim("mail")
        monkeypatch.setattr(node.node.dispatcher, "is_catching_up", lambda: True)
        await node.client.jobs.create("mail", delay_s=60)
        assert await node.client.claim("mail", slots=1) == ()
        assert (await node.client.queues.get("mail")).is_loading and (await node.client.overview()).is_loading
        with pytest.raises(Unavailable, match="still loading"):
            await node.client.complete_and_claim([Completion(job.lease_token, "succeeded")], "mail")
