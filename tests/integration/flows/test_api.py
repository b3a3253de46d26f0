"""Flows over HTTP, on a real node in memory."""

from __future__ import annotations

import asyncio
import json
import random
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import Callers, open_callers
from tests.harness.checks import check_audit, check_depth, check_listing, check_rows, check_schedules
from tests.harness.node import DirectNode
from tests.support.scheduling import Scheduling, scheduling
from wheelsched.client import ResultUnavailable
from wheelsched.core.errors import NotFound, WheelschedError
from wheelsched.model import events as feed
from wheelsched.model import keys
from wheelsched.worker.payloads.results import upstream_result
from wheelsched.worker.payloads.schema import Schema

BILLING = {
    "rollup": {},
    "rates": {},
    "invoices": {"after": ["rollup", "rates"], "retry": {"max_attempts": 3}},
    "mails": {"after": ["invoices"]},
}
TEMPLATE = {"queue": "billing", "tasks": BILLING}
WIDE = {f"t{number}": {"queue": "wide"} for number in range(200)}
DAY_S = 86_400


async def check(node: DirectNode) -> None:
    group_count = node.node.settings.cluster.group_count
    states = check_rows(node.store, group_count)
    check_schedules(node.store, group_count)
    for queue in {state.queue for state in states.values()}:
        await check_depth(node, queue)
    await check_listing(node)
    await check_audit(node)


@pytest.fixture
async def api() -> AsyncIterator[Scheduling]:
    """Four days before clocks change in Berlin. Rows and memory have to agree at the end."""
    async with scheduling("2026-03-25T12:00:00Z") as api:
        yield api
        await check(api.node)


async def create(api: Scheduling, **fields: Any) -> str:
    """The path of a new flow."""
    return f"/v1/jobs/{(await api.good('POST', '/v1/jobs', TEMPLATE | fields))['job_id']}"


async def end(api: Scheduling, job: Any, outcome: str = "succeeded", **said: Any) -> Any:
    await api.good("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": outcome, **said})
    return job


async def work(api: Scheduling, failing: str = "") -> dict[str, Any]:
    """Do all that there is to do, later tasks first if they were to be had; the claims by task, in their order."""
    done = {}
    while jobs := (await api.good("POST", "/v1/claims", {"queues": [*reversed(BILLING), "billing"]}))["jobs"]:
        name = jobs[0]["flow_task"]
        assert name not in done
        done[name] = await (end(api, jobs[0], "fatal_failure", error="no paper") if name == failing else end(api, jobs[0]))
    return done


async def statuses(api: Scheduling, path: str) -> str:
    flow = await api.good("GET", path)
    return f"{flow['status']}: " + " ".join(task["status"] for task in flow["tasks"].values())


def large_entries(api: Scheduling) -> list[int]:
    """How many jobs each of them changed: the feed has a row for each entry."""
    sizes = [len(feed.decode(row).states) for key, row in api.node.store.scan(keys.META, b"", b"", 1_000) if key[2:3] == feed.EVENTS]
    return [size for size in sizes if size > 100]


def touch(jobs: list[Any]) -> bool:
    stretches = sorted((job["data_interval"]["from"], job["data_interval"]["to"]) for job in jobs if "data_interval" in job)
    return all(one[1] == other[0] for one, other in pairwise(stretches))


@pytest.mark.slow
async def test_seven_nights_of_billing_with_a_clock_change(api: Scheduling) -> None:
    made = await api.put("nightly", cron="0 0 * * *", time_zone="Europe/Berlin", overlap="forbid", job_template=TEMPLATE)
    assert (await api.patch("nightly", job_template=made["job_template"]))["version"] == 1, "what is shown can be sent again"
    for night in range(7):
        await api.node.advance(s=DAY_S)
        done = await work(api)
        assert list(done) == ["rates", "rollup", "invoices", "mails"]
        flow = (await api.runs("nightly"))[night]
        assert (flow["status"], flow["job_id"]) == ("SUCCEEDED", done["mails"]["flow_run"]) and "tasks" not in flow
        assert all(done["mails"][name] == flow[name] for name in ("schedule", "scheduled_for", "data_interval", "trigger"))
    runs = await api.runs("nightly")
    assert len(runs) == 8 and touch(runs)
    assert runs[0]["data_interval"] == {"from": "2026-03-24T23:00:00Z", "to": "2026-03-25T23:00:00Z"}
    assert runs[4]["data_interval"] == {"from": "2026-03-28T23:00:00Z", "to": "2026-03-29T22:00:00Z"}
    assert len((await api.good("GET", "/v1/jobs?schedule=nightly&status=SUCCEEDED"))["jobs"]) == 7 + 28


