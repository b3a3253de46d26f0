"""`max_delay_s`: a debounced job is due at most this long after the first request that it replaces."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.harness.checks import check_audit, check_depth, check_rows
from tests.harness.node import open_test_node
from wheelsched.core.errors import InvalidRequest

pytestmark = pytest.mark.slow


@pytest.fixture
async def node():
    async with open_test_node() as node:
        yield node
        check_rows(node.store, node.node.group_count)
        await check_depth(node, "q")
        await check_audit(node)


async def debounce(node, payload=None, **options):
    options = {"job_key": "k", "on_conflict": "replace", "delay_s": 10, "max_delay_s": timedelta(seconds=25)} | options
    return await node.client.jobs.create("q", payload, **options)


def due_in_s(node, job):
    return round(job.fire_at.timestamp() - node.now_ms / 1_000, 3)


async def test_steady_requests_cannot_postpone_the_job_for_ever(node):
    waits, started = [], []
    for number in range(8):
        waits.append(due_in_s(node, await debounce(node, number)))
        await node.advance(s=8)
        started += [job.payload for job in await node.client.claim("q", lease_s=600)]
    assert waits == [10, 10, 9, 1] * 2
    assert started == [3, 7]


@pytest.mark.parametrize("options", [{}, {"start_deadline_s": 5}, {"idempotency_key": "once"}, {"priority": "bulk"}])
async def test_an_overdue_job_keeps_its_place_in_the_queue(node, options):
    await debounce(node, "first", priority=options.get("priority"))
    await node.advance(s=30)
    await node.client.jobs.create("q", "later", priority=options.get("priority"))
    await node.advance(s=30)
    job = await debounce(node, "newest", **options)
    assert (job.status, due_in_s(node, job)) == ("QUEUED", -35)
    assert [job.payload for job in await node.client.claim("q", jobs_max=5)] == ["newest", "later"]


@pytest.mark.parametrize("status", ["RUNNING", "CANCEL_REQUESTED", "RETRYING", "SUCCEEDED", "DEAD", "CANCELLED", "redriven"])
async def test_the_wait_starts_again_once_a_job_has_started(node, status):
    client, first = node.client, await debounce(node)
    await node.advance(s=60)
    (claimed,) = await client.claim("q", lease_s=600)
    if status == "CANCEL_REQUESTED":
        await client.jobs.cancel(first.job_id)
    elif status != "RUNNING":
        outcome = {"RETRYING": "retryable_failure", "SUCCEEDED": "succeeded", "CANCELLED": "cancelled"}.get(status, "fatal_failure")
        await client.complete(claimed.lease_token, outcome)
    if status == "redriven":
        await client.jobs.redrive(first.job_id)
    assert due_in_s(node, await debounce(node)) == 10
    await node.advance(s=9)
    assert due_in_s(node, await debounce(node, delay_s=60)) == 16


async def test_the_oldest_of_several_waiting_jobs_counts(node):
    for _ in range(2):
        await node.client.jobs.create("q", job_key="k", delay_s=600)
        await node.advance(s=10)
    job = await debounce(node)
    assert (len(job.replaced), due_in_s(node, job)) == (2, 5)


@pytest.mark.parametrize("options", [{"window_s": 3_600}, {"tasks": {"only": {"queue": "q"}}}])
async def test_the_bound_also_holds_for_a_window_and_a_flow(node, options):
    for _ in range(4):
        await debounce(node, delay_s=20, **options)
        await node.advance(s=6)
    assert not await node.client.claim("q")
    await node.advance(s=1)
    assert len(await node.client.claim("q", jobs_max=5)) == 1


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"on_conflict": "replace_payload"}, "needs job_key and on_conflict"),
        ({"job_key": None, "on_conflict": None}, "needs job_key and on_conflict"),
        ({"max_delay_s": 31_622_401}, "31622400"),
        ({"max_delay_s": -1}, "max_delay_s"),
    ],
)
async def test_an_invalid_bound_replaces_nothing(node, options, text):
    first = await debounce(node)
    with pytest.raises(InvalidRequest, match=text):
        await debounce(node, **options)
    assert [(job.job_id, job.status) for job in (await node.client.jobs.list()).items] == [(first.job_id, "SCHEDULED")]
