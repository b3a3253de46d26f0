"""The causes of a second run in docs/start/guarantees.md, as a client sees them, with the defence that the page gives for each."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.harness.node import START_MS, open_test_node
from tests.support.backups import back_up, restored_node
from wheelsched import testing
from wheelsched.client import AsyncClient
from wheelsched.core.errors import StaleLease


async def test_a_job_goes_to_a_second_worker_only_after_the_first_has_lost_its_lease() -> None:
    async with testing.open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q", retry={"initial_backoff_s": 0})
        (stalled,) = await client.claim("q", lease_s=30)
        await node.advance(s=29)
        assert not await client.claim("q")
        await node.advance(s=2)
        (successor,) = await client.claim("q")
        assert successor.idempotency_key == stalled.idempotency_key
        assert successor.fencing_token > stalled.fencing_token
        with pytest.raises(StaleLease):
            await client.complete(stalled.lease_token, "succeeded", result="stalled")
        await client.complete(successor.lease_token, "succeeded", result="successor")
        assert (await client.jobs.get(job.job_id)).result == "successor"


@pytest.mark.parametrize(("headers", "count"), [({}, 2), ({"Idempotency-Key": "order-7"}, 1)])
async def test_a_resent_create_makes_a_second_job_only_if_it_has_no_key(headers: dict[str, str], count: int) -> None:
    async with testing.open_test_node() as node:
        for _ in range(2):
            await node.client.request("POST", "/v1/jobs", {"queue": "q", "payload": 7}, headers=headers)
        assert len(await node.client.claim("q", jobs_max=10)) == count


@pytest.mark.slow
async def test_a_job_that_finished_after_a_backup_runs_again_with_the_same_idempotency_key(tmp_path: Path) -> None:
    async with open_test_node(serve=True) as node, AsyncClient(node.url) as client:
        await client.jobs.create("q")
        await back_up(node, tmp_path / "backup")
        (first,) = await client.claim("q")
        await client.complete(first.lease_token, "succeeded")
    async with restored_node(tmp_path / "backup", now_ms=START_MS + 60_000, serve=True) as node, AsyncClient(node.url) as client:
        (second,) = await client.claim("q")
    assert (second.job_id, second.idempotency_key) == (first.job_id, first.idempotency_key)
    assert second.fencing_token > first.fencing_token
