"""`retry.for_s`: retries continue for a period after the first attempt, however many that takes."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.harness.checks import check_rows
from tests.harness.node import open_test_node
from wheelsched.client import NewJob, RetryPolicy
from wheelsched.core.errors import InvalidRequest
from wheelsched.worker import App

pytestmark = pytest.mark.slow

MINUTE = RetryPolicy(for_s=timedelta(minutes=1), initial_backoff_s=0)


@pytest.fixture
async def node():
    async with open_test_node() as node:
        yield node
        check_rows(node.store, node.node.group_count)


async def fail(node, **options):
    (job,) = await node.client.claim("q")
    return (await node.client.complete(job.lease_token, "retryable_failure", **options)).status


async def check_period_of_a_minute(node):
    """Check that the job in the queue is retried more often than by default, until a minute after its next attempt."""
    for _ in range(10):
        assert await fail(node) != "DEAD"
        await node.advance(s=6)
    assert await fail(node) == "DEAD"


async def test_the_period_starts_with_the_first_attempt_and_again_after_a_redrive(node):
    job = await node.client.jobs.create("q", retry=MINUTE)
    assert job.retry["for_s"] == 60
    for _ in range(2):
        await node.advance(s=600)
        await check_period_of_a_minute(node)
        await node.client.jobs.redrive(job.job_id)


async def test_a_job_may_have_more_than_100_attempts_and_its_history_keeps_the_newest(node):
    job = await node.client.jobs.create("q", retry=MINUTE)
    for _ in range(110):
        await fail(node, retry_after_s=0)
    assert [attempt.attempt for attempt in await node.client.jobs.attempts(job.job_id)] == list(range(11, 111))
    assert (await node.client.jobs.events(job.job_id))[-1].attempt == 110


async def test_the_last_backoff_ends_with_the_period_but_a_requested_delay_is_kept(node):
    for retry_after_s, wait_s in ((None, 1), (90, 90)):
        await node.client.jobs.create("q", retry={"for_s": 1, "initial_backoff_s": 1e7, "max_backoff_s": 1e7})
        await fail(node, retry_after_s=retry_after_s)
        await node.advance(s=wait_s - 0.001)
        assert not await node.client.claim("q")
        await node.advance(s=0.001)
        assert await fail(node) == "DEAD"


@pytest.mark.parametrize(("options", "lease_s"), [({}, 25), ({"timeout_s": 25}, 600)])
async def test_expired_leases_and_timeouts_are_retried_during_the_period(node, options, lease_s):
    job, statuses = await node.client.jobs.create("q", retry=MINUTE, **options), []
    while await node.client.claim("q", lease_s=lease_s):
        await node.advance(s=29)
        statuses.append((await node.client.jobs.get(job.job_id)).status)
    assert statuses == ["QUEUED", "QUEUED", "DEAD"]


async def test_other_endings_are_unaffected(node):
    client = node.client
    await client.jobs.create_many([NewJob("q", retry=MINUTE)] * 4)
    fatal, cancelled, snoozed, late = await client.claim("q", jobs_max=4, lease_s=600)
    assert (await client.complete(fatal.lease_token, "fatal_failure")).status == "DEAD"
    await client.jobs.cancel(cancelled.job_id)
    assert (await client.complete(cancelled.lease_token, "retryable_failure")).status == "CANCELLED"
    await node.advance(s=120)
    await client.release(snoozed.lease_token, delay_s=5)
    assert (await client.jobs.get(snoozed.job_id)).status == "RETRYING"
    assert (await client.complete(late.lease_token)).status == "SUCCEEDED"


@pytest.mark.parametrize("source", ["queue", "update", "key", "flow", "schedule", "task"])
async def test_the_policy_can_come_from_anywhere(node, source):
    client = node.client
    if source == "queue":
        await client.queues.set("q", retry=MINUTE)
        assert (await client.queues.set("q", lease_s=30)).settings.retry == {"for_s": 60, "initial_backoff_s": 0}
        await client.jobs.create("q")
    elif source == "update":
        job = await client.jobs.create("q", delay_s=60, retry={"max_attempts": 2})
        await client.jobs.set(job.job_id, retry=MINUTE, delay_s=0)
    elif source == "key":
        await client.jobs.create("q", job_key="k", retry=MINUTE)
    elif source == "flow":
        await client.jobs.create("flows", tasks={"q": {"retry": MINUTE}})
    elif source == "schedule":
        await client.schedules.put("s", "q", cron="0 0 1 6 *", retry={"max_attempts": 2})
        await client.schedules.set("s", retry=MINUTE)
        await client.schedules.set("s", priority="bulk")  # this sends the template back as the server showed it
        await client.schedules.run("s")
    else:
        await client.jobs.create_many([App().task("q", name="call", retry=MINUTE)(lambda job: None).new()])
    await check_period_of_a_minute(node)


async def test_max_attempts_replaces_the_period_in_an_update(node):
    client = node.client
    job = await client.jobs.create("q", delay_s=60, retry=MINUTE)
    assert (await client.jobs.set(job.job_id, retry={"max_backoff_s": 5})).retry["for_s"] == 60
    assert "for_s" not in (await client.jobs.set(job.job_id, retry={"max_attempts": 1}, delay_s=0)).retry
    assert await fail(node) == "DEAD"
    await client.schedules.put("s", "q", cron="0 0 1 6 *", retry=MINUTE)
    await client.schedules.set("s", retry={"max_attempts": 1})
    await client.schedules.run("s")
    assert await fail(node) == "DEAD"


@pytest.mark.parametrize(
    ("retry", "text"),
    [({"for_s": 60, "max_attempts": 3}, "cannot be combined"), ({"for_s": 31_622_401}, "31622400"), ({"max_attempts": 1_000_000}, "100")],
)
async def test_an_invalid_policy_stores_nothing(node, retry, text):
    client = node.client
    for request in (
        client.jobs.create("q", retry=retry),
        client.jobs.create("flows", tasks={"q": {"retry": retry}}),
        client.queues.put("q", retry=retry),
        client.schedules.put("s", "q", every_s=60, retry=retry),
    ):
        with pytest.raises(InvalidRequest, match=text):
            await request
    assert not (await client.queues.list()).items
    with pytest.raises(ValueError, match=text):
        App().task("q", retry=retry)
