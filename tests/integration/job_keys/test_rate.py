"""`rate_per_key_per_s`: the starts of each job key are evenly spaced, and a limited key delays no other."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

from tests.harness.calling import Answer, on_virtual_loop, open_calling
from tests.harness.checks import check_audit, check_depth, check_rows
from tests.harness.http import call, open_api
from tests.harness.key_checks import KEY_LETTERS
from tests.harness.node import open_test_node
from wheelsched.client import NewJob
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import parse_instant
from wheelsched.model import keys
from wheelsched.model.rows import QueueSettings
from wheelsched.model.states import Outcome
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.scheduler.parking import job_key_concurrency


@pytest.fixture
async def node():
    async with open_test_node() as node:
        await node.client.queues.set("q", rate_per_key_per_s=0.1, lease_s=3_600)
        yield node
        check_rows(node.store, node.node.group_count)
        await check_depth(node, "q")
        await check_audit(node)


async def enqueue(node, *names, **options):
    """Create a job for each name. The name is its payload, and the name's first letter is its key, unless that is `-`."""
    return await node.client.jobs.create_many([NewJob("q", name, job_key=None if name[0] == "-" else name[0], **options) for name in names])


async def claim(node):
    return {job.payload: job for job in await node.client.claim("q", jobs_max=100)}


@pytest.mark.parametrize(("rate", "interval_ms"), [(1 / 60, 60_000), (3, 334), (1_000, 1), (1 / 86_400, 86_400_000), (-1, 0)])
def test_the_interval_never_allows_more_than_the_rate(rate, interval_ms):
    assert QueueSettings(rate_per_key_per_s=rate).key_interval_ms == interval_ms


async def test_each_key_starts_in_order_at_its_own_pace(node):
    jobs = await enqueue(node, "a1", "a2", "a3", "b1", "b2", "-1", "-2")
    assert (list(await claim(node)), await claim(node)) == (["a1", "b1", "-1", "-2"], {})
    assert [reason.code for reason in (await node.client.jobs.waiting(jobs[1].job_id)).reasons] == ["key-rate"]
    await node.advance(s=9.999)
    await enqueue(node, "c1")
    assert list(await claim(node)) == ["c1"]
    await node.advance(s=0.001)
    assert list(await claim(node)) == ["a2", "b2"]
    await node.advance(s=600)
    await enqueue(node, "a4")
    assert (list(await claim(node)), await claim(node)) == (["a3"], {})


async def test_a_large_backlog_of_one_key_stays_out_of_the_way(node, monkeypatch):
    monkeypatch.setattr(job_key_concurrency, "LARGE_KEY_JOBS", 10)
    await enqueue(node, *(f"a{number}" for number in range(200)), delay_s=1)
    await enqueue(node, "b", delay_s=2)
    await node.advance(s=2)
    assert node.node.dispatcher.queues.get("default", "q").ready_count < 20
    assert list(await claim(node)) == ["a0", "b"]
    for number in (1, 2):
        await node.advance(s=10)
        assert list(await claim(node)) == [f"a{number}"]


@pytest.mark.parametrize("end", ["succeeded", "fatal_failure", "retryable_failure", "cancelled", "release", "cancel", "redrive", "replace"])
async def test_a_start_counts_whatever_becomes_of_its_job(node, end):
    client = node.client
    await client.queues.set("q", retention_s=0, rate_per_key_per_s=1 / 3_000)
    await enqueue(node, "a1")
    job = (await claim(node))["a1"]
    if end == "release":
        await client.release(job.lease_token)
    elif end == "cancel":
        await client.jobs.cancel(job.job_id)
    elif end == "redrive":
        await client.complete(job.lease_token, "fatal_failure")
        await client.jobs.redrive(job.job_id)
    elif end != "replace":
        await client.complete(job.lease_token, end)
    await node.advance(s=2_999)
    await enqueue(node, "a2", on_conflict="replace" if end == "replace" else None)
    assert await claim(node) == {}
    await node.advance(s=1)
    assert list(await claim(node)) == ["a1" if end in ("retryable_failure", "release", "redrive") else "a2"]


async def test_a_claim_that_never_reached_its_worker_does_not_count(node):
    await enqueue(node, "a1", "a2")
    node.node.give_back(await node.claim("q", jobs_max=5))
    await node.advance(s=0)
    assert list(await claim(node)) == ["a1"]


async def test_the_record_of_a_start_is_purged_with_its_job(node):
    await node.client.queues.set("q", retention_s=0)
    await enqueue(node, "a1")
    await node.client.complete((await claim(node))["a1"].lease_token)
    await node.advance(s=3_600)
    assert not [key for key, _ in node.store.scan(keys.SCHEDULES, b"", b"", 100) if key[2:3] in KEY_LETTERS]


async def test_the_next_job_starts_if_the_first_in_line_is_cancelled_or_skipped(node):
    jobs = await enqueue(node, "a1", "a2")
    await enqueue(node, "a3", start_deadline_s=5)
    await enqueue(node, "a4")
    assert list(await claim(node)) == ["a1"]
    await node.client.jobs.cancel(jobs[1].job_id)
    await node.advance(s=10)
    assert list(await claim(node)) == ["a4"]


async def test_it_combines_with_the_concurrency_limit_and_priorities(node):
    await node.client.queues.set("q", max_concurrency_per_key=1)
    await enqueue(node, "a1", "a2")
    first = (await claim(node))["a1"]
    await enqueue(node, "a3", priority="critical")
    await node.advance(s=60)
    assert await claim(node) == {}
    await node.client.complete(first.lease_token)
    second = (await claim(node))["a3"]
    await node.client.complete(second.lease_token)
    assert await claim(node) == {}
    await node.advance(s=10)
    assert list(await claim(node)) == ["a2"]


async def test_a_change_applies_to_the_jobs_that_already_wait(node):
    await enqueue(node, "a1", "a2", "a3", "a4")
    assert list(await claim(node)) == ["a1"]
    await node.client.queues.set("q", rate_per_key_per_s=1)
    await node.advance(s=1)
    assert list(await claim(node)) == ["a2"]
    await node.client.queues.set("q", rate_per_key_per_s=None)
    assert list(await claim(node)) == ["a3", "a4"]


@pytest.mark.parametrize(("rate", "text"), [(0, "1.15e-05"), (1_001, "1000")])
async def test_the_error_names_the_limit(node, rate, text):
    with pytest.raises(InvalidRequest, match=text):
        await node.client.queues.set("q", rate_per_key_per_s=rate)
    assert (await node.client.queues.get("q")).settings.rate_per_key_per_s == 0.1


def test_callbacks_keep_their_keys_pace():
    async def story() -> None:
        async with open_calling(lambda *_: Answer(0.01, CircuitBreakerCallOutcome.SUCCESS, Outcome.SUCCEEDED)) as calling:
            open_api(calling.node)
            await call(calling.node, "PUT", "/v1/queues/q", {"rate_per_key_per_s": 2})
            job = {"queue": "q", "job_key": "k", "target": {"type": "http", "url": "https://a.example.com/"}}
            await call(calling.node, "POST", "/v1/jobs:batch", {"jobs": [job] * 6})
            await asyncio.sleep(5)
            starts = [parse_instant(job["started_at"]) for job in (await call(calling.node, "GET", "/v1/jobs"))["jobs"]]
            assert len(calling.calls) == 6
            assert all(500 <= later - earlier < 520 for earlier, later in pairwise(starts))

    on_virtual_loop(story())
