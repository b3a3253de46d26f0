"""One tenant's expiries, bursts, settings, broadcasts and large bodies do not hold up another tenant."""

import asyncio

import pytest

from tests.harness.calling import OK, open_calling
from tests.harness.cluster import open_test_cluster
from tests.harness.http import call
from tests.harness.node import open_test_node
from tests.harness.socket_cluster import cluster_of, in_memory
from wheelsched.api.context.fair_queue import FairRequestQueue
from wheelsched.client import NewJob
from wheelsched.core.ids import format_job_id
from wheelsched.model.commands import ExpireAttempt, Fire
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.scheduler.parking.job_key_concurrency import JobKeyConcurrencyLimit

pytestmark = pytest.mark.slow

virtual = pytest.mark.virtual_time


def claim(node, tenant, queue="q", *, lease_ms=60_000, wait_ms=30_000):
    return node.claim(tenant, [queue], jobs_max=100, lease_ms=lease_ms, wait_ms=wait_ms, worker="w")


@virtual
@pytest.mark.parametrize("cause", ["start deadlines", "leases"])
async def test_mass_expiries_enter_the_log_in_small_batches_that_tenants_share(monkeypatch, cause):
    async with open_calling(lambda *_: OK) as calling:
        node, expired, backlogs = calling.node, [], []
        options = {"start_deadline_ms": 5_000} if cause == "start deadlines" else {}
        for tenant, count in ("big", 1_500), ("small", 1):
            (last, *_) = await calling.create(tenant=tenant, count=count, task=True, **options)
            while cause == "leases" and await claim(node, tenant, lease_ms=5_000, wait_ms=0):
                pass
            await asyncio.sleep(0.005)
        sync, propose_many = node.store.sync, node.replicas.propose_many

        async def slow_sync():
            await asyncio.sleep(0.02)
            await sync()

        def record(commands, **options):
            expired.extend(command.job_id for _, command in commands if type(command) is ExpireAttempt)
            backlogs.append(node.replicas.inbox_count)
            return propose_many(commands, **options)

        monkeypatch.setattr(node.store, "sync", slow_sync)
        monkeypatch.setattr(node.replicas, "propose_many", record)
        await asyncio.sleep(7)
        assert len(expired) == len(set(expired)) == 1_501
        assert max(backlogs) <= 110
        assert expired.index(last) < 750


@virtual
async def test_a_few_jobs_in_many_queues_of_one_tenant_pause_nobody():
    async with open_calling(lambda *_: OK) as calling:
        for number in range(40):
            await calling.create(tenant="a", queue=f"q{number}", task=True, delay_s=1)
        await calling.create(tenant="b", task=True, delay_s=1.01, window_s=0.001)
        await asyncio.gather(*(claim(calling.node, "a", f"q{number}") for number in range(40)))
        assert await claim(calling.node, "b", wait_ms=50)


@virtual
@pytest.mark.parametrize("is_task", [True, False])
async def test_a_pause_makes_no_flexible_job_miss_its_start_deadline(is_task):
    async with open_calling(lambda *_: OK) as calling:
        node, started = calling.node, []
        wanted = await calling.create(tenant="b", count=50, task=is_task, delay_s=0.5, window_s=2, start_deadline_ms=500)
        await calling.create("c.example", tenant="c", count=5, delay_s=0.5, window_s=1)
        for _ in range(70):
            node.dispatcher.budget.pause()
            started += [job.state.job_id for job in await claim(node, "b", wait_ms=0)]
            await asyncio.sleep(0.05)
        assert sorted(started + [call.job_id for call in calling.calls]) == sorted(wanted)


async def park_keys(node, count):
    """Leave `count` keys of queue q with a job that waits for an hourly rate."""
    await node.client.queues.set("q", rate_per_key_per_s=1 / 3_600, lease_s=3_600)
    await node.client.jobs.create_many([NewJob("q", job_key=f"k{number % count}") for number in range(2 * count)])
    assert await claim_all(node) == count


async def claim_all(node):
    count = 0
    while jobs := await node.client.claim("q", jobs_max=100):
        count += len(jobs)
    return count


