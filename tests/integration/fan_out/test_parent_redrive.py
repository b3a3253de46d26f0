"""A parent's redrive takes its dead children along, or runs it without them. A parent never runs on an earlier parent's children."""

import pytest

from tests.integration.fan_out.conftest import open_api
from wheelsched.core import limits

ENDED = {"when": "ended"}


async def dead_parent(api, *endings, **fields):
    """Return a parent that has died of its children, and those children. `endings` says how each one ends."""
    parent = await api.parent(when=None, **fields)
    children = []
    for ending in endings:
        children.append(await api.child(parent))
        await (api.cancel(children[-1]) if ending == "cancelled" else api.run("children", ending))
    await api.close(parent)
    await api.node.advance(s=0)
    assert await api.status(parent) == "DEAD"
    return parent, children


async def redrive(api, job_id, body=None, **options):
    return await api.outcome("POST", f"/v1/jobs/{job_id}:redrive", body, **options)


async def test_a_redrive_takes_the_dead_children_along(api):
    parent, children = await dead_parent(api, "succeeded", "fatal_failure")
    assert await redrive(api, parent) == "SCHEDULED"
    assert [await api.status(child) for child in children] == ["SUCCEEDED", "QUEUED"]
    await api.run("children")
    assert (await api.run("parents"))["children"]["succeeded"] == 2


async def test_a_redrive_reaches_nested_parents_and_flows(api):
    outer = await api.parent(when=None)
    await dead_parent(api, "fatal_failure", parent=outer)
    await api.child(outer, "flows", tasks={"children": {}})
    await api.run("children", "fatal_failure")
    await api.close(outer)
    await api.node.advance(s=0)
    assert await redrive(api, outer) == "SCHEDULED"
    await api.node.advance(s=1)
    for queue in ("children", "children", "parents"):
        await api.run(queue)
    assert (await api.run("parents"))["job_id"] == outer


@pytest.mark.parametrize("then", ["nothing", "crash", "cancel"])
async def test_a_parent_waits_for_dead_children_beyond_the_first_step(api, monkeypatch, then):
    monkeypatch.setattr(limits, "CHILDREN_CANCELLED_AT_ONCE", 1)
    parent, (_, dead) = await dead_parent(api, "succeeded", "fatal_failure")
    with monkeypatch.context() as paused:
        paused.setattr("wheelsched.scheduler.upkeep.child_cancellation.ChildCancellationLoop._has_work", lambda *_: False)
        assert await redrive(api, parent) == "SCHEDULED"
        await api.node.advance(s=5)
        assert (await api.status(parent), await api.status(dead)) == ("SCHEDULED", "DEAD")
        if then == "cancel":
            await api.cancel(parent)
    await (api.node.close() if then == "nothing" else api.node.crash())
    await api.start_again()
    await api.node.advance(s=1)
    assert await api.status(dead) == ("DEAD" if then == "cancel" else "QUEUED")


async def test_a_parent_whose_dead_child_was_discarded_dies_again_and_can_run_without_it(api):
    parent, (child,) = await dead_parent(api, "fatal_failure")
    await api.call("POST", f"/v1/jobs/{child}:discard")
    await redrive(api, parent)
    await api.node.advance(s=1)
    assert await api.status(parent) == "DEAD"
    assert await redrive(api, parent, ENDED) == "QUEUED"


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_a_parent_can_be_told_to_run_without_its_failed_children(api, is_ordered):
    await api.ok("PUT", "/v1/queues/parents", {"ordered_keys": is_ordered})
    parent, _ = await dead_parent(api, "succeeded", "cancelled", "fatal_failure", job_key="k")
    assert 'redrive it with when "ended"' in (await api.get(parent))["last_error"]["message"]
    assert await redrive(api, parent) == "parent-unfinished"
    assert (await api.node.client.jobs.redrive(parent, when="ended")).status == "QUEUED"
    await api.run("parents", "fatal_failure")
    assert await redrive(api, parent) == "QUEUED"
    await api.run("parents")
    assert await api.counts(parent) == {"total": 3, "succeeded": 1, "cancelled": 1, "dead": 1}


async def test_only_a_parent_takes_when(api):
    _, (child,) = await dead_parent(api, "fatal_failure")
    assert (await redrive(api, child, ENDED), await api.status(child)) == ("parent-not-waiting", "DEAD")
    assert await redrive(api, child, {"when": "later"}) == "invalid-request"


async def test_a_bulk_redrive_counts_the_children_that_go_along(api):
    await dead_parent(api, "succeeded", "fatal_failure", "fatal_failure")
    selection = {"filter": {"queue": "parents"}}
    counted = await api.ok("POST", "/v1/jobs:redrive", selection | {"dry_run": True, "preview": True})
    done = await api.ok("POST", "/v1/jobs:redrive", selection)
    assert (counted["matched"], counted["preview"]["linked"]) == (done["changed"], done["linked"]) == (1, 2)
    assert len(await api.claim("children", 5)) == 2


async def test_format_8_rejects_both_kinds_of_redrive():
    async with open_api(cluster={"group_count": 2, "format_max": 8}) as api:
        parent, _ = await dead_parent(api, "fatal_failure")
        assert (await redrive(api, parent), await redrive(api, parent, ENDED)) == ("parent-unfinished", "unavailable")


async def test_a_child_of_an_earlier_parent_with_the_same_key_is_no_repeat(api):
    async def create(key, **fields):
        return (await api.ok("POST", "/v1/jobs:batch", {"jobs": [fields | {"idempotency_key": key}]}))["results"][0]

    parent_fields = {"queue": "parents", "wait_for_children": True, "retention_s": 3_600}
    parent = (await create("report", **parent_fields))["job"]["job_id"]
    assert [(await create("page", queue="children", parent=parent))["status"] for _ in range(2)] == [201, 200]
    await api.close(parent)
    await api.run("children")
    await api.run("parents")
    await api.node.advance(s=2 * 86_400)
    assert (await create("report", **parent_fields))["status"] == 201
    assert "for an earlier parent" in (await create("page", queue="children", parent=parent))["problem"]["detail"]
    assert (await create("other-page", queue="children", parent=parent))["status"] == 201
