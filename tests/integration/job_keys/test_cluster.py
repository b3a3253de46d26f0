"""Job keys on three nodes, and with callbacks, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.calling import Answer, on_virtual_loop, open_calling
from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.http import call, open_api
from wheelsched.api.handlers import create_jobs
from wheelsched.cluster.routing import router
from wheelsched.core.ids import group_of, key_digest, parse_job_id
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome

JOB = {"queue": "q", "job_key": "k"}
GROUP = group_of(key_digest("default", "q", "k"), GROUP_COUNT)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_key_stays_busy_and_in_order_when_its_leader_is_lost():
    async with open_test_cluster() as cluster:
        leader = cluster.leader_of(GROUP)
        one, other = cluster.others(leader)
        await cluster.call(one, "PUT", "/v1/queues/q", {"max_concurrency_per_key": 1})
        await cluster.call(other, "POST", "/v1/jobs:batch", {"jobs": [JOB | {"payload": number} for number in range(30)]})
        started: list[int] = []
        running: set[int] = set()

        async def work(node_id: int) -> None:
            while len(started) < 30:
                for job in (await cluster.call(node_id, "POST", "/v1/queues/q:claim", {"max": 2, "wait_s": 2, "lease_s": 600}))["jobs"]:
                    assert not running
                    started.append(job["payload"])
                    running.add(job["payload"])
                    if job["payload"] == 10:
                        cluster.isolate(leader)
                        await asyncio.sleep(10)
                    running.clear()
                    await cluster.call(node_id, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})

        async with asyncio.timeout(300):
            await asyncio.gather(*(work(node_id) for node_id in (one, other) * 2))
        assert (started, cluster.leader_of(GROUP) != leader) == (list(range(30)), True)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_batch_that_needs_several_messages_to_its_leader_takes_effect_in_order(monkeypatch):
    for module in (create_jobs, router):
        monkeypatch.setattr(module, "FORWARD_BYTES_MAX", 1_000)
    async with open_test_cluster() as cluster:
        follower = cluster.others(cluster.leader_of(GROUP))[0]
        items = [JOB | {"on_conflict": "replace", "payload": "x" * (number % 7 * 100)} for number in range(40)]
        jobs = [result["job"] for result in (await cluster.call(follower, "POST", "/v1/jobs:batch", {"jobs": items}))["results"]]
        assert [job["replaced"] for job in jobs[1:]] == [[job["job_id"]] for job in jobs[:-1]]
        listed = await cluster.call(follower, "GET", "/v1/jobs?queue=q&job_key=k")
        assert [job["job_id"] for job in listed["jobs"]] == [jobs[-1]["job_id"]]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_a_job_that_is_parked_after_its_group_was_lost_is_not_requeued():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/q", {"ordered_keys": True})
        job = await cluster.call(1, "POST", "/v1/jobs", JOB)
        await asyncio.sleep(0.5)
        follower = cluster.nodes[cluster.others(cluster.leader_of(GROUP))[0]]
        dispatcher, state = follower.face_now.dispatcher, follower.state_of(parse_job_id(job["job_id"]))
        queue = dispatcher.queues.get("default", "q")
        cap = dispatcher.caps.ensure(queue, state)
        cap.park(queue, state, b"")
        assert (dispatcher.caps.unpark(cap), queue.ready_count, len(dispatcher.caps)) == ([], 0, 0)


@pytest.mark.slow
def test_the_callbacks_of_a_key_are_made_one_after_another():
    async def story() -> None:
        slow = Answer(after_s=1, endpoint=CircuitBreakerCallOutcome.SUCCESS, outcome=Outcome.SUCCEEDED)
        async with open_calling(lambda _host, _job_id, _at_s: slow) as calling:
            open_api(calling.node)
            await call(calling.node, "PUT", "/v1/queues/q", {"max_concurrency_per_key": 1})
            items = [JOB | {"target": {"type": "http", "url": f"https://{host}.example.com/"}} for host in "aabab" * 4]
            results = (await call(calling.node, "POST", "/v1/jobs:batch", {"jobs": items}))["results"]
            await asyncio.sleep(60)
            assert [f"job_{made.job_id.hex()}" for made in calling.calls] == [result["job"]["job_id"] for result in results]
            assert calling.in_flight_max == 1
            assert calling.node.dispatcher.callbacks.targets.in_flight == 0

    on_virtual_loop(story())


@pytest.mark.virtual_time
@pytest.mark.parametrize("order", ["asc", "desc"])
async def test_a_listing_of_a_key_has_a_job_while_that_job_is_being_replaced(order):
    async with open_test_cluster(1) as cluster:
        await cluster.wait_for_format()

        async def replace() -> None:
            await cluster.call(1, "POST", "/v1/jobs", JOB | {"on_conflict": "replace", "delay_s": 60})

        await replace()
        for turns in range(30):
            replacing = asyncio.create_task(replace())
            for _ in range(turns):
                await asyncio.sleep(0)
            assert len((await cluster.call(1, "GET", f"/v1/jobs?queue=q&job_key=k&order={order}"))["jobs"]) == 1
            await replacing


@pytest.mark.virtual_time
@pytest.mark.slow
@pytest.mark.parametrize("on_conflict", ["allow", "replace"])
async def test_a_search_for_a_key_with_large_jobs_says_that_it_left_some_out(on_conflict):
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        tasks = {name: {"payload": "x" * 60_000} for name in "abcd"}
        for _ in range(36):
            await cluster.call(1, "POST", "/v1/jobs", JOB | {"on_conflict": on_conflict, "delay_s": 600, "tasks": tasks})
        first, *others = [await cluster.call(node, "GET", "/v1/jobs:search?text=k") for node in cluster.nodes]
        assert others == [first, first]
        assert 20 < len(first["jobs"]) < 36 and not first["is_exact"]
