"""A handler's variables are freed without the garbage collector, however its attempt ends and wherever it runs."""

import logging.handlers
import os
import subprocess
import sys
import threading
import traceback
import weakref
from types import SimpleNamespace

import pytest

from benchmarks.harness.common import ROOT, running_node
from tests.unit.worker.test_stopping import until
from tests.unit.worker.test_worker import running
from wheelsched.client import Client
from wheelsched.worker import App

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.xdist_group("freed_variables")]

KINDS = ("thread", "coroutine", "process")
# What the handler does, and the status of its job afterwards. A job has one attempt unless that status is RETRYING.
ENDINGS = [
    ("succeed", "SUCCEEDED"),
    ("return an unencodable result", "SUCCEEDED"),
    ("fail", "RETRYING"),
    ("fail", "DEAD"),
    ("raise a kept error", "DEAD"),
    ("raise from a cause", "DEAD"),
    ("raise a group", "DEAD"),
    ("exit", "DEAD"),
    ("give up", "DEAD"),
    ("retry", "RETRYING"),
    ("snooze", "RETRYING"),
    ("postpone", "RETRYING"),
    ("fail in a step", "DEAD"),
    ("fail to save", "DEAD"),
    ("lose the lease", "SUCCEEDED"),
]
ASYNC_ENDINGS = [("fail in a task group", "DEAD"), ("fail in a thread", "DEAD"), ("reach its own deadline", "DEAD")]


@pytest.fixture(scope="module")
def url():
    with running_node() as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


@pytest.fixture(scope="module", params=["none", "plain", "async"], ids="{} hook".format)
def worker(request, url, tmp_path_factory):
    folder = tmp_path_factory.mktemp("worker")
    command = [sys.executable, "-m", "wheelsched.worker", "tests.support.holding_handlers:app", "--url", url]
    environment = os.environ | {"PYTHONPATH": str(ROOT), "HOOK": request.param}
    with (folder / "log").open("w") as log, subprocess.Popen(command, cwd=folder, env=environment, stderr=log) as process:
        try:
            yield SimpleNamespace(folder=folder, log=(folder / "log").read_text, has_hook=request.param != "none")
        finally:
            process.kill()


def enqueue(client, kind, how, *, name="plain", attempts=1, labels=(), **options):
    retry = {"max_attempts": attempts, "initial_backoff_s": 86_400, "max_backoff_s": 86_400}
    return client.jobs.create(kind, {"args": [how]}, labels={"task": name, **dict(labels)}, retry=retry, **options)


def assert_freed(worker, client, job, status):
    until((worker.folder / f"{job.job_id}.freed").exists)
    until(lambda: client.jobs.get(job.job_id).status == status)


@pytest.mark.parametrize(
    ("kind", "how", "status"), [(kind, *ending) for kind in KINDS for ending in ENDINGS + ASYNC_ENDINGS * (kind == "coroutine")]
)
def test_a_handler_that_ends_by_itself(worker, client, kind, how, status):
    assert_freed(worker, client, enqueue(client, kind, how, attempts=2 if status == "RETRYING" else 1), status)


@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_whose_payload_is_a_blob(worker, client, kind):
    blob = client.put_blob(b'{"args": ["fail"]}')
    assert_freed(worker, client, client.jobs.create(kind, payload_ref=blob, labels={"task": "plain"}, retry={"max_attempts": 1}), "DEAD")


@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_whose_hook_swallows_or_replaces_its_error(worker, client, kind):
    assert_freed(worker, client, enqueue(client, kind, "fail", labels={"replace": "yes"}), "DEAD")
    assert_freed(worker, client, enqueue(client, kind, "fail", labels={"swallow": "yes"}), "SUCCEEDED" if worker.has_hook else "DEAD")


@pytest.mark.parametrize("kind", KINDS)
def test_a_handler_with_a_soft_timeout(worker, client, kind):
    statuses = {"fail": "DEAD", "wait": "DEAD", "catch the soft timeout": "SUCCEEDED"}
    for job, status in [(enqueue(client, kind, how, name="soft"), status) for how, status in statuses.items()]:
        assert_freed(worker, client, job, status)


