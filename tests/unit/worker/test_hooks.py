"""Hooks at the start and stop of each process, and around each attempt."""

from __future__ import annotations

import asyncio
import contextvars
import os
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.support import worker_tasks
from tests.support.fake_server import FakeServer
from tests.unit.worker.test_worker import WAIT_S, app_of, running
from wheelsched.worker import App, Fatal, Job
from wheelsched.worker.tasks.task import Kind

pytestmark = pytest.mark.blocking_allowed


@pytest.fixture
def server() -> Iterator[FakeServer]:
    with FakeServer() as server:
        yield server


@contextmanager
def worker_command(server: FakeServer, folder: Path, source: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run `wheelsched worker shop:app` on `source`. Its output goes to the file `log`."""
    (folder / "shop.py").write_text(source)
    with (folder / "log").open("wb") as log:
        command = [sys.executable, "-m", "wheelsched.cli", "worker", "shop:app", "--url", server.url]
        process = subprocess.Popen(command, cwd=folder, stdout=log, stderr=log)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False])
def test_plain_and_async_hooks_wrap_a_handler_in_order(server: FakeServer, is_async: bool) -> None:
    app = app_of(server)
    events: list[Any] = []
    variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable")

    @app.on_start
    async def connect() -> None:
        events.append("start")

    app.on_stop(lambda: events.append("stop 1"))
    app.on_stop(lambda: 1 / 0)
    app.on_stop(lambda: events.append("stop 2"))

    @app.around
    def outer(job: Job) -> Iterator[None]:
        assert not vars(job.state)
        job.state.thread = threading.get_ident()
        try:
            yield
        except KeyError as error:
            raise Fatal(f"translated {error}") from error
        finally:
            events.append("outer")

    @app.around
    async def inner(job: Job) -> AsyncIterator[None]:
        token = variable.set(job.job_id)
        try:
            yield
        finally:
            await asyncio.sleep(0)
            variable.reset(token)
            events.append("inner")

    def work(job: Job) -> Any:
        return {"good": [job.state.thread == threading.get_ident(), variable.get()]}[job.payload]

    async def work_async(job: Job) -> Any:
        return work(job)

    app.task("mail")(work_async if is_async else work)
    with running(app):
        good = server.add("mail", "good")
        assert server.wait_report(good)["result"] == [True, good.job_id]
        assert server.wait_report(server.add("mail", "bad"))["error"] == "translated 'bad'"
    assert events == ["start", "inner", "outer", "inner", "outer", "stop 2", "stop 1"]


def test_an_async_hook_that_raises_keeps_a_thread_handler_from_running(server: FakeServer) -> None:
    app, calls = app_of(server), list[Job]()

    @app.around
    async def reject(job: Job) -> AsyncIterator[None]:
        raise Fatal("no tenant")
        yield

    app.task("mail")(calls.append)
    with running(app):
        assert server.wait_report(server.add("mail"))["error"] == "no tenant"
    assert calls == []


def test_a_failing_start_hook_ends_the_worker_before_it_claims(server: FakeServer) -> None:
    app = app_of(server)
    app.task("mail")(worker_tasks.quick)
    app.on_start(lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        asyncio.run(app.serve())
    assert server.bodies("/v1/claims") == []


def test_unusable_hooks_are_rejected() -> None:
    def generator() -> Iterator[None]:
        yield

    app = App()
    for register, hook, message in [
        (app.around, lambda job: None, "must be a generator"),
        (app.around, generator, "must take one argument"),
        (app.on_start, generator, "must not yield"),
        (app.on_stop, lambda job: None, "must take no arguments"),
    ]:
        with pytest.raises(TypeError, match=message):
            register(hook)


POOL_APP = """
import builtins, os
from pathlib import Path
from wheelsched.worker import App

builtins.IS_SET_UP = True
import models

app = App(processes=True)
app.task("mail")(models.work)

def note(word):
    async def hook():
        with open("events", "a") as events:
            print(word, os.getpid(), file=events)
    return hook

app.on_start(note("start"))
app.on_stop(note("stop"))

@app.around
def session(job):
    job.state.pid = os.getpid()
    yield
"""


@pytest.mark.slow
def test_a_pool_process_imports_the_app_first_and_runs_its_hooks(server: FakeServer, tmp_path: Path) -> None:
    (tmp_path / "models.py").write_text("IS_SET_UP\ndef work(job):\n    return job.state.pid\n")
    with worker_command(server, tmp_path, POOL_APP) as worker:
        first, second = (server.wait_report(server.add("mail"))["result"] for _ in range(2))
        worker.terminate()
        assert worker.wait(WAIT_S) == 0
    assert first == second != worker.pid
    assert (tmp_path / "events").read_text().splitlines() == [
        f"start {worker.pid}",
        f"start {first}",
        f"stop {first}",
        f"stop {worker.pid}",
    ]


@pytest.mark.slow
def test_a_hook_that_a_pool_process_cannot_import_is_named(server: FakeServer) -> None:
    app = app_of(server)
    app.task("mail", processes=True)(worker_tasks.square)
    app.on_start(lambda: os.getpid())
    with running(app):
        assert "cannot import the on_start hook" in server.wait_report(server.add("mail", 2))["error"]["message"]


def test_the_app_sets_the_default_for_plain_functions_only() -> None:
    app = App(processes=True)
    assert app.task("a")(worker_tasks.square).kind is Kind.PROCESS
    assert app.task("b", processes=False)(worker_tasks.square).kind is Kind.THREAD
    assert app.task("c")(worker_tasks.quick).kind is Kind.COROUTINE


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False])
def test_an_around_hooks_yield_returns_the_functions_result(server: FakeServer, is_async: bool) -> None:
    app, seen = app_of(server), []

    @app.around
    def plain(_job):
        seen.append((yield))

    @app.around
    async def asynchronous(_job):
        seen.append((yield))

    async def in_loop(_job):
        return (7,)

    app.task("mail")(in_loop if is_async else lambda _job: (7,))
    with running(app):
        assert server.wait_report(server.add("mail"))["result"] == [7]
    assert seen == [(7,), (7,)]
