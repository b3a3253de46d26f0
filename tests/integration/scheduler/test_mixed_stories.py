"""Flows, schedules, blobs, the feed, purges and restarts in one random story, several calls at a time.

At full size: `MIXED_STORIES=100 pytest tests/integration/scheduler/test_mixed_stories.py`.
"""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import random
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import Callers
from tests.harness.checks import all_rows, check_audit, check_depth, check_listing, check_rows, check_schedules
from tests.harness.node import DirectNode, open_test_node
from tests.harness.process import share
from tests.support.feeds import as_history, history_of
from wheelsched.core.instants import format_instant
from wheelsched.model import keys
from wheelsched.model.blobs import named_by, naming_key
from wheelsched.model.commands import WipeTenant
from wheelsched.model.rows import decode_definition, decode_done, split_job

STORIES = int(os.environ.get("MIXED_STORIES", share(2)))
QUEUES = ("a", "b", "c")
UNFINISHED = {"SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "CANCEL_REQUESTED"}
ERRORS = ["\ud800", "\udc00\0", {"message": 1}, {"message": "\udfff", "type": "é"}, {}, "é" * 650]


class Story:
    def __init__(self, node: DirectNode, rng: random.Random) -> None:
        self.node, self.rng, self.callers = node, rng, Callers(node)
        self.jobs, self.leases, self.blobs = ["none"], ["none"], ["none"]
        self.events: defaultdict[str, list[Any]] = defaultdict(list)
        self.cursor = ""

    async def call(self, method: str, path: str, body: Any = None, **headers: str) -> Any:
        called = await self.callers.call(method, path, body, token=None, **headers)
        print(method, path, body, called.status)
        assert called.status < 500, called
        return called.json if called.text else {}

    def some(self, **choices: Any) -> dict[str, Any]:
        return {name: self.rng.choice(values) for name, values in choices.items() if self.rng.random() < 0.3}

    def content(self) -> dict[str, Any]:
        payload = self.some(payload_ref=self.blobs[-3:]) or self.some(payload=[1, None])
        return payload | self.some(priority=["bulk"], timing=[{"class": "flexible", "window_s": 60}, {"class": "precise"}])

    def plain(self) -> dict[str, Any]:
        return self.content() | {"queue": self.rng.choice(QUEUES)} | self.some(retry=[{"max_attempts": 1}], start_deadline_s=[1, 30])

    def template(self) -> dict[str, Any]:
        tasks: dict[str, Any] = {}
        size = self.rng.choice([0, 1, 2, 3, 4, 9])
        for number in range(size):
            after = [name for name in tasks if size < 9 and self.rng.random() < 0.6]
            tasks[f"t{number}"] = self.plain() | {"after": after} | self.some(when=["ended"])
        return self.content() | {"queue": self.rng.choice(QUEUES), "tasks": tasks} if tasks else self.plain()

    async def act(self) -> None:
        rng, some, now_ms = self.rng, self.some, self.node.now_ms
        job, schedule, later = f"/v1/jobs/{rng.choice(self.jobs[-12:])}", "/v1/schedules/s", some(delay_s=[0, 20, 100])
        policy: dict[str, Any] = {"every_s": 60, "overlap": rng.choice(["allow", "forbid", "replace", "buffer_one"])}
        policy |= some(missed_runs=[{"policy": "run_all"}, {"policy": "skip"}, {"starting_deadline_s": 10}], shadow=[True, False])
        if rng.random() < 0.3:
            status = rng.choice(["SCHEDULED", "DEAD", "SKIPPED"])
            if found := (await self.call("GET", f"/v1/jobs?schedule=s&status={status}&order=desc&limit=3"))["jobs"]:
                job = f"/v1/jobs/{rng.choice(found)['job_id']}"
        failure = {"outcome": rng.choice(["fatal_failure", "retryable_failure", "cancelled"]), "error": rng.choice(ERRORS)}
        lease = f"/v1/attempts/{rng.choice(self.leases[-5:])}"
        calls: list[tuple[int, str, str, Any]] = [
            (1, "POST", "/v1/blobs", b"bytes"),
            (2, "POST", "/v1/jobs", self.template() | later),
            (1, "POST", "/v1/jobs:batch", {"jobs": [self.template() | some(idempotency_key="kl"), self.plain()]}),
            (3, "PUT", schedule, policy | {"job_template": self.template()}),
            (1, *rng.choice([("DELETE", schedule), ("POST", f"{schedule}:pause"), ("POST", f"{schedule}:resume")]), None),
            (2, "POST", f"{schedule}/runs", later | some(payload_ref=self.blobs)),
            (1, "POST", f"{schedule}:backfill", {"from": format_instant(now_ms - 150_000), "to": format_instant(now_ms)}),
            (6, "POST", "/v1/claims", {"queues": QUEUES, "max": 4, "lease_s": 30}),
            (12, "POST", f"{lease}:complete", rng.choice([failure, {"outcome": "succeeded"}])),
            (1, "POST", f"{lease}:release", None),
            (3, "PATCH", job, self.content() | later),
            (4, "DELETE", job, None),
            (6, "POST", f"{job}:clear", some(tasks=[["t0"], ["t1"]], following=[False])),
            (5, "POST", f"{job}:{rng.choice(['run', 'redrive', 'discard'])}", None),
            (2, "POST", f"/v1/jobs:{rng.choice(['cancel', 'run', 'redrive', 'discard'])}", {"filter": {"queue": rng.choice(QUEUES)}}),
            (1, "POST", f"/v1/queues/{rng.choice(QUEUES)}/dead-letters:redrive", {"all": True} | some(spread_s=[50])),
            (1, "PUT", f"/v1/queues/{rng.choice(QUEUES)}", some(retention_s=[0, 60], max_concurrency=[1])),
            (2, "GET", f"{job}/{rng.choice(['waiting', 'attempts', 'result'])}", None),
        ]
        answer = await self.call(*rng.choices(calls, [call[0] for call in calls])[0][1:])
        self.leases += [claimed["lease_token"] for claimed in answer.get("jobs", ())]
        self.blobs += [answer["payload_ref"]] if "size" in answer else []

    async def tell(self) -> None:
        self.blobs = [(await self.call("POST", "/v1/blobs", b"first"))["payload_ref"]]
        for _ in range(3):
            for _ in range(30):
                await self.step()
            await self.check()

    async def step(self) -> None:
        await asyncio.gather(*(self.act() for _ in range(self.rng.randint(1, 5))))
        if (chance := self.rng.random()) < 0.02:
            await self.node.crash()
            self.node.clock.advance_to(self.node.now_ms + self.rng.choice([0, 200_000]))
            await self.node.open()
            self.callers = Callers(self.node)
        elif chance < 0.2:
            await self.node.advance(s=self.rng.choice([1, 20, 70]))
        await self.node.settle()
        page = await self.call("GET", f"/v1/events?limit=1000{self.cursor}")
        self.cursor = f"&cursor={page['next_cursor']}"
        for event in page["events"]:
            if event["data"]["from"] is None:
                self.events[event["subject"]].clear()  # an occurrence that was withdrawn has its id again
            self.events[event["subject"]].append(as_history(event))
            self.jobs += [event["subject"], event["data"].get("flow_run", event["subject"])]

    async def check(self) -> None:
        check_rows(self.node.store, 1)
        check_schedules(self.node.store, 1)
        check_namings(self.node)
        await check_listing(self.node)
        await check_audit(self.node)
        jobs = (await self.call("GET", "/v1/jobs?limit=1000"))["jobs"]
        for queue in {job["queue"] for job in jobs}:
            await check_depth(self.node, queue)
        for job in jobs:
            path = f"/v1/jobs/{job['job_id']}"
            assert self.events[job["job_id"]] == history_of(await self.call("GET", f"{path}/events"))
            if tasks := (await self.call("GET", path)).get("tasks"):
                has_work = any(task["status"] in UNFINISHED for task in tasks.values())
                assert has_work == (job["status"] in ("RUNNING", "CANCEL_REQUESTED")), path


def check_namings(node: DirectNode) -> None:
    """A blob has a row for each job and schedule that names it, and no other."""
    rows, prefix = all_rows(node.store), keys.definitions_prefix(0, "default")
    specs = {key[-16:]: split_job(row)[0] for key, row in rows[keys.JOBS].items()}
    specs |= {done.state.job_id: split_job(done.job)[0] for done in map(decode_done, rows[keys.DONE].values()) if done.job}
    definitions = [decode_definition(row) for key, row in rows[keys.SCHEDULES].items() if key.startswith(prefix)]
    specs |= {definition.schedule_id: definition.spec for definition in definitions}
    wanted = {naming_key(0, ref, owner) for owner, spec in specs.items() for ref in named_by(spec)}
    assert {key for key in rows[keys.META] if key.startswith(naming_key(0, ""))} == wanted


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(STORIES))
async def test_rows_memory_and_feed_agree_and_a_tenant_that_is_wiped_under_calls_leaves_nothing(seed: int) -> None:
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        story = Story(node, random.Random(seed))
        await story.tell()
        for limit in (*[3] * 20, 10_000, 10_000):
            await node.node.leaders.propose([(0, WipeTenant("default", limit))])
            await asyncio.gather(*(story.act() for _ in range(3 if limit == 3 else 0)))
        left = {(family, key[2:3]) for family, rows in all_rows(node.store).items() for key in rows if key[:2] == keys.group_prefix(0)}
        assert left <= {(keys.META, b"a"), (keys.META, b"z")}  # the audit log, and the tallies of bulk actions, which name no tenant


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(STORIES))
async def test_in_the_end_every_job_is_in_the_archive_and_every_blob_is_gone(seed: int, tmp_path: Path) -> None:
    stores = {name: {"url": (tmp_path / name).as_uri()} for name in ("archive", "blobs")}
    async with open_test_node(settings={"cluster": {"group_count": 1}, **stores}) as node:
        story = Story(node, random.Random(-1 - seed))
        await story.tell()
        await story.call("DELETE", "/v1/schedules/s")
        wanted = {job["job_id"] for job in (await story.call("GET", "/v1/jobs?limit=1000"))["jobs"]}
        await story.call("POST", "/v1/jobs:cancel", {"job_ids": sorted(wanted)})
        await node.advance(s=92 * 86_400)
        await node.advance(s=7_200)  # the tasks of a dead flow are purged within an hour of the flow itself
        await node.advance(s=86_400)  # the next daily sweep finds their blobs unused
        await node.advance(s=7 * 86_400)  # and one deletes them a week later
        assert not check_rows(node.store, 1)
    assert wanted <= archived_in(tmp_path / "archive") and not list((tmp_path / "blobs").rglob("blob_*"))


def archived_in(folder: Path) -> set[str]:
    return {json.loads(line)["job_id"] for file in folder.rglob("*.gz") for line in gzip.decompress(file.read_bytes()).splitlines()}
