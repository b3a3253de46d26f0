"""A fan-out in progress is work that has started: redrives, cancellations, job keys and quotas must not lose any of it."""

from __future__ import annotations

import pytest

from tests.integration.fan_out.conftest import open_api
from wheelsched.model.tenants import TenantRow

pytestmark = pytest.mark.slow

FLOW = {"tasks": {"children": {}}}


async def parent_with_a_dead_child(api, child_fields=None, **fields):
    parent = await api.parent(**fields)
    child = await api.child(parent, "flows" if child_fields else "children", **child_fields or {})
    await api.close(parent)
    dead = await api.run("children", "fatal_failure")
    return parent, child, dead["job_id"]


@pytest.mark.parametrize("way", ["redrive", "redrive of a flow's task", "clear"])
@pytest.mark.parametrize("moment", ["queued", "retrying", "running", "released", "redriven"])
async def test_a_parent_waits_again_for_a_redriven_child(api, moment, way):
    parent, child, dead = await parent_with_a_dead_child(api, None if way == "redrive" else FLOW, start_deadline_s=600)
    first = None if moment == "queued" else (await api.claim("parents"))[0]
    if moment in ("retrying", "redriven"):
        await api.end(first, "retryable_failure" if moment == "retrying" else "fatal_failure", retry_after_s=5)
    if moment == "redriven":
        await api.ok("POST", f"/v1/jobs/{parent}:redrive")
    await api.node.advance(s=1)
    await api.ok("POST", f"/v1/jobs/{child}:clear" if way == "clear" else f"/v1/jobs/{dead}:redrive")
    if moment == "running":
        await api.end(first, "retryable_failure", retry_after_s=5)
    elif moment == "released":
        await api.ok("POST", f"/v1/attempts/{first['lease_token']}:release")
    await api.node.advance(s=900)
    assert (await api.claim("parents"), await api.status(parent)) == ([], "SCHEDULED")
    await api.check()
    await api.node.crash()
    await api.start_again()
    await api.run("children")
    claimed = await api.run("parents")
    assert (claimed["children"]["succeeded"], claimed["children"]["unfinished"]) == (1, 0)
    assert claimed["attempt"] == (1 if moment in ("queued", "released") else 2)
    assert first is None or claimed["idempotency_key"] == first["idempotency_key"]
    events = (await api.ok("GET", f"/v1/jobs/{parent}/events"))["events"]
    assert [event["from"] for event in events[1:]] == [event["to"] for event in events[:-1]]
    assert [event["detail"] for event in events[-4:]] == ["child_redriven", "children_finished", "claim", "succeeded"]


async def test_a_parent_that_waits_again_keeps_its_backoff_and_accepts_children(api):
    parent, child, _ = await parent_with_a_dead_child(api)
    first = await api.run("parents", "retryable_failure", retry_after_s=100)
    await api.ok("POST", f"/v1/jobs/{child}:redrive")
    resent = await api.ok("POST", f"/v1/attempts/{first['lease_token']}:complete", {"outcome": "retryable_failure"})
    assert resent["status"] == "RETRYING"
    await api.child(parent)
    await api.run("children")
    await api.run("children")
    await api.node.advance(s=99)
    assert await api.claim("parents") == []
    await api.node.advance(s=1)
    assert (await api.run("parents"))["children"]["succeeded"] == 2


@pytest.mark.parametrize("outcome", ["succeeded", "fatal_failure"])
async def test_a_parent_loses_its_checkpoint_only_to_a_new_result(api, outcome):
    parent, child, _ = await parent_with_a_dead_child(api)
    (claimed,) = await api.claim("parents")
    await api.ok("POST", f"/v1/attempts/{claimed['lease_token']}:checkpoint", {"state": "the sum without the child"})
    await api.end(claimed, "fatal_failure")
    await api.ok("POST", f"/v1/jobs/{child}:redrive")
    await api.run("children", outcome)
    await api.ok("POST", f"/v1/jobs/{parent}:redrive")
    assert ("checkpoint" in await api.run("parents")) == (outcome != "succeeded")


@pytest.mark.parametrize("cancelled", ["inner", "middle", "outer"])
@pytest.mark.parametrize("is_outer_closed", [False, True])
async def test_cancellation_descends_through_dead_parents(api, cancelled, is_outer_closed):
    outer = await api.parent()
    middle = await api.parent(parent=outer, close_within_s=1)
    inner = await api.parent(parent=middle, close_within_s=1)
    leaves = await api.children(inner, 150)
    if is_outer_closed:
        await api.close(outer)
    await api.node.advance(s=2)
    response = await api.cancel({"inner": inner, "middle": middle, "outer": outer}[cancelled])
    assert response["status"] == ("CANCELLED" if cancelled == "outer" else "DEAD")
    await api.node.advance(s=5)
    assert await api.claim("children") == []
    assert await api.counts(inner) == {"total": len(leaves), "cancelled": len(leaves)}
    assert await api.outcome("DELETE", f"/v1/jobs/{inner}") == "job-finished"


@pytest.mark.parametrize("options", [{"on_conflict": "replace", "max_delay_s": 60}, {"on_conflict": "replace_payload"}])
async def test_replacing_leaves_a_closed_parent_to_finish(api, options):
    parents = []
    for _ in range(5):
        parents.append(await api.parent(job_key="k", **options))
        await api.child(parents[-1], delay_s=40)
        await api.close(parents[-1])
        await api.node.advance(s=30)
        for claimed in await api.claim("children"):
            await api.end(claimed)
    await api.node.advance(s=10)
    await api.run("children")
    assert [claimed["job_id"] for claimed in await api.claim("parents", 10)] == parents


async def test_keep_keeps_a_parent_that_waits_for_longer_than_its_start_deadline(api):
    options = {"job_key": "k", "on_conflict": "keep", "start_deadline_s": 60}
    parent = await api.parent(**options)
    await api.child(parent)
    await api.close(parent)
    await api.node.advance(s=61)
    assert await api.parent(**options) == parent


async def test_children_get_the_whole_quota_per_minute_and_leave_the_share_of_other_jobs():
    async with open_api(cluster={"group_count": 32}) as api:
        await api.ok("PUT", "/v1/tenants/default", {"max_due_per_minute": 20_000})
        parent = await api.parent(job_key="k")
        moved = await api.child(parent, delay_s=600)
        assert len(await api.children(parent, 1_000, delay_s=120)) == 1_000  # the share of a group is 688
        await api.ok("PATCH", f"/v1/jobs/{moved}", {"delay_s": 120})
        await api.parent(job_key="k", delay_s=120)  # the job key puts it in the same group


async def test_children_do_not_get_more_than_the_quota(api, monkeypatch):
    monkeypatch.setattr(api.node.node.quotas, "_limits_of", lambda _: TenantRow(max_due_per_minute=10))
    parent = await api.parent()
    assert len(await api.children(parent, 10)) == 10
    assert await api.outcome("POST", "/v1/jobs", {"queue": "children", "parent": parent}) == "quota-exceeded"
