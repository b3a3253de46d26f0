"""The worker command as a process: its options, its logs, its probes and `--reload`."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import traceback
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.fake_server import FakeServer, Fault
from wheelsched.client import NewJob
from wheelsched.outbox import Outbox, Relay
from wheelsched.worker.command import run_worker
from wheelsched.worker.options import UsageError, WorkerOptions
from wheelsched.worker.outbox_option import load_outboxes

pytestmark = pytest.mark.blocking_allowed

T = TypeVar("T")
WAIT_S = 60.0
MODULE = ("wheelsched.worker",)
CLI = ("wheelsched.cli", "worker")

TASKS = """
import asyncio, logging, os, pathlib, time
from wheelsched.worker import App

{setup}
app = App(slots=3, grace_s=600)
log = logging.getLogger("shop")
log.info("imported")

def speak(job):
    log.debug("whispered")
    log.info("spoke %s", job.payload, extra={{"order": 7}})

@app.task("task")
async def in_task(job):
    speak(job)

@app.task("thread")
def in_thread(job):
    speak(job)

@app.task("process", processes=True)
def in_process(job):
    speak(job)

@app.task("fail")
def fail(job):
    log.info("own id", extra={{"job_id": "mine"}})
    raise RuntimeError(job.payload)

@app.task("block")
async def block(job):
    while not os.path.exists("unblock"):
        time.sleep(0.01)

@app.task("wait")
async def wait(job):
    pathlib.Path("waiting").touch()
    await asyncio.Event().wait()
