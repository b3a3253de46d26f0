"""`max_concurrency` of a schedule of flows."""

from __future__ import annotations

import random
from typing import Any

import pytest

from tests.harness.process import size
from tests.harness.serving import serving
from tests.integration.flows import test_api
from tests.integration.flows.test_api import check, end, statuses
from tests.support.scheduling import Scheduling, scheduling
from wheelsched.model import keys
from wheelsched.model.commands import WipeTenant

pytestmark = pytest.mark.slow

api = test_api.api
TEMPLATE = {"queue": "etl", "tasks": {"a": {"queue": "work"}, "b": {"queue": "work"}, "c": {"queue": "work", "after": ["a", "b"]}}}


async def start(api: Scheduling, count: int, **schedule: Any) -> list[str]:
    """Store the schedule and run it manually. Return the paths of the flows."""
    await api.put("etl", job_template=TEMPLATE, **schedule)
    return [f"/v1/jobs/{(await api.good('POST', '/v1/schedules/etl/runs'))['job_id']}" for _ in range(count)]


async def states(api: Scheduling, paths: list[str]) -> str:
    return " ".join([(await api.good("GET", path))["status"] for path in paths])


async def finish_running(api: Scheduling, outcome: str = "succeeded") -> None:
    """Work off the three tasks of each flow that is running now."""
    for last in ("succeeded", outcome):
        for job in await api.http.claim("work", max=100):
            await end(api, job, last)


async def test_flows_start_in_order_as_slots_become_free_and_their_tasks_are_not_limited(api: Scheduling) -> None:
    paths = await start(api, 3, max_concurrency=1)
    assert await states(api, paths) == "RUNNING SCHEDULED SCHEDULED"
    waiting = await api.good("GET", f"{paths[1]}/waiting")
    assert [reason["code"] for reason in waiting["reasons"]] == ["schedule-cap"]
    assert (await api.good("POST", f"{paths[2]}:run"))["status"] == "SCHEDULED"
    assert (await api.refused("PATCH", paths[2], {"delay_s": 5}))[:2] == (409, "job-not-scheduled")
    await api.node.advance(s=60)
    await check(api.node)
    await finish_running(api)
    assert await states(api, paths) == "SUCCEEDED RUNNING SCHEDULED"
    await api.good("DELETE", paths[1])
    assert await states(api, paths) == "SUCCEEDED CANCELLED RUNNING"


async def test_occurrences_and_backfills_wait_too(api: Scheduling) -> None:
    await api.put("etl", cron="0 * * * *", max_concurrency=2, job_template=TEMPLATE)
    await api.good("POST", "/v1/schedules/etl:backfill", {"from": "2026-03-25T00:00:00Z", "to": "2026-03-25T04:00:00Z"})
    await api.node.advance(s=3_600)
    for done in (0, 2, 4):
        wanted = (["SUCCEEDED"] * done + ["RUNNING"] * 2 + ["SCHEDULED"] * 3)[:5]
        assert [run["status"] for run in await api.runs("etl")] == [*wanted, "SCHEDULED"]
        await finish_running(api)


@pytest.mark.parametrize("overlap", ["allow", "forbid", "buffer_one"])
@pytest.mark.parametrize("verb", ["clear", "redrive"])
async def test_flows_that_are_rerun_together_take_turns(api: Scheduling, overlap: str, verb: str) -> None:
    paths = []
    for _ in range(3):
        paths += await start(api, 1, max_concurrency=1, overlap=overlap)
        await finish_running(api, "fatal_failure")
    assert [(await api.good("POST", f"{path}:{verb}"))["status"] for path in paths] == ["RUNNING", "SCHEDULED", "SCHEDULED"]
    assert await statuses(api, paths[1]) == "SCHEDULED: SUCCEEDED SUCCEEDED BLOCKED"
    await api.good("POST", f"{paths[1]}:clear", {"tasks": ["a"]})
    await api.good("DELETE", paths[2])
    assert await statuses(api, paths[2]) == "CANCELLED: SUCCEEDED SUCCEEDED CANCELLED"
    (job,) = await api.http.claim("work", max=100)
    await end(api, job)
    assert await statuses(api, paths[1]) == "RUNNING: QUEUED SUCCEEDED BLOCKED"