async def test_a_task_is_due_in_the_moment_in_which_the_one_before_ends_and_has_the_flows_payload(api: Scheduling) -> None:
    tasks = {"rollup": {}, "mails": {"after": ["rollup"], "payload": None, "priority": "critical"}}
    trace = "00-" + "1" * 32 + "-" + "2" * 16 + "-01"
    made = await api.good("POST", "/v1/jobs", TEMPLATE | {"tasks": tasks, "payload": 17, "priority": "bulk"}, traceparent=trace)
    path = f"/v1/jobs/{made['job_id']}"
    assert made == await api.good("GET", path) and "schedule" not in made
    assert made["tasks"]["mails"] == {"status": "BLOCKED", "after": ["rollup"], "when": "succeeded", "queue": "mails", "job_id": None}
    (first,) = await api.http.claim("rollup")
    assert first["traceparent"].startswith(trace[:35])
    await api.node.advance(s=5)
    await end(api, first)
    assert await statuses(api, path) == "RUNNING: SUCCEEDED QUEUED"
    await end(api, first)
    shown = [await api.good("GET", f"/v1/jobs/{job['job_id']}") for job in (first, *(await work(api)).values())]
    assert [(job["payload"], job["priority"], job["fire_at"]) for job in shown] == [
        (17, "bulk", made["fire_at"]),
        (None, "critical", api.now),
    ]
    events = (await api.good("GET", f"{path}/events"))["events"]
    assert [(event["version"], event["to"]) for event in events] == [(1, "SCHEDULED"), (2, "RUNNING"), (3, "SUCCEEDED")]
    assert await api.good("GET", f"{path}/attempts") == {"attempts": []}


@pytest.mark.slow
@pytest.mark.parametrize(
    "how", ["{flow}:clear", "{flow}:redrive", "{task}:redrive", *(f"/v1/queues/{q}/dead-letters:redrive" for q in ("billing", "invoices"))]
)
async def test_a_task_that_died_goes_on_under_its_key(api: Scheduling, how: str) -> None:
    await api.put("nightly", every_s=DAY_S, overlap="forbid", job_template=TEMPLATE)
    for failing in ("", "", "invoices"):
        await api.node.advance(s=DAY_S)
        died = (await work(api, failing))["invoices"]
    path = f"/v1/jobs/{died['flow_run']}"
    assert await statuses(api, path) == "DEAD: SUCCEEDED SUCCEEDED DEAD UPSTREAM_FAILED"
    (flow,), (task,) = [(await api.good("GET", f"/v1/queues/{queue}/dead-letters"))["jobs"] for queue in ("billing", "invoices")]
    assert flow["last_error"] == {"type": "task_failed", "message": "task invoices is DEAD: no paper"}
    await api.node.advance(s=600)
    await api.good("POST", how.format(flow=path, task=f"/v1/jobs/{task['job_id']}"), {"all": True} if "letters" in how else None)
    assert await statuses(api, path) == "RUNNING: SUCCEEDED SUCCEEDED QUEUED BLOCKED"
    assert (await api.refused("POST", "/v1/schedules/nightly/runs"))[1] == "concurrency-limit"
    await check(api.node)
    done = await work(api)
    assert list(done) == ["invoices", "mails"]
    assert [done["invoices"][name] for name in ("job_id", "idempotency_key", "attempt")] == [died["job_id"], died["idempotency_key"], 2]
    after = await api.good("GET", path)
    assert (after["status"], after["fire_at"]) == ("SUCCEEDED", flow["fire_at"]) and "last_error" not in after