"""


def until(condition: Callable[[], T]) -> T:
    deadline = time.monotonic() + WAIT_S
    while not (found := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.02)
    return found


class Worker:
    """One worker command, run in a folder that holds `tasks.py`."""

    def __init__(self, folder: Path, server: FakeServer) -> None:
        self.folder, self.server = folder, server
        self.process: subprocess.Popen[bytes] | None = None
        self.write()

    def write(self, setup: str = "") -> None:
        (self.folder / "tasks.py").write_text(TASKS.format(setup=setup))

    def start(self, *options: str, command: tuple[str, ...] = MODULE, app: tuple[str, ...] = ("tasks:app",)) -> subprocess.Popen[bytes]:
        with (self.folder / "log").open("wb") as log:
            arguments = [sys.executable, "-P", "-m", *command, *app, "--url", self.server.url, *options]
            self.process = subprocess.Popen(arguments, cwd=self.folder, stdout=subprocess.DEVNULL, stderr=log)
        return self.process

    def stop(self) -> int:
        assert self.process is not None
        self.process.terminate()
        return self.process.wait(WAIT_S)

    def run_jobs(self, *queues: str, payload: Any = "hello") -> dict[str, str]:
        jobs = [self.server.add(queue, payload) for queue in queues]
        for job in jobs:
            self.server.wait_report(job)
        return {job.queue: job.job_id for job in jobs}

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def get(self, path: str) -> tuple[int, str]:
        port = until(lambda: re.search(r"monitor_listening.*port=(\d+)", self.log))[1]
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://127.0.0.1:{port}{path}", timeout=WAIT_S) as ok:
                return ok.status, ok.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()

    def metrics(self) -> dict[str, float]:
        families = text_string_to_metric_families(self.get("/metrics")[1])
        return {sample.name.removeprefix("wheelsched_worker_"): sample.value for family in families for sample in family.samples}


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Worker]:
    with FakeServer() as server:
        worker = Worker(tmp_path, server)
        try:
            yield worker
        finally:
            if worker.process is not None:
                worker.process.kill()
                worker.process.wait()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setup", "options", "events"),
    [
        ("", (), {"spoke hello"}),
        ("logging.basicConfig(level=logging.DEBUG)", (), {"whispered", "spoke hello"}),
        ("logging.basicConfig(level=logging.ERROR)", ("--log-level", "info"), {"spoke hello"}),
    ],
    ids=["no setup", "the application's level", "an explicit level"],
)
def test_a_handlers_lines_have_the_chosen_format_and_name_their_job(
    worker: Worker, setup: str, options: tuple[str, ...], events: set[str]
) -> None:
    worker.write(setup)
    worker.start("--log-format", "json", *options, command=CLI)
    jobs = worker.run_jobs("task", "thread", "process")
    assert worker.stop() == 0
    lines = [json.loads(line) for line in worker.log.splitlines() if setup == "" or line.startswith("{")]
    said = [line for line in lines if line.get("logger") == "shop" and "job_id" in line]
    expected = [(queue, job_id, 1, event) for queue, job_id in jobs.items() for event in events]
    assert sorted((line["queue"], line["job_id"], line["attempt"], line["event"]) for line in said) == sorted(expected)
    assert {line["order"] for line in said if line["level"] == "info"} == {7}
    if not setup:
        assert [line["event"] for line in lines].count("imported") == 2  # in the worker and in its pool process


@pytest.mark.slow
@pytest.mark.parametrize("filters", [[], ["job"]])
def test_the_applications_own_handlers_and_format_win(worker: Worker, filters: list[str]) -> None:
    config = {
        "version": 1,
        "formatters": {"own": {"format": "OWN %(job_id)s %(message)s"}},
        "filters": {"job": {"()": "wheelsched.worker.JobFieldsFilter"}},
        "handlers": {"own": {"class": "logging.StreamHandler", "formatter": "own", "filters": filters}},
        "loggers": {"shop": {"handlers": ["own"], "level": "DEBUG"}},
    }
    worker.write(f"import logging.config; logging.config.dictConfig({config})")
    worker.start("--log-level", "warning")
    jobs = worker.run_jobs("process", "fail")
    worker.stop()
    assert [line for line in worker.log.splitlines() if "whispered" in line] == [f"OWN {jobs['process']} whispered"]
    assert ("OWN None imported" in worker.log) == bool(filters) and "OWN mine own id" in worker.log
    assert f"job {jobs['fail']} in queue fail failed on attempt 1: RuntimeError: hello" in worker.log
    assert "worker_started" not in worker.log


@pytest.mark.slow
def test_a_payload_cannot_forge_a_line_or_control_the_terminal(worker: Worker) -> None:
    worker.start()
    worker.run_jobs("thread", "fail", payload="a\nFORGED\x1b[2J\u202e\x9b")
    worker.stop()
    assert r"spoke a\nFORGED\x1b[2J\u202e\x9b" in worker.log
    assert "raise RuntimeError(job.payload)" in worker.log
    assert all(line.isprintable() and not line.startswith("FORGED") for line in worker.log.split("\n"))


@pytest.mark.slow
@pytest.mark.parametrize("command", [MODULE, CLI])
def test_queues_slots_and_grace_override_the_application(worker: Worker, command: tuple[str, ...]) -> None:
    unserved, waiting = worker.server.add("thread"), worker.server.add("wait")
    worker.start("--queues", "task,wait", "--queue", "fail", "--slots", "7", "--grace", "10ms", command=command)
    worker.run_jobs("task", "fail")
    until((worker.folder / "waiting").exists)
    assert worker.stop() == 0
    assert "slots=7" in worker.log and unserved.job_id not in worker.log and unserved.attempt == 0
    assert re.search(f"job_released.*{waiting.job_id}", worker.log)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        (MODULE, ("--queues", "task,mial"), "tasks:app has no handler for the queue 'mial'; its queues are task, thread"),
        (MODULE, ("--tenant", ""), "--tenant: the name is empty"),
        (MODULE, ("--slots", "0"), "--slots: '0' is not a number from 1 to"),
        (CLI, ("--grace", "soon"), "'--grace': 'soon' is not a duration"),
        (CLI, ("--monitor", "TAKEN"), "--monitor cannot listen on 127.0.0.1:"),
    ],
)
def test_a_bad_option_is_a_usage_error(worker: Worker, command: tuple[str, ...], options: tuple[str, ...], message: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        given = [str(taken.getsockname()[1]) if option == "TAKEN" else option for option in options]
        assert worker.start(*given, command=command).wait(WAIT_S) == 2
    assert message in worker.log and "Traceback" not in worker.log


@pytest.mark.slow
@pytest.mark.parametrize("code", ["int('x')", "app.on_start(lambda: int('x'))"])
def test_the_applications_own_value_error_keeps_its_traceback(worker: Worker, code: str) -> None:
    (worker.folder / "tasks.py").write_text(TASKS.format(setup="") + code)
    assert worker.start().wait(WAIT_S) == 1
    assert f"    {code}\n" in worker.log


@pytest.mark.slow
def test_a_blocked_loop_fails_the_liveness_probe_and_is_logged_with_its_stack(worker: Worker) -> None:
    worker.start("--monitor", "0", "--blocked-after", "1s")
    worker.run_jobs("task")
    until(lambda: worker.get("/readyz") == (200, "ok\n") and worker.metrics()["succeeded_total"] == 1)
    worker.server.add("block")
    until(lambda: worker.get("/livez")[0] == 503 and "in block\n" in worker.log)
    assert "event_loop_blocked" in worker.log
    metrics = worker.metrics()
    assert (metrics["slots"], metrics["running"], metrics["ready"]) == (3, 1, 0) and metrics["loop_blocked_seconds"] >= 1
    (worker.folder / "unblock").touch()
    until(lambda: worker.get("/livez")[0] == 200)
    assert worker.get("/other")[0] == 404
    documented = (Path(__file__).parents[3] / "docs/start/workers.md").read_text(encoding="utf-8")
    assert not [name for name in metrics if f"`{name}`" not in documented]
    assert worker.stop() == 0


@pytest.mark.slow
def test_a_worker_that_cannot_claim_is_alive_but_not_ready(worker: Worker) -> None:
    worker.server.always("/claims", Fault(503, code="unavailable"))
    worker.start("--monitor", "127.0.0.1:0", "--blocked-after", "10m")
    until(lambda: worker.get("/readyz") == (503, "claims are failing; see claim_failed in the log\n"))
    assert worker.get("/livez")[0] == 200


@pytest.mark.slow
def test_a_worker_is_not_ready_while_a_start_hook_waits_or_its_relay_makes_no_progress(worker: Worker) -> None:
    stuck = """
