"""Jobs for which much time has passed: before they reach the server, or before they first fail."""

from __future__ import annotations

from datetime import timedelta

import pytest

from wheelsched.client.encoding import decode_json, format_instant
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("way", ["snooze", "lost worker"])
async def test_a_first_failure_is_retried_after_the_retry_period_and_a_second_is_not(way):
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q", retry={"for_s": 3_600}, timeout_s=43_200)
        for _ in range(2):  # a redrive starts again
            (claimed,) = await client.claim("q", lease_s=7_200)
            if way == "snooze":
                await client.release(claimed.lease_token, delay_s=7_200)
                await node.advance(s=7_200)
                await client.complete((await client.claim("q"))[0].lease_token, "retryable_failure")
            await node.advance(s=7_300)
            assert (await client.jobs.get(job.job_id)).status == "QUEUED"
            (claimed,) = await client.claim("q")
            assert (await client.complete(claimed.lease_token, "retryable_failure")).status == "DEAD"
            await client.jobs.redrive(job.job_id)


async def test_an_attempt_with_the_longest_timeout_outlasts_a_week():
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q", timeout_s=3_153_600_000)
        (claimed,) = await client.claim("q", lease_s=43_200)
        for _ in range(16):
            await node.advance(s=40_000)
            await client.heartbeat(claimed.lease_token)
        await client.complete(claimed.lease_token)
        assert (await client.jobs.get(job.job_id)).status == "SUCCEEDED"


async def create_late(node, age_s, **fields):
    body = {"queue": "q", "start_deadline_s": 60, "requested_at": format_instant(node.now - timedelta(seconds=age_s))}
    (result,) = decode_json(await node.client.request("POST", "/v1/jobs:batch", {"jobs": [body | fields]}))["results"]
    return result["job"]["job_id"]


@pytest.mark.parametrize("kind", ["plain", "keyed", "child", "flexible"])
@pytest.mark.parametrize(("age_s", "delay_s", "left_s"), [(50, 0, 10), (3_600, 0, 0), (3_600, 3_590, 50), (10, 30, 80), (-500, 0, 60)])
async def test_a_start_deadline_counts_from_when_the_job_was_requested(kind, age_s, delay_s, left_s):
    async with open_test_node() as node:
        parent = await node.client.jobs.create("parents", wait_for_children=True)
        fields = {
            "keyed": {"job_key": "k"},
            "child": {"parent": parent.job_id},
            "flexible": {"timing": {"class": "flexible", "window_s": 1}},
        }
        job_ids = [await create_late(node, age_s, delay_s=delay_s, **fields.get(kind, {})) for _ in range(2)]
        if left_s:
            await node.crash_and_restart()
            await node.advance(s=left_s - 1)
            assert [claimed.job_id in job_ids for claimed in await node.client.claim("q")] == [True]
            await node.advance(s=3)
        else:
            assert await node.client.claim("q") == ()
        await node.advance(s=1)
        statuses = [(await node.client.jobs.get(job_id)).status for job_id in job_ids]
        assert sorted(statuses) == ["RUNNING" if left_s else "SKIPPED", "SKIPPED"]


async def test_the_time_of_a_request_is_not_compared_for_its_idempotency_key():
    async with open_test_node() as node:
        first = await create_late(node, 5, idempotency_key="once")
        assert await create_late(node, 1, idempotency_key="once") == first
        body = {"jobs": [{"queue": "q", "start_deadline_s": 60, "idempotency_key": "once"}]}
        assert first.encode() in await node.client.request("POST", "/v1/jobs:batch", body)


@pytest.mark.parametrize(
    "fields",
    [
        {"requested_at": "2026-01-01T00:00:00Z"},
        {"requested_at": "2026-01-01T00:00:00Z", "start_deadline_s": 1, "wait_for_children": True},
        {"requested_at": "yesterday", "start_deadline_s": 1},
        {"requested_at": "1969-01-01T00:00:00Z", "start_deadline_s": 1},
    ],
)
async def test_an_unusable_time_of_request_is_rejected(fields):
    async with open_test_node() as node:
        with pytest.raises(InvalidRequest, match="requested_at"):
            await node.client.request("POST", "/v1/jobs", {"queue": "q"} | fields)
