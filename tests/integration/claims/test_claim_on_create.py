"""A job that is due at once goes to a waiting worker in the log entry that creates it, unless that would bypass a limit or another job."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import astuple, replace

from tests.harness.checks import check_audit, check_depth
from tests.harness.cluster import open_test_cluster
from tests.harness.node import DirectNode, open_test_node
from wheelsched.core.ids import format_job_id, job_id_for_key, key_digest
from wheelsched.model.commands import CreateWithKey
from wheelsched.model.rows import ClaimedJob

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def node() -> AsyncIterator[DirectNode]:
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        yield node
        await check_depth(node, "default")
        await check_audit(node)
        assert [queue.reserved for queue in node.node.dispatcher.queues] == [0] * len(node.node.dispatcher.queues)


async def poll(node: DirectNode, queue: str = "default", **options: Any) -> asyncio.Task[list[ClaimedJob]]:
    """Start a long poll, and let virtual time pass until it waits and the log is idle."""
    task = asyncio.ensure_future(node.claim(queue, wait_s=60, **options))
    await asyncio.sleep(0.1)
    return task


async def test_jobs_for_waiting_workers_take_one_entry_and_leave_no_stale_record(node: DirectNode) -> None:
    first, second, third = await poll(node, jobs_max=2, lease_s=7), await poll(node, jobs_max=2), await poll(node)
    before = node.node.replicas.entry_count
    await node.create_many([{"payload": 1, "priority": "bulk"}, {"payload": 2, "priority": "critical"}, {"payload": 3}])
    assert [(job.payload, job.state.lease_ms) for job in await first] == [(b"2", 7_000), (b"1", 7_000)]
    assert [(job.payload, job.state.lease_ms, job.state.attempt) for job in await second] == [(b"3", 45_000, 1)]
    await asyncio.sleep(1)
    assert node.node.replicas.entry_count == before + 1
    assert not third.done()
    third.cancel()


async def test_a_worker_that_cannot_take_all_new_jobs_gets_the_most_urgent(node: DirectNode) -> None:
    waiting = await poll(node, jobs_max=1)
    await node.create_many([{"payload": 1, "priority": "bulk"}, {"payload": 2, "priority": "critical"}])
    assert [job.payload for job in await waiting] == [b"2"]


async def test_new_jobs_in_several_groups_reach_a_worker_together() -> None:
    async with open_test_node() as node:
        waiting = await poll(node, jobs_max=10)
        await node.create_many([{"key": f"k{number}"} for number in range(10)])
        assert len(await waiting) == 10


@pytest.mark.parametrize("limit", [{"max_concurrency": 1}, {"rate_per_s": 1}], ids=str)
async def test_a_limit_still_holds(node: DirectNode, limit: dict[str, int]) -> None:
    await node.put_queue(**limit)
    waiting = await poll(node, jobs_max=2)
    await node.create_many([{}, {}])
    assert len(await waiting) == 1


@pytest.mark.parametrize("is_same_entry", [False, True], ids=["earlier", "same entry"])
async def test_a_reused_key_does_not_take_the_job_of_a_paused_queue(node: DirectNode, is_same_entry: bool) -> None:
    await node.pause("paused")
    original = node.command("paused", key="k")
    if not is_same_entry:
        await node.propose(original)
    waiting = await poll(node)
    replies = await node.node.propose_many([original] * is_same_entry + [node.command(key="k")])
    assert replies[-1].refusal == "idempotency-key-reused"
    await asyncio.sleep(1)
    assert (waiting.done(), await node.status(original.job_id)) == (False, "QUEUED")
    job = await node.create()
    assert [each.state.job_id for each in await waiting] == [job.job_id]


async def test_a_repeated_create_does_not_start_its_job_again(node: DirectNode) -> None:
    await node.create(key="k")
    (running,) = await node.claim()
    waiting = await poll(node)
    assert (await node.propose(node.command(key="k"))).replayed
    await asyncio.sleep(1)
    assert not waiting.done()
    await node.complete(running)
    waiting.cancel()


@pytest.mark.parametrize("turns", range(8))
async def test_the_job_of_a_worker_that_hangs_up_goes_back_without_an_attempt(node: DirectNode, turns: int) -> None:
    waiting = await poll(node)
    creating = asyncio.ensure_future(node.node.propose(node.command()))
    for _ in range(turns):
        await asyncio.sleep(0)
    waiting.cancel()
    await creating
    (outcome,) = await asyncio.gather(waiting, return_exceptions=True)
    (job,) = outcome if isinstance(outcome, list) else await node.claim(wait_s=5)
    assert job.state.attempt == 1


def keyed(node: DirectNode) -> CreateWithKey:
    plain = node.command()
    job_id = job_id_for_key(key_digest(plain.tenant, plain.queue, "k"), "", plain.job_id)
    return replace(CreateWithKey(*astuple(plain)), job_id=job_id, job_key="k")


async def test_a_job_with_a_job_key_is_claimed_in_its_own_entry() -> None:
    async with open_test_node() as node:
        waiting = await poll(node)
        before = node.node.replicas.entry_count
        await node.propose(keyed(node))
        assert ([job.state.job_key for job in await waiting], node.node.replicas.entry_count) == (["k"], before + 1)
        await check_audit(node)


@pytest.mark.parametrize("limit", [{"max_concurrency_per_key": 1}, {"rate_per_key_per_s": 1}], ids=str)
async def test_a_limit_for_each_key_still_holds(node: DirectNode, limit: dict[str, int]) -> None:
    await node.put_queue(**limit)
    waiting = await poll(node, jobs_max=2)
    await node.node.propose_many([keyed(node), keyed(node)])
    assert len(await waiting) == 1


@pytest.mark.slow
async def test_a_worker_on_another_node_is_not_starved() -> None:
    async with open_test_cluster(cluster={"group_count": 4}) as cluster:
        await cluster.wait_for_format()
        here = cluster.leader_of(0)
        assert here is not None
        claim = {"wait_s": 60}
        remote = asyncio.ensure_future(cluster.call(cluster.others(here)[0], "POST", "/v1/queues/q:claim", claim))
        local = [asyncio.ensure_future(cluster.call(here, "POST", "/v1/queues/q:claim", claim)) for _ in range(30)]
        for number in range(20):
            await asyncio.sleep(0.1)
            await cluster.call(here, "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=f"wheelsched-retry:{'0' * 16} {number}")
        assert remote.done() and len(remote.result()["jobs"]) == 1
        for task in local:
            task.cancel()


async def test_a_worker_waits_on_if_the_leader_is_cut_off_during_the_entry() -> None:
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format()
        here = cluster.leader_of(0)
        assert here is not None
        waiting = asyncio.ensure_future(cluster.face(here).claim("default", ["q"], jobs_max=1, lease_ms=None, wait_ms=60_000, worker="w"))
        await asyncio.sleep(0.1)
        cluster.isolate(here)
        key = f"wheelsched-retry:{'0' * 16} a"
        creating = asyncio.ensure_future(cluster.call(here, "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=key))
        await asyncio.gather(creating, return_exceptions=True)
        cluster.heal()
        await cluster.wait_led()
        job = await cluster.call(here, "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=key)
        assert [(format_job_id(each.state.job_id), each.state.attempt) for each in await waiting] == [(job["job_id"], 1)]
