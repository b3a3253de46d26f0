"""A cluster repairs its shares of limits when a job waits for one, explains that wait, and sends nothing about them while it is idle."""

import asyncio

import pytest

from tests.harness.cluster_process import key_in_group
from tests.harness.virtual_zones import open_zones
from wheelsched.core.errors import OutcomeUnknown
from wheelsched.model.keys import META_GROUP
from wheelsched.scheduler.shares.limit_ledgers import ASK_AGAIN_MS

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

GROUP_COUNT = 3
LIMITS = {
    "queue-cap": ("/v1/queues/q", {"max_concurrency": 1}, "the queue's concurrency limit (max_concurrency)"),
    "queue-rate": ("/v1/queues/q", {"rate_per_s": 5, "rate_burst": 1}, "the queue's rate limit (rate_per_s)"),
    "quota": ("/v1/tenants/default", {"max_concurrency": 1}, "the tenant's concurrency limit (max_concurrency)"),
}


def leader_of(cluster, group):
    return next(name for name, node in cluster.nodes.items() if node.replicas.leads(group))


def replace_coordinator(cluster):
    """Discard what the coordinator knows, as a lapse of its leader lease does."""
    cluster.nodes[leader_of(cluster, META_GROUP)].allowances._coordinator = None


async def create(cluster, group):
    job = await cluster.call("n01", "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=key_in_group("job", group, GROUP_COUNT))
    return job["job_id"]


async def claim(cluster, wait_s):
    return (await cluster.call("n01", "POST", "/v1/queues/q:claim", {"wait_s": wait_s}))["jobs"]


async def why(cluster, job_id):
    return (await cluster.call("n01", "GET", f"/v1/jobs/{job_id}/waiting"))["reasons"]


@pytest.mark.parametrize("code", LIMITS)
async def test_a_job_says_that_it_waits_for_a_share_and_starts_once_the_missing_node_reports(code, monkeypatch):
    path, settings, limit = LIMITS[code]
    async with open_zones(3, GROUP_COUNT) as cluster:
        for group, name in enumerate(cluster.names):  # A node that leads no group cannot be using the limit.
            if leader_of(cluster, group) != name:
                await cluster.call(name, "POST", f"/v1/cluster/groups/{group}:transfer", {"to": name})
        await asyncio.sleep(2)
        await cluster.call("n01", "PUT", path, settings)
        job_id, waiting = await create(cluster, 0), leader_of(cluster, 0)
        await asyncio.sleep(1.5)
        assert [reason["code"] for reason in await why(cluster, job_id)] == ["no-worker"]

        silent = min(cluster.nodes.keys() - {waiting, leader_of(cluster, META_GROUP)})
        monkeypatch.setattr(cluster.nodes[silent].allowances, "_report_in", lambda *_: None)
        replace_coordinator(cluster)
        polling = asyncio.create_task(claim(cluster, 30))
        await asyncio.sleep(1)
        before = cluster.traffic()
        await asyncio.sleep(5)
        assert not polling.done(), "the silent node might be using the whole limit"
        assert await why(cluster, job_id) == [{"code": code, "detail": f"node {waiting} is waiting for its share of {limit}"}]
        assert 0 < cluster.traffic().since(before).by_kind["ask_report"] / 2 <= 5_000 / ASK_AGAIN_MS + 1

        monkeypatch.undo()
        assert [job["job_id"] for job in await asyncio.wait_for(polling, 1.5)] == [job_id]


async def test_a_new_coordinator_counts_the_job_that_runs_on_an_idle_node():
    async with open_zones(3, GROUP_COUNT) as cluster:
        await cluster.call("n01", "PUT", "/v1/queues/q", {"max_concurrency": 1})
        await create(cluster, 0)
        (first,) = await claim(cluster, 1)
        await asyncio.sleep(2)
        replace_coordinator(cluster)
        second = await create(cluster, 1)
        assert await claim(cluster, 5) == []
        assert "share" not in str(await why(cluster, second))
        await cluster.call("n01", "POST", f"/v1/attempts/{first['lease_token']}:complete", {"outcome": "succeeded"})
        assert [job["job_id"] for job in await claim(cluster, 1)] == [second]


@pytest.mark.parametrize("mishap", ["lost response", "long pause"])
async def test_a_daily_job_starts_although_its_token_was_lost_and_no_second_job_follows(mishap, monkeypatch):
    async with open_zones(3, GROUP_COUNT) as cluster:
        await cluster.call("n01", "PUT", "/v1/queues/q", {"rate_per_s": 1 / 86_400})
        group = next(group for group in range(GROUP_COUNT) if leader_of(cluster, group) not in ("n01", leader_of(cluster, META_GROUP)))
        job_id, name = await create(cluster, group), leader_of(cluster, group)
        shares = cluster.nodes[name].allowances
        send_report = shares._send_report

        async def lose_the_grant(*arguments):
            response = await send_report(*arguments)
            if any(grant.tokens for grant in response.given):
                monkeypatch.undo()
                if mishap == "lost response":
                    raise OutcomeUnknown("no response")
                cluster.loop.pause(cluster.number[name])
            return response

        monkeypatch.setattr(shares, "_send_report", lose_the_grant)
        assert [job["job_id"] for job in await claim(cluster, 5)] == [job_id]
        assert shares._send_report == send_report, "the mishap has happened"
        cluster.loop.resume(cluster.number[name])
        await create(cluster, (group + 1) % GROUP_COUNT)
        assert await claim(cluster, 8) == []


@pytest.mark.parametrize("queue_count", [30, pytest.param(3_000, marks=pytest.mark.soak)])
async def test_an_idle_cluster_sends_nothing_about_its_limits(queue_count):
    async with open_zones(3, GROUP_COUNT) as cluster:

        async def check(state):
            await asyncio.sleep(3)
            before = cluster.traffic()
            await asyncio.sleep(10)
            sent = cluster.traffic().since(before)
            print(f"{state}: {sent.messages} messages in 10 s")
            assert sent.by_kind["report_use"] == sent.by_kind["ask_report"] == 0

        kinds = ({"max_concurrency": 1}, {"rate_per_s": 5}, {"rate_per_s": 5, "rate_burst": 1})
        for first in range(0, queue_count, 30):
            await asyncio.gather(*(cluster.call("n01", "PUT", f"/v1/queues/q{n}", kinds[n % 3]) for n in range(first, first + 30)))
        await check("all nodes up")
        replace_coordinator(cluster)
        await check("a new coordinator")
        await cluster.kill(min(cluster.nodes.keys() - {leader_of(cluster, META_GROUP)}))
        await check("one node down")
        assert all(node.allowances.statistics().queues == queue_count for node in cluster.nodes.values())
