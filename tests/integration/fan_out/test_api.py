"""A parent's life over HTTP: creating it, adding children, closing it, and reading the children."""

from __future__ import annotations

import json

import pytest

from tests.harness.callers import open_callers
from tests.harness.checks import all_rows
from tests.integration.fan_out.conftest import FanOutApi
from wheelsched.core import limits
from wheelsched.core.errors import InvalidRequest
from wheelsched.core.instants import parse_instant
from wheelsched.model import keys
from wheelsched.outbox.job_checks import check_job

UNKNOWN = "job_" + "0" * 32
DAY_S = 86_400


async def reasons(api, job_id):
    return {reason["code"]: reason["detail"] for reason in (await api.ok("GET", f"/v1/jobs/{job_id}/waiting"))["reasons"]}


async def test_a_parent_runs_once_after_its_children_whatever_their_outcomes(api):
    parent = await api.parent()
    await api.child(parent, "a")
    await api.child(parent, "b")
    cancelled, _ = await api.child(parent, "c"), await api.child(parent, "d", start_deadline_s=10)
    assert list(await reasons(api, parent)) == ["not-closed", "children"]
    assert "close_by" not in await api.close(parent)
    assert (await api.run("a", result=7))["parent"] == parent
    await api.run("b", "fatal_failure", error="broken")
    await api.cancel(cancelled)
    assert await reasons(api, parent) == {"children": "it is waiting for 1 of its 4 children"}
    assert await api.claim("parents") == []

    await api.node.advance(s=11)
    counts = {"total": 4, "unfinished": 0, "succeeded": 1, "dead": 1, "cancelled": 1, "skipped": 1}
    assert (await api.run("parents"))["children"] == (await api.get(parent))["children"] == counts
    await api.node.advance(s=7_200)
    assert await api.claim("parents") == []
    children = await api.listed(parent)
    assert [child["status"] for child in children] == ["SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED"]
    assert (children[0]["result"], children[1]["last_error"]) == (7, "broken")
    history = (await api.ok("GET", f"/v1/jobs/{parent}/events"))["events"]
    assert [(event["to"], event["detail"], event["version"]) for event in history] == [
        ("SCHEDULED", None, 1),
        ("SCHEDULED", "close", 2),
        ("QUEUED", "children_finished", 3),
        ("RUNNING", "claim", 4),
        ("SUCCEEDED", "succeeded", 5),
    ]
    feed = (await api.ok("GET", "/v1/events"))["events"]
    types = [event["type"].rpartition(".")[2] for event in feed if event["subject"] == parent]
    assert types == ["created", "changed", "changed", "running", "succeeded"]
    assert {event["data"].get("parent") for event in feed if event["subject"] != parent} == {parent}


async def test_an_open_parent_waits_although_its_children_have_finished(api):
    parent = await api.parent()
    await api.child(parent)
    await api.run("children")
    await api.node.advance(s=60)
    assert list(await reasons(api, parent)) == ["not-closed"]
    assert (await api.close(parent))["status"] == "QUEUED"


async def test_a_running_child_adds_a_sibling_and_a_resend_outlasts_the_parents_wait(api):
    parent = await api.parent()
    await api.child(parent)
    await api.close(parent)
    (running,) = await api.claim("children")
    body = {"queue": "children", "parent": running["parent"]}
    sibling = await api.ok("POST", "/v1/jobs", body, Idempotency_Key="more")
    await api.end(running)
    assert await api.status(parent) == "SCHEDULED"
    await api.run("children")
    assert await api.status(parent) == "QUEUED"
    resent = await api.call("POST", "/v1/jobs", body, Idempotency_Key="more")
    assert (resent.status, resent.json["job_id"]) == (200, sibling["job_id"])
    assert await api.outcome("POST", "/v1/jobs", body | {"payload": 1}, Idempotency_Key="more") == "idempotency-key-reused"
    assert await api.counts(parent) == {"total": 2, "succeeded": 2}
    other = body | {"parent": await api.parent()}
    assert (await api.call("POST", "/v1/jobs", other, Idempotency_Key="more")).status == 201


async def test_a_parent_that_is_not_closed_in_time_dies_even_after_a_restart(api):
    soon, later = await api.parent(close_within_s=1.5, delay_s=DAY_S), await api.parent()
    child = await api.child(later)
    assert parse_instant((await api.get(later))["close_by"]) == api.node.now_ms + 3_600_000
    await api.node.advance(s=1.499)
    assert await api.status(soon) == "SCHEDULED"
    await api.node.advance(s=0.001)
    assert "close_within_s 1.5;" in (await api.get(soon))["last_error"]["message"]
    await api.node.crash()
    await api.start_again()
    await api.node.advance(s=3_600)
    assert (await api.get(later))["last_error"]["code"] == "close_deadline"
    assert (await api.status(later), await api.status(child)) == ("DEAD", "QUEUED")


