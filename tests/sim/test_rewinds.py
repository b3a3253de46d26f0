"""Producers, workers, a reader and a sink keep going while the clocks leap and return, and nodes fail in the middle of rewinds."""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import count

import pytest

from tests.harness.http import call
from tests.harness.virtual_cluster import Down, Gone
from tests.harness.wrong_clocks import DAY_MS, HOUR_MS, YEAR_MS, open_site
from tests.integration.events.test_cluster import SINK, Receiver
from wheelsched.core.errors import OutcomeUnknown, StaleLease, Unavailable, WheelschedError
from wheelsched.core.instants import parse_instant
from wheelsched.services.rewind import steps
from wheelsched.store import StoreFailed

pytestmark = pytest.mark.virtual_time
QUEUES = ("plain", "ordered", "tasks", "family", "ticks")
# With seed 10 a rewind is interrupted by another, and with 23 one node's clock stays wrong for longer than the others'.
SEEDS = [pytest.param(seed, marks=() if seed in (0, 10, 23) else pytest.mark.soak) for seed in range(24)]


class Story:
    def __init__(self, site, rng):
        self.site, self.cluster, self.rng = site, site.cluster, rng
        self.numbers = count()
        self.must_succeed: list[str] = []
        self.not_before_ms: dict[str, int] = {}
        self.started: defaultdict[str, list[int]] = defaultdict(list)  # by ordered key
        self.fencing: dict[str, int] = {}
        self.events: list[dict] = []
        self.closing: list[str] = []
        self.cursor = ""
        self.is_clock_right = True
        self.is_producing = True
        self.interrupted_count = 0

    async def call(self, method, path, body=None, **headers):
        """Send a request to any node until one responds."""
        while True:
            node = self.rng.choice(list(self.cluster.nodes.values()))
            try:
                return await node.call(lambda face: call(face, method, path, body, **headers))
            except (Down, Gone, Unavailable, OutcomeUnknown):
                await asyncio.sleep(0.05)
            finally:
                if node.is_up and node.has_ended:
                    node.running.result()

    async def create(self, queue, **fields):
        began_ms = self.site.now_ms
        job = await self.call("POST", "/v1/jobs", {"queue": queue, **fields}, Idempotency_Key=str(next(self.numbers)))
        self.must_succeed.append(job["job_id"])
        self.not_before_ms[job["job_id"]] = began_ms + fields.get("delay_s", 0) * 1_000
        return job["job_id"]

    async def produce(self):
        while self.is_producing:
            match self.rng.randrange(4):
                case 0:
                    await self.create("plain", delay_s=self.rng.choice((0, 2, 8)))
                case 1:
                    await self.create("plain", delay_s=self.rng.choice((0, 4)), timing={"class": "flexible", "window_s": 2})
                case 2:
                    tasks = {"a": {"queue": "tasks"}, "b": {"queue": "tasks", "after": ["a"]}}
                    await self.create("tasks", tasks=tasks, delay_s=self.rng.choice((0, 3)))
                case 3:
                    parent = await self.create("family", wait_for_children=True)
                    with suppress(WheelschedError):  # a leap may have ended the parent for now
                        await self.create("family", parent=parent, delay_s=self.rng.choice((0, 3)))
                    self.closing.append(parent)
            for parent in self.closing[:]:
                with suppress(WheelschedError):
                    await self.call("POST", f"/v1/jobs/{parent}:close")
                    self.closing.remove(parent)
            await asyncio.sleep(0.2)

    async def produce_in_order(self, key):
        for number in count():
            if not self.is_producing:
                return
            await self.create("ordered", job_key=key, payload=[key, number])
            await asyncio.sleep(0.15)

    async def work(self, queue):
        while True:
            was_right = self.is_clock_right
            for job in (await self.call("POST", f"/v1/queues/{queue}:claim", {"max": 5, "wait_s": 1, "lease_s": 3}))["jobs"]:
                self.check_start(job, was_right and self.is_clock_right)
                await asyncio.sleep(self.rng.choice((0, 0, 0.05, 0.3)))
                outcome = {"outcome": "succeeded"}
                if job["attempt"] == 1 and self.rng.random() < 0.1:
                    outcome = {"outcome": "retryable_failure", "retry_after_s": 1}
                with suppress(StaleLease):
                    await self.call("POST", f"/v1/attempts/{job['lease_token']}:complete", outcome)

    def check_start(self, job, is_clock_right):
        job_id = job["job_id"]
        assert job["fencing_token"] > self.fencing.get(job_id, 0)
        if is_clock_right and job["attempt"] == 1:
            due_ms = parse_instant(job["scheduled_for"]) if job.get("scheduled_for") else self.not_before_ms.get(job_id, 0)
            assert self.site.now_ms >= due_ms - 5, job
        self.fencing[job_id] = job["fencing_token"]
        if job["queue"] == "ordered":
            key, number = job["payload"]
            assert number >= max(self.started[key], default=0), (key, number, self.started[key][-5:])
            self.started[key].append(number)

    async def follow_feed(self):
        while True:
            page = await self.call("GET", f"/v1/events?cursor={self.cursor}&limit={self.rng.choice((7, 200))}&wait_s=1")
            self.events += page["events"]
            self.cursor = page["next_cursor"]

    async def step_clocks(self, error_ms):
        for node in self.rng.sample(list(self.cluster.nodes.values()), 3):
            node.machine_clock.stepped_ms = error_ms
            await asyncio.sleep(self.rng.choice((0, 0, 0.5)))

    async def crash(self, nodes):
        failures = self.cluster.loop.failures
        count_before = len(failures)
        for node in nodes:
            await node.crash(self.rng.random())
        await asyncio.sleep(self.rng.choice((0.1, 1)))
        # Unlike a killed process, a crashed node still runs the callbacks of its aborted proposals, which find its store closed.
        failures[count_before:] = [error for error in failures[count_before:] if not isinstance(error, StoreFailed)]
        for node in nodes:
            await node.start()

    def rewinding_leaders(self):
        return [
            node
            for node in self.cluster.up()
            if any(node.face.replicas.group_state(group).rewinding is not None for group in node.face.dispatcher.led)
        ]

    async def leap_and_correct(self):
        self.is_clock_right = False
        await self.step_clocks(self.rng.choice((HOUR_MS, DAY_MS, YEAR_MS)))
        await asyncio.sleep(self.rng.choice((3, 5)))
        if self.rng.random() < 0.3:
            await self.crash(self.rng.sample(self.cluster.up(), self.rng.choice((1, 3))))
            await asyncio.sleep(3)
        correcting = asyncio.create_task(self.step_clocks(0))
        await self.site.wait(lambda: bool(self.rewinding_leaders()), within_s=15)
        for _ in range(2):
            await asyncio.sleep(self.rng.random() * 0.1)
            if leaders := self.rewinding_leaders():
                self.interrupted_count += 1
                await self.crash(self.cluster.up() if self.rng.random() < 0.3 else [self.rng.choice(leaders)])
        await correcting
        await self.site.wait(lambda: all(state.time_ms <= self.site.now_ms + 1_000 for state in self.site.states()), within_s=15)
        self.is_clock_right = True
        if self.rng.random() < 0.7:
            await self.site.wait_rewound()
        await asyncio.sleep(self.rng.choice((0, 2)))

    async def wait_all_succeeded(self):
        def succeeded():
            return {event["data"]["job_id"] for event in self.events if event["type"].endswith(".succeeded")}

        with suppress(TimeoutError):
            async with asyncio.timeout(40):
                while not succeeded() >= set(self.must_succeed):  # noqa: ASYNC110
                    await asyncio.sleep(0.5)
        assert [await self.call("GET", f"/v1/jobs/{job_id}") for job_id in sorted(set(self.must_succeed) - succeeded())[:3]] == []


