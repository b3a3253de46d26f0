"""What each action does to a parent or a child in every status, and how the children of a cancelled parent are cancelled."""

from __future__ import annotations

import pytest

from wheelsched.core import limits
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.model.commands import CancelChildren
from wheelsched.scheduler.upkeep.child_cancellation import ChildCancellationLoop

pytestmark = pytest.mark.slow

NOT_WAITING, UNFINISHED, FINISHED, FIXED = "parent-not-waiting", "parent-unfinished", "job-finished", "job-not-scheduled"
REQUESTS = {
    "close": ("POST", ":close", None),
    "cancel": ("DELETE", "", None),
    "update": ("PATCH", "", {"delay_s": 0, "payload": "new"}),
    "run": ("POST", ":run", None),
    "redrive": ("POST", ":redrive", None),
    "discard": ("POST", ":discard", {"finished": True}),
}
ACTIONS = ("add", *REQUESTS, "discard child")
S, Q, R, C, REQUESTED = "SCHEDULED", "QUEUED", "RUNNING", "CANCELLED", "CANCEL_REQUESTED"
# For each stage of a parent, the error code or the parent's status after each of `ACTIONS`. 200 stands for a deletion.
ON_PARENT = {
    "open": (S, Q, C, S, UNFINISHED, FINISHED, FINISHED, UNFINISHED),
    "closed": (S, S, C, S, UNFINISHED, FINISHED, FINISHED, UNFINISHED),
    "delayed": (NOT_WAITING, S, C, Q, Q, FINISHED, FINISHED, UNFINISHED),
    "queued": (NOT_WAITING, Q, C, Q, Q, FINISHED, FINISHED, UNFINISHED),
    "running": (NOT_WAITING, R, REQUESTED, FIXED, R, FINISHED, FINISHED, UNFINISHED),
    "retrying": (NOT_WAITING, "RETRYING", C, FIXED, Q, FINISHED, FINISHED, UNFINISHED),
    "cancel requested": (NOT_WAITING, REQUESTED, REQUESTED, FIXED, FINISHED, FINISHED, FINISHED, UNFINISHED),
    "succeeded": (NOT_WAITING, "SUCCEEDED", FINISHED, FIXED, FINISHED, FINISHED, 200, 200),
    "dead": (NOT_WAITING, "DEAD", FINISHED, FIXED, FINISHED, Q, 200, 200),
    "skipped": (NOT_WAITING, "SKIPPED", FINISHED, FIXED, FINISHED, FINISHED, 200, 200),
    "never closed": (NOT_WAITING, FINISHED, FINISHED, FIXED, FINISHED, S, 200, 200),
    "cancelled while open": (NOT_WAITING, FINISHED, C, FIXED, FINISHED, FINISHED, 200, 200),
    "cancelled while closed": (NOT_WAITING, C, C, FIXED, FINISHED, FINISHED, 200, 200),
}
# For each status of a closed parent's child, the error code or the count that the child is in after each of `REQUESTS`.
U = "unfinished"
ON_CHILD = {
    "scheduled": (NOT_WAITING, "cancelled", U, U, FINISHED, FINISHED),
    "queued": (NOT_WAITING, "cancelled", U, U, FINISHED, FINISHED),
    "running": (NOT_WAITING, U, FIXED, U, FINISHED, FINISHED),
    "retrying": (NOT_WAITING, "cancelled", FIXED, U, FINISHED, FINISHED),
    "cancel requested": (NOT_WAITING, U, FIXED, FINISHED, FINISHED, FINISHED),
    "succeeded": (NOT_WAITING, FINISHED, FIXED, FINISHED, FINISHED, UNFINISHED),
    "dead": (NOT_WAITING, FINISHED, FIXED, FINISHED, U, UNFINISHED),
    "skipped": (NOT_WAITING, FINISHED, FIXED, FINISHED, FINISHED, UNFINISHED),
    "cancelled": (NOT_WAITING, "cancelled", FIXED, FINISHED, FINISHED, UNFINISHED),
}
OPTIONS = {
    "delayed": {"delay_s": 900},
    "scheduled": {"delay_s": 900},
    "skipped": {"start_deadline_s": 1},
    "never closed": {"close_within_s": 1},
}
OUTCOMES = {"retrying": "retryable_failure", "succeeded": "succeeded", "dead": "fatal_failure"}