import sqlalchemy as sa
from wheelsched.outbox import Outbox, deadlines, relay
from wheelsched.worker.attempt import hooks
hooks.SLOW_HOOK_S, relay._STALLED_S, deadlines.TRANSACTION_S_MAX = 1, 1, 600
outbox = Outbox(engine := sa.create_engine("sqlite:///db"))
outbox.create_table()

@sa.event.listens_for(engine, "begin")
def freeze(connection):
    while not os.path.exists("thaw"):
        time.sleep(0.01)

@app.on_start
async def connect():
    while not os.path.exists("connected"):
        await asyncio.sleep(0.01)
"""
    (worker.folder / "tasks.py").write_text(TASKS.format(setup="") + stuck)
    worker.start("--monitor", "0", "--outbox", "tasks:outbox", "--blocked-after", "10m")
    until(lambda: "hook_slow" in worker.log)
    assert worker.get("/readyz") == (503, "the worker is starting\n")
    (worker.folder / "connected").touch()
    until(lambda: "has made no progress" in worker.get("/readyz")[1])
    assert worker.get("/livez")[0] == 200
    (worker.folder / "thaw").touch()
    until(lambda: worker.get("/readyz")[0] == 200)


@pytest.mark.slow
def test_a_missing_outbox_table_makes_a_worker_unready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import sqlalchemy as sa

    engine, clock = sa.create_engine(f"sqlite:///{tmp_path}/db"), [0.0]
    monkeypatch.setattr("wheelsched.outbox.relay.time", SimpleNamespace(monotonic=lambda: clock[0], time_ns=time.time_ns))
    relay = Relay(outbox := Outbox(engine))
    stalled, steps = [], [outbox.create_table, lambda: sa.Table(outbox.table, sa.MetaData()).drop(engine), relay.stop]

    def between_rounds(_wait_s: float) -> None:
        stalled.append(relay._readiness_problem() is not None)
        steps.pop(0)()
        clock[0] += 60

    monkeypatch.setattr(relay._stopping, "wait", between_rounds)
    clock[0] += 60
    relay.run()
    engine.dispose()
    assert stalled == [True, False, True]


@pytest.mark.slow
def test_without_an_application_the_command_relays_from_a_url_and_serves_probes(worker: Worker) -> None:
    import sqlalchemy as sa

    outbox = Outbox(engine := sa.create_engine(f"sqlite:///{worker.folder}/db", poolclass=sa.NullPool))
    outbox.create_table()
    with engine.begin() as connection:
        outbox.add(connection, NewJob("mail", "ada"))
    worker.start("--outbox", "sqlite:///db", "--monitor", "0", app=())
    until(lambda: [job.queue for job in list(worker.server.jobs.values())] == ["mail"])
    assert (worker.get("/livez")[0], worker.get("/readyz")[0], worker.metrics()) == (200, 200, {"ready": 1})
    assert worker.stop() == 0


@pytest.mark.parametrize(
    ("options", "message"), [({}, "give MODULE:APP"), ({"outboxes": ["sqlite://"], "slots": 2}, "--slots needs an application")]
)
def test_without_an_application_the_command_needs_an_outbox_and_no_option_for_handlers(options: dict[str, Any], message: str) -> None:
    with pytest.raises(UsageError, match=message):
        run_worker(None, WorkerOptions(**options))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("postgresql://shop:hunter2@127.0.0.1/shop?schema=public", "Prisma's schema"),
        ("postgres://shop:a@hunter2@127.0.0.1/shop", "percent-encode"),
        ("postgres://shop:hunter2/a@127.0.0.1/shop", "percent-encode"),
        ("host=127.0.0.1 password=hunter2", "not MODULE:OUTBOX or a URL"),
        ("nosuch://shop:hunter2@127.0.0.1/shop", "not a URL that SQLAlchemy accepts"),
        ("mysql+cymysql://shop:hunter2@127.0.0.1/shop", "driver, cymysql"),
        ("postgresql+asyncpg://shop:hunter2@127.0.0.1/shop", "asynchronous driver"),
    ],
)
def test_an_unusable_database_url_is_a_usage_error_without_its_password(url: str, message: str) -> None:
    with pytest.raises(UsageError, match=message) as raised:
        load_outboxes(url)
    assert "hunter2" not in "".join(traceback.format_exception(raised.value))


def is_running(pid: int) -> bool:
    """An orphan stays a zombie in a container whose first process does not reap."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except OSError:
        return False


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_reload_runs_the_changed_code_and_survives_a_syntax_error(worker: Worker, ending: signal.Signals) -> None:
    def deploy(version: str) -> None:
        (worker.folder / "next").write_text(
            f"import os\nfrom wheelsched.worker import App\napp = App()\napp.task('v')(lambda job: [{version}, os.getpid()])\n"
        )
        os.replace(worker.folder / "next", worker.folder / "tasks.py")

    def result(starts: int) -> list[int]:
        until(lambda: worker.log.count("worker_started") == starts)
        return worker.server.wait_report(worker.server.add("v"))["result"]

    deploy("1")
    supervisor = worker.start("--reload")
    version, pid = result(1)
    assert version == 1 and pid != supervisor.pid
    if ending == signal.SIGINT:
        deploy("(")
        until(lambda: "worker_exited" in worker.log)
        assert "SyntaxError" in worker.log and not is_running(pid)
        deploy("2")
        version, pid = result(2)
        assert version == 2
    supervisor.send_signal(ending)
    assert supervisor.wait(WAIT_S) == (0 if ending == signal.SIGINT else -ending)
    until(lambda: not is_running(pid))


@pytest.mark.slow
def test_the_shutdown_is_not_logged_as_part_of_the_job_that_its_signal_interrupts(worker: Worker) -> None:
    worker.write("import signal")
    with (worker.folder / "tasks.py").open("a") as file:
        file.write('@app.task("stop")\nasync def stop(job):\n    signal.raise_signal(signal.SIGTERM)\n')
    process = worker.start()
    worker.run_jobs("stop")
    assert process.wait(WAIT_S) == 0
    (line,) = [line for line in worker.log.splitlines() if "worker_stopping" in line]
    assert "job_id" not in line