async def test_a_parents_time_window_and_start_deadline_apply_once_its_children_have_finished(api):
    delayed = await api.parent("delayed", delay_s=1_000)
    hurried = await api.parent("hurried", start_deadline_s=5)
    flexible = await api.parent("flexible", timing={"class": "flexible", "window_s": 100})
    for parent in (delayed, hurried, flexible):
        await api.child(parent, delay_s=500)
        await api.close(parent)
    await api.node.advance(s=500)
    for _ in range(3):
        await api.run("children")
    assert 0 <= parse_instant((await api.get(flexible))["fire_at"]) - api.node.now_ms < 100_000
    assert [await api.status(parent) for parent in (delayed, hurried)] == ["SCHEDULED", "QUEUED"]
    await api.node.advance(s=499)
    assert [await api.status(parent) for parent in (delayed, hurried, flexible)] == ["SCHEDULED", "SKIPPED", "QUEUED"]
    await api.node.advance(s=1)
    assert (await api.run("delayed"))["job_id"] == delayed


async def test_flows_callbacks_and_parents_can_be_children(api):
    parent = await api.parent()
    flow = await api.child(parent, "flows", tasks={"first": {}, "second": {"after": ["first"]}})
    callback = await api.child(parent, "hooks", target={"type": "http", "url": "https://receiver.invalid/"}, delay_s=DAY_S)
    middle = await api.parent("middle", parent=parent)
    await api.child(middle)
    for job_id in (parent, middle):
        await api.close(job_id)
    assert "parent" not in await api.run("first", "fatal_failure")
    assert await api.counts(parent) == {"total": 3, "unfinished": 2, "dead": 1}
    await api.ok("POST", f"/v1/jobs/{flow}:clear")
    for queue in ("first", "second", "children"):
        await api.run(queue)
    await api.cancel(callback)
    assert await api.status(parent) == "SCHEDULED"
    claimed = await api.run("middle")
    assert (claimed["parent"], claimed["children"]["succeeded"]) == (parent, 1)
    assert (await api.status(parent), await api.counts(parent)) == ("QUEUED", {"total": 3, "succeeded": 2, "cancelled": 1})


@pytest.mark.slow
async def test_a_job_key_keeps_a_parent_or_replaces_it_with_its_children(api):
    first = await api.parent(job_key="k", delay_s=10)
    child = await api.child(first)
    assert await api.parent(job_key="k", on_conflict="keep") == first
    second = await api.ok("POST", "/v1/jobs", {"queue": "parents", "job_key": "k", "on_conflict": "replace_payload", "delay_s": 99})
    assert (second["replaced"], parse_instant(second["fire_at"])) == ([first], api.node.now_ms + 10_000)
    await api.node.settle()
    assert await api.status(child) == "CANCELLED"
    third = await api.ok("POST", "/v1/jobs", {"queue": "parents", "job_key": "k", "on_conflict": "replace", "wait_for_children": True})
    assert third["replaced"] == [second["job_id"]]
    await api.close(third["job_id"])
    assert (await api.run("parents"))["job_key"] == "k"


async def test_children_are_listed_in_order_of_creation_with_every_filter(api):
    parent, other = await api.parent(), await api.parent()
    ids = [await api.child(parent, "later", delay_s=60, labels={"size": "big"}), *await api.children(parent, 59)]
    await api.children(other, 2)
    await api.run("children", "fatal_failure")

    async def listed(query="", limit=7):
        return [job["job_id"] for job in await api.listed(parent, query, limit)]

    assert await listed() == await listed(limit=60) == ids
    assert await listed("&order=desc") == ids[::-1]
    assert sorted(await listed("&order=activity", 100)) == sorted(ids)
    assert await listed("&queue=later") == await listed("&label=size:big") == await listed("&status=SCHEDULED") == ids[:1]
    assert await listed("&status=DEAD") == ids[1:2]
    assert await api.listed(UNKNOWN) == []
    cursor = (await api.ok("GET", f"/v1/jobs?parent={parent}&limit=1"))["next_cursor"]
    for query in (f"parent={other}&cursor={cursor}", f"cursor={cursor}", "parent=nonsense"):
        assert await api.outcome("GET", f"/v1/jobs?{query}") == "invalid-request"


@pytest.mark.parametrize("outcome", ["succeeded", "fatal_failure"])
async def test_children_are_kept_while_their_parent_is_unfinished_or_dead(api, outcome):
    await api.ok("PUT", "/v1/queues/children", {"retention_s": 1})
    parent = await api.parent(close_within_s=2 * DAY_S)
    await api.child(parent)
    await api.run("children")
    await api.node.advance(s=DAY_S)
    assert len(await api.listed(parent)) == 1
    assert await api.outcome("DELETE", "/v1/queues/children") == "queue-in-use"
    await api.close(parent)
    await api.run("parents", outcome)
    await api.node.advance(s=7_200)
    assert (len(await api.listed(parent)), (await api.counts(parent))["total"]) == (int(outcome == "fatal_failure"), 1)
    for _ in range(2):
        await api.node.advance(s=91 * DAY_S)
    assert all_rows(api.node.store)[keys.SCHEDULES] == {}