@pytest.mark.parametrize(("following", "again"), [(True, ["rollup", "invoices", "mails"]), (False, ["rollup"])])
async def test_a_task_that_had_succeeded_gets_a_new_key(api: Scheduling, following: bool, again: list[str]) -> None:
    path = await create(api)
    assert (await api.refused("POST", f"{path}:clear", {"tasks": ["rollup"]}))[:2] == (409, "task-running")
    first = await work(api)
    assert await api.refused("POST", f"{path}:clear", {"tasks": ["rollup", "x"]}) == (400, "invalid-request", ["/tasks/1"])
    assert (await api.refused("POST", f"/v1/jobs/{first['mails']['job_id']}:clear"))[0] == 400
    assert await api.good("GET", path) == await api.good("POST", f"{path}:clear")
    await api.good("POST", f"{path}:clear", {"tasks": ["rollup"], "following": following})
    second = await work(api)
    assert list(second) == again
    assert all(job["idempotency_key"] != first[name]["idempotency_key"] for name, job in second.items())


async def test_a_clear_that_is_repeated_with_its_key_reruns_nothing(api: Scheduling) -> None:
    path = await create(api)
    await work(api)
    for key, task, is_repeat in (("a", "mails", False), ("a", "mails", True), ("b", "mails", False), ("b", "invoices", False)):
        response = await api.call("POST", f"{path}:clear", {"tasks": [task], "following": False}, Idempotency_Key=key)
        assert (response.status, "idempotent-replayed" in response.headers) == (200, is_repeat)
        assert list(await work(api)) == ([] if is_repeat else [task])


async def test_a_cancelled_flow_ends_with_its_last_leased_task(api: Scheduling) -> None:
    path = await create(api)
    (leased,) = await api.http.claim("rates")
    assert [(await api.call("DELETE", path)).status for _ in range(2)] == [202, 202]
    assert await statuses(api, path) == "CANCEL_REQUESTED: CANCELLED CANCEL_REQUESTED CANCELLED CANCELLED"
    assert [(await api.refused("POST", path + verb))[1] for verb in (":clear", ":run")] == ["task-running", "job-finished"]
    await check(api.node)
    await end(api, leased)
    assert await statuses(api, path) == "CANCELLED: CANCELLED SUCCEEDED CANCELLED CANCELLED"
    await api.good("POST", f"{path}:clear")
    assert list(await work(api)) == ["rollup", "invoices", "mails"]


@pytest.mark.parametrize("how", ["time", "run", "patch", "clear"])
async def test_a_flow_waits_and_is_changed_as_any_job(api: Scheduling, how: str) -> None:
    path = await create(api, delay_s=60)
    await api.good("PATCH", path, {"payload": "new", "delay_s": DAY_S})
    assert (await api.refused("PATCH", path, {"timeout_s": 1}))[2] == ["/timeout_s"]
    await api.node.advance(s=DAY_S - 1)
    await api.good("POST", f"{path}:clear", {"tasks": ["rollup"]})
    assert await statuses(api, path) == "SCHEDULED: BLOCKED BLOCKED BLOCKED BLOCKED"
    if how == "clear":
        assert (await api.good("DELETE", path))["tasks"]["rollup"]["status"] == "CANCELLED"
    if how == "time":
        await api.node.advance(s=1)
    else:
        await (api.good("PATCH", path, {"delay_s": 0}) if how == "patch" else api.good("POST", f"{path}:{how}"))
    assert await statuses(api, path) == "RUNNING: QUEUED QUEUED BLOCKED BLOCKED"
    assert (await api.refused("PATCH", path, {"payload": 1}))[1] == "job-not-scheduled"
    assert (await work(api))["mails"]["payload"] == "new"


