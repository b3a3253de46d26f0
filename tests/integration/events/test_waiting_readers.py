"""Requests that wait for events: what they cost, what wakes them, and how many may wait."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.work import counting_lines
from wheelsched.core.errors import Unavailable
from wheelsched.services.events.watcher import ACTIVE_TENANTS

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


@asynccontextmanager
async def readers(cluster, *queries):
    """Start a waiting request at node 1 for each query, and yield their tasks."""
    tasks = [asyncio.create_task(cluster.call(1, "GET", f"/v1/events?from=now&wait_s=60&{query}")) for query in queries]
    await asyncio.sleep(1)
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


def count_reads(node, monkeypatch):
    reads, read = [], node.feed.read
    monkeypatch.setattr(node.feed, "read", lambda *arguments: reads.append(arguments) or read(*arguments))
    return reads


@pytest.mark.parametrize("size", [1, 3])
async def test_a_hundred_idle_readers_cost_no_more_than_one(size):
    lines = {}
    async with open_test_cluster(size) as cluster:
        for count in (1, 100):
            async with readers(cluster, *(f"queue=quiet-{number}" for number in range(count))):
                with counting_lines() as work:
                    await asyncio.sleep(2)
            lines[count] = work.lines
    assert lines[100] < 1.2 * lines[1]


async def test_other_events_are_read_once_for_all_readers_and_move_their_cursors(monkeypatch):
    async with open_test_cluster() as cluster, readers(cluster, *["queue=quiet"] * 20, "type=dead&queue=mail", "queue=mail") as tasks:
        reads = count_reads(cluster.face(1), monkeypatch)
        await cluster.call(2, "POST", "/v1/jobs", {"queue": "mail"})
        await asyncio.sleep(1)
        assert [task.done() for task in tasks] == [False] * 21 + [True]
        assert len(tasks[-1].result()["events"]) == 1 and len(reads) <= 3
        await cluster.call(2, "POST", "/v1/jobs", {"queue": "quiet"})
        for page in await asyncio.wait_for(asyncio.gather(*tasks[:20]), 1):
            assert [event["data"]["queue"] for event in page["events"]] == ["quiet"]
        page = await tasks[20]
        assert page["events"] == (await cluster.call(3, "GET", f"/v1/events?cursor={page['next_cursor']}"))["events"] == []


async def test_another_tenants_events_cause_no_read(monkeypatch):
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/tenants/acme", {})
        async with readers(cluster, ""):
            reads = count_reads(cluster.face(1), monkeypatch)
            await cluster.call(2, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"}] * 20}, wheelsched_tenant="acme")
            await asyncio.sleep(1)
            assert reads == []


async def test_readers_are_woken_if_the_leaders_run_an_earlier_release():
    async with open_test_cluster() as cluster:
        for node in cluster.nodes:
            del cluster.face(node).leaders._handlers[ACTIVE_TENANTS.name]
        cluster.face(1).leaders.serve(ACTIVE_TENANTS, lambda _counts: {})
        async with readers(cluster, "") as (task,):
            await cluster.call(2, "POST", "/v1/jobs", {"queue": "mail"})
            assert len((await asyncio.wait_for(task, 1))["events"]) == 1


async def test_a_reader_is_woken_after_a_failover():
    async with open_test_cluster() as cluster, readers(cluster, "") as (task,):
        await cluster.nodes[2].crash()
        await asyncio.sleep(3)
        assert not task.done()
        await cluster.call(3, "POST", "/v1/jobs", {"queue": "mail"})
        assert len((await asyncio.wait_for(task, 1))["events"]) == 1


async def test_a_tenant_may_take_half_of_the_places(monkeypatch):
    monkeypatch.setattr("wheelsched.core.limits.FEED_WAITS_MAX", 4)
    async with open_test_cluster(1) as cluster:
        async with readers(cluster, "", ""):
            with pytest.raises(Unavailable, match="2 requests of this tenant already wait for events"):
                await cluster.call(1, "GET", "/v1/events?wait_s=1")
            assert (await cluster.call(1, "GET", "/v1/events"))["events"] == []
        assert (await cluster.call(1, "GET", "/v1/events?wait_s=1"))["events"] == []