async def test_a_parent_that_reuses_an_id_has_none_of_the_old_children(api):
    await api.ok("PUT", "/v1/queues/parents", {"retention_s": 1})
    body = {"queue": "parents", "wait_for_children": True}
    parent = (await api.ok("POST", "/v1/jobs", body, Idempotency_Key="daily"))["job_id"]
    old = await api.child(parent)
    await api.node.advance(s=3_600)
    await api.node.advance(s=91 * DAY_S)  # the dead parent expires
    assert (await api.ok("POST", "/v1/jobs", body, Idempotency_Key="daily"))["job_id"] == parent
    new = await api.child(parent, "other")
    await api.close(parent)
    assert (await api.run("children"))["job_id"] == old
    assert (await api.status(parent), await api.counts(parent)) == ("SCHEDULED", {"total": 1, "unfinished": 1})
    assert [job["job_id"] for job in await api.listed(parent)] == [new]


async def test_bad_input_is_rejected_with_its_cause_and_stores_nothing(api, monkeypatch):
    monkeypatch.setattr(limits, "CHILDREN_MAX", 2)
    full, plain = await api.parent(), (await api.ok("POST", "/v1/jobs", {"queue": "children"}))["job_id"]
    await api.children(full, 2)
    before = all_rows(api.node.store)[keys.STATE]
    for fields, status, words in (
        ({"parent": full}, 409, "2 children, which is the limit"),
        ({"parent": plain}, 409, "without wait_for_children"),
        ({"parent": UNKNOWN}, 404, f"parent {UNKNOWN} not found"),
        ({"parent": ""}, 400, "not a job id"),
        ({"parent": full, "job_key": "k", "on_conflict": "keep"}, 400, "a child cannot keep or replace"),
        ({"close_within_s": 5, "wait_for_children": False}, 400, "only to a parent"),
        ({"wait_for_children": True, "close_within_s": 0.5}, 400, "close_within_s"),
        ({"wait_for_children": True, "close_within_s": limits.DELAY_S_MAX + 1}, 400, str(limits.DELAY_S_MAX)),
        ({"wait_for_children": True, "tasks": {"a": {}}}, 400, "a flow cannot wait"),
    ):
        single = await api.call("POST", "/v1/jobs", {"queue": "children"} | fields)
        (item,) = (await api.ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": "children"} | fields]}))["results"]
        assert single.status == item["status"] == status and words in single.json["detail"] == item["problem"]["detail"], single
        if status == 400:
            with pytest.raises(InvalidRequest, match=words):  # an outbox rejects it before the transaction commits
                check_job(json.dumps({"queue": "children"} | fields).encode(), api.node.now)
    assert await api.outcome("POST", f"/v1/jobs/{plain}:close") == "parent-not-waiting"
    assert await api.outcome("POST", f"/v1/jobs/{UNKNOWN}:close") == "not-found"
    assert all_rows(api.node.store)[keys.STATE] == before


async def test_tenants_scopes_queues_and_quotas_apply(tmp_path):
    async with open_callers(tmp_path, cluster={"group_count": 2}) as callers:
        api, acme = FanOutApi(callers.node), {"tenant": "acme"}
        await api.ok("PUT", "/v1/queues/children", {"private": True}, **acme)
        parent = (await api.ok("POST", "/v1/jobs", {"queue": "parents", "wait_for_children": True}, **acme))["job_id"]
        child, close = {"queue": "children", "parent": parent, "payload": "secret"}, f"/v1/jobs/{parent}:close"
        for token in (await api.token("produce", tenant="bolt"), await api.token("produce", queues=["children"])):
            assert await api.outcome("POST", "/v1/jobs", child, token=token) == "not-found"
            assert (await api.ok("POST", "/v1/jobs:batch", {"jobs": [child]}, token=token))["results"][0]["status"] == 404
            assert await api.outcome("POST", close, token=token) == "not-found"
        assert await api.outcome("POST", "/v1/jobs", child, token=await api.token("produce", queues=["parents"])) == "forbidden"
        assert await api.outcome("POST", "/v1/jobs", child, token=await api.token("produce", queues=["parents", "children"])) == "QUEUED"

        reader, listing = await api.token("read"), f"/v1/jobs?parent={parent}"
        assert await api.outcome("POST", close, token=reader) == "forbidden"
        assert ["payload" in job for job in (await api.ok("GET", listing, token=reader))["jobs"]] == [False]
        assert (await api.ok("GET", listing, tenant="bolt"))["jobs"] == []
        restricted = await api.token("read", queues=["parents"])
        assert await api.outcome("GET", listing, token=restricted) == "forbidden"
        assert (await api.ok("GET", listing + "&queue=parents", token=restricted))["jobs"] == []

        await api.ok("PUT", "/v1/tenants/acme", {"max_pending": 2})
        await api.node.advance(s=5)
        assert await api.outcome("POST", "/v1/jobs", child, **acme) == "quota-exceeded"
        await api.ok("DELETE", "/v1/tenants/acme")
        await api.node.node.tenants.wipe()
        assert all_rows(api.node.store)[keys.SCHEDULES] == {}
