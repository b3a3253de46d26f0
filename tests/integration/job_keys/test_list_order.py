"""No part of a list passes an earlier part of the same job key."""

import asyncio
from functools import partial

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.serving import serving
from tests.integration.job_keys.test_cluster import GROUP, JOB
from wheelsched.api.codec import blob_ref_checks
from wheelsched.api.handlers import create_jobs
from wheelsched.client import AsyncClient, NewJob, calls
from wheelsched.cluster.replication import multi_raft
from wheelsched.core.errors import QuotaExceeded, Unavailable
from wheelsched.model.commands import Reply
from wheelsched.raft import RaftConfig


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("chunk_bytes", [2_000, 1_000_000], ids=["several chunks", "one chunk"])
@pytest.mark.parametrize("on_conflict", ["allow", "replace"])
async def test_a_failover_does_not_create_the_end_of_a_batch_before_its_start(monkeypatch, chunk_bytes, on_conflict):
    monkeypatch.setattr(create_jobs, "FORWARD_BYTES_MAX", chunk_bytes)
    monkeypatch.setattr(multi_raft, "ENTRY_COMMANDS_MAX", 4)
    monkeypatch.setattr("tests.harness.cluster.RaftConfig", partial(RaftConfig, max_uncommitted=2_000))  # the rest stays queued
    items = [JOB | {"payload": number, "idempotency_key": str(number), "on_conflict": on_conflict} for number in range(43)]
    async with open_test_cluster() as cluster:
        leader = cluster.leader_of(GROUP)
        await cluster.call(leader, "PUT", "/v1/queues/q", {})
        cluster.isolate(leader)
        asyncio.get_running_loop().call_later(4, cluster.heal)
        results = (await cluster.call(leader, "POST", "/v1/jobs:batch", {"jobs": items}))["results"]
        assert (results[0]["status"], results[-1]["status"]) == (504, 503)
        await asyncio.sleep(5)
        await cluster.call(leader, "POST", "/v1/jobs:batch", {"jobs": items})
        claimed = (await cluster.call(leader, "POST", "/v1/queues/q:claim", {"max": 100, "wait_s": 5}))["jobs"]
        assert [job["payload"] for job in claimed] == (list(range(43)) if on_conflict == "allow" else [42])


async def statuses_after(api, first, **headers):
    jobs = [JOB | first, JOB, JOB | {"job_key": "other"}, JOB | {"queue": "other"}, {"queue": "q"}]
    return [result["status"] for result in (await api.call("POST", "/v1/jobs:batch", {"jobs": jobs}, **headers)).json["results"]]


async def test_an_invalid_item_holds_back_nothing():
    async with serving() as api:
        assert await statuses_after(api, {"priority": "wrong"}) == [400, 201, 201, 201, 201]


async def test_an_item_whose_blob_cannot_be_checked_holds_back_its_key(monkeypatch):
    async def unavailable(*_):
        raise Unavailable("the bucket is down")

    async with serving() as api:
        blob = await api.node.direct.client.put_blob(b"1")
        monkeypatch.setattr(blob_ref_checks, "check", unavailable)
        assert await statuses_after(api, {"payload_ref": blob}) == [503, 503, 201, 201, 201]


async def test_an_item_over_a_rate_limit_holds_back_its_key(monkeypatch):
    errors = [QuotaExceeded("too fast", quota="creates_per_s")]

    async def admit(*_):
        if errors:
            raise errors.pop()

    async with serving() as api:
        await api.node.direct.client.tenants.set("default", creates_per_s=100)
        monkeypatch.setattr(api.node.quotas, "admit", admit)
        assert await statuses_after(api, {}, Wheelsched_Admit="each") == [429, 429, 201, 201, 201]


@pytest.mark.parametrize("options", [{"retries": 0}, {"auto_idempotency": False}], ids=["no retries", "no idempotency keys"])
async def test_the_client_sends_no_job_after_one_of_its_key_that_it_gave_up_on(monkeypatch, options):
    monkeypatch.setattr(calls, "BATCH_ITEMS_MAX", 2)
    async with serving() as api, AsyncClient(f"http://127.0.0.1:{api.server.port}", **options) as client:

        async def fail_once(_commands):
            del api.node.propose_many
            return [Reply("timeout", "lost"), Reply("unavailable", "held back")]

        api.node.propose_many = fail_once
        results = await client.jobs.create_many([NewJob("q", job_key=key) for key in "aaabaa"], return_errors=True)
        assert [result.status for result in results] == [504, 503, 503, "QUEUED", 503, 503]
        assert [job["job_key"] for job in await api.claim("q", max=10)] == ["b"]
