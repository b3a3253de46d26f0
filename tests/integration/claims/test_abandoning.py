"""The jobs of a claim that its worker abandons return to their queue without using an attempt."""

import asyncio

import pytest

from sdk.conformance.proxy import Effect, FaultyProxy
from tests.harness.cluster import open_test_cluster
from tests.harness.serving import serving
from tests.integration.callbacks.test_api import create, executor
from tests.integration.schedules.test_sdk import served
from wheelsched.client import AsyncClient, Client
from wheelsched.client.open_claims import OpenClaims
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown
from wheelsched.services import claim_receipts

pytestmark = pytest.mark.slow

CLAIM_ID = "0123456789abcdef"
ABANDON = ("POST", "/v1/claims:abandon", {"claim_id": CLAIM_ID})


async def claim(api, claim_id=CLAIM_ID):
    wire = await api.wire()
    wire.request("POST", "/v1/queues/mail:claim", b'{"wait_s":5}', Wheelsched_Claim_Id=claim_id)
    return await wire.answer()


async def test_only_the_jobs_of_that_claim_return_and_only_once():
    async with serving() as api:
        for _ in range(2):
            await api.create()
        (abandoned,), (kept,) = [(await claim(api, claim_id)).json["jobs"] for claim_id in (CLAIM_ID, "x" * 16)]
        assert [(await api.call(*ABANDON)).json["job_count"] for _ in range(2)] == [1, 0]
        (again,) = await api.claim(wait_s=5)
        assert (again["job_id"], again["attempt"]) == (abandoned["job_id"], 1)
        ends = [
            await api.call("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"}) for job in (abandoned, kept)
        ]
        assert [end.status for end in ends] == [409, 200]


async def test_a_claim_that_was_abandoned_before_it_got_jobs_gets_none():
    async with serving() as api:
        await api.call(*ABANDON)
        await api.create()
        assert (await claim(api)).json == {"jobs": []}
        assert [job["attempt"] for job in await api.claim(wait_s=5)] == [1]
        assert (await claim(api, "short")).status == InvalidRequest.status


async def test_a_claim_is_unknown_to_other_tenants_and_forgotten_beyond_the_limit(monkeypatch):
    async with serving() as api:
        for _ in range(2):
            await api.create()
        await claim(api)
        assert api.node.claim_receipts.abandon("other", CLAIM_ID) == 0
        monkeypatch.setattr(claim_receipts, "BYTES_MAX", 1)
        await claim(api, "x" * 16)
        assert (await api.call(*ABANDON)).json["job_count"] == 0


@pytest.mark.virtual_time
async def test_any_node_takes_the_abandonment():
    async with open_test_cluster() as cluster:
        for _ in range(6):
            await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
        claim = {"wait_s": 10, "max": 6}
        jobs = (await cluster.call(1, "POST", "/v1/queues/q:claim", claim, Wheelsched_Claim_Id=CLAIM_ID))["jobs"]
        assert (await cluster.call(2, *ABANDON))["job_count"] == len(jobs) > 0
        await asyncio.sleep(1)
        assert {(job["status"], job["attempt"]) for job in (await cluster.call(3, "GET", "/v1/jobs"))["jobs"]} == {("QUEUED", 0)}


async def test_an_executor_abandons_a_claim():
    async with serving() as api, executor(api) as socket:
        await create(api)
        assert (await socket.call("/v1/claims", {"max": 1, "wait_s": 5, "claim_id": CLAIM_ID}))["jobs"]
        assert await socket.call(*ABANDON[1:]) == {"job_count": 1}
        assert [job["attempt"] for job in await socket.claim(wait_s=5)] == [1]


@pytest.mark.blocking_allowed
@pytest.mark.parametrize("how", ["cancel", "close", "close the blocking client"])
async def test_a_client_abandons_a_claim_whose_response_is_on_its_way(how):
    async with served() as (node, direct):
        await (proxy := FaultyProxy([node.url])).start()
        proxy.inject("claim", Effect.DELAY_RESPONSE)
        job = await direct.jobs.create("q")
        with Client(proxy.urls) as blocking:
            async with AsyncClient(proxy.urls) as client:
                is_blocking = "blocking" in how
                claiming = asyncio.create_task(asyncio.to_thread(blocking.claim, "q") if is_blocking else client.claim("q"))
                while (await direct.jobs.get(job.job_id)).status != "RUNNING":
                    pass
                if how == "cancel":
                    claiming.cancel()
                else:
                    await (asyncio.to_thread(blocking.close) if is_blocking else client.close())
                with pytest.raises((asyncio.CancelledError, RuntimeError, OutcomeUnknown)):
                    await claiming
        assert [again.attempt for again in await direct.claim("q", wait_s=10)] == [1]
        await proxy.close()


def test_a_forked_child_does_not_abandon_the_claims_of_its_parent(monkeypatch):
    claims = OpenClaims()
    claims.add()
    monkeypatch.setattr("os.getpid", lambda: -1)
    own = claims.add()
    assert claims.take_all() == [own]


async def test_a_bad_claim_id_in_the_body_is_told_its_form():
    async with serving() as api:
        response = await api.call("POST", "/v1/claims:abandon", {"claim_id": "short"})
    assert response.status == 400 and "must be a random text of 16 to 64 letters" in response.json["detail"]
