"""`rate_burst` and low rates: starts are never closer than allowed, on one node and on three. Times are virtual."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from itertools import pairwise

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.http import call as http
from tests.harness.virtual_cluster import Down, Gone
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.model import keys
from wheelsched.model.rate_limit_rows import last_starts_prefix
from wheelsched.model.rows import decode_state
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow

DAY_S = 86_400


async def test_a_daily_rate_survives_restarts_and_changes_without_starving():
    async with open_test_node() as node:
        client = node.client
        await client.queues.put("q", rate_per_s=1 / DAY_S)
        await client.jobs.create_many([{"queue": "q"}] * 5)
        for _ in range(2):
            (job,) = await client.claim("q", jobs_max=5)
            await client.complete(job.lease_token)
            await node.crash_and_restart()
            await node.advance(s=DAY_S / 2)
            await client.queues.set("q", rate_burst=1)
            await client.queues.set("q", rate_per_s=0.0000116)
            await client.queues.set("q", rate_per_s=1 / DAY_S, rate_burst=None)
            assert not await client.claim("q")
            await node.graceful_restart()
            await node.advance(s=DAY_S / 2 - 1)
            assert not await client.claim("q")
            (waiting, *_) = (await client.jobs.list(status="QUEUED")).items
            assert "queue-rate" in [reason.code for reason in (await client.jobs.waiting(waiting.job_id)).reasons]
            await node.advance(s=1)


@pytest.mark.parametrize(("burst", "at_once"), [(None, 10), (1, 1), (3, 3), (25, 25)])
async def test_the_burst_is_what_an_idle_queue_starts_at_once(burst, at_once):
    async with open_test_node() as node:
        client = node.client
        assert (await client.queues.put("q", rate_per_s=10, rate_burst=burst)).settings.rate_burst == burst
        await client.jobs.create_many([{"queue": "q"}] * 80)
        assert len(await client.claim("q", jobs_max=80)) == at_once
        await node.advance(s=0.1)
        assert len(await client.claim("q", jobs_max=80)) == 1
        await node.advance(s=10)
        assert len(await client.claim("q", jobs_max=80)) == at_once


@pytest.mark.parametrize("settings", [{"rate_burst": 0}, {"rate_burst": 1.5}, {"rate_per_s": 0.00001}])
async def test_invalid_settings_are_rejected(settings):
    async with open_test_node() as node:
        with pytest.raises(InvalidRequest, match=next(iter(settings))):
            await node.client.queues.put("q", **settings)


def test_the_command_takes_a_rate_per_day(call, fake):
    fake.answers["PUT", "/v1/queues/q"] = 200, {"name": "q", "settings": {}}
    call("queues", "set", "q", "--rate", "1/d", "--burst", "2", "--reset", "--url", fake.url)
    assert fake.asked[-1][2] == {"rate_per_s": 1 / DAY_S, "rate_burst": 2}


# Clusters.


async def prepare(cluster, job_count, **settings):
    await cluster.call(1, "PUT", "/v1/queues/q", settings)
    await asyncio.sleep(0.5)
    await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * job_count})


async def work(node):
    """Claim for ever, and keep the jobs: each start then stays on record in its job's row."""
    while True:
        with suppress(WheelschedError, Down, Gone):
            await node.call(lambda face: http(face, "POST", "/v1/queues/q:claim", {"max": 3, "wait_s": 5, "lease_s": 3_000}))
            continue
        await asyncio.sleep(0.1)


def start_times_ms(cluster):
    states = [decode_state(row) for _, row in cluster.nodes[1].store.scan(keys.STATE, b"", b"", 10_000)]
    return sorted(state.started_at_ms for state in states if state.started_at_ms and state.queue == "q")


async def with_workers(cluster, meanwhile):
    workers = [asyncio.create_task(work(node)) for node in cluster.nodes.values() for _ in range(2)]
    try:
        await meanwhile
    finally:
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