async def test_a_flow_takes_no_place_in_its_queue(api: Scheduling) -> None:
    await api.good("PUT", "/v1/queues/billing", {"max_concurrency": 1})
    path = await create(api, tasks={name: task | {"queue": "billing"} for name, task in BILLING.items()})
    queue = await api.good("GET", "/v1/queues/billing")
    assert (queue["running"], queue["depth"]["RUNNING"]["default"]) == (0, 1)
    assert len(await work(api)) == 4 and (await statuses(api, path)).startswith("SUCCEEDED")


@pytest.mark.slow
async def test_a_thousand_flows_run_for_days_without_timer_or_lease(api: Scheduling) -> None:
    await api.good("POST", "/v1/jobs:batch", {"jobs": [{"queue": "billing", "tasks": {"a": {}}, "delay_s": n % 2} for n in range(1_000)]})
    for _ in range(2):
        await api.node.advance(s=3 * DAY_S)
        counted = api.node.node.dispatcher.statistics()
        assert (counted.timers, counted.in_flight, await api.node.depth("billing")) == (0, 0, {"RUNNING": (0, 1_000, 0)})
        await api.node.graceful_restart()


@pytest.mark.slow
async def test_wide_flows_that_are_due_together_start_one_after_the_other(api: Scheduling) -> None:
    await api.put("wide", every_s=60, job_template=TEMPLATE | {"tasks": WIDE})
    for _ in range(3):
        await create(api, tasks=WIDE, delay_s=60)
    plain = await api.node.create("plain", delay_s=60)
    dispatcher, started = api.node.node.dispatcher, []
    turn = dispatcher.firing.run_once

    async def watched(**options: Any) -> bool:
        more = await turn(**options)
        started.append(sum(dispatcher.queues.ensure("default", "wide").cells))
        return more

    dispatcher.firing.run_once = watched  # type: ignore[method-assign]
    await api.node.advance(s=60)
    assert set(started) - {0} == {200, 400, 600, 800} and await api.node.status(plain) == "QUEUED"


@pytest.mark.parametrize(
    ("overlap", "wanted"),
    [("forbid", ["RUNNING", "SKIPPED"]), ("replace", ["CANCELLED", "RUNNING"]), ("buffer_one", ["RUNNING", "SCHEDULED"])],
)
async def test_overlap_counts_a_flow_from_its_start_to_its_end(api: Scheduling, overlap: str, wanted: list[str]) -> None:
    await api.put("s", every_s=60, overlap=overlap, job_template=TEMPLATE | {"tasks": {"rollup": {}}})
    await api.node.advance(s=130)
    runs = await api.runs("s")
    assert [run["status"] for run in runs[:2]] == wanted and touch(runs)
    assert [len(await api.work("rollup")) for _ in range(2)] == [1, overlap == "buffer_one"]


async def test_flow_and_tasks_are_purged_each_by_its_own_queue(api: Scheduling) -> None:
    async def keyed() -> str:
        return f"/v1/jobs/{(await api.good('POST', '/v1/jobs', TEMPLATE, Idempotency_Key='k'))['job_id']}"

    for queue in ("billing", "rollup"):
        await api.good("PUT", f"/v1/queues/{queue}", {"retention_s": 1})
    path = await keyed()
    first = await work(api, "invoices")
    await api.good("POST", f"/v1/jobs/{first['invoices']['job_id']}:discard")
    await api.node.advance(s=DAY_S)
    assert await statuses(api, path) == "DEAD: SUCCEEDED SUCCEEDED DEAD UPSTREAM_FAILED"
    await api.good("POST", f"{path}:clear")
    assert (await work(api))["invoices"]["job_id"] != first["invoices"]["job_id"]
    await api.node.advance(s=2 * DAY_S)
    assert (await api.refused("POST", f"{path}:clear"))[0] == 404
    assert await keyed() == path
    assert (await work(api))["rates"]["job_id"] != first["rates"]["job_id"], "that of the earlier flow is still there"
    await api.node.advance(s=2 * DAY_S)


