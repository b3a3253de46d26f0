"""A confirmed checkpoint is never replaced by an earlier one that arrives late, and no quota rejects a checkpoint."""

from __future__ import annotations

import pytest

from tests.harness.callers import Callers
from tests.harness.node import open_test_node as open_direct_node
from wheelsched.client import AsyncClient
from wheelsched.core.errors import QuotaExceeded
from wheelsched.testing import open_test_node
from wheelsched.worker import App, Job


async def claim(api):
    (claimed,) = (await api.ok("POST", "/v1/queues/q:claim"))["jobs"]
    return claimed


async def save(api, claimed, state, number=None):
    """Send a checkpoint, and return the one that the job has afterwards."""
    headers = {} if number is None else {"Wheelsched_Checkpoint_Number": str(number)}
    await api.ok("POST", f"/v1/attempts/{claimed['lease_token']}:checkpoint", {"state": state}, **headers)
    return (await api.ok("GET", f"/v1/jobs/{claimed['job_id']}")).get("checkpoint")


async def test_a_late_checkpoint_changes_nothing_and_each_attempt_has_its_own_numbers():
    async with open_direct_node() as node:
        api = Callers(node)
        await api.ok("POST", "/v1/jobs", {"queue": "q"})
        claimed = await claim(api)
        assert await save(api, claimed, "fifty", 50) == "fifty"
        assert await save(api, claimed, "one", 1) == "fifty"
        assert await save(api, claimed, None, 49) == "fifty"
        assert await save(api, claimed, "without a number") == "without a number"
        assert await save(api, claimed, "fifty", 50) == "without a number"
        assert await save(api, claimed, None, 2**53 - 1) is None
        await node.crash()
        await node.open()
        api = Callers(node)
        assert await save(api, claimed, "late", 51) is None
        await api.ok("POST", f"/v1/attempts/{claimed['lease_token']}:release")
        assert await save(api, await claim(api), "next attempt", 1) == "next attempt"


@pytest.mark.parametrize("number", ["0", "-1", "1.5", "", "²", str(2**53), "9" * 5_000], ids=lambda text: text[:20])
async def test_an_invalid_number_is_rejected(number):
    async with open_direct_node() as node:
        api = Callers(node)
        await api.ok("POST", "/v1/jobs", {"queue": "q"})
        path = f"/v1/attempts/{(await claim(api))['lease_token']}:checkpoint"
        response = await api.call("POST", path, {"state": 1}, Wheelsched_Checkpoint_Number=number)
        assert (response.status, "must be an integer from 1 to" in response.json["detail"]) == (400, True)


async def test_a_handlers_first_save_cannot_undo_its_later_steps_by_arriving_again(monkeypatch):
    app, requests, seen, send = App(), [], [], AsyncClient.checkpoint

    async def record(*arguments, **options):
        requests.append(lambda: send(*arguments, **options))
        return await requests[-1]()

    @app.task("q")
    async def handle(job: Job) -> None:
        for name in "ab":
            await job.step(name, lambda name=name: seen.append(name))
        if job.attempt == 1:
            await requests[0]()
            raise ConnectionError

    monkeypatch.setattr(AsyncClient, "checkpoint", record)
    async with open_test_node() as node:
        await node.client.jobs.create("q")
        await node.work_off(app)
        await node.advance(s=60)
        assert [end.status for end in await node.work_off(app)] == ["SUCCEEDED"]
        assert seen == ["a", "b"]


async def test_a_tenant_whose_storage_is_full_still_saves_checkpoints():
    async with open_test_node() as node:
        await node.client.jobs.create("q", "payload")
        (claimed,) = await node.client.claim("q")
        await node.client.request("PUT", "/v1/tenants/default", {"max_stored_bytes": 1})
        with pytest.raises(QuotaExceeded):
            await node.client.jobs.create("q")
        await node.client.checkpoint(claimed.lease_token, "charged")
        assert (await node.client.jobs.get(claimed.job_id)).checkpoint == "charged"
