"""Random requests under every setting for job keys, compared with a model of who holds a key and whose turn it is."""

from __future__ import annotations

import asyncio
import os
import random
from collections import Counter
from typing import Any

import pytest

from tests.harness.callers import Callers
from tests.harness.node import DirectNode, make_settings, open_test_node
from tests.harness.process import share
from tests.integration.job_keys.test_concurrency import check
from wheelsched.model.rows import JobState
from wheelsched.model.states import LEASED, Status
from wheelsched.scheduler.parking import job_key_concurrency
from wheelsched.scheduler.ready import fair_keys
from wheelsched.scheduler.upkeep import fair_key_reader


class Story:
    """Random requests, each claim checked against the rows: within the limit, in order, and never empty while a job may start."""

    def __init__(self, node: DirectNode, seed: int, *, is_cramped: bool) -> None:
        self.is_cramped = is_cramped  # not all keys fit in memory, so a claim may have to wait for the disk, and turns are not promised
        self.node, self.rng = node, random.Random(seed)
        self.limit: int | None = None
        self.is_fair = self.is_ordered = False
        self.holders: dict[str, bytes] = {}  # by key: the job that was claimed under `ordered_keys` and has not finished
        self.overtaken_by: dict[tuple[int, int, str], set[str]] = {}  # by lane, priority and key: who started since its last turn
        self.tokens: list[str] = []
        self.claim_count = 0

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        called = await Callers(self.node).call(method, path, body, token=None)
        assert called.status < 300 or called.status == 409, called
        return called.json

    async def unfinished(self) -> list[tuple[Status, JobState]]:
        statuses = (Status.SCHEDULED, Status.QUEUED, Status.RETRYING, *LEASED)
        jobs = [(record.status, record.state) for record in await self.node.list_jobs("q", statuses=statuses)]
        self.holders = {state.job_key: state.job_id for _, state in jobs if self.holders.get(state.job_key) == state.job_id}
        return jobs

    async def create(self) -> None:
        rng, jobs = self.rng, []
        for _ in range(rng.randint(1, 8)):
            job = {"queue": "q", "delay_s": rng.choice((0, 0, 3)), "priority": rng.choice(("default", "default", "bulk"))}
            job |= {"timing": {"class": "flexible", "window_s": 2}} if rng.random() < 0.2 else {}
            mode = rng.choices(("allow", "keep", "replace", "replace_payload"), (40, 2, 1, 1))[0]
            if mode.startswith("replace"):
                self.overtaken_by.clear()
            jobs.append(job | ({"job_key": rng.choice("aaaabbcd"), "on_conflict": mode} if rng.random() < 0.9 else {}))
        await self.call("POST", "/v1/jobs:batch", {"jobs": jobs})

    async def claim(self) -> None:
        await self.node.advance(s=0)
        jobs = await self.unfinished()
        leased = Counter(state.job_key for status, state in jobs if status in LEASED)
        queued = [state for status, state in jobs if status is Status.QUEUED]
        # A job that started before `ordered_keys` was set may hold its key too.
        started_before = {state.job_key for _, state in jobs if state.fencing and self.is_ordered} - self.holders.keys()
        free = [
            state
            for state in queued
            if not state.job_key
            or self.limit is None
            or (leased[state.job_key] < self.limit and self.holders.get(state.job_key, state.job_id) == state.job_id)
        ]
        sizes = self.rng.choice(([1], [self.rng.choice((1, 5)) for _ in range(self.rng.randint(1, 3))]))
        responses = await asyncio.gather(*(self.call("POST", "/v1/queues/q:claim", {"max": size}) for size in sizes))
        claimed = [job for response in responses for job in response["jobs"]]
        self.tokens += [job["lease_token"] for job in claimed]
        self.claim_count += len(claimed)
        started = [state for state in free if any(job["job_id"][4:] == state.job_id.hex() for job in claimed)]
        assert len(started) == len(claimed), "a job started although its key was busy or held"
        assert claimed or self.is_cramped or all(state.job_key and state.job_key in started_before for state in free)
        for state in filter(lambda state: state.job_key, started):
            key = state.job_key
            assert self.limit is None or leased[key] + sum(other.job_key == key for other in started) <= self.limit
            rivals = [other for other in free if (other.job_key, other.priority) == (key, state.priority)]
            if self.limit is None:
                rivals = [other for other in rivals if other.lane == state.lane and self.keeps_turns]
            order = [other in started for other in rivals]
            assert order == sorted(order, reverse=True) or key in started_before, "a job overtook another of its key"
            if self.is_ordered:
                self.holders[key] = state.job_id
        if self.keeps_turns and sizes == [1]:
            self.check_turn(queued, started)
        else:
            self.overtaken_by.clear()

    @property
    def keeps_turns(self) -> bool:
        return self.is_fair and self.limit is None and not self.is_cramped

    def check_turn(self, queued: list[JobState], started: list[JobState]) -> None:
        """While a key waits, no other key of its lane and priority starts twice."""
        waiting = {(state.lane, state.priority, state.job_key) for state in queued if state.job_key}
        self.overtaken_by = {line: self.overtaken_by.get(line, set()) for line in waiting}
        for state in started:
            self.overtaken_by.pop((state.lane, state.priority, state.job_key), None)
            for line, others in self.overtaken_by.items():
                if line[:2] == (state.lane, state.priority):
                    assert state.job_key not in others, f"key {state.job_key!r} had two turns while {line} waited"
                    others.add(state.job_key)

    async def end(self) -> None:
        while self.tokens and self.rng.random() < 0.8:
            path = f"/v1/attempts/{self.tokens.pop(self.rng.randrange(len(self.tokens)))}"
            outcome = self.rng.choice(("succeeded", "succeeded", "retryable_failure", "fatal_failure", None))
            await (self.call("POST", f"{path}:complete", {"outcome": outcome}) if outcome else self.call("POST", f"{path}:release"))

    async def change(self) -> None:
        self.overtaken_by.clear()
        if jobs := await self.unfinished():
            path = f"/v1/jobs/job_{self.rng.choice(jobs)[1].job_id.hex()}"
            await self.call(*self.rng.choice((("DELETE", path), ("POST", f"{path}:run"), ("PATCH", path, {"delay_s": 1}))))
        await self.unfinished()
        await self.call("POST", "/v1/jobs:redrive", {"filter": {"queue": "q"}, "limit": 2, "spread_s": 1})

    async def set_limit(self) -> None:
        self.is_fair, self.is_ordered = self.rng.random() < 0.6, self.rng.random() < 0.35
        limit = self.rng.choice((1, None) if self.is_ordered else (1, 2, 4, None, None, None))
        self.limit, self.holders = (1, self.holders) if self.is_ordered else (limit, {})
        self.overtaken_by.clear()
        await self.call(
            "PUT", "/v1/queues/q", {"max_concurrency_per_key": limit, "fair_keys": self.is_fair, "ordered_keys": self.is_ordered}
        )

    async def step_clock_back(self) -> None:
        self.overtaken_by.clear()
        await self.node.step_wall_clock(s=-10)

    async def restart(self) -> None:
        self.overtaken_by.clear()
        await self.node.crash_and_restart()

    async def inspect(self) -> None:
        """Ask the questions that read the ready queues, which must change no turn."""
        await self.call("GET", "/v1/demand?queue=q")
        if jobs := await self.unfinished():
            await self.call("GET", f"/v1/jobs/job_{self.rng.choice(jobs)[1].job_id.hex()}/waiting")

    async def wait(self) -> None:
        await self.node.advance(s=self.rng.choice((1, 5, 50)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(int(os.environ.get("KEY_MODEL_SEEDS", share(9)))))
async def test_random_requests_keep_the_limit_and_the_order_and_lose_no_job(seed, monkeypatch):
    monkeypatch.setattr(job_key_concurrency, "LARGE_KEY_JOBS", (256, 4)[seed % 2])
    monkeypatch.setattr(job_key_concurrency, "UNPARKED_MAX", 3)
    if seed % 3:
        for name, value in {"LINES_TOTAL": 2, "LINE_MIN": 1, "SORTED_ON_ARRIVAL": 1, "SLICE_ROWS": 2}.items():
            monkeypatch.setattr(fair_keys, name, value)
        monkeypatch.setattr(fair_key_reader, "SEARCH_FROM_JOBS", 1)
    if is_cramped := seed % 3 == 2:
        monkeypatch.setattr(fair_keys, "KEYS_MAX", 2)
    async with open_test_node(settings=make_settings({"cluster": {"group_count": 2}}, ready_queue_max=6 if is_cramped else None)) as node:
        story = Story(node, seed, is_cramped=is_cramped)
        await story.set_limit()
        steps = (
            story.create,
            story.claim,
            story.end,
            story.change,
            story.wait,
            story.set_limit,
            story.step_clock_back,
            story.restart,
            story.inspect,
        )
        for step in story.rng.choices(steps, (10, 25, 20, 5, 8, 4, 1, 1, 3), k=250):
            await step()
        await check(node)
        for _ in range(1_000):
            if not await story.unfinished():
                break
            for step in (story.claim, story.end, story.wait):
                await step()
        assert not await story.unfinished(), "a key is held for ever"
        assert story.claim_count > 50
        assert len(node.node.dispatcher.caps) == 0