@pytest.mark.parametrize("kind", ["thread", "coroutine"])  # The worker kills a pool process in these cases.
def test_a_handler_that_is_stopped_or_abandoned(worker, client, kind):
    cancelled, lost = enqueue(client, kind, "wait"), enqueue(client, kind, "wait, without its lease")
    timed_out, abandoned = (enqueue(client, kind, how, timeout_s=2) for how in ("wait", "outlive"))
    until((worker.folder / f"{cancelled.job_id}.held").exists)  # A job is RUNNING earlier, when a cancellation can still skip its handler.
    client.jobs.cancel(cancelled.job_id)
    until(lambda: any("handler_abandoned" in line and abandoned.job_id in line for line in worker.log().splitlines()))
    # If a thread fails between that log line and the end of its attempt, its variables wait for the collector, as the reference says.
    # The worker starts another job only after that moment, so run one before letting the handler fail.
    assert_freed(worker, client, enqueue(client, kind, "succeed"), "SUCCEEDED")
    (worker.folder / f"{abandoned.job_id}.abandoned").touch()
    for job, status in ((cancelled, "CANCELLED"), (lost, "SUCCEEDED"), (timed_out, "DEAD"), (abandoned, "DEAD")):
        assert_freed(worker, client, job, status)


@pytest.mark.parametrize("kind", KINDS)
def test_hooks_and_logs_get_the_full_traceback(worker, client, kind):
    assert_freed(worker, client, job := enqueue(client, kind, "raise from a cause"), "DEAD")
    until(lambda: f"job {job.job_id} in queue" in worker.log())
    seen = [worker.log().rpartition(f"job {job.job_id} in queue")[2], client.jobs.get(job.job_id).last_error["traceback"]]
    for text in seen + ([(worker.folder / f"{job.job_id}.hook").read_text()] if worker.has_hook else []):
        assert "raise ConnectionError(download)" in text and "raise ValueError from kept" in text and "return end(job" in text


def test_a_buffered_log_record_keeps_its_tracebacks_until_it_is_dropped(url, monkeypatch):
    app, variables, buffer = App(url), weakref.WeakSet(), logging.handlers.BufferingHandler(100)

    @app.task("buffered", retry={"max_attempts": 1})
    def fail(job):
        variables.add(download := threading.Event())
        try:
            raise ConnectionError(download)
        except ConnectionError as error:
            kept = error
        raise ValueError from kept

    monkeypatch.setattr(logging.getLogger("wheelsched.worker"), "handlers", [buffer])
    monkeypatch.setattr(logging.getLogger("wheelsched.worker"), "propagate", False)
    fail.create_blocking()
    with running(app):
        until(lambda: buffer.buffer)
    assert "raise ConnectionError(download)" in logging.Formatter().format(buffer.buffer[0])
    assert len(variables) == 1
    buffer.flush()
    assert len(variables) == 0


@pytest.mark.parametrize("is_async", [False, True])
def test_an_exception_that_a_hook_keeps_still_shows_its_lines(url, is_async, monkeypatch):
    app, variables, kept = App(url), weakref.WeakSet(), []

    @app.around
    def keep(job):
        try:
            yield
        except ValueError as error:
            kept.append((error, lines_of(error)))
            raise

    def lines_of(error):
        return [(entry.filename, entry.lineno, entry.name, entry.line) for entry in traceback.extract_tb(error.__cause__.__traceback__)]

    def fail(job):
        variables.add(download := threading.Event())
        try:
            raise ConnectionError(id(download))
        except ConnectionError as error:
            raise ValueError from error

    async def fail_async(job):
        fail(job)

    monkeypatch.setattr(logging.getLogger("wheelsched.worker"), "disabled", True)
    app.task(f"kept-{is_async}", retry={"max_attempts": 1})(fail_async if is_async else fail).create_blocking()
    with running(app):
        until(lambda: kept and not variables)
    [(error, lines)] = kept
    assert lines_of(error) == lines != []
    assert "in fail\n    raise ValueError from error" in "".join(traceback.format_exception(error))


def test_a_failure_is_logged_through_the_methods_that_a_logger_class_overrides(url, monkeypatch):
    app, logged = App(url), []

    @app.task("overridden", retry={"max_attempts": 1})
    def fail(job):
        raise ValueError

    def note(level, message, args, exc_info=None, **_):
        logged.append((level, exc_info and exc_info[0]))

    monkeypatch.setattr(logging.getLogger("wheelsched.worker"), "_log", note)
    fail.create_blocking()
    with running(app):
        until(lambda: (logging.ERROR, ValueError) in logged)