async def test_a_flow_goes_on_after_the_job_of_a_finished_task_is_deleted(api: Scheduling) -> None:
    path = await create(api, payload="rows", tasks={"extract": {}, "rates": {}, "load": {"after": ["extract", "rates"]}})
    extract = await end(api, (await claim_tasks(api))["extract"])
    await api.good("POST", f"/v1/jobs/{extract['job_id']}:discard", {"finished": True})
    with pytest.raises(NotFound, match="have been deleted"):
        await api.node.client.jobs.task_result(extract["flow_run"], "extract")
    with pytest.raises(ResultUnavailable, match="has been deleted"):
        await upstream_result(api.node.client, extract["flow_run"], "extract", Schema(Any))

    await end(api, (await api.http.claim("rates"))[0])

    assert (await end(api, (await claim_tasks(api))["load"]))["payload"] == "rows"
    assert await statuses(api, path) == "SUCCEEDED: SUCCEEDED SUCCEEDED SUCCEEDED"


async def test_a_result_is_kept_while_its_flow_is_unfinished_or_dead(api: Scheduling) -> None:
    await api.good("PUT", "/v1/queues/charge", {"retention_s": 300})
    path = await create(api, tasks={"charge": {}, "ship": {"after": ["charge"]}})
    plain = await api.http.create(queue="charge")
    (charge,) = [job for job in await api.http.claim("charge", max=2) if await end(api, job, result="receipt") and "flow_run" in job]
    await api.node.advance(s=600)
    assert (await api.refused("GET", f"/v1/jobs/{plain['job_id']}"))[0] == 404, "the task does not hold up the purge of later jobs"
    assert await api.node.client.jobs.task_result(charge["flow_run"], "charge") == "receipt"

    await end(api, (await api.http.claim("ship"))[0], "fatal_failure")
    await api.node.advance(s=7_200)
    await api.good("POST", f"{path}:redrive")
    assert await api.node.client.jobs.task_result(charge["flow_run"], "charge") == "receipt"

    await api.work("ship")
    await api.node.advance(s=7_200)
    assert (await api.refused("GET", f"/v1/jobs/{charge['job_id']}"))[0] == 404


async def test_a_batch_leaves_tasks_out(api: Scheduling) -> None:
    items = [{"queue": "plain"}, TEMPLATE | {"idempotency_key": "k"}, TEMPLATE | {"tasks": {}}, TEMPLATE, TEMPLATE | {"delay_s": 5}]
    for status in (201, 200):
        results = (await api.good("POST", "/v1/jobs:batch", {"jobs": items}))["results"]
        assert [result["status"] for result in results] == [201, status, 400, 201, 201]
        jobs = [result["job"] for result in results if "job" in result]
        assert [job["status"] for job in jobs if "tasks" not in job] == ["QUEUED", "RUNNING", "RUNNING", "SCHEDULED"]


async def test_what_is_wrong_with_a_graph_is_pointed_at(api: Scheduling) -> None:
    cases: list[tuple[Any, int, str]] = [
        ({}, 400, ""),
        ([], 400, ""),
        (WIDE | {"more": {}}, 400, ""),
        ({"a b": {}}, 400, "/a b"),
        ({"a": {}, "b": 1}, 400, "/b"),
        ({"a": {"after": ["a"]}}, 400, "/a/after/0"),
        ({"a": {"after": ["x"]}}, 400, "/a/after/0"),
        ({"a": {}, "b": {"after": ["a", "a"]}}, 400, "/b/after/1"),
        ({"a": {}, "b": {"tasks": {}}}, 400, "/b/tasks"),
        ({"a": {"when": "never"}}, 400, "/a/when"),
        ({"a": {"queue": ""}}, 400, "/a/queue"),
        ({"a": {"target": {"type": "http", "url": "ftp://x"}}}, 400, "/a/target/url"),
        ({"a": {"payload": "x" * 70_000}}, 413, "/a/payload"),
        ({name: {"payload": "x" * 60_000} for name in "abcde"}, 413, ""),
    ]
    for tasks, status, pointer in cases:
        body = TEMPLATE | {"tasks": tasks}
        assert (await api.refused("POST", "/v1/jobs", body))[::2] == (status, [f"/tasks{pointer}"])
        assert (await api.refused("PUT", "/v1/schedules/s", {"job_template": body}))[::2] == (status, [f"/job_template/tasks{pointer}"])
    assert (await api.refused("POST", "/v1/jobs", TEMPLATE | {"retry": {}, "timeout_s": 1}))[2] == ["/retry", "/timeout_s"]
    assert (await api.refused("POST", "/v1/jobs", json.dumps(TEMPLATE).replace("mails", "rates").encode()))[2] == ["/tasks/rates"]


