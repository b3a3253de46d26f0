"""`max_concurrency_per_key`, on a real node in memory."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import check_audit, check_depth, check_rows
from tests.harness.node import DirectNode, open_test_node
from tests.support.scheduling import Scheduling, scheduling
from wheelsched.scheduler.parking import job_key_concurrency


@pytest.fixture
async def api() -> AsyncIterator[Scheduling]:
    async with scheduling() as api:
        await limit(api, 1)
        yield api
        await check(api.node)


async def check(node: DirectNode) -> None:
    check_rows(node.store, node.node.group_count)
    await check_depth(node, "q")
    await check_audit(node)


async def limit(api: Scheduling, count: int | None) -> None:
    assert (await api.good("PUT", "/v1/queues/q", {"max_concurrency_per_key": count}))["settings"]["max_concurrency_per_key"] == count


async def enqueue(api: Scheduling, *names: str, **fields: Any) -> list[Any]:
    """Create a job for each name. The name is its payload, and the name's first letter is its key, unless that is `-`."""
    jobs = [{"queue": "q", "payload": name} | ({} if name[0] == "-" else {"job_key": name[0]}) | fields for name in names]
    return [result["job"] for result in (await api.good("POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]]


async def claim(api: Scheduling, count: int = 100, **fields: Any) -> dict[str, Any]:
    return {job["payload"]: job for job in await api.http.claim("q", max=count, **fields)}


async def end(api: Scheduling, claimed: Any, outcome: str = "succeeded", **fields: Any) -> None:
    await api.good("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": outcome, **fields})


async def test_each_key_runs_one_job_at_a_time_and_jobs_without_a_key_are_not_limited(api):
    jobs = await enqueue(api, "a1", "a2", "a3", "b1", "b2", "-1", "-2")
    running = await claim(api, 4)
    assert (list(running), await claim(api)) == (["a1", "b1", "-1", "-2"], {})
    waiting = await api.good("GET", f"/v1/jobs/{jobs[1]['job_id']}/waiting")
    assert (waiting["status"], [reason["code"] for reason in waiting["reasons"]]) == ("QUEUED", ["key-busy"])
    poll = asyncio.ensure_future(claim(api, wait_s=60))
    while not api.node.node.dispatcher.claims.waiter_count:  # noqa: ASYNC110
        await asyncio.sleep(0)
    await end(api, running["a1"])
    assert list(await poll) == ["a2"]


async def test_a_retry_frees_its_key_and_comes_first_once_it_is_due(api):
    await enqueue(api, "a1", "a2", "a3")
    await end(api, (await claim(api))["a1"], "retryable_failure", retry_after_s=5)
    second = (await claim(api))["a2"]
    await api.node.advance(s=5)
    assert await claim(api) == {}
    await end(api, second)
    assert list(await claim(api)) == ["a1"]


async def test_a_flexible_job_is_not_overtaken_by_a_later_precise_job_of_its_key(api):
    await limit(api, 2)
    await enqueue(api, "a1", timing={"class": "flexible", "window_s": 1})
    await api.node.advance(s=2)
    await enqueue(api, "a2")
    assert [*await claim(api, 1), *await claim(api, 1)] == ["a1", "a2"]


async def test_a_changed_limit_applies_to_jobs_that_wait_or_run(api):
    await limit(api, None)
    await enqueue(api, *(f"a{number}" for number in range(7)))
    running = await claim(api, 2)
    await limit(api, 1)
    await end(api, running["a0"])
    assert await claim(api) == {}
    await limit(api, 3)
    assert list(await claim(api)) == ["a2", "a3"]
    await limit(api, None)
    assert list(await claim(api)) == ["a4", "a5", "a6"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["created due", "fired", "limited later", "restarted"])
async def test_the_backlog_of_a_large_key_stays_out_of_the_ready_queue(how):
    async with open_test_node() as node:
        settings = {"max_concurrency_per_key": 1}
        await Callers(node).ok("PUT", "/v1/queues/q", {} if how == "limited later" else settings, token=None)
        job = {"queue": "q", "job_key": "large", "delay_s": 10 if how == "fired" else 0}
        jobs = [job | {"payload": number} for number in range(999)] + [job | {"job_key": "small", "payload": "small"}]
        await Callers(node).ok("POST", "/v1/jobs:batch", {"jobs": jobs}, token=None)
        if how == "restarted":
            await node.crash_and_restart()
        await Callers(node).ok("PUT", "/v1/queues/q", settings, token=None)
        await node.advance(s=10)
        assert node.node.dispatcher.queues.get("default", "q").ready_count <= (
            job_key_concurrency.LARGE_KEY_JOBS + 3 if how == "created due" else 3
        )
        claimed = await node.claim("q", jobs_max=2)
        assert [job.payload for job in claimed] == [b"0", b'"small"']
        await node.complete(claimed[0])
        assert [job.payload for job in await node.claim("q", jobs_max=2)] == [b"1"]
        await check(node)