async def bring_to(api, job_id, queue, stage):
    if stage in OUTCOMES:
        await api.run(queue, OUTCOMES[stage], **({"retry_after_s": 900} if stage == "retrying" else {}))
    elif stage in ("running", "cancel requested"):
        await api.claim(queue)
    elif stage in ("skipped", "never closed"):
        await api.node.advance(s=2)
    if stage.startswith("cancel"):
        await api.cancel(job_id)


async def act(api, job_id, action):
    method, verb, body = REQUESTS[action]
    return await api.outcome(method, f"/v1/jobs/{job_id}{verb}", body)


@pytest.mark.parametrize("stage", ON_PARENT)
async def test_each_action_on_a_parent(api, stage):
    found = []
    for number, action in enumerate(ACTIONS):
        queue = f"q{number}"
        parent = await api.parent(queue, **OPTIONS.get(stage, {}))
        await api.cancel(finished_child := await api.child(parent))
        if stage in ("closed", "cancelled while closed"):
            await api.child(parent)
        if stage not in ("open", "never closed", "cancelled while open"):
            await api.close(parent)
        await bring_to(api, parent, queue, stage)
        if action == "add":
            response = await api.call("POST", "/v1/jobs", {"queue": "children", "parent": parent})
            found.append(await api.status(parent) if response.status == 201 else response.json["code"])
        else:
            found.append(await (act(api, finished_child, "discard") if action == "discard child" else act(api, parent, action)))
    assert dict(zip(ACTIONS, found, strict=True)) == dict(zip(ACTIONS, ON_PARENT[stage], strict=True))


@pytest.mark.parametrize("status", ON_CHILD)
async def test_each_action_on_a_child(api, status):
    found = []
    for number, action in enumerate(REQUESTS):
        parent = await api.parent()
        await api.child(parent, "sibling")
        child = await api.child(parent, f"q{number}", **OPTIONS.get(status, {}))
        await api.close(parent)
        await bring_to(api, child, f"q{number}", status)
        outcome, counts = await act(api, child, action), await api.counts(parent)
        found.append(outcome if outcome.islower() else next(iter(counts.keys() - {"total", U}), U))
        assert (counts["total"], await api.status(parent)) == (2, "SCHEDULED")
    assert dict(zip(REQUESTS, found, strict=True)) == dict(zip(REQUESTS, ON_CHILD[status], strict=True))


@pytest.mark.parametrize("is_closed", [False, True])
async def test_an_update_sets_only_the_earliest_start_of_a_waiting_parent(api, is_closed):
    parent = await api.parent(delay_s=5_000)
    await api.child(parent)
    before = await (api.close(parent) if is_closed else api.get(parent))
    after = await api.ok("PATCH", f"/v1/jobs/{parent}", {"delay_s": 100, "priority": "critical"})
    assert after.get("close_by") == before.get("close_by")
    await api.close(parent)
    await api.run("children")
    await api.node.advance(s=99)
    assert await api.status(parent) == "SCHEDULED"
    await api.node.advance(s=1)
    assert (await api.run("parents"))["job_id"] == parent


async def test_a_redriven_parent_waits_for_its_redriven_children(api):
    parent, other = await api.parent(), await api.parent()
    for each in (parent, parent, other):
        await api.child(each)
        await api.run("children", "fatal_failure")
    await api.close(parent)
    first = await api.run("parents", "fatal_failure")
    assert (await api.ok("POST", "/v1/jobs:redrive", {"filter": {"parent": parent}, "spread_s": 2}))["changed"] == 2
    assert await api.outcome("POST", f"/v1/jobs/{parent}:redrive") == "SCHEDULED"
    await api.node.advance(s=2)
    await api.run("children")
    assert await api.claim("parents") == []
    await api.run("children")
    second = await api.run("parents")
    assert (first["children"]["dead"], second["children"]["succeeded"]) == (2, 2)
    assert first["idempotency_key"] == second["idempotency_key"]
    assert await api.counts(other) == {"total": 1, "dead": 1}


