"""An idempotency key that the SDK generates keeps its job for minutes. A caller's key keeps it for a day."""

from __future__ import annotations

import json

import pytest

from tests.harness.callers import Callers
from tests.harness.upgraded_node import upgraded_node
from wheelsched.core.errors import IdempotencyKeyReused
from wheelsched.engine import fast_path
from wheelsched.testing import open_test_node

KEY = "wheelsched-retry:1"


async def finish_all(client):
    for claimed in await client.claim("q", jobs_max=100):
        await client.complete(claimed.lease_token)


async def payloads(client):
    return sorted(job.payload for job in (await client.jobs.list(status="SUCCEEDED")).items)


@pytest.mark.parametrize("engine", ["compiled", "plain"])
async def test_only_generated_keys_give_way_to_the_retention(engine, monkeypatch):
    if engine == "plain":
        monkeypatch.setattr(fast_path, "COMPILED_RULES", None)
        monkeypatch.setattr("wheelsched.api.codec.fast_path.BATCHES", None)
    async with open_test_node() as node:
        client = node.client
        await client.queues.put("q", retention_s=60)
        await client.schedules.create("s", cron="@yearly", queue="q")
        await client.schedules.run("s", payload="auto run")
        await client.jobs.create("q", "auto")
        await client.jobs.create("q", "auto with a job key", job_key="k")
        await client.jobs.create("q", "own", idempotency_key="a")
        await client.jobs.create_many(
            [{"queue": "q", "payload": "auto item"}, {"queue": "q", "payload": "own item", "idempotency_key": "b"}]
        )
        await client.jobs.create_many([{"queue": "q", "payload": "auto batch"}] * 2)
        await client.jobs.create_many([{"queue": "q", "payload": "auto item"}])
        await finish_all(client)
        await node.advance(s=13.9 * 60)
        assert len(await payloads(client)) == 9
        await node.advance(s=1.1 * 60)
        assert await payloads(client) == ["own", "own item"]
        await node.advance(s=23.7 * 3600)
        assert await payloads(client) == ["own", "own item"]
        await node.advance(s=3600)
        assert await payloads(client) == []


async def test_a_longer_retention_still_holds_and_the_key_replays():
    async with open_test_node() as node:
        client = node.client
        first = await client.jobs.create("q", "a", idempotency_key=KEY)
        await finish_all(client)
        await node.advance(s=3600)
        assert (await client.jobs.create("q", "a", idempotency_key=KEY)).job_id == first.job_id
        with pytest.raises(IdempotencyKeyReused):
            await client.jobs.create("q", "b", idempotency_key=KEY)


async def finish_an_hour_ago(node, key, batch):
    await node.client.request("PUT", "/v1/queues/q", {"retention_s": 60})
    first = json.loads(await node.client.request("POST", "/v1/jobs", {"queue": "q", "payload": "a"}, headers={"Idempotency-Key": key}))
    await node.client.request("POST", "/v1/jobs:batch", batch)
    for claimed in await node.client.claim("q", jobs_max=100):
        await node.client.complete(claimed.lease_token)
    await node.advance(s=3600)
    return first["job_id"]


@pytest.mark.slow
async def test_a_generated_key_that_format_1_stored_still_replays():
    batch = {"jobs": [{"queue": "q", "payload": "b", "idempotency_key": KEY + "b"}]}
    async with upgraded_node(1, finish_an_hour_ago, KEY, batch) as (node, job_id):
        again = await Callers(node).call("POST", "/v1/jobs", {"queue": "q", "payload": "a"}, Idempotency_Key=KEY)
        assert (again.status, again.json["job_id"]) == (200, job_id)
        assert json.loads(await node.client.request("POST", "/v1/jobs:batch", batch))["results"][0]["status"] == 200
