"""The event feed of one node: what it tells, cursors, retention, and who may see what."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from tests.harness.callers import Callers, open_callers
from tests.support.backups import back_up, restored_node
from tests.support.feeds import as_history, history_of
from wheelsched.api.handlers.events import feed as api_events
from wheelsched.core.instants import format_instant
from wheelsched.model import keys
from wheelsched.model.commands import Create
from wheelsched.model.events import position_in
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.services.events.maintenance import EventFeedMaintenance

DAY_S = 86_400


@pytest.fixture
async def callers(tmp_path: Path) -> AsyncIterator[Callers]:
    async with open_callers(tmp_path) as opened:
        yield opened


async def create(callers: Callers, count: int = 1, *, tenant: str = "", **fields: Any) -> list[str]:
    answer = await callers.ok("POST", "/v1/jobs:batch", {"jobs": [{"queue": "mail"} | fields] * count}, tenant=tenant)
    return [result["job"]["job_id"] for result in answer["results"]]


async def claim(callers: Callers) -> str:
    (job,) = (await callers.ok("POST", "/v1/queues/mail:claim", {"worker": "w"}))["jobs"]
    return f"/v1/attempts/{job['lease_token']}"


async def fail(callers: Callers, outcome: str = "fatal_failure") -> None:
    await callers.ok("POST", f"{await claim(callers)}:complete", {"outcome": outcome, "error": {"type": "E", "message": "no"}})


async def read(callers: Callers, query: str = "", **options: Any) -> tuple[list[Any], str]:
    page = await callers.ok("GET", f"/v1/events?{query}", **options)
    return page["events"], page["next_cursor"]


def types(events: list[Any]) -> str:
    return " ".join(event["type"].rpartition(".")[2] for event in events)


async def test_each_version_of_a_job_is_an_event_that_tells_what_its_history_does(callers: Callers) -> None:
    (job_id,) = await create(callers, delay_s=60)
    job = f"/v1/jobs/{job_id}"
    await callers.ok("PATCH", job, {"priority": "bulk"})
    await callers.ok("POST", f"{job}:run")
    await callers.ok("POST", f"{await claim(callers)}:release")
    await callers.ok("POST", f"{await claim(callers)}:heartbeat", {"lease_s": 100})
    await callers.node.advance(s=200)
    await fail(callers)
    await callers.ok("POST", f"{job}:redrive")
    attempt = await claim(callers)
    await callers.ok("DELETE", job)
    await callers.ok("POST", f"{attempt}:release")
    events, _ = await read(callers)
    assert (
        types(events)
        == "created changed changed running released running retrying running dead redriven running cancel_requested cancelled"
    )
    assert list(map(as_history, events)) == history_of(await callers.ok("GET", f"{job}/events"))
    assert [types([event]) for event in events if "next_attempt_at" in event["data"]] == ["retrying"]
    assert (events[8]["data"]["error"], events[8]["data"]["worker"]) == ({"type": "E", "message": "no"}, "w")
    assert len({event["id"] for event in events}) == len(events)


async def test_what_is_discarded_or_withdrawn_is_removed_and_a_purge_is_no_event(callers: Callers) -> None:
    await callers.ok("PUT", "/v1/queues/mail", {"retention_s": 60})
    (dead,) = await create(callers)
    await fail(callers)
    await callers.ok("POST", f"/v1/jobs/{dead}:discard")
    events, cursor = await read(callers)
    assert (types(events), events[-1]["data"]["version"], events[-1]["data"]["to"]) == ("created running dead removed", 4, None)
    (skipped,) = await create(callers, start_deadline_s=1)
    await callers.node.advance(s=600)
    assert (await callers.call("GET", f"/v1/jobs/{skipped}")).status == 404
    made = await callers.ok("PUT", "/v1/schedules/s", {"every_s": 60, "job_template": {"queue": "mail"}})
    await callers.ok("POST", "/v1/schedules/s:pause")
    events, _ = await read(callers, f"cursor={cursor}")
    assert types(events) == "created skipped created removed"
    assert (events[-1]["data"]["schedule"], events[-1]["data"]["scheduled_for"]) == ("s", made["next_runs"][0])


@pytest.mark.parametrize("limit", [7, 250])
async def test_pages_that_end_inside_a_row_skip_and_repeat_nothing(callers: Callers, limit: int) -> None:
    jobs = await create(callers, 300)
    events, cursor = await read(callers, f"limit={limit}")
    assert len(events) == limit
    while (page := await read(callers, f"limit={limit}&cursor={cursor}"))[0]:
        events, cursor = events + page[0], page[1]
    assert sorted(event["subject"] for event in events) == sorted(jobs)


async def test_from_and_filters(callers: Callers) -> None:
    await create(callers)
    nothing, now = await read(callers, "from=now")
    await fail(callers)  # in the same millisecond
    await callers.node.advance(s=1)
    await create(callers, queue="other")
    assert (nothing, types((await read(callers, f"cursor={now}"))[0])) == ([], "running dead created")
    assert types((await read(callers, f"from={format_instant(callers.node.now_ms)}"))[0]) == "created"
    events, cursor = await read(callers, "type=dead&type=created&queue=mail")
    assert (types(events), (await read(callers, f"cursor={cursor}"))[0]) == ("created dead", [])
    for query in (
        "cursor=x",
        "cursor=",
        f"cursor={cursor}&from=now",
        "from=soon",
        "type=x",
        "queue=-",
        "wait_s=61",
        "wait_s=nan",
        "limit=0",
    ):
        assert (await callers.call("GET", f"/v1/events?{query}")).status == 400, query


@pytest.mark.slow
async def test_a_page_whose_filter_passed_over_much_says_that_there_is_more(callers: Callers, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api_events, "_SLICES_MAX", 1)
    for _ in range(2):
        await create(callers, 1_000)
    first = await callers.ok("GET", "/v1/events?type=dead&wait_s=60")
    assert (first["events"], first["has_more"]) == ([], True)
    assert "has_more" not in await callers.ok("GET", f"/v1/events?type=dead&cursor={first['next_cursor']}")


async def test_only_a_cursor_that_lost_something_is_expired_and_old_events_leave_the_disk(callers: Callers) -> None:
    _, stopped = await read(callers)
    _, quiet = await read(callers, tenant="acme")
    await create(callers, 100)
    await callers.node.advance(s=DAY_S)
    _, inside = await read(callers, f"cursor={stopped}&limit=99")
    _, caught_up = await read(callers, f"cursor={inside}")
    await callers.node.advance(s=60)
    assert not [key for key, _ in callers.node.store.scan(keys.META, b"", b"", 1_000) if key[2:3] == b"e"]
    for cursor in (stopped, inside):
        assert (await callers.call("GET", f"/v1/events?cursor={cursor}")).json["code"] == "cursor-expired"
    await read(callers, f"cursor={quiet}", tenant="acme")
    _, again = await read(callers, "from=now")
    await create(callers)
    for query in (f"cursor={caught_up}", f"cursor={again}", "", "from=2000-01-01T00:00:00Z"):
        assert types((await read(callers, query))[0]) == "created"


@pytest.mark.slow
async def test_the_feed_is_searched_for_expired_events_only_when_it_can_have_some(callers: Callers, monkeypatch) -> None:
    """Each search costs a seek for every tenant in every group."""
    searched, trim = [], EventFeedMaintenance._trim
    monkeypatch.setattr(EventFeedMaintenance, "_trim", lambda self, group, at_ms: searched.append(group) or trim(self, group, at_ms))

    async def most_searches_in_an_hour():
        searched.clear()
        for _ in range(60):
            await create(callers, 20)
            await callers.node.advance(s=60)
        return max(Counter(searched).values())

    assert await most_searches_in_an_hour() == 1
    await callers.node.advance(s=DAY_S - 3_600)
    assert 3 <= await most_searches_in_an_hour() <= 5
    await callers.node.advance(s=16 * 60)
    times = [position_in(key)[0] for key, _ in callers.node.store.scan(keys.META, b"", b"", 10_000) if key[2:3] == b"e"]
    assert max(times) - min(times) < 3_600_000


async def test_a_clock_that_was_far_ahead_does_not_postpone_the_next_trim(callers: Callers) -> None:
    node = callers.node
    await create(callers)
    parts = node.node
    feed = EventFeedMaintenance(node.store, parts.dispatcher, parts.leaders, parts.feed, parts.sinks, None, parts.clock, keep_s=DAY_S)
    feed._next_cutoff_ms = dict.fromkeys(node.node.dispatcher.led, node.now_ms + 365 * DAY_S * 1_000)
    feed._trim_at_ms, feed._check_at_ms = 0, 1 << 62
    await feed.run_once()
    assert max(feed._next_cutoff_ms.values()) <= node.now_ms


async def test_a_reader_that_was_away_too_long_closes_the_gap_with_a_listing(callers: Callers) -> None:
    """A job ends while it is away, one before its listing and one after."""

    async def listed() -> dict[str, str]:
        return {job["job_id"]: job["status"] for job in (await callers.ok("GET", "/v1/jobs"))["jobs"]}

    away, before, after = await create(callers, 3)
    _, stopped = await read(callers)
    await callers.ok("DELETE", f"/v1/jobs/{away}")
    await callers.node.advance(s=DAY_S + 60)
    assert (await callers.call("GET", f"/v1/events?cursor={stopped}")).status == 410
    _, cursor = await read(callers, "from=now")
    await callers.ok("DELETE", f"/v1/jobs/{before}")
    known = await listed()
    await callers.ok("DELETE", f"/v1/jobs/{after}")
    events, _ = await read(callers, f"cursor={cursor}")
    assert known | {event["subject"]: event["data"]["to"] for event in events} == await listed() != known


async def test_a_restore_keeps_events_and_sinks_but_no_cursor(callers: Callers, tmp_path: Path) -> None:
    await create(callers)
    await callers.ok("PUT", "/v1/sinks/s", {"url": "https://example.org/"})
    events, cursor = await read(callers)
    await back_up(callers.node, tmp_path / "b")
    async with restored_node(tmp_path / "b", now_ms=callers.node.now_ms) as node:
        restored = Callers(node)
        assert (await restored.call("GET", f"/v1/events?cursor={cursor}")).status == 410
        again, _ = await read(restored)
        assert again[0]["feedid"] != events[0]["feedid"]
        assert again == [event | {"feedid": again[0]["feedid"]} for event in events]
        await restored.ok("GET", "/v1/sinks/s")


async def test_a_tenant_reads_no_row_of_another(callers: Callers, monkeypatch: pytest.MonkeyPatch) -> None:
    """Their jobs come in the same entries."""
    _, own = await asyncio.gather(create(callers, 100, tenant="acme"), create(callers, tenant="bolt"))
    store, scanned = type(callers.node.store), []
    scan = store.scan
    monkeypatch.setattr(store, "scan", lambda *arguments: scanned.extend(rows := scan(*arguments)) or rows)
    events, cursor = await read(callers, tenant="bolt")
    assert ([event["subject"] for event in events], len(scanned)) == (own, 1)
    assert (await callers.call("GET", f"/v1/events?cursor={cursor}", tenant="acme")).status == 400


async def test_a_wait_ends_with_its_token(callers: Callers) -> None:
    made = await callers.ok("POST", "/v1/tokens", {"name": "t", "scopes": ["read"]})
    waiting = asyncio.ensure_future(callers.call("GET", "/v1/events?wait_s=60", token=made["token"]))
    await callers.ok("DELETE", f"/v1/tokens/{made['token_id']}")
    assert (await waiting).status == 401


async def test_trouble_is_told_to_tenants_with_a_sink_for_it_on_a_virtual_clock(callers: Callers) -> None:
    for tenant, kind in (("default", "trouble"), ("acme", "dead")):
        await callers.ok("PUT", "/v1/sinks/s", {"url": "https://example.org/", "types": [kind]}, tenant=tenant)
        await create(callers, tenant=tenant)
    await callers.node.advance(s=75)
    await callers.ok("POST", f"{await claim(callers)}:complete", {"outcome": "succeeded"})
    await callers.node.advance(s=45)
    (begin,), cursor = await read(callers, "type=trouble")
    await callers.node.advance(s=15)
    (end,), _ = await read(callers, f"cursor={cursor}")
    assert (begin["type"], begin["subject"], begin["data"]["code"]) == ("dev.wheelsched.queue.trouble", "mail", "no-worker")
    assert (end["data"] | {"until": None}, end["data"]["until"] > begin["time"]) == (begin["data"], True)
    assert (await read(callers, "type=trouble", tenant="acme"))[0] == []


async def test_sinks_are_put_listed_and_deleted(callers: Callers) -> None:
    body = {"url": "https://example.org/", "headers": {"Authorization": {"secret": "key"}}}
    assert [(await callers.call("PUT", f"/v1/sinks/{name}", body)).status for name in "bab"] == [201, 201, 200]
    page = await callers.ok("GET", "/v1/sinks?limit=1")
    nulls = dict.fromkeys(("types", "queues", "last_error", "missed_until"))
    assert page["sinks"] == [body | nulls | {"name": "a", "batch_max": 100, "lag_s": 0}]
    last = await callers.ok("GET", f"/v1/sinks?cursor={page['next_cursor']}")
    assert last == {"sinks": [await callers.ok("GET", "/v1/sinks/b")], "next_cursor": None}
    assert [(await callers.call(method, "/v1/sinks/a")).status for method in ("DELETE", "DELETE", "GET")] == [204, 404, 404]
    wrong = {"/url": "ftp://x", "/headers/Host": {"Host": "x"}, "/types/0": ["x"], "/queues/0": ["-"], "/batch_max": 1_001}
    for pointer, value in wrong.items():
        refused = await callers.call("PUT", "/v1/sinks/c", body | {pointer.split("/")[1]: value})
        assert [fault["pointer"] for fault in refused.json["errors"]] == [pointer]


async def test_a_flow_and_its_tasks_have_events_of_their_own(callers: Callers) -> None:
    (flow,) = await create(callers, tasks={"a": {"queue": "mail"}, "b": {"queue": "mail", "after": ["a"]}})
    await fail(callers)
    await callers.ok("POST", f"/v1/jobs/{flow}:clear", {})
    for _ in "ab":
        await callers.ok("POST", f"{await claim(callers)}:complete", {"outcome": "succeeded"})
    events, _ = await read(callers)
    told = {}
    for job_id in {event["subject"] for event in events}:
        own = [event for event in events if event["subject"] == job_id]
        assert list(map(as_history, own)) == history_of(await callers.ok("GET", f"/v1/jobs/{job_id}/events"))
        told[own[-1]["data"].get("flow_run"), own[-1]["data"].get("flow_task")] = types(own)
    again = "created running dead redriven running succeeded"
    assert told == {(None, None): "created running dead redriven succeeded", (flow, "a"): again, (flow, "b"): "created running succeeded"}


async def test_a_queue_that_is_made_private_hides_the_errors_of_earlier_events(callers: Callers) -> None:
    await callers.ok("PUT", "/v1/sinks/s", {"url": "https://example.org/"})
    await create(callers)
    await fail(callers)
    await callers.node.advance(s=15)
    await callers.ok("PUT", "/v1/queues/mail", {"private": True})
    (dead, dying), _ = await read(callers, "type=dead&type=trouble", token=await callers.token("read", tenant="default"))
    assert ("error" in dead["data"], dying["data"]["detail"]) == (False, "1 job died")


async def test_canaries_are_in_no_feed(callers: Callers) -> None:
    node = callers.node.node
    await node.propose(Create(node.new_job_id(), "system", "canary", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1"))
    assert (await callers.ok("GET", "/v1/jobs", tenant="system"))["jobs"]
    assert (await read(callers, tenant="system"))[0] == []