async def test_a_new_limit_per_key_visits_only_its_own_queue_and_frees_all_its_keys(monkeypatch):
    async with open_test_node() as node:
        await park_keys(node, 300)
        visited, unpark = [], JobKeyConcurrencyLimit.unpark
        monkeypatch.setattr(JobKeyConcurrencyLimit, "unpark", lambda cap: visited.append(cap) or unpark(cap))
        await node.client.queues.set("other", max_concurrency_per_key=1)
        await node.advance(s=1)
        assert not visited
        await node.client.queues.set("q", rate_per_key_per_s=10)
        await node.advance(s=1)
        assert await claim_all(node) == 300


async def test_under_a_new_leader_a_free_key_does_not_queue_behind_keys_that_wait_for_their_rate():
    async with open_test_node() as node:
        await park_keys(node, 20)
        await node.client.jobs.create("q", job_key="free")
        dispatcher = node.node.dispatcher
        for group in list(dispatcher.led):
            dispatcher.unlead(group)
            dispatcher.lead(group)
        await node.advance(s=1)
        assert node.node.dispatcher.queues.get("default", "q").ready_count == 1
        assert await claim_all(node) == 1
        await node.advance(s=3_600)
        assert await claim_all(node) >= 20


@virtual
@pytest.mark.parametrize(("count", "size"), [(1, 100_000), (50, 2_000)])
async def test_a_broadcast_crosses_to_each_node_once(monkeypatch, count, size):
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        sent_bytes = []
        for node_id in cluster.nodes:
            leaders = cluster.face(node_id).leaders

            async def counted(*arguments, request=leaders._request):
                response = await request(*arguments)
                sent_bytes.append(len(response))
                return response

            monkeypatch.setattr(leaders, "_request", counted)
        polls = [cluster.call(1 + number % 3, "GET", f"/v1/broadcasts?channel=all&channel=c{number}&wait_s=9") for number in range(60)]
        pages = asyncio.gather(*polls)
        await asyncio.sleep(1)
        shared = [{"channel": "all", "payload": str(number).ljust(size)} for number in range(count)]
        own = [{"channel": f"c{number}", "payload": number} for number in range(60)]
        await cluster.call(1, "POST", "/v1/broadcasts", {"messages": shared + own})
        assert [(page["messages"], page["missed"]) for page in await pages] == [([*shared, message], False) for message in own]
        assert 2 * count * size < sum(sent_bytes) < 3 * count * size


async def test_a_large_body_takes_as_much_of_its_tenants_share_as_many_small_jobs(monkeypatch):
    sizes, try_take = [], FairRequestQueue.try_take
    async with open_test_node() as node:
        monkeypatch.setattr(FairRequestQueue, "try_take", lambda queue, tenant, size: sizes.append(size) or try_take(queue, tenant, size))
        await node.client.jobs.create_many([NewJob("q", "x" * 60_000)] * 10)
        assert sum(sizes) > 250


@virtual
@pytest.mark.parametrize(
    "job",
    [{"wait_for_children": True, "close_within_s": 5}, {"tasks": {"a": {}}, "delay_s": 4, "timing": {"class": "flexible", "window_s": 1}}],
    ids=["unclosed parents", "flexible flows"],
)
async def test_timers_that_start_no_precise_job_keep_one_small_batch_in_the_log(monkeypatch, job):
    in_memory(monkeypatch)
    async with cluster_of("n1") as cluster:
        await asyncio.sleep(2)
        node, fired, batches, backlogs = cluster.nodes["n1"], [], [], []
        created = await call(node, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", **job}] * 500})
        sync, propose_many = node.store.sync, node.replicas.propose_many

        async def slow_sync():
            await asyncio.sleep(0.2)
            await sync()

        def record(commands, **options):
            named = [format_job_id(job_id) for _, command in commands if type(command) is Fire for job_id, _ in command.held]
            fired.extend(named)
            batches.append((len(named) * (1 + len(job.get("tasks", ()))), proposal := propose_many(commands, **options)))
            backlogs.append(sum(job_count for job_count, batch in batches if not batch.future.done()))
            return proposal

        monkeypatch.setattr(node.store, "sync", slow_sync)
        monkeypatch.setattr(node.replicas, "propose_many", record)
        await asyncio.sleep(12)
        assert len(fired) == len(set(fired)) == len(created["results"])
        assert max(backlogs) <= 100
        assert (await call(node, "GET", f"/v1/jobs/{fired[-1]}"))["status"] == ("RUNNING" if "tasks" in job else "DEAD")
