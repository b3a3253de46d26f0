"""Cancelled work is not resumed by a redrive, and a discarded flow or parent takes its tasks and children along."""

import pytest

from tests.integration.fan_out.conftest import open_api
from wheelsched.core.ids import parse_job_id
from wheelsched.model import keys
from wheelsched.services.jobs.linked_jobs import JobChange, LinkQuery

pytestmark = pytest.mark.slow

ORDER = {"charge": {"queue": "charge"}, "pack": {"queue": "pack"}, "ship": {"queue": "ship", "after": ["charge", "pack"]}}
REFUSED = "job-finished"


async def flow(api, tasks=ORDER, **fields):
    return (await api.ok("POST", "/v1/jobs", {"queue": "orders", "tasks": tasks} | fields))["job_id"]


async def kill(api, queue):
    return (await api.run(queue, "fatal_failure"))["job_id"]


async def redrive(api, job_id):
    return await api.outcome("POST", f"/v1/jobs/{job_id}:redrive")


async def discard(api, job_id):
    outcome = await api.outcome("POST", f"/v1/jobs/{job_id}:discard", {"finished": True})
    await api.node.settle()
    return outcome


async def job_ids(api):
    return [job["job_id"] for job in (await api.ok("GET", "/v1/jobs?limit=1000"))["jobs"]]


def fan_out_rows(api):
    return [key for key, _ in api.node.store.scan(keys.SCHEDULES, b"", b"", 1_000) if key[2:3] in b"fmpyz"]


@pytest.mark.parametrize("has_died", [False, True])
async def test_only_clearing_a_cancelled_flow_continues_it(api, has_died):
    order = await flow(api)
    charge = await kill(api, "charge")
    if has_died:
        await api.run("pack")
        assert await api.status(order) == "DEAD"
    assert (await api.cancel(order))["status"] == "CANCELLED"
    assert (await api.ok("POST", "/v1/queues/charge/dead-letters:redrive", {"all": True}))["redriven"] == 0
    assert (await redrive(api, charge), await api.status(order)) == (REFUSED, "CANCELLED")
    await api.ok("POST", f"/v1/jobs/{order}:clear", {})
    assert await api.status(charge) == "QUEUED"


async def test_a_dead_task_is_not_redriven_after_its_cancelled_flow_has_expired(api):
    await api.ok("PUT", "/v1/queues/orders", {"retention_s": 1})
    order = await flow(api)
    charge = await kill(api, "charge")
    await api.cancel(order)
    await api.node.advance(s=3_600)
    assert order not in await job_ids(api)
    assert await redrive(api, charge) == REFUSED


@pytest.mark.parametrize("has_expired", [False, True])
async def test_nothing_below_a_cancelled_parent_is_redriven(api, has_expired):
    await api.ok("PUT", "/v1/queues/parents", {"retention_s": 1})
    outer = await api.parent()
    inner = await api.parent(parent=outer)
    await api.child(inner)
    child = await kill(api, "children")
    await api.close(inner)
    await api.run("parents")
    order = await flow(api, {"charge": {"queue": "charge"}}, parent=outer)
    task = await kill(api, "charge")
    await api.cancel(outer)
    if has_expired:
        await api.node.advance(s=3_600)
        assert {outer, inner}.isdisjoint(await job_ids(api))
    assert [await redrive(api, job_id) for job_id in (child, order, task)] == [REFUSED] * 3
    for job_id in (child, order, *(() if has_expired else (outer,))):
        await discard(api, job_id)
    assert (await job_ids(api), fan_out_rows(api)) == ([], [])


async def test_the_child_of_a_parent_that_succeeded_and_expired_is_redriven(api):
    await api.ok("PUT", "/v1/queues/parents", {"retention_s": 1})
    parent = await api.parent()
    await api.child(parent)
    child = await kill(api, "children")
    await api.close(parent)
    await api.run("parents")
    await api.node.advance(s=3_600)
    assert (await job_ids(api), await redrive(api, child)) == ([child], "QUEUED")


async def test_a_discarded_flow_takes_along_every_job_that_its_tasks_have_had(api):
    order = await flow(api, {"charge": {"queue": "charge"}, "pack": {"queue": "pack"}})
    await api.run("pack")
    for _ in range(2):
        await api.run("charge")
        await api.ok("POST", f"/v1/jobs/{order}:clear", {"tasks": ["charge"]})
    await api.run("charge")
    assert len(await job_ids(api)) == 5
    await discard(api, order)
    assert (await job_ids(api), fan_out_rows(api)) == ([], [])


async def test_a_discarded_parent_takes_along_its_children_at_any_depth_even_those_that_are_still_stopping(api):
    other = await api.parent()
    kept = [other, await api.child(other, "others")]
    outer = await api.parent()
    await api.children(outer, 150)
    inner = await api.parent(parent=outer)
    await api.child(inner, "slow")
    await flow(api, parent=inner)
    (running,) = await api.claim("slow")
    await api.cancel(outer)
    assert await discard(api, outer) == 200
    assert sorted(await job_ids(api)) == sorted([*kept, running["job_id"]])
    await api.end(running, "cancelled")
    await api.node.settle()
    assert sorted(await job_ids(api)) == sorted(kept)
    assert len(fan_out_rows(api)) == 2


async def test_a_parent_is_kept_while_children_that_nobody_cancelled_are_at_work(api):
    parent = await api.parent(close_within_s=1)
    child = await api.child(parent)
    await api.node.advance(s=2)
    assert (await discard(api, parent), await api.status(child)) == ("parent-unfinished", "QUEUED")
    await api.cancel(parent)
    assert (await discard(api, parent), await job_ids(api)) == (200, [])


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("template", [{"queue": "runs"}, {"queue": "flows", "tasks": {"a": {"queue": "runs"}}}], ids=["jobs", "flows"])
async def test_the_runs_of_a_deleted_schedule_keep_its_limit(template, restarts):
    async with open_api() as api:
        await api.ok("PUT", "/v1/schedules/report", {"max_concurrency": 1, "job_template": template})
        runs = [(await api.ok("POST", "/v1/schedules/report/runs", {}))["job_id"] for _ in range(4)]
        (running,) = await api.claim("runs", 10)
        await api.ok("DELETE", "/v1/schedules/report")
        if restarts:
            await api.node.crash()
            await api.start_again()
        for _ in range(3):
            await api.node.settle()
            assert await api.claim("runs", 10) == []
            await api.end(running)
            await api.node.settle()
            (running,) = await api.claim("runs", 10)
        await api.end(running)
        for run in runs:
            await discard(api, run)
        assert api.node.store.scan(keys.SCHEDULES, b"", b"", 10) == []


async def test_a_restricted_token_cannot_discard_children_in_another_queue_through_their_parent(api):
    parent = await api.parent()
    await api.child(parent)
    await api.cancel(parent)
    job_id, linked_jobs = parse_job_id(parent), api.node.node.linked_jobs
    assert await linked_jobs.obstacles(LinkQuery("default", ("parents",), JobChange.CANCEL), [job_id]) == {}
    assert "has a child" in (await linked_jobs.obstacles(LinkQuery("default", ("parents",), JobChange.DISCARD), [job_id]))[job_id]
