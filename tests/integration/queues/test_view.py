"""What a queue tells of itself."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest

from tests.harness.node import open_test_node
from tests.harness.work import counting_lines, most_in_one_iteration
from wheelsched.api.app import Api
from wheelsched.api.context.request import Request
from wheelsched.api.handlers.queues import list_queues

T = TypeVar("T")


async def test_the_age_of_the_oldest_ready_job_counts_no_job_that_has_gone() -> None:
    async with open_test_node() as node:
        old = await node.create(queue="mail")
        await node.advance(s=100)
        await node.create(queue="mail")
        await node.advance(s=7)
        assert (await node.queue("mail")).oldest_ready_age_s == 107
        await node.cancel(old)
        assert (await node.queue("mail")).oldest_ready_age_s == 7
        (claimed,) = await node.claim("mail")
        await node.complete(claimed)
        assert (await node.queue("mail")).oldest_ready_age_s is None


async def test_a_new_rate_allows_a_seconds_worth_at_once() -> None:
    async with open_test_node() as node:
        await node.put_queue(rate_per_s=2)
        await node.create_many([{}] * 10)
        assert len(await node.claim(jobs_max=10)) == 2
        await node.advance(s=1)
        assert len(await node.claim(jobs_max=10)) == 2


@pytest.mark.slow
async def test_who_asks_for_a_thousand_queues_lets_others_have_their_turn() -> None:
    """A scrape, and a page of queues: none holds the loop for long."""
    async with open_test_node() as node:
        for number in range(1_000):
            await node.create(f"q{number}")
        await node.settle()
        metrics = await in_short_turns(node.node.metrics.render())
        assert metrics.count(b"wheelsched_queue_oldest_age_seconds{") == 1_000
        request = Request(Api(node.node).shared, "GET", "/v1/queues", {}, b"", "req_1", query={"limit": ["1000"]})
        page = await in_short_turns(list_queues(node.node, request))
        assert page.body.count(b'"oldest_ready_age_s"') == 1_000


async def in_short_turns(call: Coroutine[Any, Any, T]) -> T:
    """Return the call's result, and fail if it runs too many lines in one iteration of the event loop."""
    with counting_lines() as work, pytest.MonkeyPatch.context() as patch:
        # A scrape measures its slices with this clock, on which each line takes a microsecond.
        patch.setattr("wheelsched.runtime.metrics.time", SimpleNamespace(perf_counter=lambda: work.lines / 1e6))
        task = asyncio.ensure_future(call)
        lines = await most_in_one_iteration(task, lambda: work.lines)
    assert 0 < lines < 20_000
    return await task