@pytest.mark.virtual_time
@pytest.mark.parametrize("node_count", [1, 3])
@pytest.mark.parametrize("cap", [None, 1_000])
async def test_starts_are_evenly_spaced_and_reach_the_rate_although_fsyncs_vary(node_count, cap):
    async def keep_disks_busy():
        """A claim that has its token then waits for an earlier fsync before it is stamped."""
        with suppress(TimeoutError):
            async with asyncio.timeout(6):
                while True:
                    await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "other", "delay_s": DAY_S}] * 4})

    async with open_test_cluster(node_count) as cluster:
        await prepare(cluster, 100, rate_per_s=5, rate_burst=1, max_concurrency=cap)
        rng = random.Random(1)
        for node in cluster.nodes.values():
            node.store._delay_ms = lambda: rng.choice((1, 5, 20))
        await with_workers(cluster, keep_disks_busy())
        times = start_times_ms(cluster)
        assert min(later - earlier for earlier, later in pairwise(times)) >= 200
        assert len(times) >= 22


@pytest.mark.virtual_time
@pytest.mark.parametrize(("seed", "interval_s", "burst"), [(0, 0.25, 1), (1, 4, 1), (2, 1, 3)])
async def test_failovers_never_bring_starts_closer(seed, interval_s, burst):
    async def break_nodes():
        rng = random.Random(seed)
        for how in ("crash", "isolate", "stop") * 2:
            await asyncio.sleep(rng.uniform(2, 3))
            coordinator = cluster.face(1).leaders.leader_of(keys.META_GROUP) or 1
            node = cluster.nodes[rng.choice((coordinator, coordinator % 3 + 1))]
            if how == "isolate":
                cluster.isolate(node.node_id)
                await asyncio.sleep(1.5)
                cluster.heal()
            else:
                await getattr(node, how)()
                await asyncio.sleep(1.5)
                await node.start()
        await asyncio.sleep(2)

    async with open_test_cluster(seed=seed) as cluster:
        await prepare(cluster, 150, rate_per_s=1 / interval_s, rate_burst=burst)
        await with_workers(cluster, break_nodes())
        times = start_times_ms(cluster)
        for first in range(len(times)):
            for last in range(first + burst, len(times)):
                assert times[last] - times[first] >= (last - first + 1 - burst) * interval_s * 1_000
        assert len(times) >= 0.6 * 26 / interval_s


@pytest.mark.virtual_time
async def test_a_cluster_starts_a_daily_job_at_once_keeps_an_unused_token_and_remembers_the_start():
    async with open_test_cluster() as cluster:
        await prepare(cluster, 8, rate_per_s=1 / DAY_S)
        for face in map(cluster.face, cluster.nodes):
            queue = face.dispatcher.queues.get("default", "q")
            face.allowances.on_no_capacity(queue)  # as when a worker asks and hangs up before the token arrives
        await asyncio.sleep(4)
        await with_workers(cluster, asyncio.sleep(2))
        assert len(start_times_ms(cluster)) == 1
        for node in cluster.nodes.values():
            await node.crash(1.0)
        for node in cluster.nodes.values():
            await node.start()
        await with_workers(cluster, asyncio.sleep(8))
        assert len(start_times_ms(cluster)) == 1


@pytest.mark.virtual_time
async def test_a_deleted_tenant_leaves_no_record_of_its_starts():
    def records():
        prefixes = [last_starts_prefix(group, "t") for group in cluster.groups]
        return [row for prefix in prefixes for row in cluster.nodes[1].store.scan(keys.META, prefix, keys.prefix_end(prefix), 1)]

    async with open_test_cluster(1) as cluster:
        await asyncio.sleep(1)
        await cluster.call(1, "PUT", "/v1/tenants/t", {})
        for path, body in (("queues/q", {"rate_per_s": 0.5}), ("jobs", {"queue": "q"}), ("queues/q:claim", {"wait_s": 5})):
            await cluster.call(1, "PUT" if path == "queues/q" else "POST", f"/v1/{path}", body, Wheelsched_Tenant="t")
        assert records()
        await cluster.call(1, "DELETE", "/v1/tenants/t")
        async with asyncio.timeout(120):
            while records():  # noqa: ASYNC110
                await asyncio.sleep(1)


async def test_a_burst_without_a_rate_is_reported_until_a_rate_is_set() -> None:
    async with open_test_node() as node:
        assert "no effect without rate_per_s" in (await node.client.queues.set("q", rate_burst=5)).warnings[0]
        queue = await node.client.queues.set("q", rate_per_s=1)
        assert (queue.settings.rate_burst, queue.warnings) == (5, ())
        assert (await node.client.queues.set("q", rate_per_s=None)).settings.rate_per_s is None
