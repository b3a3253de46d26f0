"""No bulk action reorders an ordered key, however its ids are listed and however many there are."""

import asyncio
import random

import pytest

from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from wheelsched.client import bulk
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
@pytest.mark.parametrize("node_count", [1, 3])
async def test_a_key_keeps_an_order_that_differs_from_both_its_creation_and_the_list(node_count):
    rng = random.Random(node_count)
    async with open_test_cluster(node_count) as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        await cluster.call(1, "PUT", "/v1/queues/q", {"ordered_keys": True})
        batch = [{"queue": "q", "job_key": "k", "payload": number, "delay_s": 1_000 + number} for number in rng.sample(range(8), 8)]
        ids = [item["job"]["job_id"] for item in (await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": batch}))["results"]]
        for path, body in [
            ("jobs:run", {"job_ids": rng.sample(ids, 8)}),
            ("jobs:redrive", {"job_ids": rng.sample(ids, 8), "spread_s": 1}),
            ("jobs:redrive", {"job_ids": rng.sample(ids, 8), "limit": 3}),
            ("jobs:redrive", {"filter": {"queue": "q"}}),
            ("queues/q/dead-letters:redrive", {"job_ids": rng.sample(ids, 8), "spread_s": 1}),
            ("queues/q/dead-letters:redrive", {"all": True}),
        ]:
            while body.get("cursor", True):
                body["cursor"] = (await cluster.call(node_count, "POST", f"/v1/{path}", body)).get("next_cursor")
            await asyncio.sleep(1.1)
            started = []
            for _ in ids:
                (job,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
                started.append(job["payload"])
                await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"})
            assert started == list(range(8)), (path, body)


@pytest.mark.virtual_time
async def test_listed_jobs_are_redriven_while_another_group_has_no_leader(monkeypatch):
    async with open_test_cluster() as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        await cluster.call(1, "PUT", "/v1/queues/q", {"ordered_keys": True})
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "job_key": "k"})
        (job,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
        await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure"})
        router, listed = cluster.face(1).leaders, {"job_ids": [job["job_id"]]}
        leader_of, unled = router.leader_of, (group_of(parse_job_id(job["job_id"]), GROUP_COUNT) + 1) % GROUP_COUNT
        monkeypatch.setattr(router, "leader_of", lambda group: None if group == unled else leader_of(group))
        assert (await cluster.call(1, "POST", "/v1/queues/q/dead-letters:redrive", listed))["redriven"] == 1
        # The command line sends this before it changes several jobs one by one.
        assert (await cluster.call(1, "POST", "/v1/jobs:run", listed | {"dry_run": True}))["refused"] == {}


async def fail_all(client):
    started = []
    while claimed := await client.claim("q"):
        started += claimed
        await client.complete(claimed[0].lease_token, "fatal_failure")
    return [job.job_id for job in started]


async def test_the_sdk_keeps_the_order_across_requests(monkeypatch):
    async with open_test_node() as node:
        client = node.client
        await client.queues.put("q", ordered_keys=True)
        await client.jobs.create_many([{"queue": "q", "job_key": "k"}] * 8)
        ids, ask = await fail_all(client), client.jobs._calls.ask

        async def ask_later(*args, **options):
            await node.advance(s=1)
            return await ask(*args, **options)

        monkeypatch.setattr(client.jobs._calls, "ask", ask_later)
        monkeypatch.setattr(bulk, "BATCH_ITEMS_MAX", 3)
        await client.jobs.change_many("redrive", ids[::-1])
        assert await fail_all(client) == ids
        await client.dead_letters.redrive("q", ids[::-1])
        assert await fail_all(client) == ids


async def test_another_queue_is_redriven_in_the_order_of_the_list():
    async with open_test_node() as node:
        await node.client.queues.put("other", ordered_keys=True)
        await node.client.jobs.create_many([{"queue": "q", "job_key": "k"}] * 4)
        ids = await fail_all(node.client)
        await node.client.jobs.change_many("redrive", ids[::-1], rate_per_s=100)
        await node.advance(s=100)
        assert await fail_all(node.client) == ids[::-1]