@pytest.mark.slow
async def test_a_hundred_cycles_are_named(api: Scheduling) -> None:
    for seed in range(100):
        rng = random.Random(seed)
        names = list(WIDE)[: rng.randint(2, 200)]
        after = {name: set(rng.sample(names[:place], min(place, 2))) for place, name in enumerate(names)}
        ring = rng.sample(names, rng.randint(2, len(names)))
        for one, other in pairwise([*ring, ring[0]]):
            after[other].add(one)
        answer = await api.call("POST", "/v1/jobs", TEMPLATE | {"tasks": {name: {"after": sorted(after[name])} for name in names}})
        cycle = answer.json["detail"].split(": ")[1].split(";")[0].split(" → ")
        assert answer.pointers == ["/tasks"] and cycle[0] == cycle[-1] and all(one in after[other] for one, other in pairwise(cycle))


async def test_stretches_touch_whatever_happens_to_the_runs(api: Scheduling) -> None:
    async def waiting() -> str:
        return f"/v1/jobs/{(await api.runs('s'))[-1]['job_id']}"

    await api.put("s", cron="0 * * * *", start_at="2026-03-25T13:00:00Z")
    await api.good("POST", f"{await waiting()}:run")
    await api.good("DELETE", await waiting())
    await api.good("PATCH", await waiting(), {"run_at": "2026-03-25T16:30:00Z"})
    await api.to("2026-03-25T17:30:00Z")
    await api.patch("s", paused=True)
    await api.to("2026-03-25T20:30:00Z")
    await api.patch("s", paused=False, job_template={"queue": "reports", "start_deadline_s": 60})
    await api.good("POST", "/v1/schedules/s:backfill", {"from": "2026-03-25T18:00:00Z", "to": "2026-03-25T19:00:00Z"})
    await api.work()
    await api.to("2026-03-25T22:00:00Z")
    hours = sorted([int(at[11:13]) for at in run["data_interval"].values()] for run in await api.runs("s") if "data_interval" in run)
    assert hours == [[12, 13], [13, 15], [15, 16], [16, 17], [17, 18], [18, 22], [22, 23]]


async def test_a_run_by_hand_covers_what_it_is_told_to(api: Scheduling) -> None:
    await api.put("s", job_template=TEMPLATE)
    month = {"from": "2026-01-01T00:00:00Z", "to": "2026-02-01T00:00:00Z"}
    assert (await api.refused("POST", "/v1/schedules/s/runs", {"data_interval": month | {"to": month["from"]}}))[0] == 400
    await api.good("POST", "/v1/schedules/s/runs", {"data_interval": month, "delay_s": 5})
    await api.node.advance(s=5)
    assert (await work(api))["mails"]["data_interval"] == month
    plain = await api.good("POST", "/v1/schedules/s/runs")
    assert "data_interval" not in plain and plain["tasks"]["rollup"]["status"] == "QUEUED"


async def test_a_token_names_its_own_queues_in_tasks_too_and_limits_refuse_no_task(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        token = await callers.token("produce", "operate", queues=["billing", "r*"])
        assert (await callers.call("POST", "/v1/jobs", TEMPLATE, token=token)).status == 403
        assert (await callers.call("PUT", "/v1/schedules/s", {"job_template": TEMPLATE}, token=token)).status == 403
        own = TEMPLATE | {"tasks": {"rollup": {}, "rates": {"after": ["rollup"]}}}
        refused, made = (await callers.ok("POST", "/v1/jobs:batch", {"jobs": [TEMPLATE, own]}, token=token))["results"]
        assert (refused["status"], made["status"]) == (403, 201)
        path = f"/v1/jobs/{made['job']['job_id']}"
        assert (await callers.call("POST", f"{path}:clear", tenant="bolt")).status == 404
        await callers.ok("PUT", "/v1/tenants/acme", {"creates_per_s": 0, "max_pending": 0})
        assert (await callers.call("POST", "/v1/jobs", own, token=token)).status == 429
        for queue in ("rollup", "rates"):
            (job,) = (await callers.ok("POST", f"/v1/queues/{queue}:claim", {}, tenant="acme"))["jobs"]
            await callers.ok("POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"}, tenant="acme")
        assert (await callers.ok("GET", path, tenant="acme"))["status"] == "SUCCEEDED"


