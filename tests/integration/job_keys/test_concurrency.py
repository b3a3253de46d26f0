"""`max_concurrency_per_key`, on a real node in memory."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import check_audit, check_depth, check_rows
from tests.harness.node import DirectNode, open_test_node
from tests.support.scheduling import Scheduling, scheduling
from wheelsched.model.rows import JobState
from wheelsched.model.states import LEASED, Status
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


class Story:
    """Random requests, each claim checked against the rows: within the limit, in order, and never empty while a job may start."""

    def __init__(self, node: DirectNode, seed: int) -> None:
        self.node, self.rng = node, random.Random(seed)
        self.limit: int | None = None
        self.tokens: list[str] = []
        self.claim_count = 0

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        called = await Callers(self.node).call(method, path, body, token=None)
        assert called.status < 300 or called.status == 409, called
        return called.json

    async def unfinished(self) -> list[tuple[Status, JobState]]:
        statuses = (Status.SCHEDULED, Status.QUEUED, Status.RETRYING, *LEASED)
        return [(record.status, record.state) for record in await self.node.list_jobs("q", statuses=statuses)]

    async def create(self) -> None:
        rng, jobs = self.rng, []
        for _ in range(rng.randint(1, 8)):
            job = {"queue": "q", "delay_s": rng.choice((0, 0, 3)), "priority": rng.choice(("default", "default", "bulk"))}
            job |= {"timing": {"class": "flexible", "window_s": 2}} if rng.random() < 0.2 else {}
            mode = rng.choices(("allow", "keep", "replace", "replace_payload"), (40, 2, 1, 1))[0]
            jobs.append(job | ({"job_key": rng.choice("aaabc"), "on_conflict": mode} if rng.random() < 0.9 else {}))
        await self.call("POST", "/v1/jobs:batch", {"jobs": jobs})

    async def claim(self) -> None:
        await self.node.advance(s=0)
        jobs = await self.unfinished()
        leased = Counter(state.job_key for status, state in jobs if status in LEASED)
        queued = [state for status, state in jobs if status is Status.QUEUED]
        may_start = any(not state.job_key or self.limit is None or leased[state.job_key] < self.limit for state in queued)
        claims = [self.call("POST", "/v1/queues/q:claim", {"max": self.rng.choice((1, 5))}) for _ in range(self.rng.randint(1, 3))]
        claimed = [job for response in await asyncio.gather(*claims) for job in response["jobs"]]
        assert bool(claimed) == may_start
        self.tokens += [job["lease_token"] for job in claimed]
        self.claim_count += len(claimed)
        started = {bytes.fromhex(job["job_id"][4:]) for job in claimed}
        for key in "abc" if self.limit else ():
            count = sum(job.get("job_key") == key for job in claimed)
            assert not count or leased[key] + count <= self.limit
            for priority in (1, 2):
                order = [state.job_id in started for state in queued if (state.job_key, state.priority) == (key, priority)]
                assert order == sorted(order, reverse=True)

    async def end(self) -> None:
        while self.tokens and self.rng.random() < 0.8:
            path = f"/v1/attempts/{self.tokens.pop(self.rng.randrange(len(self.tokens)))}"
            outcome = self.rng.choice(("succeeded", "succeeded", "retryable_failure", "fatal_failure", None))
            await (self.call("POST", f"{path}:complete", {"outcome": outcome}) if outcome else self.call("POST", f"{path}:release"))

    async def change(self) -> None:
        if jobs := await self.unfinished():
            path = f"/v1/jobs/job_{self.rng.choice(jobs)[1].job_id.hex()}"
            await self.call(*self.rng.choice((("DELETE", path), ("POST", f"{path}:run"), ("PATCH", path, {"delay_s": 1}))))
        await self.call("POST", "/v1/jobs:redrive", {"filter": {"queue": "q"}, "limit": 2, "spread_s": 1})

    async def set_limit(self) -> None:
        self.limit = self.rng.choice((1, 1, 2, 4, None))
        await self.call("PUT", "/v1/queues/q", {"max_concurrency_per_key": self.limit})

    async def step_clock_back(self) -> None:
        await self.node.step_wall_clock(s=-10)

    async def wait(self) -> None:
        await self.node.advance(s=self.rng.choice((1, 5, 50)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
async def test_random_requests_keep_the_limit_and_the_order_and_lose_no_job(seed, monkeypatch):
    monkeypatch.setattr(job_key_concurrency, "LARGE_KEY_JOBS", (256, 4)[seed % 2])
    monkeypatch.setattr(job_key_concurrency, "UNPARKED_MAX", 3)
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        story = Story(node, seed)
        await story.set_limit()
        steps = (
            story.create,
            story.claim,
            story.end,
            story.change,
            story.wait,
            story.set_limit,
            story.step_clock_back,
            node.crash_and_restart,
        )
        for step in story.rng.choices(steps, (10, 25, 20, 5, 8, 3, 1, 1), k=250):
            await step()
        await check(node)
        while await story.unfinished():
            for step in (story.claim, story.end, story.wait):
                await step()
        assert story.claim_count > 50
        assert len(node.node.dispatcher.caps) == 0
