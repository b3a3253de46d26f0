"""Commands for many things: one that fails leaves the others going, and whoever stops half-way says what was done. With texts that
others wrote: whatever is in a payload or an error, a command shows it and ends well."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path
from typing import Any

import click
import pytest

from tests.harness.commands import Call, ScriptedNode
from tests.harness.node import DirectNode, open_test_node
from tests.support.fake_server import FakeServer, Fault
from wheelsched.cli.shared.node_client import NodeConnection
from wheelsched.cli.shared.output import table_lines
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.core.errors import OutcomeUnknown

LINES = ['{"queue":"mail"}'] * 501  # the command sends 500 at once


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


async def shell(node: DirectNode, line: str) -> tuple[int, str]:
    """(exit code, output) of a shell line in which `wheelsched` is the command."""
    script = f'set -o pipefail; wheelsched() {{ "{sys.executable}" -m wheelsched.cli "$@"; }}; {line}'
    process = await asyncio.create_subprocess_exec(
        "bash",
        "-c",
        script,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, "WHEELSCHED_URL": node.url},
    )
    output, _ = await process.communicate()
    return process.returncode or 0, output.decode()


async def unread(node: DirectNode, *arguments: str) -> int:
    """The exit code of a command whose output is a pipe that has no reader."""
    reader, writer = os.pipe()
    os.close(reader)
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "wheelsched.cli", *arguments, "--url", node.url, stdout=writer)
    os.close(writer)
    return await process.wait()


async def create_raw(node: DirectNode, body: bytes) -> None:
    await asyncio.to_thread(NodeConnection(node.url).post, "/v1/jobs", body)


# --- one call for each ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_a_command_goes_on_when_nobody_reads_it_any_more(tmp_path: Path) -> None:
    """`| head -1`, after the one line."""
    (tmp_path / "crontab").write_text("".join(f"{minute} 3 * * * /bin/x{minute}\n" for minute in range(9)))
    async with open_test_node(serve=True) as node:
        jobs = [await node.create("mail", delay_s=60) for _ in range(12)]
        assert await unread(node, "jobs", "cancel", *(f"job_{job.job_id.hex()}" for job in jobs)) == 0
        assert {await node.status(job) for job in jobs} == {"CANCELLED"}
        assert await unread(node, "import", "crontab", str(tmp_path / "crontab"), "--zone", "UTC", "--apply") == 0
        assert len((await asyncio.to_thread(NodeConnection(node.url).get, "/v1/schedules"))["schedules"]) == 9


@pytest.mark.slow
@pytest.mark.linux
async def test_a_command_goes_on_when_its_output_finds_no_room() -> None:
    async with open_test_node(serve=True) as node:
        jobs = [await node.create("mail", delay_s=60) for _ in range(3)]
        code, text = await shell(node, f"wheelsched jobs cancel {' '.join(f'job_{job.job_id.hex()}' for job in jobs)} > /dev/full")
        assert code == 1 and "cannot write the output (No space left on device); continuing without it" in text
        assert {await node.status(job) for job in jobs} == {"CANCELLED"}


@pytest.mark.slow
async def test_a_schedule_that_is_not_there_leaves_the_others_paused(call: Call) -> None:
    async with open_test_node(serve=True) as node:
        for name in "ac":
            await node.put_schedule(name, cron="0 3 * * *")
        code, out, _ = await asyncio.to_thread(call, "schedules", "pause", "a", "b", "c", "--url", node.url)
        assert code == 3 and "a: paused" in out and "b: " in out and "c: paused" in out
        code, out, _ = await asyncio.to_thread(call, "schedules", "delete", "a", "b", "c", "--json", "--url", node.url)
        assert code == 3 and [(each["name"], each.get("code")) for each in json.loads(out)["schedules"]] == [
            ("a", None),
            ("b", "not-found"),
            ("c", None),
        ]


def test_who_stops_half_way_says_what_is_left(call: Call, server: FakeServer) -> None:
    jobs = [server.add("mail").job_id for _ in range(3)]
    server.always(jobs[1], Fault(503, code="unavailable"))
    code, out, err = call("jobs", "cancel", *jobs, "--url", server.url)
    assert code == 5 and f"{jobs[0]}: CANCELLED" in out
    assert "1 of 3 done, then: " in err and f"remaining: {jobs[1]} {jobs[2]}" in err
    code, out, _ = call("jobs", "cancel", *jobs, "--url", server.url, "--json")
    assert code == 5 and [job["job_id"] for job in json.loads(out)["jobs"]] == jobs[:1]


def test_a_node_that_is_away_for_a_moment_is_waited_for(call: Call, server: FakeServer) -> None:
    jobs = [server.add("mail").job_id for _ in range(3)]
    server.script(jobs[1], Fault(503, code="unavailable"), Fault(0, then=True))
    assert call("jobs", "cancel", *jobs, "--url", server.url)[0] == 0
    assert {job.status for job in server.jobs.values()} == {"CANCELLED"}


@pytest.mark.slow
async def test_what_a_lost_answer_has_done_is_done(call: Call, monkeypatch: pytest.MonkeyPatch) -> None:
    """The schedule is gone when the node is asked again, which is what was wanted."""
    exchange, lost = BlockingTransport.exchange, []

    async def lose_one(self: BlockingTransport, *arguments: Any) -> Any:
        answer = await exchange(self, *arguments)
        if not lost:
            lost.append(answer)
            raise OutcomeUnknown("no answer")
        return answer

    async with open_test_node(serve=True) as node:
        await node.put_schedule("report", cron="0 3 * * *")
        monkeypatch.setattr(BlockingTransport, "exchange", lose_one)
        code, out, _ = await asyncio.to_thread(call, "schedules", "delete", "report", "--url", node.url)
        assert code == 0 and "report: deleted" in out


@pytest.mark.slow
async def test_a_connection_that_the_node_closed_is_opened_again() -> None:
    """A source that pauses for longer than the node keeps an idle connection; here the node starts again meanwhile."""
    async with open_test_node(serve=True) as node:
        caller = NodeConnection(node.url)
        await asyncio.to_thread(caller.get, "/v1/queues")
        await node.graceful_restart()
        assert await asyncio.to_thread(caller.post, "/v1/jobs", {"queue": "mail"})


async def test_dead_letters_that_are_none_are_told(call: Call) -> None:
    async with open_test_node(serve=True) as node:
        jobs = [await node.create("mail", max_attempts=1) for _ in range(2)]
        (dead,) = await node.claim("mail")
        await node.complete(dead, "fatal_failure")
        named = [f"job_{job.job_id.hex()}" for job in jobs]
        named += [f"job_{number:032x}" for number in range(1_000)]  # more than one request may name
        code, out, _ = await asyncio.to_thread(call, "dead-letters", "redrive", "mail", *named, "--url", node.url)
        assert code == 3 and "1 redriven; 1001 of the given jobs are not dead letters of mail" in out


def test_dead_letters_half_done_go_on_with_the_others(call: Call, server: FakeServer) -> None:
    command = ("dead-letters", "redrive", "mail", "--all", "--url", server.url)
    server.script("dead-letters:redrive", Fault(503, code="unavailable"), Fault(0, then=True))
    assert call(*command)[:2] == (0, "3 redriven\n")
    assert len({headers["Idempotency-Key"] for headers in server.headers}) == 1
    server.always("dead-letters:redrive", Fault(503, code="unavailable"))
    code, _, err = call(*command, "--key", "k")
    assert code == 5 and "some jobs may already be redriven; repeat the command with --key k to continue" in err


def test_what_is_repeated_after_a_lost_answer_is_done_once(call: Call, server: FakeServer) -> None:
    server.script("/v1/jobs", *[Fault(0, then=True)] * 3)
    code, _, err = call("jobs", "create", "mail", "--url", server.url)
    assert code == 5 and "--key " in err
    key = err.partition("--key ")[2].split()[0]
    assert call("jobs", "create", "mail", "--key", key, "--url", server.url)[0] == 0 and len(server.jobs) == 1


# --- files ----------------------------------------------------------------------------------------------------------------------


def test_a_file_with_a_bad_line_creates_nothing_until_it_is_mended(call: Call, server: FakeServer, tmp_path: Path) -> None:
    command = ("jobs", "create", "--from", file := tmp_path / "jobs.jsonl", "--url", server.url)
    for bad in (b"oops", b'{"queue": "mail", "payload": NaN}', b"[" * 100_000, b"7"):
        file.write_bytes("\n".join(LINES[:-1]).encode() + b"\n" + bad)
        code, _, err = call(*command)
        assert code == 2 and "jobs.jsonl:501: not " in err and not server.jobs
    file.write_text("\n".join(LINES))
    assert call(*command)[0] == 0 and len(server.jobs) == len(LINES)


def test_a_file_of_jobs_goes_on_after_a_lost_answer(call: Call, server: FakeServer, tmp_path: Path) -> None:
    (file := tmp_path / "jobs.jsonl").write_text("\n".join(LINES))
    server.script("/v1/jobs:batch", Fault(0, then=True), Fault(503, code="unavailable"))
    server.script("item mail", Fault(503, code="unavailable"))
    assert call("jobs", "create", "--from", file, "--url", server.url)[:2] == (0, "501 jobs created, 0 rejected\n")
    assert len(server.jobs) == len(LINES)


def test_a_file_of_jobs_that_breaks_off_tells_the_key_to_go_on_with(call: Call, server: FakeServer, tmp_path: Path) -> None:
    (file := tmp_path / "jobs.jsonl").write_text("\n".join(LINES))
    command = ("jobs", "create", "--from", file, "--url", server.url)
    server.script("/v1/jobs:batch", Fault(0, then=True), *[Fault(0)] * 2)
    code, out, err = call(*command)
    assert code == 5 and out.startswith("0 jobs created") and "0 jobs created, then: " in err and "--key " in err
    key = err.partition("--key ")[2].split()[0]
    code, out, _ = call(*command, "--key", key, "--json")
    assert (code, json.loads(out)) == (0, {"created": 1, "existing": {"QUEUED": 500}, "refused": [], "key": key})
    assert len(server.jobs) == len(LINES)


@pytest.mark.slow
async def test_a_line_that_spoils_its_request_leaves_the_others(call: Call, tmp_path: Path) -> None:
    lines = ['{"queue":"mail"}'] * 5
    lines[3] = '{"queue":"mail","payload":' + "[" * 200 + "]" * 200 + "}"
    (file := tmp_path / "jobs.jsonl").write_text("\n".join(lines))
    async with open_test_node(serve=True) as node:
        code, out, _ = await asyncio.to_thread(call, "jobs", "create", "--from", file, "--url", node.url)
        assert code == 1 and "4 jobs created, 1 rejected\n  line 4: the body is nested deeper" in out
        assert len(await node.list_jobs("mail")) == 4


def test_numbers_of_a_line_arrive_as_they_are_written(call: Call, server: FakeServer, tmp_path: Path) -> None:
    payload = "[1.10, 0.1234567890123456789012, 123456789012345678901234567890]"
    (file := tmp_path / "jobs.jsonl").write_text(f'\ufeff{{"queue": "mail", "payload": {payload}}}\n')
    assert call("jobs", "create", "--from", file, "--url", server.url)[0] == 0
    (job,) = server.jobs.values()
    assert job.payload.decode() == payload


# --- texts of others ------------------------------------------------------------------------------------------------------------


async def test_an_error_hides_neither_the_other_dead_letters_nor_the_columns_beside_it(call: Call) -> None:
    errors: list[Any] = [r"no match for ^\[/var/log\]", "[/red]", "gone\x1b[2J\nnext", "x" * 4_000, {"type": "E", "message": "[b]"}]
    async with open_test_node(serve=True) as node:
        for error in errors:
            await node.create("mail", max_attempts=1)
            (job,) = await node.claim("mail", worker="host-7")
            await node.complete(job, "fatal_failure", error=error)
            job_id = f"job_{job.state.job_id.hex()}"
            code, out, _ = await asyncio.to_thread(call, "jobs", "attempts", job_id, "--url", node.url)
            assert code == 0 and "host-7" in out and "fatal_failure" in out
        code, out, _ = await asyncio.to_thread(call, "dead-letters", "list", "mail", "--url", node.url)
        assert code == 0 and len(out.splitlines()) == 1 + len(errors)
        assert errors[0] in out and "gone\\x1b[2J\n" in out and "E: [b]" in out


def test_a_narrow_terminal_cuts_what_may_be_cut_and_no_id() -> None:
    rows = [("job_" + "7" * 32, "x" * 90, 3), ("job_1", None, 12)]
    columns = ("JOB", "~ERROR", ">ATTEMPT")
    assert [len(click.unstyle(line)) for line in table_lines(columns, rows)] == [137, 137, 137]
    cut = [click.unstyle(line) for line in table_lines(columns, rows, width=80)]
    assert cut[1] == f"{rows[0][0]}  {'x' * 32}…        3" and [len(line) for line in cut] == [80, 80, 80]
    assert rows[0][0] in "".join(table_lines(columns, rows, width=20))


@pytest.mark.slow
async def test_half_a_character_ends_no_command() -> None:
    async with open_test_node(serve=True) as node:
        await create_raw(node, rb'{"queue":"mail","payload":"\ud83d"}')
        code, text = await shell(node, "wheelsched jobs list --json")
        (job,) = json.loads(text)["jobs"]
        assert code == 0 and job["payload"] == "\ud83d"
        code, text = await shell(node, f"wheelsched jobs get {job['job_id']}")
        assert code == 0 and json.loads(text) == job
        code, text = await shell(node, """wheelsched jobs create mail --payload '"\\ud83d"' --json""")
        assert code == 0, text
        code, text = await shell(node, "PYTHONIOENCODING=latin-1 wheelsched jobs list; wheelsched jobs get $'\\xff'")
        assert code == 3 and "Traceback" not in text


async def test_numbers_beyond_a_float_hide_no_job_and_lose_no_digit(call: Call) -> None:
    payload = f"[1.10,1e400,0.1234567890123456789012,{'7' * 5_000},-0.0,1E-7]"
    async with open_test_node(serve=True) as node:
        await create_raw(node, b'{"queue":"mail","payload":%b}' % payload.encode())
        await asyncio.to_thread(call, "schedules", "put", "report", "--queue", "mail", "--payload", payload, "--url", node.url)
        await asyncio.to_thread(call, "schedules", "set", "report", "--timeout", "10m", "--url", node.url)
        for command, key in ((("jobs", "list"), "jobs"), (("schedules", "list"), "schedules")):
            code, out, _ = await asyncio.to_thread(call, *command, "--json", "--url", node.url)
            (shown,) = re.findall(r'"payload": (\[.*?\])', out)
            assert code == 0 and f'"{key}"' in out
            assert [Decimal(number) for number in shown[1:-1].split(",")] == [Decimal(number) for number in payload[1:-1].split(",")]


async def test_null_is_a_payload(call: Call) -> None:
    async with open_test_node(serve=True) as node:
        await node.put_schedule("report", cron="0 3 * * *", payload={"month": "all"})
        for more, payload in (((), {"month": "all"}), (("--payload", "null"), None)):
            out = (await asyncio.to_thread(call, "schedules", "run", "report", *more, "--json", "--url", node.url))[1]
            assert json.loads(out.splitlines()[-1])["payload"] == payload


def test_who_is_no_node_is_told_as_such(call: Call, fake: ScriptedNode) -> None:
    """A page of a proxy, or of whatever else listens there."""
    fake.answers["GET", "/v1/jobs"] = (200, b"<html>welcome</html>")
    code, _, err = call("jobs", "list", "--url", fake.url)
    assert code == 5 and "is it a wheelsched node?" in err


def test_a_password_in_the_address_is_sent_and_never_shown(call: Call, server: FakeServer) -> None:
    url = server.url.replace("//", "//me:s%40cret@")
    assert call("jobs", "create", "mail", "--url", url)[0] == 0
    assert server.headers[-1]["Authorization"] == "Basic bWU6c0BjcmV0"
    _, _, err = call("jobs", "list", "--url", "http://me:secret@127.0.0.1:1")
    assert "cannot reach a wheelsched node at http://127.0.0.1:1 " in err and "secret" not in err


@pytest.mark.parametrize("arguments", [("--url", "http://x:abc"), ("--key", "日本"), ("--key", "a\nb"), ("--payload", "NaN")])
def test_what_cannot_be_sent_is_wrong_usage(call: Call, arguments: tuple[str, str]) -> None:
    assert call("jobs", "create", "mail", *arguments)[0] == 2
