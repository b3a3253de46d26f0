"""Schedules through the client, the worker and the commands, each against a node that answers HTTP."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from tests.harness.node import DirectNode, open_test_node
from wheelsched.cli.main import cli
from wheelsched.client import (
    AsyncClient,
    Backfilled,
    Backoff,
    BatchFailed,
    Client,
    DataInterval,
    JobOptions,
    NewJob,
    NewSchedule,
    RetryPolicy,
    Schedule,
)
from wheelsched.client.jobs import Jobs
from wheelsched.client.queues import DeadLetters, Queues
from wheelsched.client.schedules import ScheduleOptions, Schedules, Timetable
from wheelsched.client.sync import BlockingDeadLetters, BlockingJobs, BlockingQueues, BlockingSchedules
from wheelsched.core.errors import (
    ConcurrencyLimit,
    IdempotencyKeyReused,
    InvalidRequest,
    InvalidSchedule,
    NameTaken,
    NotFound,
    Unavailable,
    VersionMismatch,
)
from wheelsched.core.instants import parse_instant
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.state import Signs

START = "2026-01-05T10:00:00Z"
DAILY: Timetable = {"cron": "0 9 * * *", "time_zone": "Europe/Berlin"}
HOUR = timedelta(hours=1)


def utc(day: int, hour: int = 0) -> datetime:
    return datetime(2026, 1, day, hour, tzinfo=UTC)


@asynccontextmanager
async def served() -> AsyncIterator[tuple[DirectNode, AsyncClient]]:
    async with (
        open_test_node(start_ms=parse_instant(START), serve=True) as node,
        AsyncClient(node.url, backoff=Backoff(initial_s=0.001, cap_s=0.002)) as client,
    ):
        yield node, client


# --- the client -----------------------------------------------------------------------------------------------------------------


async def test_a_schedule_is_made_changed_and_deleted() -> None:
    async with served() as (_, client):
        made = await client.schedules.create("report", "reports", **DAILY, idempotency_key="k")
        assert (made.version, made.next_runs[0], made.next_runs_local[0]) == (1, utc(6, 8), "2026-01-06T09:00:00+01:00")
        assert await client.schedules.create("report", "reports", **DAILY, idempotency_key="k") == made
        with pytest.raises(NameTaken, match="report"):
            await client.schedules.create("report", "reports", **DAILY)
        with pytest.raises(IdempotencyKeyReused):
            await client.schedules.create("report", "reports", **DAILY, overlap="forbid", idempotency_key="k")
        assert await client.schedules.put("report", "reports", **DAILY) == made
        changed = await client.schedules.set("report", end_at=datetime(2027, 1, 1, tzinfo=timezone(HOUR)), if_version=1)
        assert (changed.end_at, changed.version) == (datetime(2026, 12, 31, 23, tzinfo=UTC), 2)
        with pytest.raises(VersionMismatch):
            await client.schedules.set("report", end_at=None, if_version=1)
        with pytest.raises(VersionMismatch):
            await client.schedules.put("report", "reports", **DAILY, if_version=1)
        assert (await client.schedules.pause("report")).paused
        assert not (await client.schedules.resume("report")).paused
        assert (await client.schedules.get("report")).version == 4
        await client.schedules.delete("report")
        with pytest.raises(NotFound):
            await client.schedules.get("report")
        with pytest.raises(NotFound):
            await client.schedules.delete("report")


async def test_a_schedule_says_what_it_was_told() -> None:
    """All fields there and back, flat in both directions."""
    told: dict[str, Any] = {
        "every_s": 900,
        "anchor_at": utc(5, 10),
        "start_at": utc(6),
        "end_at": utc(7),
        "jitter_s": 30,
        "missed_runs": "skip",
        "starting_deadline_s": 600,
        "overlap": "forbid",
        "max_concurrency": 2,
        "paused": True,
        "shadow": True,
        "window_s": 60,
        "priority": "bulk",
        "timeout_s": 300,
        "start_deadline_s": 3_600,
        "labels": {"a": "b"},
    }
    async with served() as (_, client):
        made = await client.schedules.put("poll", "feeds", {"n": 1}, retry=RetryPolicy(max_attempts=3, initial_backoff_s=1), **told)
        assert {name: getattr(made, name) for name in told} == told
        assert (made.queue, made.payload, made.retry["max_attempts"]) == ("feeds", {"n": 1}, 3)
        assert {*NewSchedule.__struct_fields__} - {"payload", "tasks"} <= set(Schedule.__struct_fields__)
        assert {*NewSchedule.__struct_fields__} - {"name", "queue", "payload"} == set(ScheduleOptions.__annotations__)
        assert {*NewJob.__struct_fields__} - {"queue", "payload"} == set(JobOptions.__annotations__)


@pytest.mark.slow
async def test_a_schedule_becomes_one_of_flows_whose_results_are_asked_for() -> None:
    async with served() as (_, client):
        await client.schedules.put("a", "q", 17, timeout_s=5)
        await client.schedules.set("a", tasks={"first": {"retry": RetryPolicy(max_attempts=2), "payload": None}})
        assert (await client.schedules.set("a", priority="bulk")).tasks["first"]["retry"]["max_attempts"] == 2
        flow = await client.schedules.run("a", data_interval=(utc(1), utc(2)))
        (job,) = await client.claim("first")
        assert (job.flow_run, job.payload, job.data_interval) == (flow.job_id, None, DataInterval(from_at=utc(1), to_at=utc(2)))
        await client.complete(job.lease_token, "succeeded", result=[1])
        assert await client.jobs.task_result(flow.job_id, "first") == [1]
        assert (await client.jobs.clear(flow.job_id, tasks=["first"])).tasks["first"].status == "QUEUED"
        assert await client.jobs.task_result(flow.job_id, "first") is None


async def test_what_is_not_named_stays_as_it_is() -> None:
    raw = b'{"n":  1.10}'
    async with served() as (_, client):
        retry = RetryPolicy(max_attempts=3, initial_backoff_s=1, max_backoff_s=60)
        before = await client.schedules.put("a", "q", raw, **DAILY, retry=retry, window_s=60, missed_runs="skip", starting_deadline_s=600)
        changed = await client.schedules.set("a", timeout_s=600, retry=RetryPolicy(initial_backoff_s=2), missed_runs="run_all")
        assert changed.retry == {**before.retry, "initial_backoff_s": 2}
        assert (changed.timeout_s, changed.missed_runs, changed.starting_deadline_s) == (600, "run_all", 600)
        assert (changed.window_s, changed.cron) == (60, before.cron)
        assert bytes((await client.schedules.run("a")).payload_raw) == raw
        changed = await client.schedules.set("a", window_s=None, starting_deadline_s=None, payload=None, queue="other")
        assert (changed.window_s, changed.starting_deadline_s, changed.payload, changed.queue) == (None, None, None, "other")
        assert changed.timeout_s == 600


async def test_a_change_in_part_is_made_to_what_somebody_else_has_changed_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    async with served() as (node, client):
        await client.schedules.put("a", "q", **DAILY)
        put, others = node.node.schedules.put, ["bulk"]

        async def meanwhile(*args: Any, **options: Any) -> Any:
            if others:
                await client.schedules.set("a", priority=others.pop())  # type: ignore[typeddict-item]
            return await put(*args, **options)

        monkeypatch.setattr(node.node.schedules, "put", meanwhile)
        changed = await client.schedules.set("a", timeout_s=600)
        assert (changed.priority, changed.timeout_s) == ("bulk", 600)


async def test_a_payload_is_exact_and_may_be_json_already() -> None:
    big = 12345678901234567890123
    async with served() as (_, client):
        assert (await client.schedules.put("a", "q", {"n": big})).payload == {"n": big}
        raw = await client.schedules.put("b", "q", b'{"n":  1}')
        assert (raw.payload, bytes(raw.payload_raw)) == ({"n": 1}, b'{"n":  1}')
        assert bytes((await client.schedules.run("b")).payload_raw) == b'{"n":  1}'
        with pytest.raises(ValueError, match="JSON"):
            await client.schedules.put("c", "q", b"1,2")


async def test_options_that_are_wrong_are_the_error_of_their_kind_with_its_places() -> None:
    async with served() as (_, client):
        with pytest.raises(InvalidSchedule) as never:
            await client.schedules.create("a", "q", cron="0 0 31 2 *")
        assert never.value.errors[0]["pointer"] == "/cron"
        with pytest.raises(InvalidRequest) as both:
            await client.schedules.put("a", "q", **DAILY, every_s=60)
        assert [fault["pointer"] for fault in both.value.errors][:2] == ["/cron", "/every_s"]


@pytest.mark.slow
async def test_many_are_stored_in_requests_of_a_thousand_and_listed_again() -> None:
    async with served() as (_, client):
        names = [f"s-{number:04}" for number in range(1_500)]
        stored = await client.schedules.put_many(NewSchedule(name, "q", every_s=3_600) for name in names)
        assert [schedule.name for schedule in stored if isinstance(schedule, Schedule)] == names
        listed, cursor = [], None
        while True:
            page = await client.schedules.list(queue="q", limit=1_000, cursor=cursor)
            listed += [schedule.name for schedule in page]
            if (cursor := page.next_cursor) is None:
                break
        assert listed == names
        bad = [NewSchedule("good", "q", cron="0 9 * * *"), NewSchedule("bad", "q", cron="x")]
        with pytest.raises(BatchFailed, match="1 of 2 schedules were not created; the first failure is at index 1") as failed:
            await client.schedules.put_many(bad)
        assert isinstance(failed.value.results[1], InvalidSchedule)
        good, refused = await client.schedules.put_many(bad, return_errors=True)
        assert isinstance(good, Schedule) and isinstance(refused, InvalidSchedule)


async def test_an_item_refused_for_the_moment_is_tried_again_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    async with served() as (node, client):
        put = node.node.schedules.put
        refusals = 2

        async def busy(definition: Any, **options: Any) -> Any:
            nonlocal refusals
            if definition.name == "b" and refusals:
                refusals -= 1
                raise Unavailable("busy", retry_after_s=0)
            return await put(definition, **options)

        monkeypatch.setattr(node.node.schedules, "put", busy)
        stored = await client.schedules.put_many({"name": name, "queue": "q"} for name in "abc")
        assert [schedule.name for schedule in stored if isinstance(schedule, Schedule)] == ["a", "b", "c"]
        assert refusals == 0


async def test_runs_by_hand_backfills_and_the_list_of_runs() -> None:
    async with served() as (node, client):
        await client.schedules.put("report", "reports", cron="0 * * * *", overlap="allow")
        by_hand = await client.schedules.run("report", payload={"month": 2}, delay_s=60, idempotency_key="k")
        assert (by_hand.trigger, by_hand.payload, by_hand.scheduled_for) == ("manual", {"month": 2}, None)
        assert (await client.schedules.run("report", payload={"month": 2}, delay_s=60, idempotency_key="k")).job_id == by_hand.job_id
        at = await client.schedules.run("report", run_at=datetime(2026, 1, 5, 10, 2, tzinfo=UTC), payload=None)
        assert (at.fire_at, at.payload) == (datetime(2026, 1, 5, 10, 2, tzinfo=UTC), None)
        with pytest.raises(ValueError, match="not both"):
            await client.schedules.run("report", run_at=START, delay_s=1)
        await node.advance(s=2 * 3_600)
        counts = await client.schedules.backfill("report", datetime(2026, 1, 5, 8, tzinfo=UTC), "2026-01-05T12:00:00Z")
        assert counts == Backfilled(created=3, skipped=0, existing=1)
        page = await client.schedules.runs("report", limit=2)
        assert [run.scheduled_for for run in page] == [datetime(2026, 1, 5, hour, tzinfo=UTC) for hour in (13, 12)]
        assert page.items[1].data_interval == DataInterval(
            from_at=datetime(2026, 1, 5, 11, tzinfo=UTC), to_at=datetime(2026, 1, 5, 12, tzinfo=UTC)
        )
        assert page.next_cursor is not None
        rest = await client.schedules.runs("report", cursor=page.next_cursor)
        assert sorted(run.trigger or "" for run in rest) == ["backfill"] * 3 + ["manual"] * 2 + ["on_time"]
        listed = await client.jobs.list(schedule="report")
        assert len(listed) == len(page) + len(rest)
        await client.schedules.set("report", overlap="forbid")
        with pytest.raises(ConcurrencyLimit):
            await client.schedules.run("report")


async def test_what_was_left_out_a_preview_and_the_zone_data() -> None:
    async with served() as (node, client):
        await client.schedules.put("report", "reports", cron="*/10 * * * *", shadow=True)
        await node.advance(s=3_600)
        (left_out,) = (await client.schedules.runs("report")).skipped
        assert (left_out.count, left_out.reason, left_out.to_at) == (6, "shadow", datetime(2026, 1, 5, 11, tzinfo=UTC))
        found = await client.schedules.preview(cron="0 9 * * *", after=datetime(2026, 2, 1, tzinfo=UTC), count=1)
        assert found.next_runs == (datetime(2026, 2, 1, 9, tzinfo=UTC),)
        zones = await client.reload_zones()
        assert (zones.moved, zones.zones) == (0, ())
        assert zones.version


async def test_the_blocking_client_has_the_same_calls() -> None:
    """Each noun and each public call of it, by name; those of schedules also against a node."""
    for noun, blocking in (
        (AsyncClient, Client),
        (Jobs, BlockingJobs),
        (Queues, BlockingQueues),
        (Schedules, BlockingSchedules),
        (DeadLetters, BlockingDeadLetters),
    ):
        assert {name for name in vars(noun) if name[0] != "_"} == {name for name in vars(blocking) if name[0] != "_"}
    async with served() as (node, _):

        def calls() -> list[Any]:
            with Client(node.url) as client:
                client.schedules.put("report", "reports", **DAILY)
                client.schedules.put_many([NewSchedule("other", "reports")])
                return [schedule.name for schedule in client.schedules.list()]

        assert await asyncio.to_thread(calls) == ["other", "report"]


@pytest.mark.slow
async def test_a_handler_sees_what_its_run_is_for() -> None:
    async with served() as (node, client):
        await client.schedules.put("close", "q", cron="30 2 * * *", time_zone="America/Los_Angeles")
        await node.advance(to=parse_instant("2026-03-08T10:00:00Z"))
        claimed = (await client.claim("q", jobs_max=100))[-1]
        job = Job(claimed, Signs())
        assert (job.schedule, job.trigger, job.scheduled_local) == ("close", "on_time", "2026-03-08T02:30")
        assert job.scheduled_for == datetime(2026, 3, 8, 10, tzinfo=UTC)
        assert job.data_interval == DataInterval(
            from_at=datetime(2026, 3, 7, 10, 30, tzinfo=UTC), to_at=datetime(2026, 3, 8, 10, tzinfo=UTC)
        )
        await client.jobs.create("plain")
        (plain,) = await client.claim("plain")
        job = Job(plain, Signs())
        assert (job.schedule, job.scheduled_for, job.data_interval, job.trigger, job.scheduled_local) == (None,) * 5


async def test_a_job_keeps_what_is_not_named_and_none_is_the_default() -> None:
    async with served() as (_, client):
        policy = RetryPolicy(max_attempts=3, initial_backoff_s=1)
        job = await client.jobs.create("q", 1, delay_s=60, window_s=50, priority="bulk", labels={"a": "b"}, retry=policy)
        changed = await client.jobs.set(job.job_id, retry=RetryPolicy(initial_backoff_s=2))
        assert (changed.retry, changed.payload, changed.priority) == ({**job.retry, "initial_backoff_s": 2}, 1, "bulk")
        changed = await client.jobs.set(job.job_id, payload=None, window_s=None, priority=None, labels=None)
        assert (changed.payload, changed.timing, changed.priority, changed.labels) == (None, {"class": "precise"}, "default", {})


async def test_a_queue_keeps_the_settings_that_are_not_named() -> None:
    async with served() as (_, client):
        await client.queues.set("mail", max_concurrency=20, rate_per_s=5)
        changed = (await client.queues.set("mail", rate_per_s=None, lease_s=30)).settings
        assert (changed.max_concurrency, changed.rate_per_s, changed.lease_s) == (20, None, 30)
        assert (await client.queues.put("mail", lease_s=30)).settings.max_concurrency is None


# --- the commands ---------------------------------------------------------------------------------------------------------------


async def run(node: DirectNode, *arguments: str, code: int = 0, stdin: str | None = None) -> Result:
    """A command against the node, which goes on answering meanwhile."""
    words: Sequence[str] = ["schedules", *arguments, "--url", node.url]
    result = await asyncio.to_thread(CliRunner().invoke, cli, words, input=stdin, standalone_mode=False)
    if code == 0 and result.exception is not None:
        raise result.exception
    assert (result.return_value or 0) == code, result.output
    return result


async def document(node: DirectNode, *arguments: str) -> Any:
    return json.loads((await run(node, *arguments, "--json")).output)


@pytest.mark.slow
async def test_commands_make_change_and_show_schedules() -> None:
    async with served() as (node, client):
        told = (await run(node, "create", "report", "--cron", "0 9 * * MON-FRI", "--zone", "Europe/Berlin", "--queue", "reports")).output
        assert "report version 1: 0 9 * * MON-FRI Europe/Berlin" in told
        assert "next 2026-01-06T08:00:00Z (2026-01-06T09:00:00+01:00)" in told
        assert "note: most schedules run at minute 0" in told
        with pytest.raises(NameTaken):
            await run(node, "create", "report", "--every", "15m", "--queue", "q")
        put = await document(
            node,
            "put",
            "poll",
            "--every",
            "15m",
            "--queue",
            "feeds",
            "--overlap",
            "forbid",
            "--missed",
            "skip",
            "--starting-deadline",
            "10m",
            "--jitter",
            "30s",
            "--max-concurrency",
            "2",
            "--paused",
            "--shadow",
            "--start",
            "2026-02-01T00:00:00Z",
            "--end",
            "2026-03-01T00:00:00Z",
            "--anchor",
            START,
            "--payload",
            '{"n": 1}',
            "--priority",
            "bulk",
            "--window",
            "1m",
            "--max-attempts",
            "3",
            "--backoff",
            "1s",
            "--max-backoff",
            "1m",
            "--timeout",
            "5m",
            "--start-deadline",
            "1h",
            "--label",
            "a=b",
        )
        assert put == json.loads(await client.request("GET", "/v1/schedules/poll"))
        assert (put["every_s"], put["overlap"], put["missed_runs"]) == (900, "forbid", {"policy": "skip", "starting_deadline_s": 600})
        assert (put["jitter_s"], put["max_concurrency"], put["paused"], put["shadow"]) == (30, 2, True, True)
        assert (put["start_at"], put["end_at"], put["anchor_at"]) == ("2026-02-01T00:00:00Z", "2026-03-01T00:00:00Z", START)
        template = put["job_template"]
        assert (template["timing"], template["payload"], template["labels"]) == (
            {"class": "flexible", "window_s": 60},
            {"n": 1},
            {"a": "b"},
        )
        assert template["retry"] == {"max_attempts": 3, "initial_backoff_s": 1, "max_backoff_s": 60}
        changed = await document(
            node, "set", "poll", "--timeout", "10m", "--backoff", "2s", "--missed", "run_all", "--unset", "end_at", "--unset", "shadow"
        )
        assert changed["job_template"] == template | {"timeout_s": 600, "retry": template["retry"] | {"initial_backoff_s": 2}}
        assert (changed["missed_runs"], changed["end_at"]) == ({"policy": "run_all", "starting_deadline_s": 600}, None)
        assert not changed["shadow"]
        with pytest.raises(VersionMismatch):
            await run(node, "set", "poll", "--overlap", "allow", "--if-version", "1")
        listed = (await run(node, "list")).output
        assert "every 900 s" in listed and "paused" in listed and "Europe/Berlin" in listed
        assert [schedule["name"] for schedule in (await document(node, "list", "--queue", "feeds"))["schedules"]] == ["poll"]
        assert (await document(node, "get", "report"))["name"] == "report"
        assert "poll: active, next 2026-02-01" in (await run(node, "resume", "poll")).output
        assert "poll: paused" in (await run(node, "pause", "poll")).output
        assert "poll: deleted" in (await run(node, "delete", "poll")).output
        with pytest.raises(NotFound):
            await run(node, "get", "poll")


async def test_commands_run_backfill_and_list_runs() -> None:
    async with served() as (node, client):
        await client.schedules.put("report", "reports", cron="0 * * * *")
        by_hand = await document(node, "run", "report", "--payload", '{"month": 1}', "--key", "k")
        assert (by_hand["trigger"], by_hand["payload"]) == ("manual", {"month": 1})
        assert by_hand["job_id"] in (await run(node, "run", "report", "--payload", '{"month": 1}', "--key", "k")).output
        await node.advance(s=3_600)
        told = (await run(node, "backfill", "report", "--from", "2026-01-05T08:00:00Z", "--to", "2026-01-05T12:00:00Z")).output
        assert "3 runs created, 1 already exist, 0 skipped" in told
        found = await document(node, "runs", "report", "--limit", "4")
        assert [job.get("scheduled_for", "by hand")[-9:-4] for job in found["jobs"]][:2] == ["12:00", "11:00"]
        assert len(found["jobs"]) == 4
        await client.schedules.set("report", shadow=True)
        await node.advance(s=3_600)
        told = (await run(node, "runs", "report")).output
        assert "skipped" in told and "shadow" in told and "manual" in told
        assert "time zone data" in (await run(node, "reload-zones")).output


async def test_a_file_of_schedules_is_stored_and_what_is_refused_is_told_by_line(tmp_path: Path) -> None:
    async with served() as (node, client):
        lines = [{"name": f"s-{number}", "every_s": 60, "job_template": {"queue": "q"}} for number in range(3)]
        lines[1]["every_s"] = 0.5
        file = tmp_path / "schedules.jsonl"
        file.write_text("\n".join(map(json.dumps, lines)) + "\n")
        told = (await run(node, "put", "--from", str(file), code=1)).output
        assert "2 schedules stored, 1 rejected" in told
        assert "line 2: every_s 0.5 is below 1" in told
        assert [schedule.name for schedule in await client.schedules.list()] == ["s-0", "s-2"]


async def test_a_preview_here_says_what_the_node_says() -> None:
    specs = (
        ("0 9 * * *", "--zone", "Europe/Berlin"),
        ("30 2 * * *", "--zone", "America/New_York", "--after", "2026-03-01T00:00:00Z", "--count", "10"),
        ("H H * * *", "--name", "report", "--after", START),
        ("@daily", "--start", "2026-04-01T12:00:00Z", "--end", "2026-04-04T00:00:00Z"),
        ("--every", "90", "--anchor", START, "--after", "2026-01-05T11:00:10Z", "--count", "3"),
        ("*/15 2 * 3 SUN#2", "--zone", "America/New_York", "--after", START),
    )
    async with served() as (node, _):
        for words in specs:
            after = () if "--after" in words else ("--after", START)
            remote = await document(node, "preview", *words, *after)
            local = await document(node, "preview", *words, *after, "--local")
            # Warnings look a year ahead from now, which is another one on the virtual clock.
            assert local["next_runs"] == remote["next_runs"], words
            assert local["next_runs_local"] == remote["next_runs_local"], words
        told = (await run(node, "preview", "0 9 * * *", "--zone", "Europe/Berlin")).output
        assert told.startswith("2026-01-06T08:00:00Z (2026-01-06T09:00:00+01:00)\n")
        assert "note: most schedules run at minute 0" in told


@pytest.mark.parametrize("words", [("0 24 * * *",), ("0 9 * * *", "--zone", "Europe/Berln"), ("0 0 31 2 *",), ("H 1 * * *",)])
def test_a_preview_here_refuses_what_the_node_refuses_without_one(words: tuple[str, ...]) -> None:
    result = CliRunner().invoke(cli, ["schedules", "preview", *words, "--local"], standalone_mode=False)
    assert isinstance(result.exception, InvalidSchedule)


@pytest.mark.parametrize(
    ("words", "told"),
    [
        (("preview",), "EXPR is missing"),
        (("preview", "@daily", "--cron", "@daily"), "give EXPR or --cron, not both"),
        (("create", "a"), "--queue is missing"),
        (("put",), "NAME is missing"),
        (("set", "a"), "nothing to change"),
        (("run", "a", "--at", START, "--delay", "1"), "give --at or --delay, not both"),
        (("preview", "@daily", "--every", "60", "--local"), "give --every or a cron expression, not both"),
        (("preview", "--every", "0", "--local"), "is out of range; use 1 to"),
    ],
)
def test_usage_is_told_before_a_node_is_asked(words: tuple[str, ...], told: str) -> None:
    result = CliRunner().invoke(cli, ["schedules", *words])
    assert result.exit_code == 2
    assert told in result.output


@pytest.mark.parametrize("is_retimed", [True, False])
async def test_a_backfill_reports_what_it_cannot_know_about_an_earlier_timing(is_retimed):
    async with served() as (node, client):
        await client.schedules.put("report", "reports", cron="0 * * * *")
        for _ in range(2):
            await node.advance(s=3_600)
            (claimed,) = await client.claim("reports")
            await client.complete(claimed.lease_token, "fatal_failure")
            await client.jobs.discard(claimed.job_id)
        await client.schedules.put("report", "reports", cron="0,30 * * * *" if is_retimed else "0 * * * *", priority="bulk")
        await client.schedules.pause("report")
        period = ("2026-01-05T11:00:00Z", "2026-01-05T12:00:01Z")
        expected = Backfilled(created=0, skipped=0, existing=0, unknown=3) if is_retimed else Backfilled(created=0, skipped=0, existing=2)
        assert await client.schedules.backfill("report", *period, dry_run=True) == expected
        await run(node, "backfill", "report", "--from", period[0], "--to", period[1], code=int(is_retimed))
        assert (await client.schedules.backfill("report", *period, again=True)).created == 2 + is_retimed


async def test_a_backfill_repeats_a_deleted_run_only_with_again():
    async with served() as (node, client):
        await client.schedules.put("report", "reports", cron="0 * * * *")
        await node.advance(s=3_600)
        (claimed,) = await client.claim("reports")
        await client.request("POST", f"/v1/attempts/{claimed.lease_token}:complete", {"outcome": "fatal_failure"})
        await client.jobs.discard(claimed.job_id)
        period = ("2026-01-05T11:00:00Z", "2026-01-05T12:00:00Z")
        for dry_run in (True, False):
            assert await client.schedules.backfill("report", *period, dry_run=dry_run) == Backfilled(created=0, skipped=0, existing=1)
        assert "1 runs created" in (await run(node, "backfill", "report", "--from", period[0], "--to", period[1], "--again")).output