async def test_a_flows_payload_is_no_way_into_other_queues_or_out_of_a_private_one(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        limited, reader = await callers.token("produce", "operate", queues=["billing"]), await callers.token("read")
        await callers.ok("PUT", "/v1/queues/billing", {"private": True}, tenant="acme")
        await callers.ok("PUT", "/v1/schedules/s", {"job_template": TEMPLATE | {"payload": "hush"}}, tenant="acme")
        path = "/v1/jobs/" + (await callers.ok("POST", "/v1/schedules/s/runs", {"delay_s": 5}, tenant="acme"))["job_id"]
        assert (await callers.call("POST", "/v1/schedules/s/runs", {"payload": 1}, token=limited)).status == 403
        assert (await callers.call("PATCH", "/v1/schedules/s", {"job_template": TEMPLATE}, token=limited)).status == 403
        assert (await callers.call("PATCH", path, {"payload": 1}, token=limited)).status == 403
        task = (await callers.ok("POST", f"{path}:run", tenant="acme"))["tasks"]["rollup"]["job_id"]
        for path in ("/v1/jobs", f"/v1/jobs/{task}", f"/v1/jobs/{task}/payload"):
            assert "hush" in (await callers.call("GET", path, tenant="acme")).text
            assert "hush" not in (await callers.call("GET", path, token=reader)).text


async def test_an_inherited_payload_is_private_if_another_task_of_the_flow_is(tmp_path: Path) -> None:
    async with open_callers(tmp_path) as callers:
        reader = await callers.token("read")
        await callers.ok("PUT", "/v1/queues/charge", {"private": True}, tenant="acme")
        for other, status in (("charge", 403), ("public", 200)):
            body = {"queue": "orders", "payload": "hush", "tasks": {"a": {"queue": other}, "mail": {"queue": "mail"}}}
            flow = await callers.ok("POST", "/v1/jobs", body, tenant="acme")
            task = (await callers.ok("GET", f"/v1/jobs/{flow['job_id']}", tenant="acme"))["tasks"]["mail"]["job_id"]
            assert (await callers.call("GET", f"/v1/jobs/{task}/payload", token=reader)).status == status
            assert ("hush" in (await callers.call("GET", f"/v1/jobs/{task}", token=reader)).text) == (status == 200)


@pytest.mark.slow
async def test_no_entry_starts_or_ends_the_tasks_of_many_wide_flows(api: Scheduling) -> None:
    """The runs of a schedule share a group."""
    tasks = {"first": {}} | {f"t{number}": {"queue": "wide", "after": ["first"]} for number in range(110)}
    await api.put("s", job_template={"queue": "flows", "tasks": tasks})
    flows = [(await api.good("POST", "/v1/schedules/s/runs"))["job_id"] for _ in range(4)]
    ends = [{"token": job["lease_token"], "outcome": "succeeded"} for job in await api.http.claim("first", max=4)]
    await api.good("POST", "/v1/attempts:complete", {"completions": ends})
    await api.good("POST", "/v1/jobs:cancel", {"job_ids": flows})
    callers = Callers(api.node)
    await asyncio.gather(*(callers.ok("POST", f"/v1/jobs/{flow}:clear") for flow in flows))
    assert large_entries(api) == [111] * 12


@pytest.mark.slow
async def test_many_wide_flows_are_replaced_one_after_the_other(api: Scheduling) -> None:
    await api.put("s", every_s=60, job_template=TEMPLATE | {"tasks": WIDE})
    await api.node.advance(s=8 * 60)
    await api.patch("s", overlap="replace")
    await api.node.advance(s=60)
    assert [run["status"] for run in await api.runs("s")] == ["CANCELLED"] * 8 + ["RUNNING", "SCHEDULED"]
    assert max(large_entries(api)) < 6 * 200


@pytest.mark.slow
async def test_the_next_leader_cancels_the_flows_that_a_replace_left_over(api: Scheduling, monkeypatch: pytest.MonkeyPatch) -> None:
    await api.put("s", job_template=TEMPLATE | {"tasks": WIDE})
    for _ in range(7):
        await api.good("POST", "/v1/schedules/s/runs")
    await api.patch("s", overlap="replace")
    monkeypatch.setattr(api.node.node.dispatcher, "_propose", lambda *_: None)  # the leader dies before it proposes the rest
    await api.good("POST", "/v1/schedules/s/runs")
    assert [run["status"] for run in await api.runs("s")].count("RUNNING") == 3

    await api.node.crash_and_restart()
    await api.node.advance(s=1)

    assert [run.status.name for run in (await api.node.runs("s"))[0]].count("RUNNING") == 1
    assert not [key for key, _ in api.node.store.scan(keys.SCHEDULES, b"", b"", 1_000) if key[2:3] == b"x"]


async def claim_tasks(api: Scheduling) -> dict[str, Any]:
    return {job["flow_task"]: job for job in (await api.good("POST", "/v1/claims", {"queues": ["extract", "load"], "max": 9}))["jobs"]}


async def test_redriving_all_dead_letters_keeps_the_order_of_tasks(api: Scheduling) -> None:
    path = await create(api, tasks={"extract": {}, "load": {"after": ["extract"]}})
    await end(api, (await claim_tasks(api))["extract"])
    await end(api, (await claim_tasks(api))["load"], "fatal_failure")
    await api.good("POST", path + ":clear", {"tasks": ["extract"]})
    await end(api, (await claim_tasks(api))["extract"], "fatal_failure")

    await api.good("POST", "/v1/jobs:redrive", {"filter": {"status": ["DEAD"]}})

    assert await statuses(api, path) == "RUNNING: QUEUED BLOCKED"
    await end(api, (await claim_tasks(api))["extract"])
    await end(api, (await claim_tasks(api))["load"])
    assert await statuses(api, path) == "SUCCEEDED: SUCCEEDED SUCCEEDED"


async def test_a_task_that_waits_for_an_end_is_not_redriven_while_the_task_before_it_runs(api: Scheduling) -> None:
    path = await create(api, tasks={"extract": {}, "load": {"after": ["extract"], "when": "ended"}})
    dead = [await end(api, (await claim_tasks(api))[name], "fatal_failure") for name in ("extract", "load")]
    await api.node.client.jobs.redrive(dead[0]["job_id"])
    with pytest.raises(WheelschedError, match="comes after extract, which has not ended"):
        await api.node.client.jobs.redrive(dead[1]["job_id"])
    assert await statuses(api, path) == "RUNNING: QUEUED DEAD"


async def test_redriving_a_dead_task_of_a_cancelled_flow_is_skipped(api: Scheduling) -> None:
    path = await create(api, tasks={"extract": {}, "load": {"after": ["extract"]}, "other": {}})
    await end(api, (await claim_tasks(api))["extract"], "fatal_failure")
    await api.good("DELETE", path)
    await api.good("POST", "/v1/jobs:redrive", {"filter": {"status": ["DEAD"]}})
    assert await statuses(api, path) == "CANCELLED: DEAD UPSTREAM_FAILED CANCELLED"


async def test_the_client_has_short_names_for_flows(api: Scheduling) -> None:
    client = api.node.client
    flow = await client.create("billing", payload={"order": 17}, tasks={"rollup": {}})
    await end(api, (await api.http.claim("rollup"))[0], result=5)
    assert await client.task_result(flow.job_id, "rollup") == 5
    assert (await client.clear(flow.job_id, tasks=["rollup"], following=False)).status == "RUNNING"
