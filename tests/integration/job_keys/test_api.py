"""Job keys over HTTP, on a real node in memory: conflicts, lookup and cancel by key."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import quote

import pytest

from tests.harness.callers import Callers, open_callers
from tests.harness.checks import all_rows, check_audit, check_depth, check_listing, check_rows, check_schedules
from tests.harness.key_checks import KEY_LETTERS
from tests.harness.node import open_test_node
from tests.support.backups import back_up, restored_node
from tests.support.scheduling import Scheduling, scheduling
from wheelsched.client import AsyncClient, NewJob
from wheelsched.core import limits
from wheelsched.model import keys
from wheelsched.services.backup.verify import verify
from wheelsched.services.tenants.quotas import QuotaEnforcer

JOB = {"queue": "q", "job_key": "k"}


@pytest.fixture
async def api() -> AsyncIterator[Scheduling]:
    """Rows and memory have to agree at the end."""
    async with scheduling("2026-01-05T10:00:00Z") as api:
        await api.good("PUT", "/v1/queues/q", {})
        yield api
        check_rows(api.node.store, api.node.node.group_count)
        check_schedules(api.node.store, api.node.node.group_count)
        await check_depth(api.node, "q")
        await check_listing(api.node)
        await check_audit(api.node)


async def create(api: Scheduling, status: int = 201, headers: dict[str, str] | None = None, **fields: Any) -> Any:
    answer = await api.call("POST", "/v1/jobs", JOB | fields, **(headers or {}))
    assert answer.status == status, answer.body
    return answer.json


async def get(api: Scheduling, job: Any) -> Any:
    return await api.good("GET", f"/v1/jobs/{job['job_id']}")


async def listed(api: Scheduling, job_key: str = "k", query: str = "") -> list[str]:
    return [job["job_id"] for job in (await api.good("GET", f"/v1/jobs?queue=q&job_key={quote(job_key)}{query}"))["jobs"]]


async def end(api: Scheduling, claimed: Any, outcome: str = "succeeded", **fields: Any) -> None:
    await api.good("POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": outcome, **fields})


def ids(*jobs: Any) -> list[str]:
    return [job["job_id"] for job in jobs]


async def test_the_key_comes_back_with_the_job_its_claim_and_its_events(api):
    key = "Rechnung №7 / a&b " + "é" * 237
    job = await create(api, job_key=key)
    assert (len(key), job["job_key"], "conflict" in job, "replaced" in job) == (255, key, False, False)
    assert await listed(api, key) == ids(job)
    (claimed,) = await api.work("q")
    assert claimed["job_key"] == (await get(api, job))["job_key"] == key
    assert [event["data"]["job_key"] for event in (await api.good("GET", "/v1/events"))["events"]] == [key] * 3
    assert {event["job_key"] for event in (await api.good("GET", f"/v1/jobs/{job['job_id']}/events"))["events"]} == {key}
    assert await listed(api, key) == []


@pytest.mark.parametrize("job_key", ["", "x" * 256, "a\nb", "a\0", "\x7f", "\x85", "\ud800", 7])
async def test_an_invalid_key_is_rejected(api, job_key):
    assert (await api.refused("POST", "/v1/jobs", JOB | {"job_key": job_key}))[0] == 400


async def test_keys_are_rejected_where_they_do_not_apply(api):
    path = f"/v1/jobs/{(await create(api, delay_s=60))['job_id']}"
    for method, url, body, pointer in [
        ("POST", "/v1/jobs", {"queue": "q", "on_conflict": "allow"}, "/on_conflict"),
        ("POST", "/v1/jobs", JOB | {"on_conflict": "merge"}, "/on_conflict"),
        ("POST", "/v1/jobs", {"queue": "q", "tasks": {"a": {"job_key": "k"}}}, "/tasks/a/job_key"),
        ("PUT", "/v1/schedules/s", {"job_template": JOB}, "/job_template/job_key"),
        ("PATCH", path, {"job_key": "other"}, "/job_key"),
        ("GET", "/v1/jobs?job_key=k", None, "?job_key"),
        ("GET", "/v1/jobs?queue=q&job_key=", None, "?job_key"),
        ("POST", "/v1/jobs:run", {"filter": {"job_key": "k"}}, "/filter/job_key"),
        ("POST", "/v1/jobs:redrive", {"filter": JOB}, "/filter/job_key"),
    ]:
        assert await api.refused(method, url, body) == (400, "invalid-request", [pointer])


async def test_keep_returns_the_newest_unfinished_job_until_the_key_is_free(api):
    first, second = await create(api, payload=1, delay_s=60, on_conflict="keep"), await create(api, payload=2)
    assert await create(api, 200, payload=3, on_conflict="keep") == await get(api, second) | {"conflict": "kept"}
    await create(api, on_conflict="keep", queue="other")
    (claimed,) = await api.http.claim("q")
    assert (await create(api, 200, on_conflict="keep"))["status"] == "RUNNING"
    await end(api, claimed)
    assert ids(await create(api, 200, on_conflict="keep")) == ids(first)
    await api.good("DELETE", f"/v1/jobs/{first['job_id']}")
    assert "conflict" not in await create(api, on_conflict="keep")


async def test_replace_cancels_the_waiting_jobs_and_leaves_running_ones_alone(api):
    running, retrying, queued, scheduled = [await create(api, delay_s=delay_s) for delay_s in (0, 0, 0, 60)]
    _, failed = await api.http.claim("q", max=2)
    await end(api, failed, "retryable_failure", retry_after_s=30)
    new = await create(api, on_conflict="replace", delay_s=5)
    assert (new["replaced"], new["fire_at"]) == (ids(retrying, queued, scheduled), "2026-01-05T10:00:05Z")
    for old in (retrying, queued, scheduled):
        job = await get(api, old)
        assert (job["status"], job["last_error"]["type"]) == ("CANCELLED", "replaced")
    assert await listed(api) == ids(running, new)
    assert (await create(api, on_conflict="replace", job_key="free"))["replaced"] == []


async def test_replace_payload_keeps_the_earliest_time_even_if_it_has_passed(api):
    await create(api, delay_s=90)
    await create(api, delay_s=60)
    assert (await create(api, on_conflict="replace_payload", delay_s=300))["fire_at"] == "2026-01-05T10:01:00Z"
    await api.to("2026-01-05T10:00:59Z")
    assert await api.http.claim("q") == []
    await api.to("2026-01-05T10:02:00Z")
    late = await create(api, on_conflict="replace_payload", delay_s=300, payload="latest")
    assert (late["fire_at"], late["status"]) == ("2026-01-05T10:01:00Z", "QUEUED")
    assert [job["payload"] for job in await api.work("q")] == ["latest"]
    assert {event["at"] for event in (await api.good("GET", f"/v1/jobs/{late['job_id']}/events"))["events"]} == {"2026-01-05T10:02:00Z"}
    assert (await create(api, on_conflict="replace_payload", delay_s=300))["fire_at"] == "2026-01-05T10:07:00Z"


async def test_replace_changes_nothing_if_the_key_has_too_many_jobs(api, monkeypatch):
    monkeypatch.setattr(limits, "REPLACED_JOBS_MAX", 3)
    jobs = [await create(api) for _ in range(4)]
    assert (await api.refused("POST", "/v1/jobs", JOB | {"on_conflict": "replace"}))[:2] == (409, "too-many-to-replace")
    assert await listed(api) == ids(*jobs)
    await api.good("DELETE", f"/v1/jobs/{jobs[1]['job_id']}")
    assert (await create(api, on_conflict="replace"))["replaced"] == ids(jobs[0], *jobs[2:])


async def test_items_of_a_batch_take_effect_in_order(api):
    modes = ["keep", "keep", "replace", "allow", "keep", "replace"]
    items = [JOB | {"on_conflict": mode, "payload": place} for place, mode in enumerate(modes)]
    items += [{"queue": "q"}, {"queue": "q", "on_conflict": "keep"}]
    results = (await api.good("POST", "/v1/jobs:batch", {"jobs": items}))["results"]
    assert [result["status"] for result in results] == [201, 200, 201, 201, 200, 201, 201, 400]
    jobs = [result.get("job") for result in results]
    assert (ids(jobs[1], jobs[4]), jobs[1]["conflict"]) == (ids(jobs[0], jobs[3]), "kept")
    assert (jobs[2]["replaced"], jobs[5]["replaced"]) == (ids(jobs[0]), ids(jobs[2], jobs[3]))
    assert [job["payload"] for job in await api.work("q")] == [5, None]


async def test_an_idempotency_key_is_scoped_to_the_job_key(api):
    once = {"Idempotency-Key": "once"}
    first = await create(api, 201, once, on_conflict="replace")
    await create(api, 201, once, job_key="other")
    assert (await api.call("POST", "/v1/jobs", {"queue": "q"}, **once)).status == 201
    newer = await create(api, on_conflict="replace")
    again = await create(api, 200, once, on_conflict="replace")
    assert (again["job_id"], again["status"], await listed(api)) == (first["job_id"], "CANCELLED", ids(newer))
    await create(api, 422, once, on_conflict="replace", payload=1)


async def test_repeating_a_kept_create_makes_no_job_after_the_key_is_free(api):
    once = {"Idempotency-Key": "once"}
    job = await create(api)
    await create(api, 200, once, on_conflict="keep")
    await api.work("q")
    again = await create(api, 200, once, on_conflict="keep")
    assert (again["job_id"], again["status"], again["conflict"]) == (job["job_id"], "SUCCEEDED", "kept")
    await create(api, 422, once, on_conflict="keep", payload=1)
    await api.to("2026-01-06T10:00:01Z")
    await create(api, 201, once, on_conflict="keep")


async def test_a_flow_holds_its_key_and_is_replaced_only_before_it_starts(api):
    flow = {"tasks": {"a": {"queue": "q"}}, "on_conflict": "replace"}
    waiting = await create(api, delay_s=60, **flow)
    started = await create(api, **flow)
    assert (started["replaced"], started["status"], started["job_key"]) == (ids(waiting), "RUNNING", "k")
    assert (await create(api, 200, on_conflict="keep"))["tasks"]["a"]["status"] == "QUEUED"
    later = await create(api, delay_s=60, **flow)
    assert (later["replaced"], await listed(api)) == ([], ids(started, later))
    (task,) = await api.http.claim("q")
    assert (task["flow_task"], "job_key" in task) == ("a", False)
    await end(api, task, "fatal_failure")
    assert await listed(api) == ids(later)
    await api.good("POST", f"/v1/jobs/{started['job_id']}:redrive")
    assert await listed(api) == ids(started, later)


async def test_a_redriven_job_takes_its_key_again(api):
    dead = [await create(api), await create(api)]
    for claimed in await api.http.claim("q", max=2):
        await end(api, claimed, "fatal_failure")
    newer = await create(api, on_conflict="keep", delay_s=600)
    await api.good("POST", "/v1/jobs:redrive", {"job_ids": ids(*dead), "spread_s": 10})
    assert await listed(api) == ids(*dead, newer)
    assert ids(await create(api, 200, on_conflict="keep")) == ids(newer)
    await api.to("2026-01-05T10:00:10Z")
    assert ids(*await api.work("q")) == ids(*dead)


async def test_listing_by_key_pages_filters_and_follows_a_moved_job(api):
    jobs = [await create(api, delay_s=delay_s) for delay_s in range(20)]
    await create(api, job_key="k2")
    await api.good("PATCH", f"/v1/jobs/{jobs[1]['job_id']}", {"delay_s": 100, "priority": "bulk"})
    jobs.append(jobs.pop(1))
    page = await api.good("GET", "/v1/jobs?queue=q&job_key=k&limit=15")
    assert ids(*page["jobs"]) + await listed(api, query=f"&cursor={page['next_cursor']}") == ids(*jobs)
    assert await listed(api, query="&order=desc") == ids(*jobs)[::-1]
    assert await listed(api, query="&status=QUEUED") == ids(jobs[0])
    assert (await api.refused("GET", f"/v1/jobs?queue=q&job_key=k2&cursor={page['next_cursor']}"))[0] == 400


async def test_cancel_by_key_needs_produce_and_any_other_bulk_cancel_needs_operate(tmp_path):
    async with open_callers(tmp_path) as callers:
        produce, operate, read = [await callers.token(scope) for scope in ("produce", "operate", "read")]
        elsewhere, other_tenant = await callers.token("produce", queues=["x"]), await callers.token("produce", tenant="bolt")
        jobs = [await callers.ok("POST", "/v1/jobs", JOB | fields, token=produce) for fields in ({}, {"delay_s": 9}, {"job_key": "k2"})]
        for token, body in [
            (read, {"filter": JOB}),
            (elsewhere, {"filter": JOB}),
            (produce, {"filter": {"queue": "q"}}),
            (produce, {"filter": JOB | {"status": ["QUEUED"]}}),
            (produce, {"job_ids": ids(*jobs)}),
            (produce, {"job_ids": ids(*jobs), "filter": JOB}),
        ]:
            assert (await callers.call("POST", "/v1/jobs:cancel", body, token=token)).status == 403, body
        for token, job_key, count in ((other_tenant, "k", 0), (produce, "k", 2), (produce, "k", 0), (operate, "k2", 1)):
            assert (await callers.ok("POST", "/v1/jobs:cancel", {"filter": JOB | {"job_key": job_key}}, token=token))["changed"] == count


async def test_cancel_by_key_without_a_queue_covers_every_queue_that_the_token_may_use(tmp_path):
    async with open_callers(tmp_path) as callers:
        produce, only_a = await callers.token("produce"), await callers.token("produce", queues=["a"])
        other_tenant = await callers.token("produce", tenant="bolt")
        for queue, job_key, delay_s in (("a", "k", 0), ("a", "k", 9), ("b", "k", 0), ("c", "k", 9), ("c", "other", 0)):
            await callers.ok("POST", "/v1/jobs", {"queue": queue, "job_key": job_key, "delay_s": delay_s}, token=produce)
        body = {"filter": {"job_key": "k"}}
        assert (await callers.ok("POST", "/v1/jobs:cancel", body | {"dry_run": True}, token=produce))["matched"] == 4
        assert (await callers.call("POST", "/v1/jobs:cancel", body | {"dry_run": True}, token=only_a)).status == 403
        assert (await callers.call("POST", "/v1/jobs:cancel", {"filter": {"job_key": ""}}, token=produce)).status == 400
        for token, count in ((other_tenant, 0), (only_a, 2), (only_a, 0), (produce, 2), (produce, 0)):
            result = await callers.ok("POST", "/v1/jobs:cancel", body, token=token)
            assert (result["matched"], result["changed"]) == (count, count)


async def test_deleting_a_tenant_deletes_its_keys(tmp_path):
    async with open_callers(tmp_path) as callers:
        await callers.ok("POST", "/v1/jobs:batch", {"jobs": [JOB] * 300}, tenant="acme")
        await callers.ok("DELETE", "/v1/tenants/acme")
        await callers.node.node.tenants.wipe()
        assert [key for key in all_rows(callers.node.store)[keys.SCHEDULES] if key[2:3] in KEY_LETTERS] == []


async def test_keep_does_not_show_the_payload_in_a_private_queue(tmp_path):
    async with open_callers(tmp_path) as callers:
        produce = await callers.token("produce")
        await callers.ok("PUT", "/v1/queues/q", {"private": True}, tenant="acme")
        await callers.ok("POST", "/v1/jobs", JOB | {"payload": "secret"}, token=produce)
        kept = await callers.ok("POST", "/v1/jobs", JOB | {"on_conflict": "keep"}, token=produce)
        assert (kept["conflict"], "payload" in kept) == ("kept", False)


async def test_a_replace_that_a_quota_rejects_cancels_nothing(monkeypatch):
    monkeypatch.setattr(QuotaEnforcer, "minute_max", lambda _self, _tenant: 2)
    async with scheduling() as api:
        jobs = [await create(api, delay_s=5), await create(api, delay_s=5)]
        await create(api, 429, delay_s=5, on_conflict="replace")
        assert await listed(api) == ids(*jobs)
        await create(api, 200, delay_s=5, on_conflict="keep")


async def test_keys_survive_a_backup(tmp_path):
    async with scheduling() as api:
        await api.good("PUT", "/v1/queues/q", {"max_concurrency_per_key": 1})
        jobs = [await create(api) for _ in range(3)]
        await api.http.claim("q")
        manifest, now_ms = await back_up(api.node, tmp_path / "backup"), api.node.now_ms
    assert verify(tmp_path / "backup") == (manifest, [])
    async with restored_node(tmp_path / "backup", now_ms=now_ms) as node:
        assert await node.claim("q") == []
        new = await Callers(node).ok("POST", "/v1/jobs", JOB | {"on_conflict": "replace"}, token=None)
        assert new["replaced"] == ids(*jobs[1:])
        check_rows(node.store, node.node.group_count)


async def test_the_client_creates_lists_and_cancels_by_key(api):
    async with AsyncClient(f"http://127.0.0.1:{api.http.server.port}") as client:
        first = await client.jobs.create("q", 1, job_key="a b")
        kept, new = await client.jobs.create_many([NewJob("q", job_key="a b", on_conflict=mode) for mode in ("keep", "replace")])
        assert (first.job_key, kept.job_id, kept.conflict, new.replaced) == ("a b", first.job_id, "kept", (first.job_id,))
        assert [job.job_id for job in await client.jobs.list(queue="q", job_key="a b")] == [new.job_id]
        assert [job.job_key for job in await client.claim("q")] == ["a b"]
        assert await client.jobs.cancel_by_key("q", "a b") == 1


async def test_the_client_does_not_take_the_payload_that_it_sent_for_that_of_a_kept_job(tmp_path):
    async with open_test_node(settings={"blobs": {"url": tmp_path.as_uri()}}) as node:
        await node.client.jobs.create("q", "a" * 70_000, job_key="k")
        kept = await node.client.jobs.create("q", "b", job_key="k", on_conflict="keep")
        with pytest.raises(LookupError, match="not downloaded"):
            _ = kept.payload


async def test_a_start_deadline_counts_from_the_creation_of_a_job_that_takes_over_a_past_time(api):
    throttled = {"on_conflict": "replace_payload", "start_deadline_s": 60}
    first = await create(api, **throttled)
    for _ in range(3):
        await api.node.advance(s=50)
        job = await create(api, **throttled)
    assert (job["fire_at"], job["start_deadline_s"]) == (first["fire_at"], 60)
    await api.node.crash_and_restart()
    await api.node.advance(s=59)
    assert (await api.node.client.jobs.get(job["job_id"])).status == "QUEUED"
    await api.node.advance(s=2)
    assert (
        (await api.node.client.jobs.get(job["job_id"]))
        .last_error["message"]
        .startswith("not started within start_deadline_s 60 of created_at; 60.")
    )


async def test_a_job_that_replaces_a_failed_one_runs_despite_its_start_deadline(api):
    throttled = {"on_conflict": "replace_payload", "start_deadline_s": 60}
    await create(api, **throttled, payload=1)
    await end(api, (await api.http.claim("q"))[0], "retryable_failure", retry_after_s=600)
    await api.node.advance(s=120)
    await create(api, **throttled, payload=2)
    await api.node.advance(s=480)
    assert [job["payload"] for job in await api.work("q")] == [2]


@pytest.mark.parametrize("is_snoozed", [False, True], ids=("failed", "snoozed"))
@pytest.mark.parametrize(("backoff_s", "wait_s"), [(600, 599), (5, 60)])
async def test_a_throttle_keeps_its_period_and_the_backoff_while_the_handler_fails(api, is_snoozed, backoff_s, wait_s):
    await create(api, on_conflict="replace_payload", delay_s=60)
    await api.node.advance(s=60)
    (claimed,) = await api.http.claim("q")
    if is_snoozed:
        await api.good("POST", f"/v1/attempts/{claimed['lease_token']}:release", {"delay_s": backoff_s})
    else:
        await end(api, claimed, "retryable_failure", retry_after_s=backoff_s)
    await api.node.advance(s=1)
    job = await create(api, on_conflict="replace_payload", delay_s=60)
    await api.node.advance(s=wait_s - 1)
    assert await api.work("q") == []
    await api.node.advance(s=1)
    assert ids(*await api.work("q")) == ids(job)


@pytest.mark.parametrize("fields", [{}, {"tasks": {"a": {"queue": "q"}}}], ids=("job", "flow"))
async def test_keep_passes_over_a_job_that_is_being_cancelled(api, fields):
    await create(api, **fields)
    (claimed,) = await api.http.claim("q")
    await api.good("POST", "/v1/jobs:cancel", {"filter": JOB})
    job = await create(api, on_conflict="keep")
    await end(api, claimed, "cancelled")
    assert ids(*await api.work("q")) == ids(job)


async def test_keep_returns_an_older_job_if_the_newest_is_being_cancelled(api):
    older, newer = await create(api, delay_s=60), await create(api)
    await api.http.claim("q")
    await api.good("DELETE", f"/v1/jobs/{newer['job_id']}")
    assert ids(await create(api, 200, on_conflict="keep")) == ids(older)


@pytest.mark.parametrize("own_key", [{}, {"Idempotency_Key": "first"}, {"Idempotency_Key": "wheelsched-retry:first"}])
@pytest.mark.parametrize(("key", "remembered_s"), [("order-1", 86_400), ("wheelsched-retry:order-1", 840)])
async def test_a_kept_job_is_retained_for_as_long_as_the_idempotency_key_that_kept_it(api, own_key, key, remembered_s):
    await api.good("PUT", "/v1/queues/q", {"retention_s": 0})
    job = await create(api, headers=own_key)
    await api.node.advance(s=600)
    await create(api, 200, {"Idempotency_Key": key}, on_conflict="keep")
    await api.work("q")
    await api.node.advance(s=remembered_s - 1)
    assert ids(await create(api, 200, {"Idempotency_Key": key}, on_conflict="keep")) == ids(job)
    await api.node.advance(s=86_400 if "first" in own_key.values() else 120)
    assert (await api.refused("GET", f"/v1/jobs/{job['job_id']}"))[0] == 404


async def test_repeating_a_keep_whose_job_was_discarded_does_not_advise_a_new_key(api):
    job = await create(api)
    await create(api, 200, {"Idempotency_Key": "order-1"}, on_conflict="keep")
    await api.work("q")
    await api.good("POST", f"/v1/jobs/{job['job_id']}:discard", {"finished": True})
    assert (await create(api, 409, {"Idempotency_Key": "order-1"}, on_conflict="keep"))["code"] == "job-finished"


@pytest.mark.parametrize("on_conflict", ["allow", "keep", "replace", "replace_payload"])
async def test_tenant_limits_do_not_reject_a_replay(api, on_conflict):
    await create(api)
    request = ("POST", "/v1/jobs", JOB | {"on_conflict": on_conflict})
    first = await api.good(*request, Idempotency_Key="order-1")
    await api.good("PUT", "/v1/tenants/default", {"creates_per_s": 0})
    assert ids(await api.good(*request, Idempotency_Key="order-1")) == ids(first)
    assert (await api.refused(*request, Idempotency_Key="order-2"))[0] == 429


@pytest.mark.parametrize("kind", ["payload", "body", "result", "checkpoint"])
async def test_existing_jobs_in_a_batch_lose_their_content_beyond_a_byte_limit(api, kind, monkeypatch):
    monkeypatch.setattr(limits, "BATCH_EXISTING_BYTES_MAX", 200_000)
    large, item = "x" * 60_000, JOB | {"on_conflict": "keep"}
    if kind == "result":
        item = {"queue": "q", "idempotency_key": "once"}
        await api.good("POST", "/v1/jobs:batch", {"jobs": [item]})
        await end(api, (await api.http.claim("q"))[0], result=large)
    elif kind == "checkpoint":
        await create(api)
        await api.good("POST", f"/v1/attempts/{(await api.http.claim('q'))[0]['lease_token']}:checkpoint", {"state": large})
    else:
        await create(api, **{"payload": large} if kind == "payload" else {"target": {"type": "http", "url": "http://h/", "body": large}})
    response = await api.call("POST", "/v1/jobs:batch", {"jobs": [item] * 50})
    assert {(result["status"], result["job"]["queue"]) for result in response.json["results"]} == {(200, "q")}
    assert response.body.count(large.encode()) == 3


async def test_a_cancel_by_key_is_not_written_to_the_audit_log(api):
    before = await api.good("GET", "/v1/audit")
    await create(api)
    assert (await api.good("POST", "/v1/jobs:cancel", {"filter": JOB}))["changed"] == 1
    assert await api.good("GET", "/v1/audit") == before
