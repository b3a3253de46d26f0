"""The commands: help, exit codes, what is sent, and what is said when things go wrong. A small fake stands for the node."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner
from rich.console import Console

from tests.harness.commands import Call, ScriptedNode, problem
from wheelsched.cli.demo.report import DemoResults, HandlerStart, JobOutcome, Outage, print_report
from wheelsched.cli.demo.workload import KIND_BY_NAME, planned_jobs
from wheelsched.cli.main import cli
from wheelsched.cli.shared.options import Duration
from wheelsched.client import Client


def commands(group: click.Group, path: tuple[str, ...] = ()) -> Iterator[tuple[tuple[str, ...], click.Command]]:
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        yield (*path, name), command
        if isinstance(command, click.Group):
            yield from commands(command, (*path, name))


ROOT = Path(__file__).parents[3]
ALL = dict(commands(cli))
LEAVES = [path for path, command in ALL.items() if not isinstance(command, click.Group)]


@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_help_works_and_has_an_example(path: tuple[str, ...]) -> None:
    result = CliRunner().invoke(cli, [*path, "--help"])
    assert result.exit_code == 0, result.output
    assert "Example:" in result.output
    assert f"wheelsched {path[0]}" in result.output.partition("Example:")[2]


@pytest.mark.parametrize("path", LEAVES, ids=" ".join)
def test_every_command_has_json_and_says_what_its_options_are_for(path: tuple[str, ...]) -> None:
    options = [parameter for parameter in ALL[path].params if isinstance(parameter, click.Option)]
    assert any("--json" in option.opts for option in options)
    assert all(option.help for option in options)


@pytest.mark.parametrize("path", [path for path in ALL if path not in LEAVES], ids=" ".join)
def test_no_summary_is_cut_off_in_an_80_column_terminal(path: tuple[str, ...]) -> None:
    listing = CliRunner().invoke(cli, [*path, "--help"], terminal_width=78).output.partition("Commands:")[2]
    assert listing and "..." not in listing


@pytest.mark.slow
def test_a_command_that_asks_a_node_loads_nothing_of_a_node() -> None:
    """A script may call it a thousand times; with metrics, logs and progress bars it took three times as long to start."""
    script = "import sys, wheelsched.cli.main, wheelsched.cli.jobs.command; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout.split()
    assert not {"asyncio", "structlog", "prometheus_client", "rich.console", "wheelsched.runtime", "aiohttp"} & set(loaded)


EXAMPLE = re.compile(r"^\s*wheelsched (.+)$", re.MULTILINE)


@pytest.mark.parametrize("path", ALL, ids=" ".join)
def test_examples_name_commands_and_options_that_exist(path: tuple[str, ...]) -> None:
    for example in EXAMPLE.findall((ALL[path].help or "").partition("Example:")[2]):
        words = re.split(r"\s+", example.strip())
        found = next((ALL[tuple(words[:count])] for count in (2, 1) if tuple(words[:count]) in ALL), None)
        assert found is not None, example
        known = {name for parameter in found.params for name in (*parameter.opts, *parameter.secondary_opts)}
        assert {word for word in words if re.fullmatch(r"--[a-z-]+", word)} <= known, example


JOB = {
    "job_id": "job_1",
    "queue": "mail",
    "status": "SCHEDULED",
    "fire_at": "2026-11-01T07:00:00Z",
    "attempt": 0,
    "priority": "default",
    "version": 1,
}


def test_create_sends_what_was_asked_and_tells_the_id(fake: ScriptedNode, call: Call) -> None:
    fake.answers["POST", "/v1/jobs"] = (201, JOB)
    code, out, _ = call(
        "jobs",
        "create",
        "mail",
        "--url",
        fake.url,
        "--delay",
        "1h30m",
        "--payload",
        '{"to": "ada"}',
        "--key",
        "k1",
        "--window",
        "60",
        "--max-attempts",
        "3",
        "--label",
        "a=b=c",
        "--priority",
        "bulk",
    )
    assert code == 0 and "job_1" in out
    (_, _, body, headers) = fake.asked[0]
    assert body == {
        "queue": "mail",
        "delay_s": 5400.0,
        "payload": {"to": "ada"},
        "priority": "bulk",
        "labels": {"a": "b=c"},
        "timing": {"class": "flexible", "window_s": 60},
        "retry": {"max_attempts": 3},
    }
    assert headers["Idempotency-Key"] == "k1"


def test_create_from_a_file_goes_in_batches_and_tells_what_was_refused(fake: ScriptedNode, call: Call, tmp_path: Path) -> None:
    results = [{"status": 201, "job": JOB}, {"status": 400, "problem": problem("invalid-request", 400, "queue is missing")}]
    fake.answers["POST", "/v1/jobs:batch"] = (200, {"results": results})
    source = tmp_path / "jobs.jsonl"
    source.write_text('{"queue": "mail"}\n\n{"payload": 1}\n')
    code, out, _ = call("jobs", "create", "--from", source, "--url", fake.url, "--json")
    assert code == 1
    told = json.loads(out)
    assert told == {"created": 1, "refused": [{"line": 3, "problem": results[1]["problem"]}], "key": told["key"]}
    keys = [item["idempotency_key"] for item in fake.asked[0][2]["jobs"]]
    assert len(set(keys)) == 2


def test_list_follows_the_pages(fake: ScriptedNode, call: Call) -> None:
    def page(path: str) -> dict[str, Any]:
        return {"jobs": [JOB], "next_cursor": None if "cursor=c1" in path else "c1"}

    fake.answers["GET", "/v1/jobs"] = (200, page)
    code, out, _ = call("jobs", "list", "--queue", "mail", "--status", "scheduled", "--label", "a=b", "--all", "--json", "--url", fake.url)
    assert code == 0 and len(json.loads(out)["jobs"]) == 2
    assert "status=SCHEDULED" in fake.asked[0][1] and "label=a%3Ab" in fake.asked[0][1]
    code, out, _ = call("jobs", "list", "--limit", "1", "--url", fake.url)
    assert code == 0 and "job_1" in out and "2026-11-01T07:00:00Z" in out


def test_half_a_character_in_a_payload_is_taken_and_shown(fake: ScriptedNode, call: Call) -> None:
    """JSON allows it, no terminal can print it: `JSON.stringify("😀".slice(0, 1))`."""
    fake.answers["POST", "/v1/jobs"] = (201, {**JOB, "payload": "\ud83d"})
    code, out, _ = call("jobs", "create", "mail", "--payload", '"\\ud83d"', "--json", "--url", fake.url)
    assert code == 0 and json.loads(out)["payload"] == "\ud83d"
    assert fake.asked[0][2]["payload"] == "\ud83d"


@pytest.mark.slow
def test_exit_codes_follow_the_kind_of_refusal(fake: ScriptedNode, call: Call) -> None:
    assert call("jobs", "get", "job_x", "--url", fake.url)[0] == 3
    fake.answers["DELETE", "/v1/jobs/job_1"] = (409, problem("job-finished", 409, "job_1 is SUCCEEDED"))
    code, out, _ = call("jobs", "cancel", "job_1", "--url", fake.url)
    assert code == 4 and "job_1 is SUCCEEDED" in out
    fake.answers["PATCH", "/v1/jobs/job_1"] = (412, problem("version-mismatch", 412))
    assert call("jobs", "set", "job_1", "--delay", "1", "--if-version", "2", "--url", fake.url)[0] == 4
    assert fake.asked[-1][3]["If-Match"] == '"v2"'
    fake.answers["GET", "/v1/queues"] = (503, problem("unavailable", 503, "no quorum"))
    code, _, err = call("queues", "list", "--url", fake.url)
    assert code == 5 and "no quorum" in err and "try again in 1 s" in err
    fake.answers["GET", "/v1/queues"] = (400, {**problem("invalid-request", 400), "errors": [{"pointer": "/x", "detail": "bad x"}]})
    code, _, err = call("queues", "list", "--url", fake.url)
    assert code == 2 and "/x: bad x" in err


def test_a_file_for_several_nodes_is_checked_for_all(call: Call) -> None:
    code, out, _ = call("config", "check", ROOT / "conf/cluster.yaml")
    assert code == 0 and "n1 at 127.0.0.1:8081" in out and "n3 at 127.0.0.1:8083" in out


def test_a_single_fault_is_told_once_and_with_its_place(fake: ScriptedNode, call: Call) -> None:
    refusal = problem("invalid-schedule", 400, "hour 25 is out of range")
    fake.answers["GET", "/v1/queues"] = (400, {**refusal, "errors": [{"pointer": "/cron", "detail": "hour 25 is out of range"}]})
    code, _, err = call("queues", "list", "--url", fake.url)
    assert code == 2 and err.count("hour 25 is out of range") == 1 and "in /cron: " in err


@pytest.mark.parametrize("arguments", [("tenants", "delete", "acme"), ("dead-letters", "discard", "mail", "--all", "--json")])
def test_what_has_no_way_back_needs_a_yes_where_nobody_can_be_asked(fake: ScriptedNode, call: Call, arguments: tuple[str, ...]) -> None:
    code, _, err = call(*arguments, "--url", fake.url)
    assert code == 2 and "--yes" in err
    assert not fake.asked


def test_nobody_there_says_which_url_and_how_to_start(call: Call) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{free.getsockname()[1]}"
        code, out, err = call("jobs", "list", "--url", url)
    assert (code, out) == (5, "")
    assert url in err and "wheelsched dev" in err and "WHEELSCHED_URL" in err
    code, _, err = call("jobs", "list", "--url", url, "--json")
    assert code == 5 and json.loads(err)["error"]["code"] == "unreachable"


@pytest.mark.parametrize(
    "arguments",
    [
        ("nonsense",),
        ("jobs", "create"),
        ("jobs", "create", "q", "--delay", "soon"),
        ("jobs", "create", "q", "--payload", "{"),
        ("jobs", "create", "q", "--at", "x", "--delay", "1"),
        ("jobs", "set", "job_1"),
        ("jobs", "list", "--url", "localhost"),
        ("queues", "set", "q"),
        ("queues", "set", "q", "--weights", "1,2"),
        ("dead-letters", "redrive", "q"),
        ("dead-letters", "redrive", "q", "job_1", "--all"),
        ("serve",),
        ("worker", "no_colon"),
        ("config", "check", "no/such/file.yaml"),
        ("dev", "--clock-start", "yesterday"),
    ],
)
def test_wrong_usage_is_exit_code_2_and_says_why(call: Call, arguments: tuple[str, ...]) -> None:
    code, out, err = call(*arguments)
    assert code == 2 and not out and len(err) > 20


def test_queue_set_keeps_what_is_not_named(fake: ScriptedNode, call: Call) -> None:
    fake.answers["PATCH", "/v1/queues/mail"] = fake.answers["PUT", "/v1/queues/mail"] = (200, {"name": "mail"})
    assert call("queues", "set", "mail", "--max-concurrency", "20", "--rate", "none", "--url", fake.url)[0] == 0
    assert fake.asked[-1][2] == {"max_concurrency": 20, "rate_per_s": None}
    assert call("queues", "set", "mail", "--reset", "--lease", "30s", "--url", fake.url)[0] == 0
    assert fake.asked[-1][2] == {"lease_s": 30.0}


def test_dead_letters_are_chosen_and_redriven(fake: ScriptedNode, call: Call) -> None:
    fake.answers["POST", "/v1/queues/mail/dead-letters:redrive"] = (200, {"redriven": 7})
    code, out, _ = call("dead-letters", "redrive", "mail", "--all", "--error-contains", "timeout", "--spread", "10m", "--url", fake.url)
    assert code == 0 and "7 redriven" in out
    assert fake.asked[-1][2] == {"all": True, "error_contains": "timeout", "spread_s": 600.0}


def test_config_check_tells_all_faults(call: Call, tmp_path: Path) -> None:
    path = tmp_path / "x.yaml"
    path.write_text("http:\n  prot: 1\n  port: 99999\n")
    code, _, err = call("config", "check", path)
    assert code == 2 and f"{path}:2: http.prot" in err and f"{path}:3: http.port" in err
    path.write_text("http: {port: 9000}\n")
    code, out, _ = call("config", "check", path, "--json")
    assert code == 0 and json.loads(out)["http"]["port"] == 9000


@pytest.mark.parametrize("command", [("config", "check"), ("serve", "-c")], ids=" ".join)
def test_a_node_that_would_be_open_by_mistake_is_refused_as_usage(call: Call, tmp_path: Path, command: tuple[str, ...]) -> None:
    path = tmp_path / "x.yaml"
    path.write_text("http: {host: 0.0.0.0}\n")
    code, _, err = call(*command, path)
    assert code == 2 and f"{path}:1: http.host 0.0.0.0 is reachable from other machines and auth.mode is none" in err


@pytest.mark.slow
def test_doctor_tells_that_nothing_can_be_written() -> None:
    """A limit on the size of files stands for a full disk."""
    command = f"ulimit -f 1; exec {sys.executable} -B -m wheelsched.cli doctor --json"  # -B, or it leaves .pyc files cut short
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    found = {finding["check"]: finding for finding in json.loads(done.stdout)["findings"]}
    assert done.returncode == 1 and found["disk fsync"]["found"].endswith("File too large")


def test_doctor_looks_at_the_port_of_the_node_that_is_named(call: Call) -> None:
    _, out, _ = call("doctor", "-c", ROOT / "conf/cluster.yaml", "--node", "n3", "--json")
    found = {finding["check"]: finding["found"] for finding in json.loads(out)["findings"]}
    assert found["port"].startswith("127.0.0.1:8083 ")


@pytest.mark.parametrize("source", sorted(Path(__file__).parents[3].glob("native/*.pyx")), ids=lambda source: source.stem)
def test_version_names_a_compiled_module_that_is_missing(call, source, monkeypatch):
    monkeypatch.setattr("wheelsched._native.compiled", lambda name: None if name == source.stem else object())
    assert call("version")[1].endswith(f", compiled modules missing: {source.stem})\n")
    assert json.loads(call("version", "--json")[1])["missing_modules"] == [source.stem]


def test_version_and_doctor_speak_json(call: Call) -> None:
    code, out, _ = call("version", "--json")
    assert code == 0 and set(json.loads(out)) == {"version", "python", "native", "missing_modules"}
    code, out, _ = call("doctor", "--json")
    findings = json.loads(out)["findings"]
    assert [finding["check"] for finding in findings] == [
        "python",
        "native",
        "data directory",
        "disk space",
        "disk fsync",
        "file limit",
        "clock",
        "port",
    ]
    assert code == (1 if any(finding["verdict"] == "bad" for finding in findings) else 0)
    assert all(finding["advice"] for finding in findings if finding["verdict"] != "good")


@pytest.mark.parametrize(("text", "seconds"), [("90", 90), ("1.5s", 1.5), ("250ms", 0.25), ("2h30m", 9_000), ("1d", 86_400)])
def test_durations(text: str, seconds: float) -> None:
    assert Duration().convert(text, None, None) == seconds


# Real processes.


def start_node(*options: object) -> tuple[subprocess.Popen[str], dict[str, Any]]:
    command = [sys.executable, "-m", "wheelsched.cli", "dev", "--json", "--log-format", "json", *map(str, options)]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("WHEELSCHED_")}
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment)
    assert process.stdout is not None and process.stderr is not None
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return process, json.loads(line)


@pytest.mark.slow
def test_dev_tells_where_it_listens_keeps_its_data_and_stops_cleanly(call: Call, tmp_path: Path) -> None:
    folder = tmp_path / "data"
    process, started = start_node("--data-dir", folder, "--port", 0)
    try:
        assert started["data_dir"] == str(folder) and started["pid"] == process.pid
        code, out, _ = call("jobs", "create", "mail", "--delay", "1h", "--key", "k", "--json", "--url", started["url"])
        assert code == 0
        job_id = json.loads(out)["job_id"]
        code, _, err = call("dev", "--data-dir", folder, "--port", 0)
        assert code == 1 and f"in use by process {process.pid}" in err
        port = int(started["url"].rpartition(":")[2])
        code, _, err = call("dev", "--memory", "--port", port)
        assert code == 1 and f"127.0.0.1:{port} is in use" in err and "--port" in err
        process.send_signal(signal.SIGTERM)
        _, log = process.communicate(timeout=20)
        assert process.returncode == 0, log
        assert all(json.loads(line)["event"] for line in log.splitlines())
    finally:
        process.kill()
        process.communicate()
    process, started = start_node("--data-dir", folder, "--port", 0)
    try:
        assert call("jobs", "get", job_id, "--url", started["url"])[0] == 0
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=20)
    assert process.returncode == 0


@pytest.mark.slow
def test_dev_with_a_virtual_clock_starts_where_it_is_told() -> None:
    process, started = start_node("--memory", "--port", 0, "--clock", "virtual", "--clock-start", "2026-11-01T00:00:00Z")
    try:
        client = Client(started["url"])
        assert client.clock() == datetime(2026, 11, 1, tzinfo=UTC)
        assert client.advance_clock(by_s=3600) == datetime(2026, 11, 1, 1, tzinfo=UTC)
    finally:
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=20)
    assert process.returncode == 0


# The demo's account: it must notice what it is there to notice.


def finished(
    status: str = "SUCCEEDED", outcomes: tuple[str, ...] = ("succeeded",), runs: tuple[int, ...] = (1,), kind: str = "delayed"
) -> JobOutcome:
    job = None if status == "GONE" else {"status": status, "fire_at": "2026-11-01T07:00:00Z"}
    attempts = [{"attempt": number, "outcome": outcome} for number, outcome in enumerate(outcomes, start=1)]
    return JobOutcome(KIND_BY_NAME[kind], "job_1", job, attempts, [HandlerStart("job_1", attempt, 0.0) for attempt in runs])


@pytest.mark.parametrize(
    ("one", "lost", "twice"),
    [
        (finished(), False, False),
        (finished(outcomes=("retryable_failure", "succeeded"), runs=(1, 2)), False, False),
        (finished(outcomes=("lease_expired", "succeeded"), runs=(2,)), False, False),
        (finished(outcomes=("released", "succeeded"), runs=(1, 1)), False, False),
        (finished("DEAD", ("retryable_failure",) * 3, (1, 2, 3), "fails for ever"), False, False),
        (finished("GONE", (), ()), True, False),
        (finished("RUNNING", ("running",)), True, False),
        (finished("DEAD", ("fatal_failure",)), True, False),
        (finished(runs=(1, 1)), False, True),
        (finished(outcomes=("succeeded", "succeeded"), runs=(1, 2)), False, True),
        (finished(runs=(1, 2)), False, True),
    ],
)
def test_demo_account_tells_lost_and_doubled_jobs_from_honest_retries(one: JobOutcome, lost: bool, twice: bool) -> None:
    assert (one.lost, one.run_twice) == (lost, twice)
    account = DemoResults(
        [one], Outage(0, 3, 4), 0, replayed=1, replay_mistakes=0, unknown_jobs=0, flow={"status": "SUCCEEDED", "tasks": {}}
    )
    assert account.good is not (lost or twice)


def test_demo_shows_jobs_that_wait_for_a_failing_receiver_apart_from_the_total(capsys) -> None:
    jobs = [finished(kind="called by URL"), finished(kind="receiver is down")]
    due_s = jobs[0].fire_at_s
    for job, late_s in zip(jobs, (0.25, 9.4), strict=True):
        job.runs = [HandlerStart(job.job_id, 1, due_s + late_s)]
    outage = Outage(due_s + 2, due_s + 3, due_s + 4)
    print_report(DemoResults(jobs, outage, due_s, 0, 0, 0, {"status": "SUCCEEDED", "tasks": {}}), Console(width=200))
    shown = capsys.readouterr().out
    assert [line.partition("  ")[0] for line in shown.splitlines() if "9.4" in line] == ["receiver is down *"]
    assert "circuit breaker" in shown


@pytest.mark.parametrize(("killed_after_s", "late_s", "expected"), [(1, 0.5, False), (1, 5, True), (-1, 3, True), (-9, 3, False)])
def test_demo_blames_the_outage_only_for_jobs_that_waited_through_it(killed_after_s, late_s, expected) -> None:
    job = finished()
    job.runs, killed_s = [HandlerStart(job.job_id, 1, job.fire_at_s + late_s)], job.fire_at_s + killed_after_s
    assert DemoResults([job], Outage(killed_s, killed_s + 2, killed_s + 3), 0, 0, 0, 0, {}).during_outage(job) is expected


def test_demo_plan_is_the_same_every_time_and_its_keys_differ() -> None:
    first, second = (list(planned_jobs(1_000.0, {"called by URL": "http://127.0.0.1:9/"})) for _ in range(2))
    assert first == second
    assert len({job.key for job in first}) == len(first) >= 300


def test_queue_history_is_shown_by_minute(call: Call, fake: ScriptedNode) -> None:
    series = {name: [None] * 7 + [1, 4, 2, 0, 0] for name in ("ready", "running", "started", "failed", "dead")}
    fake.answers["GET", "/v1/queues/q/history"] = (200, {"from": "2026-01-01T00:00:00Z", "step_s": 10, **series})
    _, out, _ = call("queues", "history", "q", "--url", fake.url)
    assert [line.split() for line in out.splitlines()[1:]] == [["2026-01-01T00:01:00Z", "4", "4", "7", "7", "7"]]


def test_search_follows_the_cursor_and_says_if_jobs_may_be_missing(call: Call, fake: ScriptedNode) -> None:
    job = {"job_id": "job_9", "queue": "q", "status": "DEAD", "fire_at": "2026-01-01T00:00:00Z", "attempt": 1, "priority": "default"}
    first, last = {"jobs": [], "is_exact": False, "next_cursor": "c"}, {"jobs": [job], "is_exact": True, "next_cursor": None}
    fake.answers["GET", "/v1/jobs:search"] = (200, lambda path: last if "cursor=c" in path else first)
    _, out, _ = call("jobs", "search", "1bf000f2", "--url", fake.url)
    assert "job_9" in out and "use --queue to search further back" in out


DEAD_JOB = {
    "job_id": "job_01a175ec885d",
    "queue": "q",
    "status": "DEAD",
    "fire_at": "2026-01-01T00:00:00Z",
    "attempt": 1,
    "priority": "bulk",
}


def test_a_listing_takes_a_label_as_the_console_shows_it_and_shows_errors_in_words(call: Call, fake: ScriptedNode) -> None:
    job = DEAD_JOB | {"last_error": {"type": "KeyError", "message": "'customer_0'", "traceback": "Traceback"}}
    fake.answers["GET", "/v1/jobs"] = (200, lambda path: {"jobs": [job] if "label=task%3Ax" in path else [], "next_cursor": None})
    _, out, _ = call("jobs", "list", "--label", "task:x", "--url", fake.url)
    assert out.splitlines()[1].endswith("  KeyError: 'customer_0'")


@pytest.mark.parametrize(
    ("matches", "code", "shown"), [(["job_01a175ec885d"], 0, "DEAD"), (["job_01a175ec885d", "job_02b275ec885d"], 2, "2 jobs have an id")]
)
def test_a_short_id_names_a_job_unless_it_is_ambiguous(call: Call, fake: ScriptedNode, matches: list[str], code: int, shown: str) -> None:
    found = [DEAD_JOB | {"job_id": job_id} for job_id in [*matches, "job_with_that_key"]]
    fake.answers["GET", "/v1/jobs:search"] = (200, {"jobs": found, "is_exact": True, "next_cursor": None})
    fake.answers["GET", "/v1/jobs/job_01a175ec885d"] = (200, DEAD_JOB)
    status, out, err = call("jobs", "get", "75ec885d", "--url", fake.url)
    assert status == code and shown in out + err


@pytest.mark.parametrize(
    ("payload", "advice"),
    [("{to: ada}", "double quotes around keys"), ("{to:ada}", "quote it for the shell"), ("payload.json", "put @ before its name")],
)
def test_the_advice_for_a_payload_that_is_not_json_fits_the_mistake(call: Call, payload: str, advice: str) -> None:
    status, _, err = call("jobs", "create", "q", "--payload", payload)
    assert status == 2 and advice in err


@pytest.mark.parametrize("delays", ["1,5m", "1, 5m", "0,5h", "1,5", "1m,5"])
@pytest.mark.parametrize("command", ["jobs create q", "queues set q", "schedules set s"])
def test_each_of_several_retry_delays_needs_a_unit(call: Call, fake: ScriptedNode, command: str, delays: str) -> None:
    code, _, err = call(*command.split(), "--retry-delays", delays, "--url", fake.url)
    assert code == 2 and "give each delay a unit" in err and not fake.asked


def test_a_label_does_not_replace_those_that_the_token_cannot_read(call: Call, fake: ScriptedNode) -> None:
    job_id = "job_01j9x2m4r8t6v0c3e5g7k9n1p4"
    fake.answers["GET", f"/v1/jobs/{job_id}"] = 403, problem("forbidden", 403, "the token lacks the scope read")
    code, _, err = call("jobs", "set", job_id, "--label", "a=1", "--url", fake.url)
    assert code != 0 and "--unset labels" in err
    assert [asked[0] for asked in fake.asked] == ["GET"]
