"""With `upcoming_runs: false`, a bulk action clears a backlog and leaves the schedules as they are."""

import json

import pytest

from tests.harness.http import call, open_api
from tests.integration.schedules.test_decide_ahead import Story
from wheelsched.scheduler.schedules import early_occurrence_decisions
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


async def test_only_occurrences_whose_time_has_not_come_are_spared():
    async with open_test_node() as node:
        jobs, schedules = node.client.jobs, node.client.schedules
        await schedules.create("late", queue="q", every_s=60, overlap="buffer_one")
        await schedules.create("flow", queue="q", cron="0 0 1 * *", tasks={"step": {}})
        await schedules.create("moved", queue="q", cron="0 0 1 * *")
        await jobs.set((await jobs.list(schedule="moved")).items[0].job_id, delay_s=9_000)
        await node.advance(s=200)
        now, before = await node.client.clock(), await jobs.list()
        upcoming = [job.job_id for job in before if job.fire_at > now]
        assert len(upcoming) == 4 and len(before) >= 7
        for verb in ("cancel", "cancel", "run"):
            await jobs.change_many(verb, queue="q", upcoming_runs=False)
        assert [job.job_id for job in await jobs.list() if not job.is_final] == upcoming


async def test_a_run_that_becomes_due_during_the_action_is_spared():
    async with open_test_node() as node:
        client = node.client
        await client.schedules.create("hourly", queue="q", cron="0 * * * *")
        await client.jobs.create_many([{"queue": "q"}] * 2)
        body = {"filter": {"queue": "q", "upcoming_runs": False}}
        first = json.loads(await client.request("POST", "/v1/jobs:cancel", json.dumps(body | {"limit": 1}).encode()))
        await node.advance(s=3_600)
        await client.request("POST", "/v1/jobs:cancel", json.dumps(body | {"cursor": first["next_cursor"]}).encode())
        assert [job.status for job in await client.jobs.list()] == ["CANCELLED", "CANCELLED", "QUEUED", "SCHEDULED"]


async def test_a_run_that_was_decided_ahead_is_spared(monkeypatch):
    monkeypatch.setattr(early_occurrence_decisions, "CROWD_MIN", 1)
    async with Story() as story:
        assert await story.decide() == 1
        open_api(story.node.node)
        for options in ({"dry_run": True}, {}):
            body = {"filter": {"queue": "q", "upcoming_runs": False}} | options
            assert (await call(story.node.node, "POST", "/v1/jobs:cancel", body))["matched"] == 0