async def test_redriving_a_child_never_runs_its_parent_again(api):
    parent = await api.parent()
    child = await api.child(parent)
    await api.close(parent)
    await api.run("children", "fatal_failure")
    await api.run("parents")
    await api.ok("POST", f"/v1/jobs/{child}:redrive")
    await api.run("children")
    assert (await api.claim("parents"), await api.counts(parent)) == ([], {"total": 1, "succeeded": 1})


async def test_a_parent_that_was_never_closed_is_redriven_with_a_new_deadline(api):
    parent = await api.parent(close_within_s=60)
    await api.node.advance(s=100)
    await api.ok("POST", f"/v1/jobs/{parent}:redrive")
    await api.child(parent)
    await api.node.advance(s=59)
    assert await api.status(parent) == "SCHEDULED"
    await api.node.advance(s=1)
    assert await api.status(parent) == "DEAD"


async def test_bulk_actions_treat_parents_and_children_as_single_requests_do(api):
    parent = await api.parent()
    await api.children(parent, 3)
    await api.run("children", "fatal_failure")
    assert (await api.ok("POST", "/v1/jobs:run", {"job_ids": [parent]}))["refused"] == {UNFINISHED: 1}
    assert (await api.ok("POST", "/v1/jobs:discard", {"filter": {"parent": parent}}))["refused"] == {UNFINISHED: 1}
    assert (await api.ok("POST", "/v1/jobs:cancel", {"filter": {"queue": "parents"}}))["changed"] == 1
    assert await api.counts(parent) == {"total": 3, "dead": 1, "cancelled": 2}
    assert (await api.ok("POST", "/v1/jobs:discard", {"filter": {"parent": parent}, "finished": True}))["changed"] == 3


async def test_cancelling_a_parent_cancels_children_of_every_kind_at_any_depth(api):
    parent = deepest = await api.parent()
    for _ in range(5):
        deepest = await api.parent(parent=deepest)
    leaf, flow = await api.child(deepest, "leaves"), await api.child(parent, "flows", tasks={"a": {}})
    running = await api.child(parent)
    (claimed,) = await api.claim("children")
    await api.cancel(parent)
    await api.node.settle()
    assert [await api.status(job_id) for job_id in (deepest, leaf, flow, running)] == [C, C, C, REQUESTED]
    assert await api.claim("a") == []
    await api.end(claimed, "cancelled")
    assert await api.counts(parent) == {"total": 3, "cancelled": 3}


async def test_children_are_cancelled_in_bounded_steps_in_which_parents_take_turns(api, monkeypatch):
    async def no_step(self, **_):
        return False

    with monkeypatch.context() as patch:
        patch.setattr(limits, "CHILDREN_CANCELLED_AT_ONCE", 4)
        patch.setattr(ChildCancellationLoop, "run_once", no_step)
        root = await api.parent()  # puts both in one group
        first, second = await api.parent(parent=root), await api.parent(parent=root)
        for parent in (first, second):
            await api.children(parent, 20)
            assert (await api.cancel(parent))["children"]["cancelled"] == 4
        group, cursor = group_of(parse_job_id(root), 2), b""
        for _ in range(2):
            (reply,) = await api.node.node.leaders.propose([(group, CancelChildren(cursor, 5))])
            cursor = reply.cursor
        assert [(await api.counts(parent))["cancelled"] for parent in (first, second)] == [9, 9]
        await api.cancel(root)
        await api.ok("POST", f"/v1/jobs/{first}:discard", {"finished": True})
        await api.node.crash()
    await api.start_again()
    await api.node.settle()
    assert await api.claim("children") == []
    assert await api.counts(second) == {"total": 20, "cancelled": 20}
