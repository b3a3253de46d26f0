"""A release with `delay_s` puts a job off without using an attempt, and releases leave a bounded history."""

from __future__ import annotations

import json
from datetime import timedelta

import pytest

from wheelsched.core.errors import InvalidRequest, StaleLease
from wheelsched.core.ids import parse_token
from wheelsched.model import keys
from wheelsched.model.commands import ReleaseLease
from wheelsched.testing import open_test_node


def history_row_count(node):
    return len(node.store.scan(keys.ATTEMPTS, b"", b"", 10_000))


async def test_a_snoozed_job_waits_through_a_restart_and_keeps_its_attempt():
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q", retry={"max_attempts": 1}, start_deadline_s=5)
        (first,) = await client.claim("q")
        response = json.loads(await client.request("POST", f"/v1/attempts/{first.lease_token}:release", {"delay_s": 3600}))
        snoozed = await client.jobs.get(job.job_id)
        assert (snoozed.status, snoozed.attempt, snoozed.next_attempt_at) == ("RETRYING", 0, node.now + timedelta(hours=1))
        assert response == {"job_id": job.job_id, "status": "RETRYING", "next_attempt_at": "2026-01-03T05:05:06.007Z"}
        assert "snoozed" in (await client.jobs.waiting(job.job_id)).reasons[0].detail
        event = json.loads(await client.request("GET", "/v1/events", query={"type": "released"}))["events"][0]["data"]
        assert (event["to"], event["detail"], event["next_attempt_at"]) == ("RETRYING", "snoozed", response["next_attempt_at"])
        with pytest.raises(StaleLease):
            await client.complete(first.lease_token)

        await node.crash_and_restart()
        await node.advance(s=3599.999)
        assert not await client.claim("q")
        await node.advance(s=0.001)
        (second,) = await client.claim("q")
        assert (second.attempt, second.idempotency_key) == (1, first.idempotency_key)
        assert second.fencing_token > first.fencing_token
        assert not (await client.queues.get("q")).lateness.p99_s
        assert (await client.complete(second.lease_token)).status == "SUCCEEDED"
        details = [event.detail for event in await client.jobs.events(job.job_id)]
        assert details == [None, "fire", "claim", "snoozed", "timer", "claim", "succeeded"]


async def test_a_snooze_ends_a_job_whose_cancellation_was_requested():
    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        (claimed,) = await node.client.claim("q")
        await node.client.jobs.cancel(job.job_id)
        await node.client.release(claimed.lease_token, delay_s=60)
        assert (await node.client.jobs.get(job.job_id)).status == "CANCELLED"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["snooze", "failed probe"])
async def test_the_history_keeps_the_newest_releases_and_every_counted_attempt(kind):
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q")
        for number in range(260):
            (claimed,) = await client.claim("q")
            if number in (1, 30):
                await client.complete(claimed.lease_token, "retryable_failure", error=f"failure {number}", retry_after_s=1)
            elif kind == "snooze":
                await client.release(claimed.lease_token, delay_s=1)
            else:
                await node.node.propose(ReleaseLease(*parse_token(claimed.lease_token), error=b'"refused"'))
            await node.advance(s=1)
        assert history_row_count(node) == 102
        assert [each.outcome for each in await client.jobs.attempts(job.job_id)] == ["retryable_failure"] * 2 + ["released"] * 100
        claims = [event.version for event in await client.jobs.events(job.job_id) if event.detail == "claim"]
        assert claims == [4, 62, *range(322, 522, 2)]
        assert (await client.jobs.get(job.job_id)).last_error == ("failure 30" if kind == "snooze" else "refused")


@pytest.mark.parametrize("body", [{"delay_s": -1}, {"delay_s": 31_622_401}, {"delay_s": "1"}, {"after_s": 1}])
async def test_an_invalid_delay_leaves_the_job_running(body):
    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        (claimed,) = await node.client.claim("q")
        with pytest.raises(InvalidRequest, match=next(iter(body))):
            await node.client.request("POST", f"/v1/attempts/{claimed.lease_token}:release", body)
        assert (await node.client.jobs.get(job.job_id)).status == "RUNNING"
