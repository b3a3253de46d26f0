"""A pause with `for_s` ends by itself."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tests.harness.node import open_test_node
from wheelsched.core.errors import InvalidRequest


@pytest.fixture
async def node():
    async with open_test_node() as node:
        yield node


async def is_paused(node):
    return (await node.client.queues.get("q")).paused


async def test_waiting_jobs_start_when_the_time_is_up_and_running_ones_are_unaffected(node):
    client = node.client
    await client.jobs.create("q", "running")
    await client.jobs.create("q", "retry")
    running, failing = await client.claim("q", jobs_max=2, lease_s=600)
    queued = await client.jobs.create("q", "queued")
    await client.jobs.create("q", "scheduled", delay_s=30)
    pause = (await client.queues.pause("q", note="429", for_s=timedelta(minutes=1))).pause
    assert (pause.note, pause.until - pause.at) == ("429", timedelta(minutes=1))
    assert "paused until" in (await client.jobs.waiting(queued.job_id)).reasons[0].detail
    assert (await client.complete(running.lease_token)).status == "SUCCEEDED"
    await client.complete(failing.lease_token, "retryable_failure")
    await client.queues.set("q", max_concurrency=10)
    await node.advance(s=59.999)
    assert not await client.claim("q")
    await node.advance(s=0.001)
    assert {job.payload for job in await client.claim("q", jobs_max=5)} == {"retry", "queued", "scheduled"}
    queue = await client.queues.get("q")
    assert (queue.paused, queue.pause, queue.settings.max_concurrency) == (False, None, 10)


@pytest.mark.parametrize(
    ("first_s", "second_s", "winner"), [(60, 10, "first"), (10, 60, "second"), (None, 10, "first"), (10, None, "second")]
)
async def test_of_two_pauses_the_longer_one_stays(node, first_s, second_s, winner):
    await node.client.queues.pause("q", note="first", for_s=first_s)
    assert (await node.client.queues.pause("q", note="second", for_s=second_s)).pause.note == winner
    await node.advance(s=59)
    assert await is_paused(node)
    await node.advance(s=1)
    assert await is_paused(node) == (None in (first_s, second_s))


@pytest.mark.parametrize("verb", ["resume", "delete"])
async def test_a_pause_that_was_ended_early_cannot_lift_a_later_one(node, verb):
    await node.client.queues.pause("q", for_s=10)
    await getattr(node.client.queues, verb)("q")
    await node.client.queues.pause("q")
    await node.advance(s=60)
    assert await is_paused(node)


@pytest.mark.parametrize(("for_s", "text"), [(0, "0.001"), (31_622_401, "31622400")])
async def test_the_error_names_the_limit(node, for_s, text):
    with pytest.raises(InvalidRequest, match=text):
        await node.client.queues.pause("q", for_s=for_s)
    assert not (await node.client.queues.list()).items
