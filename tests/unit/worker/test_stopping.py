"""Handlers that are wrapped, start things, or do not stop, and the limits that replace a process."""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import math
import multiprocessing
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from structlog.testing import capture_logs

from tests.support import unruly_tasks, worker_tasks
from tests.support.fake_server import FakeJob, FakeServer
from tests.unit.worker.test_hooks import worker_command
from tests.unit.worker.test_worker import WAIT_S, Run, app_of, running, wait
from wheelsched.core import limits
from wheelsched.worker import App, Job, RestartNeeded
from wheelsched.worker.attempt import scope
from wheelsched.worker.execution import leftovers, pool
from wheelsched.worker.host import system, waits
from wheelsched.worker.host.default_executor import DefaultExecutor
from wheelsched.worker.running import attempts, runner

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


def until(condition: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, "the condition did not come true"
        time.sleep(0.01)


def is_gone(pid: int | str) -> bool:
    return not system.is_running(system.identify(int(pid)))


def is_waiting_for_program(thread: threading.Thread) -> bool:
    found = waits.Waits()
    found.add_thread(thread)
    return thread.name.startswith("wheelsched handler") and bool(found.programs or found.pids)


def cancel(server: FakeServer, job: FakeJob) -> dict[str, Any]:
    job.cancel_requested = True
    return server.wait_report(job)


@pytest.mark.parametrize(
    ("handler", "processes"),
    [
        (unruly_tasks.add_wrapped, False),
        (unruly_tasks.add_in_own_loop, False),
        (unruly_tasks.add_without_await, False),
        (functools.partial(unruly_tasks.add, amount=1), False),
        (functools.partial(unruly_tasks.Adder()), False),
        (unruly_tasks.Adder(), False),
        (lambda job: unruly_tasks.add(job), False),
        (unruly_tasks.add_wrapped, True),
    ],
)
def test_a_wrapped_coroutine_is_run(server: FakeServer, handler: Any, processes: bool) -> None:
    app = app_of(server)
    app.task("add", processes=processes)(handler)
    with running(app):
        assert server.wait_report(server.add("add", 41)).get("result") == 42


def test_a_coroutine_behind_a_plain_wrapper_is_cancelled_at_its_timeout(server: FakeServer) -> None:
    app = app_of(server)

    @app.task("mail", timeout_s=0.1)
    @unruly_tasks.passing_through
    async def sleep(job: Job) -> None:
        await asyncio.sleep(600)

    with running(app):
        assert server.wait_report(server.add("mail"))["error"]["type"] == "TimedOut"
    assert app.statistics().abandoned == 0


@pytest.mark.parametrize(
    ("handler", "processes"),
    [
        (unruly_tasks.run_program, False),
        (unruly_tasks.run_in_new_session, False),
        (unruly_tasks.run_shell, False),
        (unruly_tasks.run_in_child, False),
        (unruly_tasks.run_in_pool, False),
        (unruly_tasks.await_program, False),
        (unruly_tasks.await_thread, False),
        (unruly_tasks.await_program_in_child_tasks, False),
        (unruly_tasks.await_program_in_own_loop, False),
        (unruly_tasks.passing_through(unruly_tasks.await_program), False),
        (unruly_tasks.read_from_own_program, False),
        (unruly_tasks.run_program, True),
        (unruly_tasks.run_in_new_session, True),
    ],
)
def test_stopping_a_handler_stops_its_programs(
    server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, handler: Any, processes: bool
) -> None:
    """The job is released, whatever the handler makes of its program's end."""
    monkeypatch.setattr(scope, "TERMINATE_S", 0.1)
    monkeypatch.setattr(runner, "STOP_S", WAIT_S)
    app, pid = app_of(server, grace_s=0), tmp_path / "pid"
    app.task("mail", processes=processes)(handler)
    job = server.add("mail", str(pid))
    with running(app):
        until(pid.exists)
        if handler in (unruly_tasks.run_shell, unruly_tasks.run_in_child):  # On a busy machine, the program can get ahead of its handler.
            until(lambda: any(map(is_waiting_for_program, threading.enumerate())))
    assert (server.released, job.reports) == ([job.job_id], [])
    until(lambda: is_gone(pid.read_text()))


@pytest.mark.parametrize("name", ["run_program", "run_shell", "run_in_child", "await_program_in_own_loop", "read_from_own_program"])
def test_a_thread_does_not_see_its_program_end_in_a_shutdown(
    server: FakeServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(scope, "TERMINATE_S", 0.1)
    monkeypatch.setattr(runner, "STOP_S", WAIT_S)
    app, pid, seen = app_of(server, grace_s=0), tmp_path / "pid", []

    @app.task("snapshots")
    def snapshot(job: Job) -> None:
        with suppress(Exception):
            getattr(unruly_tasks, name)(job)
        seen.append("marked as failed")

    job = server.add("snapshots", str(pid))
    with running(app):
        until(pid.exists)
        if name in ("run_shell", "run_in_child"):
            until(lambda: any(map(is_waiting_for_program, threading.enumerate())))
    assert (seen, server.released) == ([], [job.job_id])


def test_a_crashed_pool_process_takes_its_programs_along(server: FakeServer, tmp_path: Path) -> None:
    app = app_of(server)
    app.task("mail", processes=True)(unruly_tasks.crash_beside_program)
    with running(app):
        assert "killed by SIGKILL" in server.wait_report(server.add("mail", str(tmp_path / "pid")))["error"]["message"]
        until(lambda: is_gone((tmp_path / "pid").read_text()))


def test_stopping_a_handler_spares_a_shared_executor(server: FakeServer) -> None:
    app = app_of(server, lease_s=3)
    app.task("mail")(unruly_tasks.use_shared_executor)
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor, running(app):
        unruly_tasks.SHARED[:] = [executor]
        job = server.add("mail", "hang")
        server.wait(lambda: bool(job.progress), "the executor's process")
        assert cancel(server, job)["outcome"] == "cancelled"
        assert server.wait_report(server.add("mail")).get("result") == job.progress[0]


def test_an_attempt_cancels_the_tasks_that_it_owns_and_no_others(server: FakeServer) -> None:
    app, tasks = app_of(server), dict[str, asyncio.Task[None]]()

    @app.task("mail")
    async def work(job: Job) -> Any:
        if job.payload == "look":
            return sorted(name for name, task in tasks.items() if task.cancelled())
        tasks[f"{job.payload} shared"] = asyncio.create_task(asyncio.sleep(600))
        tasks[f"{job.payload} own"] = job.own(asyncio.create_task(asyncio.sleep(600)))
        return await asyncio.shield(tasks["stopped shared"]) if job.payload == "stopped" else None

    with running(app):
        assert server.wait_report(server.add("mail", "finished"))["outcome"] == "succeeded"
        server.wait_report(server.add("mail", "stopped", timeout_s=0.5))
        assert server.wait_report(server.add("mail", "look"))["result"] == ["finished own", "stopped own"]


@pytest.mark.parametrize("processes", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_program_that_a_handler_owns_is_gone_when_its_success_is_reported(server: FakeServer, processes: bool) -> None:
    app = app_of(server)
    app.task("mail", processes=processes)(unruly_tasks.leave_own_program)
    with running(app):
        assert is_gone(server.wait_report(server.add("mail"))["result"])


def test_a_handler_cannot_own_what_the_worker_cannot_stop(server: FakeServer) -> None:
    app = app_of(server)
    app.task("mail")(lambda job: job.own([]))
    with running(app):
        assert server.wait_report(server.add("mail"))["error"]["message"].endswith("process or pool, not list")


def test_a_running_worker_leaves_the_standard_library_unchanged(server: FakeServer) -> None:
    """A wrapper around `submit` breaks `InterpreterPoolExecutor`, which must be able to send the function to another interpreter."""
    app = app_of(server)
    starters = [subprocess.Popen.__init__, os.system, threading.Thread.start, ThreadPoolExecutor.submit, ProcessPoolExecutor.submit]
    names = [starter.__qualname__ for starter in starters]

    @app.task("mail")
    def look(job: Job) -> list[str]:
        now = [subprocess.Popen.__init__, os.system, threading.Thread.start, ThreadPoolExecutor.submit, ProcessPoolExecutor.submit]
        return [starter.__qualname__ for starter in now if not hasattr(starter, "__wrapped__")]

    with running(app):
        assert server.wait_report(server.add("mail"))["result"] == names


def test_a_handler_can_use_other_interpreters(server: FakeServer) -> None:
    app = app_of(server)

    @app.task("mail")
    def work(job: Job) -> int:
        with concurrent.futures.InterpreterPoolExecutor(1) as executor:
            return executor.submit(math.factorial, 5).result()

    with running(app):
        assert server.wait_report(server.add("mail")).get("result") == 120


async def test_a_call_that_its_caller_has_given_up_counts_as_stuck_until_it_ends() -> None:
    left, started, end = leftovers.Leftovers(), threading.Event(), threading.Event()
    with DefaultExecutor(1) as executor:
        call = asyncio.get_running_loop().run_in_executor(executor, lambda: (started.set(), wait(end)))
        wait(started)
        assert left.count_stuck(-1) == 0
        call.cancel()
        await asyncio.sleep(0)
        assert (left.count_stuck(-1), left.count_stuck(600)) == (1, 0)
        end.set()
    assert left.count_stuck(-1) == 0


def test_an_exit_in_a_child_task_fails_only_its_job(server: FakeServer) -> None:
    app = app_of(server)

    async def leave() -> None:
        sys.exit(3)

    @app.task("mail")
    async def work(job: Job) -> None:
        await asyncio.gather(leave())

    with running(app):
        assert "SystemExit(3)" in server.wait_report(server.add("mail"))["error"]["message"]


@pytest.mark.parametrize("kind", ["thread", "to_thread", "own thread", "deaf coroutine"])
def test_a_handler_that_does_not_stop_gives_up_its_slot_but_keeps_its_lease(
    server: FakeServer, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    monkeypatch.setattr(attempts, "ABANDON_S", 0.1)
    app, end = app_of(server, slots=1), threading.Event()

    def stuck_here(job: Job) -> None:
        end.wait()

    async def in_executor(job: Job) -> None:
        await asyncio.to_thread(stuck_here, job)

    async def in_thread(job: Job) -> None:
        job.own(threading.Thread(target=stuck_here, args=(job,))).start()
        await asyncio.sleep(600)

    async def stuck_here_too(job: Job) -> None:
        while not end.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    handlers = {"thread": stuck_here, "to_thread": in_executor, "own thread": in_thread, "deaf coroutine": stuck_here_too}
    app.task("hang", timeout_s=0.5)(handlers[kind])
    app.task("quick")(worker_tasks.quick)
    hanging, quick = server.add("hang"), server.add("quick")
    with capture_logs() as lines, running(app):
        try:
            assert server.wait_report(quick)["outcome"] == "succeeded"
            assert hanging.reports == [] and app._runner._attempts.heartbeats.is_held(hanging.token)
        finally:
            end.set()
        report = server.wait_report(hanging)
    # In the other cases, the handler has seen its timeout.
    assert report["outcome"] == ("succeeded" if kind == "thread" else "retryable_failure")
    (line,) = [line for line in lines if line["event"] == "handler_abandoned"]
    assert line["job_id"] == hanging.job_id and "in stuck_here" in line["stack"]


def test_too_many_abandoned_handlers_end_the_worker(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "ABANDON_S", 0.05)
    app, end = app_of(server, max_abandoned=1), threading.Event()
    app.task("hang", timeout_s=0.1)(lambda job: end.wait())
    jobs = [server.add("hang") for _ in range(2)]
    try:
        with pytest.raises(RestartNeeded, match="max_abandoned is 1"):
            Run(app).join()
    finally:
        end.set()
    assert ([job.reports for job in jobs], server.released) == ([[], []], [])  # A retry must not start while this process lives.


def test_a_handler_loses_its_lease_at_the_end_of_its_overtime(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts, "ABANDON_S", 0.05)
    monkeypatch.setattr(limits, "OVERTIME_S_MIN", 0.2)
    app, has_lost = app_of(server), threading.Event()

    @app.task("hang", timeout_s=0.1)
    def hang(job: Job) -> None:
        until(lambda: job.lease_lost)
        has_lost.set()

    job = server.add("hang")
    with running(app):
        wait(has_lost)
        until(lambda: not app._runner._attempts.heartbeats.is_held(job.token))
    assert (job.reports, server.released, app.statistics().abandoned) == ([], [], 1)


def test_a_stop_before_the_start_is_remembered_but_a_repeated_one_is_not(server: FakeServer) -> None:
    app = app_of(server)
    app.task("quick")(worker_tasks.quick)
    job = server.add("quick")
    app.stop()
    Run(app).join()

    async def stop_at_once() -> None:
        serving = asyncio.create_task(app.serve())
        app.stop()
        await asyncio.wait_for(serving, WAIT_S)

    asyncio.run(stop_at_once())
    assert app.statistics().claimed == 0
    app.stop()
    with running(app):
        assert server.wait_report(job)["outcome"] == "succeeded"


@pytest.mark.parametrize(
    ("limit", "leaks_mb"), [({"max_jobs_per_process": 2}, [0, 0, 0]), ({"max_memory_mb_per_process": 150}, [0, 150, 0])]
)
def test_a_pool_process_is_replaced_at_its_limit(server: FakeServer, limit: dict[str, int], leaks_mb: list[int]) -> None:
    app = app_of(server, **limit)
    app.task("leak", processes=True)(unruly_tasks.leak)
    with running(app):
        first, second, third = (server.wait_report(server.add("leak", size))["result"] for size in leaks_mb)
        assert first == second != third
        until(lambda: is_gone(first))


@pytest.mark.parametrize("limit", [{"max_jobs": 1}, {"max_memory_mb": 1}])
def test_a_worker_at_its_limit_finishes_its_jobs_without_a_grace_period(server: FakeServer, limit: dict[str, int]) -> None:
    app, gate = app_of(server, grace_s=0, **limit), threading.Event()

    @app.task("mail")
    def work(job: Job) -> None:
        wait(gate)
        job.raise_if_stopped()

    job, run = server.add("mail"), Run(app)
    until(lambda: app._runner is not None and app._runner.restart_reason)
    gate.set()
    with pytest.raises(RestartNeeded, match=next(iter(limit))):
        run.join()
    assert job.status == "SUCCEEDED"


@pytest.mark.parametrize("limit", [{"max_jobs": 0}, {"max_memory_mb": float("nan")}, {"max_abandoned": -1}, {"max_jobs_per_process": "9"}])
def test_an_unusable_limit_is_rejected(limit: dict[str, Any]) -> None:
    with pytest.raises(ValueError, match=next(iter(limit))):
        App(**limit)


def test_a_burst_of_short_jobs_does_not_start_a_process_for_each(server: FakeServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pool, "_STARTING_MAX", 1)
    app = app_of(server, slots=12)
    app.task("square", processes=True)(worker_tasks.square)
    jobs = [server.add("square", 2) for _ in range(12)]
    with running(app):
        assert len({server.wait_report(job)["result"]["pid"] for job in jobs}) < 12


def test_a_pool_process_reports_progress(server: FakeServer) -> None:
    app = app_of(server, grace_s=0)
    app.task("mail", processes=True)(unruly_tasks.show_progress)
    job = server.add("mail")
    with running(app):
        server.wait(lambda: job.progress == [{"done": 1}], "the progress")


# The worker has a process of its own in the remaining tests.

HEADER = f"""
import asyncio, os, pathlib, sys, time
sys.path.append({str(Path(__file__).parents[3])!r})
from tests.support import unruly_tasks
from wheelsched.worker import App
from wheelsched.worker.running import attempts, runner
from wheelsched.worker.execution import interrupts
runner.STOP_S, attempts.ABANDON_S, interrupts.BLOCKED_S = 0.2, 0.2, 0.2

def tick(job):
    while True:
        pathlib.Path(job.job_id).write_text("running")
        time.sleep(0.001)
"""


def test_children_of_handlers_behave_as_under_plain_python(server: FakeServer, tmp_path: Path) -> None:
    source = """
app = App(slots=1)
for processes in (False, True):
    app.task(f"terminate-{processes}", processes=processes)(unruly_tasks.terminate_children)
    app.task(f"fork-{processes}", processes=processes)(unruly_tasks.fork_and_exit)
"""
    with worker_command(server, tmp_path, HEADER + source):
        for processes in (False, True):
            assert server.wait_report(server.add(f"terminate-{processes}"))["result"] == [-signal.SIGTERM] * 2
            assert server.wait_report(server.add(f"fork-{processes}"))["result"] == 7


def test_a_shutdown_ends_running_threads_and_then_releases_their_jobs(server: FakeServer, tmp_path: Path) -> None:
    source = """
app = App(grace_s=0.1)
app.task("thread")(tick)

@app.task("to_thread")
async def work(job):
    await asyncio.to_thread(tick, job)
"""
    jobs = [server.add("thread"), server.add("to_thread")]
    files = [tmp_path / job.job_id for job in jobs]
    with worker_command(server, tmp_path, HEADER + source) as worker:
        until(lambda: all(file.exists() for file in files))
        worker.terminate()
        server.wait(lambda: bool(server.released), "the first release")
        for file in files:
            file.unlink()
        assert worker.wait(WAIT_S) == 0
    assert not any(file.exists() for file in files), "a thread ran on after the release"
    assert [(job.status, job.attempt, job.reports) for job in jobs] == [("QUEUED", 0, [])] * 2


def test_a_worker_inside_another_program_releases_a_threads_job_when_that_exits(server: FakeServer, tmp_path: Path) -> None:
    source = f"""
app = App({server.url!r}, grace_s=0)
app.task("thread")(lambda job: (app.stop(), tick(job)))
asyncio.run(app.serve())
sys.exit(3)
"""
    job = server.add("thread")
    with worker_command(server, tmp_path, HEADER + source) as worker:
        assert worker.wait(WAIT_S) == 3
    server.wait(lambda: server.released == [job.job_id], "the release")


def test_a_coroutine_that_blocks_the_loop_is_interrupted(server: FakeServer, tmp_path: Path) -> None:
    source = """
app = App(grace_s=0)

@app.task("block")
async def block(job):
    tick(job)
"""
    with worker_command(server, tmp_path, HEADER + source) as worker:
        assert server.wait_report(server.add("block", timeout_s=0.2))["error"]["type"] == "TimedOut"
        job = server.add("block")
        until((tmp_path / job.job_id).exists)
        worker.terminate()
        assert worker.wait(WAIT_S) == 0
    assert server.released == [job.job_id]


def test_the_command_restarts_in_place_and_leaves_no_program_behind(server: FakeServer, tmp_path: Path) -> None:
    source = """
import subprocess
app = App(max_jobs=2)
LIFE = os.urandom(8).hex()
app.task("mail")(lambda job: [os.getpid(), LIFE, subprocess.Popen(["sleep", "600"]).pid])
"""
    jobs = [server.add("mail") for _ in range(3)]
    with worker_command(server, tmp_path, HEADER + source) as worker:
        pids, lives, programs = zip(*(server.wait_report(job)["result"] for job in jobs), strict=True)
        assert set(pids) == {worker.pid} and lives[0] == lives[1] != lives[2]
        assert is_gone(programs[0]) and is_gone(programs[1])
        worker.terminate()
        assert worker.wait(WAIT_S) == 0
    until(lambda: is_gone(programs[2]))


def test_pool_processes_and_their_programs_do_not_outlive_a_killed_worker(server: FakeServer, tmp_path: Path) -> None:
    server.add("mail", "pid")
    with worker_command(server, tmp_path, HEADER + 'app = App(processes=True)\napp.task("mail")(unruly_tasks.run_in_new_session)'):
        until((tmp_path / "pid").exists)
    until(lambda: is_gone((tmp_path / "pid").read_text()))
