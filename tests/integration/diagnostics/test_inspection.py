"""Listings in both orders, why a job waits, changes of many, dead letters by error, private queues."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import ANY

import pytest

from tests.harness.callers import Callers, open_callers
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from wheelsched.api.routes import ROUTES
from wheelsched.client import AsyncClient
from wheelsched.core.instants import parse_instant
from wheelsched.model import keys
from wheelsched.scheduler.callbacks.circuit_breaker import CircuitBreakerCallOutcome
from wheelsched.services.diagnostics import dead_letters
from wheelsched.services.jobs import bulk_selection


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[Callers]:
    async with open_callers(tmp_path) as callers:
        yield callers


async def create(api: Callers, count: int = 1, tenant: str = "", **fields: Any) -> list[str]:
    made = await api.ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": "default"} | fields] * count}, tenant=tenant)
    await api.node.settle()
    return [result["job"]["job_id"] for result in made["results"]]


async def kill(api: Callers, error: Any = "boom", queue: str = "default") -> None:
    await api.node.settle()
    for job in await api.node.claim(queue, jobs_max=100):
        await api.node.complete(job, "fatal_failure", error=error)


async def pages(api: Callers, query: str) -> list[list[Any]]:
    found, more = [], ""
    while True:
        page = await api.ok("GET", f"/v1/jobs?{query}{more}")
        found.append(page["jobs"])
        if page["next_cursor"] is None:
            return found
        more = f"&cursor={page['next_cursor']}"


# Listings


@pytest.mark.slow
@pytest.mark.parametrize("others", [10, 1_000])
async def test_every_filter_lists_in_both_orders_what_a_look_at_each_job_finds(api: Callers, others: int) -> None:
    """How many jobs another tenant has decides from which family unfinished ones are read."""
    rng, made = random.Random(others), []
    await create(api, others, tenant="acme", queue="a", labels={"k": "x"})
    for _ in range(30):
        queue = rng.choice(["a", "ab", "c"])
        timing = rng.choice([{"class": "precise"}, {"class": "flexible", "window_s": 5}])
        made += await create(api, 12, queue=queue, delay_s=rng.choice([0, 0, 500]), labels={"k": rng.choice("xy")}, timing=timing)
        for job in (await api.node.claim(queue, jobs_max=4))[1:]:
            await api.node.complete(job, rng.choice(["succeeded", "fatal_failure", "retryable_failure"]))
        await api.call("DELETE", f"/v1/jobs/{rng.choice(made)}")
        await api.node.advance(s=1)
    jobs = sorted([await api.ok("GET", f"/v1/jobs/{job_id}") for job_id in made], key=lambda job: parse_instant(job["fire_at"]))
    for status, queue, label, order in product({"", *(job["status"] for job in jobs)}, ("", "a"), ("", "k:x"), ("asc", "desc")):
        query = "&".join(f"{name}={value}" for name, value in (("status", status), ("queue", queue), ("label", label)) if value)
        found = await pages(api, f"{query}&order={order}&limit=25")
        wanted = [
            job for job in jobs if status in ("", job["status"]) and queue in ("", job["queue"]) and label[2:] in ("", job["labels"]["k"])
        ]
        assert [job for page in found for job in page] == (wanted if order == "asc" else wanted[::-1]), (query, order)
        assert all(len(page) == 25 for page in found[:-1])


async def test_what_a_job_holds_comes_byte_for_byte_or_not_at_all(api: Callers) -> None:
    payload = '{"n":  9007199254740993, "n": 1.0}'
    job_id = (await api.ok("POST", "/v1/jobs", b'{"queue": "default", "payload": %b}' % payload.encode()))["job_id"]
    await kill(api, {"type": "Timeout", "message": "too slow\nby far"})
    called = await api.call("GET", f"/v1/jobs/{job_id}/payload")
    assert called.text == payload and "Content-Disposition: attachment" in called.headers
    assert (await api.call("GET", f"/v1/jobs/{job_id}/result")).status == 404
    ((job,),) = await pages(api, "view=basic")
    assert job["error_summary"] == "Timeout: too slow" and not {"payload", "last_error"} & set(job)


# Why a job waits


async def why(api: Callers, job_id: str) -> list[str]:
    return [reason["code"] for reason in (await api.ok("GET", f"/v1/jobs/{job_id}/waiting"))["reasons"]]


async def test_a_worker_that_asked_a_moment_ago_is_not_reported_missing(api: Callers) -> None:
    await create(api)
    await api.node.claim()
    (job_id,) = await create(api)
    await api.node.advance(s=1)
    assert await why(api, job_id) == ["behind-others"]
    await api.node.advance(s=5)
    assert await why(api, job_id) == ["no-worker"]


async def test_a_job_tells_at_each_step_of_its_life_what_it_waits_for(api: Callers) -> None:
    (job_id,) = await create(api, delay_s=10, timing={"class": "flexible", "window_s": 86_400})
    job, waiting = await api.ok("GET", f"/v1/jobs/{job_id}"), await api.ok("GET", f"/v1/jobs/{job_id}/waiting")
    assert (waiting["since"], waiting["until"], await why(api, job_id)) == (job["created_at"], job["fire_at"], ["not-due"])
    await api.node.advance(s=10)
    assert await why(api, job_id) == ["window"]
    await api.node.advance(s=86_400)
    assert await why(api, job_id) == ["no-worker"]
    (claimed,) = await api.node.claim()
    assert await why(api, job_id) == ["running"]
    await api.node.complete(claimed, "retryable_failure", retry_after_s=5)
    assert await why(api, job_id) == ["backoff"]
    await api.ok("DELETE", f"/v1/jobs/{job_id}")
    assert await why(api, job_id) == []
    assert await why(api, *await create(api, tasks={"a": {}})) == ["running"]


async def test_editing_a_queued_job_does_not_restart_its_wait(api: Callers) -> None:
    (job_id,) = await create(api, delay_s=10)
    path = f"/v1/jobs/{job_id}"
    await api.node.advance(s=600)
    job = await api.ok("PATCH", path, {"priority": "critical"})
    assert (await api.ok("GET", f"{path}/waiting"))["since"] == job["fire_at"] != job["updated_at"]

    (claimed,) = await api.node.claim()
    await api.node.complete(claimed, "fatal_failure")
    await api.node.advance(s=600)
    redriven = await api.ok("POST", f"{path}:redrive", {})
    await api.node.advance(s=600)
    await api.ok("PATCH", path, {"priority": "bulk"})
    assert (await api.ok("GET", f"{path}/waiting"))["since"] == redriven["updated_at"]


async def test_a_redriven_parent_waits_since_its_redrive(api: Callers) -> None:
    (parent_id,) = await create(api, wait_for_children=True)
    path = f"/v1/jobs/{parent_id}"
    await create(api, parent=parent_id)
    await api.node.advance(s=60)
    parent = await api.ok("POST", f"{path}:close", {})
    assert (await api.ok("GET", f"{path}/waiting"))["since"] == parent["created_at"]

    (claimed,) = await api.node.claim()
    await api.node.complete(claimed, "fatal_failure")
    await api.node.advance(s=600)
    redriven = await api.ok("POST", f"{path}:redrive", {})
    await api.node.advance(s=600)
    await api.ok("PATCH", path, {"priority": "bulk"})
    waiting = await api.ok("GET", f"{path}/waiting")
    assert (waiting["status"], waiting["since"]) == ("SCHEDULED", redriven["updated_at"])


@pytest.mark.parametrize(
    ("method", "path", "body", "code"),
    [
        ("PUT", "/v1/queues/default", {}, "behind-others"),
        ("POST", "/v1/queues/default:pause", {}, "queue-paused"),
        ("PUT", "/v1/queues/default", {"max_concurrency": 1}, "queue-cap"),
        ("PUT", "/v1/queues/default", {"rate_per_s": 1}, "queue-rate"),
        ("PUT", "/v1/tenants/default", {"max_concurrency": 1}, "quota"),
        ("PATCH", "/v1/schedules/schedule", {"max_concurrency": 1}, "schedule-cap"),
        ("PATCH", "/v1/schedules/schedule", {"overlap": "buffer_one"}, "overlap"),
    ],
)
async def test_what_holds_a_due_job_back_is_named(api: Callers, method: str, path: str, body: Any, code: str) -> None:
    await api.node.put_schedule()
    await api.ok(method, path, body)
    await api.node.start_run()
    await api.node.claim()
    await create(api, priority="critical")
    run = await api.ok("POST", "/v1/schedules/schedule/runs")
    assert await why(api, run["job_id"]) == [code]


async def test_a_target_that_fails_and_a_hold_are_named(api: Callers) -> None:
    *_, last = await create(api, 12, target={"type": "http", "url": "https://example.com/"})
    dispatcher = api.node.node.dispatcher
    assert await why(api, last) == ["behind-others"]
    claimed = await dispatcher.callbacks.claim(jobs_max=10, wait_ms=0, worker="executor")
    assert "at its window of 10 concurrent requests" in str(await api.ok("GET", f"/v1/jobs/{last}/waiting"))
    for job in claimed:
        dispatcher.callbacks.end(job.state.job_id, job.state.fencing, CircuitBreakerCallOutcome.FAILURE)
    assert await why(api, last) == ["breaker-open"]
    api.node.store.write({keys.META: {keys.HOLD_KEY: b"\x01"}})
    api.node.node.on_replaced(keys.META_GROUP)
    assert await why(api, *await create(api)) == ["held"]
    assert [trouble["code"] for trouble in (await api.ok("GET", "/v1/overview"))["trouble"]] == ["held"]


async def test_who_is_ahead_is_counted_to_a_thousand(api: Callers) -> None:
    made = await create(api, 1_000) + await create(api, 5) + await create(api, 2, priority="critical")
    await api.ok("DELETE", f"/v1/jobs/{made[1]}")
    assert [(await api.ok("GET", f"/v1/jobs/{made[place]}/waiting"))["ahead"] for place in (0, 5, -3, -1)] == [2, 6, 1_000, 1]


# Many at once


async def go_on(api: Callers, verb: str, body: Any, answer: Any) -> int:
    changed = answer["changed"]
    while answer["next_cursor"]:
        answer = await api.ok("POST", f"/v1/jobs:{verb}", body | {"cursor": answer["next_cursor"]})
        changed += answer["changed"]
    return int(changed)


async def test_a_wrong_batch_is_cancelled_and_nothing_else(api: Callers, monkeypatch: pytest.MonkeyPatch) -> None:
    wrong, right = await create(api, 40, delay_s=60, labels={"batch": "7"}), await create(api, 60, delay_s=60)
    await create(api, 5, tenant="acme", labels={"batch": "7"})
    body = {"filter": {"labels": {"batch": "7"}}, "limit": 15}
    counted = await api.ok("POST", "/v1/jobs:cancel", body | {"dry_run": True})
    assert counted == {"matched": 40, "is_exact": True, "changed": 0, "refused": {}, "next_cursor": None, "start_cursor": ANY}
    monkeypatch.setattr(bulk_selection, "COUNT_MAX", 39)
    assert await api.ok("POST", "/v1/jobs:cancel", body | {"dry_run": True}) == counted | {
        "matched": 39,
        "is_exact": False,
        "start_cursor": ANY,
    }
    first = await api.ok("POST", "/v1/jobs:cancel", body)
    assert first["changed"] == 15
    await create(api, 20, delay_s=60, labels={"batch": "7"})
    await api.ok("PATCH", f"/v1/jobs/{right[-1]}", {"labels": {"batch": "7"}})
    assert (await api.call("POST", "/v1/jobs:run", body | {"cursor": first["next_cursor"]})).status == 400
    assert await go_on(api, "cancel", body, first) == 40
    assert [job["job_id"] for job in (await pages(api, "status=CANCELLED"))[0]] == wrong


async def test_what_dies_later_is_not_redriven_though_the_clock_stands_still(api: Callers) -> None:
    await create(api, 10)
    await kill(api)
    await api.node.advance(s=1)
    await create(api)
    (running,) = await api.node.claim()
    body = {"filter": {"queue": "default"}, "limit": 4}
    first = await api.ok("POST", "/v1/jobs:redrive", body)
    await api.node.complete(running, "fatal_failure")
    await kill(api)
    assert await go_on(api, "redrive", body, first) == 10


@pytest.mark.parametrize(("status", "count"), [("QUEUED", 3), ("RUNNING", 2)])
async def test_what_becomes_due_or_is_claimed_later_is_not_taken(api: Callers, status: str, count: int) -> None:
    await create(api, 6)
    await create(api, 4, delay_s=5)
    await api.node.claim(jobs_max=2)
    body = {"filter": {"status": [status]}, "limit": 1}
    first = await api.ok("POST", "/v1/jobs:cancel", body)
    await api.node.advance(s=5)
    await api.node.claim()
    assert await go_on(api, "cancel", body, first) == count


async def test_a_redrive_keeps_to_its_rate_and_leaves_the_rest_dead(api: Callers) -> None:
    await create(api, 30)
    await kill(api)
    await api.ok("POST", "/v1/jobs:redrive", {"filter": {"queue": "default"}, "limit": 20, "spread_s": 4})
    (again,) = await pages(api, "status=SCHEDULED&status=QUEUED")
    assert [parse_instant(job["fire_at"]) - api.node.now_ms for job in again] == list(range(0, 4_000, 200))


async def test_the_sdk_goes_on_to_the_end_and_waits_between_the_steps_of_a_rate(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    async def pause(wait_s: float) -> None:
        pauses.append(wait_s)

    async with open_test_node(serve=True) as node, AsyncClient(node.url) as client:
        await node.create_many([{}] * 3)
        for job in await node.claim(jobs_max=3):
            await node.complete(job, "fatal_failure")
        monkeypatch.setattr(client.jobs._calls.transport, "pause", pause)
        (group,) = (await client.dead_letters.errors()).groups
        done = await client.jobs.change_many("redrive", error_group=group.error_group, rate_per_s=0.001)
        assert done.changed == 3 and pauses == pytest.approx([1_000, 1_000], rel=0.1)
        assert (await client.jobs.change_many("cancel", [group.job_id, "none"])).refused == {"not-found": 1}


async def test_named_jobs_are_each_accounted_for(api: Callers) -> None:
    names = await create(api)
    await kill(api)
    names += [*await create(api, 3), *await create(api, queue="other"), *await create(api, tenant="acme"), "nonsense"]
    token = await api.token("operate", tenant="default", queues=["default"])
    for changed in (3, 0):
        answer = await api.ok("POST", "/v1/jobs:cancel", {"job_ids": names}, token=token)
        assert (answer["changed"], answer["refused"]) == (changed, {"job-finished": 1, "not-found": 3})
    for chosen in ({"status": ["QUEUED"]}, {"queue": "other"}):
        assert (await api.call("POST", "/v1/jobs:cancel", {"filter": chosen}, token=token)).status == 403
    nothing: Any
    for nothing in ({}, {"labels": {}}, {"status": []}, {"queue": ""}, {"error_group": ""}, {"from": "today"}):
        assert (await api.call("POST", "/v1/jobs:cancel", {"filter": nothing})).status == 400


async def test_flows_are_listed_and_changed_as_they_are_seen(api: Callers) -> None:
    (flow,) = await create(api, tasks={"a": {}})
    body = {"filter": {"queue": "default"}}
    assert (await api.ok("POST", "/v1/jobs:run", body))["matched"] == 0
    await kill(api, queue="a")
    assert (await api.ok("POST", "/v1/jobs:redrive", {"filter": {"status": ["DEAD"]}}))["changed"] == 2
    assert [job["job_id"] for job in (await pages(api, "status=RUNNING"))[0]] == [flow]
    assert (await api.ok("POST", "/v1/jobs:cancel", body))["changed"] == 1


async def test_dead_letters_are_grouped_by_error(api: Callers, monkeypatch: pytest.MonkeyPatch) -> None:
    for queue, count, error in (("a", 2, "took 3 s"), ("a", 3, "took 40 s"), ("a", 1, "no key"), ("b", 2, "took 3 s")):
        await create(api, count, queue=queue)
        await kill(api, error, queue)
        await api.node.advance(s=1)
    found = await api.ok("GET", "/v1/dead-letters")
    assert [(each["queue"], each["error"], each["jobs"]) for each in found["groups"]] == [
        ("a", "took # s", 5),
        ("b", "took # s", 2),
        ("a", "no key", 1),
    ]
    assert (found["jobs"], found["is_exact"]) == (8, True)
    sample = await api.ok("GET", "/v1/dead-letters?sample=2")
    assert ([(each["queue"], each["jobs"]) for each in sample["groups"]], sample["is_exact"]) == ([("b", 2)], False)
    monkeypatch.setattr(dead_letters, "JOBS_MAX", 3)
    newest = await api.ok("GET", "/v1/dead-letters?queue=a")
    assert ([each["jobs"] for each in newest["groups"]], newest["is_exact"]) == ([2, 1], False)
    assert (await api.ok("POST", "/v1/jobs:discard", {"filter": {"error_group": found["groups"][0]["error_group"]}}))["changed"] == 5


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_any_node_goes_on_with_a_change_and_says_when_nobody_leads() -> None:
    async with open_test_cluster() as cluster:
        await cluster.call(1, "PUT", "/v1/queues/mail", {"private": True})
        batch = await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail", "payload": 1}] * 60})
        made = [result["job"]["job_id"] for result in batch["results"]]
        await cluster.call(1, "PUT", "/v1/schedules/s", {"every_s": 3_600, "job_template": {"queue": "mail"}})
        for node in cluster.nodes:
            assert (await cluster.call(node, "GET", f"/v1/jobs/{made[50]}/waiting"))["ahead"] == 50
            assert await cluster.call(node, "GET", f"/v1/jobs/{made[50]}/payload") == 1
        assert [job["job_id"] for job in (await cluster.call(2, "GET", "/v1/jobs?order=desc&limit=8"))["jobs"]][1:] == made[:-8:-1]
        body = {"filter": {"queue": "mail", "upcoming_runs": True}}
        assert (await cluster.call(2, "POST", "/v1/jobs:cancel", body | {"dry_run": True}))["matched"] == 61
        first = await cluster.call(3, "POST", "/v1/jobs:cancel", body | {"limit": 25})
        later = await cluster.call(1, "POST", "/v1/jobs", {"queue": "mail"})
        await cluster.nodes[3].crash()
        rest = await cluster.call(2, "POST", "/v1/jobs:cancel", body | {"cursor": first["next_cursor"]})
        assert (first["changed"], rest["changed"], rest["next_cursor"]) == (25, 36, None)
        await cluster.nodes[2].crash()
        await asyncio.sleep(2)
        waiting = await cluster.call(1, "GET", f"/v1/jobs/{later['job_id']}/waiting")
        assert (waiting["status"], waiting["reasons"][0]["code"]) == ("QUEUED", "no-leader")


# Private queues


async def test_no_call_shows_a_reader_what_a_private_queue_holds(api: Callers) -> None:
    """Made from the routes, so that none can be forgotten."""
    node = api.node
    await api.ok("PUT", "/v1/queues/default", {"private": True})
    made = await create(api, queue="open", payload="hush", tasks={"default": {"payload": "hush"}}) + await create(api, 3, payload="hush")
    await api.ok("PUT", "/v1/schedules/flow", {"job_template": {"queue": "open", "tasks": {"default": {"payload": "hush"}}}})
    await api.ok("PUT", "/v1/schedules/default", {"job_template": {"queue": "default", "payload": "hush"}})
    claimed = await node.claim(jobs_max=4)
    await node.complete(claimed[0], "fatal_failure", error="hush")
    await node.complete(claimed[1], "retryable_failure", error="hush", retry_after_s=60)
    await node.complete(claimed[2], result="hush")
    await node.heartbeat(claimed[3], progress="hush")
    paths = [route.path for route in ROUTES if route.method == "GET" and route.path.startswith("/v1/")]
    paths += ["/v1/jobs?view=basic", "/v1/schedules?recent=5", "/v1/events?from=2000-01-01T00:00:00Z"]
    calls = [("POST", "/v1/schedules/default/runs"), ("POST", f"/v1/jobs/{made[1]}:run"), ("DELETE", f"/v1/jobs/{made[1]}")]
    for path, job_id in product(paths, made):
        calls.append(("GET", path.replace("{job_id}", job_id).replace("{queue}", "default").replace("{schedule}", "default")))

    async def telling(token: str) -> list[str]:
        return [path for method, path in dict.fromkeys(calls) if "hush" in (await api.call(method, path, token=token)).text]

    reader = await api.token("read", "produce", tenant="default")
    assert await telling(reader) == []
    assert len(await telling(await api.token("read", "operate", tenant="default"))) >= 17
    assert (await api.call("GET", f"/v1/jobs/{made[1]}/result", token=reader)).status == 403


async def test_nothing_that_was_kept_shows_a_queue_once_it_is_private(api: Callers) -> None:
    await create(api, queue="open", tasks={"default": {}})
    await kill(api, "hush")
    reader = await api.token("read", tenant="default")
    for is_private in (False, True):
        await api.ok("PUT", "/v1/queues/default", {"private": is_private})
        for path in ("/v1/overview", "/v1/dead-letters"):
            assert ("hush" in (await api.call("GET", path, token=reader)).text) != is_private


async def test_a_tenant_made_again_gets_no_answer_that_was_kept_for_the_old_one(api: Callers) -> None:
    await create(api, tenant="acme", queue="hush", delay_s=600)
    path = "/v1/forecast?top=8"
    assert "hush" in (await api.call("GET", path, tenant="acme")).text
    await api.ok("DELETE", "/v1/tenants/acme")
    while (await api.call("PUT", "/v1/tenants/acme", {})).status == 409:
        await api.node.node.tenants.wipe()
    assert "hush" not in (await api.call("GET", path, tenant="acme")).text


async def test_a_token_pages_through_its_own_queues_and_no_cursor_names_another(api: Callers) -> None:
    for queue in "abcde":
        await create(api, queue=queue)
    token = await api.token("read", tenant="default", queues=["b", "d"])
    first = await api.ok("GET", "/v1/queues?limit=1", token=token)
    last = await api.ok("GET", f"/v1/queues?limit=1&cursor={first['next_cursor']}", token=token)
    assert [queue["name"] for queue in first["queues"] + last["queues"]] == ["b", "d"] and last["next_cursor"] is None