async def test_a_single_task_cannot_be_redriven_past_the_limit(api: Scheduling) -> None:
    dead, _ = await start(api, 2, max_concurrency=1)
    await finish_running(api, "fatal_failure")
    redrive = f"/v1/jobs/{(await api.good('GET', dead))['tasks']['c']['job_id']}:redrive"
    assert (await api.refused("POST", redrive))[:2] == (409, "concurrency-limit")
    assert (await api.good("POST", "/v1/queues/work/dead-letters:redrive", {"all": True}))["redriven"] == 0
    await finish_running(api)
    await api.good("POST", redrive)
    assert (await api.good("POST", "/v1/schedules/etl/runs"))["status"] == "SCHEDULED"


@pytest.mark.parametrize(("limit", "running"), [(9, 9), (None, 12), ("deleted", 2)])
async def test_a_new_limit_counts_running_flows_and_a_higher_one_starts_waiting_flows(api: Scheduling, limit: Any, running: int) -> None:
    paths = await start(api, 2) + await start(api, 10, max_concurrency=2)
    assert (await states(api, paths)).count("RUNNING") == 2
    await (api.good("DELETE", "/v1/schedules/etl") if limit == "deleted" else api.patch("etl", max_concurrency=limit))
    await api.node.advance(s=1)
    assert (await states(api, paths)).split() == ["RUNNING"] * running + ["SCHEDULED"] * (12 - running)


async def test_a_replacing_run_waits_until_the_replaced_one_has_stopped(api: Scheduling) -> None:
    paths = await start(api, 1, max_concurrency=1, overlap="replace")
    (job,) = await api.http.claim("work")
    paths += await start(api, 2, max_concurrency=1, overlap="replace")
    assert await states(api, paths) == "CANCEL_REQUESTED SKIPPED SCHEDULED"
    await end(api, job, "cancelled")
    assert await states(api, paths) == "CANCELLED SKIPPED RUNNING"


@pytest.mark.parametrize("seed", range(size("FLOW_LIMIT_STORIES", 4)))
async def test_random_operations_never_exceed_the_limit_or_strand_a_flow(seed: int) -> None:
    rng, limit, running = random.Random(seed), 1, set[str]()
    async with scheduling() as api:
        await api.put("etl", every_s=60, max_concurrency=limit, job_template=TEMPLATE)
        for _ in range(80):
            flow = f"/v1/jobs/{rng.choice(await api.runs('etl'))['job_id']}"
            match rng.randrange(10):
                case 0 | 1:
                    await api.call("POST", "/v1/schedules/etl/runs", {"delay_s": rng.choice((0, 0, 20))})
                case 2 | 3 | 4:
                    for job in await api.http.claim("work", max=3):
                        await end(api, job, rng.choice(("succeeded", "succeeded", "fatal_failure")))
                case 5 | 6:
                    await api.call("POST", f"{flow}:clear", rng.choice(({}, {"tasks": ["a"]}, {"tasks": ["c"], "following": False})))
                case 7:
                    await api.call(*rng.choice((("DELETE", flow), ("POST", f"{flow}:run"), ("PATCH", flow, {"delay_s": 9}))))
                case 8:
                    limit = rng.randint(1, 4)
                    await api.patch("etl", max_concurrency=limit, overlap=rng.choice(("allow", "allow", "replace", "buffer_one", "forbid")))
                case 9:
                    await api.call("POST", "/v1/queues/work/dead-letters:redrive", {"all": True})
            await api.node.advance(s=rng.choice((1, 20)))
            runs = await api.runs("etl")
            before, running = running, {run["job_id"] for run in runs if run["status"] in ("RUNNING", "CANCEL_REQUESTED")}
            assert len(running) <= limit or running <= before
            for run in runs if len(running) < limit else ():
                if run["status"] == "SCHEDULED" and run["fire_at"] <= api.now:
                    waiting = await api.good("GET", f"/v1/jobs/{run['job_id']}/waiting")
                    assert [reason["code"] for reason in waiting["reasons"]] == ["overlap"]
        await check(api.node)


async def test_the_limit_and_the_order_survive_a_restart(api: Scheduling) -> None:
    paths = await start(api, 3, max_concurrency=1)
    await api.node.crash()
    await api.node.open()
    await api.node.advance(s=5)
    async with serving(api.node.node) as api.http:
        assert await states(api, paths) == "RUNNING SCHEDULED SCHEDULED"
        await finish_running(api)
        assert await states(api, paths) == "SUCCEEDED RUNNING SCHEDULED"


async def test_deleting_the_tenant_leaves_no_slot_rows(api: Scheduling) -> None:
    await start(api, 3, max_concurrency=1)
    for group in range(api.node.node.group_count):
        await api.node.node.leaders.propose_led(group, WipeTenant("default"))
    assert not api.node.store.scan(keys.SCHEDULES, b"", b"", 10)