@pytest.mark.parametrize("seed", SEEDS)
async def test_work_survives_leaps_and_failures_in_the_middle_of_rewinds(seed, monkeypatch):
    monkeypatch.setattr(steps, "JOBS_PER_STEP", 3)
    monkeypatch.setattr(steps, "SCHEDULES_PER_STEP", 1)
    async with open_site(3, seed=seed, latency_ms=3, scheduler={"audit_interval_s": 1}) as site:
        story = Story(site, random.Random(seed))
        story.cursor = (await story.call("GET", "/v1/events?from=now"))["next_cursor"]
        receiver = Receiver(lambda _request: "connection: refused" if story.rng.random() < 0.05 else "")
        await story.call("PUT", "/v1/sinks/all", SINK)
        await story.call("PUT", "/v1/queues/ordered", {"ordered_keys": True})
        for overlap in ("allow", "forbid", "replace", "buffer_one"):
            await story.call("PUT", f"/v1/schedules/{overlap}", {"every_s": 2, "overlap": overlap, "job_template": {"queue": "ticks"}})
        async with asyncio.TaskGroup() as tasks:
            producers = [tasks.create_task(each) for each in (story.produce(), *map(story.produce_in_order, "ab"))]
            others = [tasks.create_task(each) for each in (story.follow_feed(), *map(story.work, (*QUEUES, "ordered")))]
            others += [tasks.create_task(receiver.serve(lambda node=node: node.face)) for node in site.cluster.nodes.values()]
            await asyncio.sleep(2)
            for _ in range(2):
                await story.leap_and_correct()
            await site.wait_rewound()
            story.is_producing = False
            await asyncio.wait(producers)
            for parent in story.closing:
                await story.call("POST", f"/v1/jobs/{parent}:close")
            await story.wait_all_succeeded()
            read = {event["id"] for event in story.events}
            await site.wait(lambda: read <= {event["id"] for event in receiver.events}, within_s=20)
            for task in others:
                task.cancel()
        assert story.interrupted_count
        assert max(Counter(event["id"] for event in story.events).values()) == 1
        for overlap in ("allow", "forbid", "replace", "buffer_one"):
            runs = (await story.call("GET", f"/v1/jobs?schedule={overlap}&status=SCHEDULED"))["jobs"]
            assert runs and all(site.seconds_until(run["fire_at"]) <= 4 for run in runs)
        # The reader has seen every event that a new one finds.
        seen, story.events = {event["id"] for event in story.events}, []
        query, wanted = "from=2000-01-01T00:00:00Z", set(story.must_succeed)
        while (page := await story.call("GET", f"/v1/events?{query}&limit=1000"))["events"]:
            assert {event["id"] for event in page["events"] if event["data"].get("job_id") in wanted} <= seen
            query = f"cursor={page['next_cursor']}"
