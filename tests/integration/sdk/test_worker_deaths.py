"""A worker and a real node: which jobs die, how a death is logged, and the hook that it runs."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from benchmarks.harness.common import running_node
from tests.support.fake_server import FakeServer, Fault
from tests.unit.worker.test_stopping import until
from tests.unit.worker.test_worker import Run, running, wait
from wheelsched.client import Client, JobFailed
from wheelsched.core import limits
from wheelsched.core.errors import Forbidden
from wheelsched.worker import App, Fatal, Job
from wheelsched.worker.running import attempts
from wheelsched.worker.tasks import dead_jobs

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.xdist_group("worker_deaths")]

ONCE = {"max_attempts": 1}


@pytest.fixture(scope="module")
def url():
    with running_node() as node:
        yield node.url


@pytest.fixture
def client(url):
    with Client(url) as client:
        yield client


def wait_dead(client, job):
    with pytest.raises(JobFailed) as failed:
        client.jobs.wait(job, timeout_s=60)
    return failed.value.job


def levels_of(caplog, job):
    return [record.levelname for record in caplog.records if getattr(record, "job_id", None) == job.job_id]


@contextmanager
def command(folder, url, source):
    (folder / "shop.py").write_text(source)
    with subprocess.Popen([sys.executable, "-m", "wheelsched.worker", "shop:app", "--url", url], cwd=folder) as worker:
        try:
            yield worker
        finally:
            worker.kill()


@pytest.mark.parametrize("noticed_by", ["report", "overtime"])
def test_a_job_that_times_out_is_logged_once_as_an_error(url, client, caplog, monkeypatch, noticed_by):
    monkeypatch.setattr(attempts, "ABANDON_S", 0.1 if noticed_by == "overtime" else 600)
    monkeypatch.setattr(limits, "OVERTIME_S_MIN", 0)
    app, queue = App(url), f"timeout-{noticed_by}"

    @app.task(queue)
    def outlast(job: Job) -> None:
        until(lambda: job.timed_out and (job.lease_lost or noticed_by == "report"))
        job.raise_if_stopped()

    job = client.jobs.create(queue, timeout_s=1, retry=ONCE)
    with capture_logs() as lines, running(app):
        until(lambda: levels_of(caplog, job))
    assert levels_of(caplog, job) == ["ERROR"]
    assert "is dead after attempt 1: TimedOut" in caplog.text
    assert not {"outcome_refused", "lease_lost"} & {line["event"] for line in lines}


def test_a_timeout_after_a_redrive_is_an_error_only_on_the_last_attempt(url, client, caplog):
    app = App(url)

    @app.task("redriven")
    def work(job: Job) -> None:
        if job.attempt == 1:
            raise Fatal("first")
        until(lambda: job.timed_out)
        job.raise_if_stopped()

    job = client.jobs.create("redriven", timeout_s=1, retry={"max_attempts": 2, "initial_backoff_s": 0.1})
    with running(app):
        wait_dead(client, job)
        client.jobs.redrive(job.job_id)
        until(lambda: len(levels_of(caplog, job)) == 3)
    assert levels_of(caplog, job) == ["ERROR", "WARNING", "ERROR"]


def test_on_dead_runs_once_for_each_death_whatever_its_cause(url, client):
    seen, failures = [], [RuntimeError("the hook's first call fails")]

    def make_app():
        app = App(url)

        @app.task("orders")
        async def work(job: Job) -> None:
            if job.payload == "fatal":
                raise Fatal("no")
            await asyncio.sleep(600 if job.payload == "timeout" else 0)

        @app.on_dead
        async def note(job) -> None:
            if job.payload == "fatal" and failures:
                raise failures.pop()
            seen.append((job.payload, job.attempt, job.status))

        return app

    client.queues.set("orders.on-dead", retry={"initial_backoff_s": 0.1})
    crashed = client.jobs.create("orders", "crashed", retry=ONCE)
    client.claim("orders", lease_s=1, wait_s=10)  # a worker that is never heard of again
    wait_dead(client, crashed)
    with running(make_app()), running(make_app()):
        until(lambda: seen)
        client.jobs.create("orders", "fine")
        client.jobs.create("orders", "timeout", timeout_s=1, retry=ONCE)
        fatal = client.jobs.create("orders", "fatal")
        until(lambda: len(seen) == 3)
        client.jobs.redrive(fatal.job_id)
        until(lambda: len(seen) == 4)
    # A worker that starts later finds the same deaths among the dead letters.
    with running(make_app()):
        client.jobs.create("orders", "fatal")
        until(lambda: len(seen) == 5)
    assert sorted(seen) == [
        (name, attempt, "DEAD") for name, attempt in (("crashed", 1), ("fatal", 1), ("fatal", 1), ("fatal", 2), ("timeout", 1))
    ]
    assert len(list(client.jobs.iterate(queue="orders.on-dead"))) == 6  # The sixth is the cursor.


def test_on_dead_catches_up_on_all_deaths_since_a_worker_last_ran(url, client, monkeypatch):
    def die(payload):
        job = client.jobs.create("refunds", payload, retry=ONCE)
        (claimed,) = client.claim("refunds", wait_s=10)
        client.complete(claimed.lease_token, "fatal_failure")
        return wait_dead(client, job)

    def make_app():
        app = App(url)
        app.task("refunds")(lambda job: None)
        app.on_dead(lambda job: seen.append(job.payload))
        return app

    def cursors():
        return [job.labels["notified_until"] for job in client.jobs.iterate(queue="refunds.on-dead", status="SCHEDULED")]

    seen = []
    for name in ("CATCH_UP", "CURSOR_STEP"):  # Any absence is now a long one.
        monkeypatch.setattr(dead_jobs, name, timedelta(0))
    die("before the first deployment")
    with running(make_app()):
        until(cursors)
    first = cursors()
    die("during the absence")
    with running(make_app()):
        until(lambda: seen and cursors() != first)
    assert (seen, len(cursors())) == (["during the absence"], 1)


def test_a_worker_that_may_not_read_dead_jobs_exits_and_says_what_it_needs():
    with FakeServer() as server:
        server.always("/v1/events", Fault(403, code="forbidden"))
        app = App(server.url)
        app.task("orders")(lambda job: None)
        app.on_dead(lambda job: None)
        with pytest.raises(Forbidden, match="on_dead hooks need the scopes read and produce"):
            Run(app).join()


@pytest.mark.parametrize("hook", [lambda: None, lambda job, more: None, "text"])
def test_an_on_dead_hook_must_take_the_job(hook):
    with pytest.raises(TypeError, match="on_dead hook"):
        App().on_dead(hook)


def test_a_job_that_is_claimed_while_the_loop_is_blocked_keeps_its_attempt(url, client):
    app, blocking, done, runs = App(url, lease_s=4), threading.Event(), threading.Event(), []

    @app.task("blocked")
    async def work(job: Job) -> None:
        runs.append(job.payload)
        if job.payload == "block":
            await asyncio.to_thread(until, lambda: client.queues.get("blocked").waiting_workers)
            blocking.set()
            wait(done)

    with running(app):
        client.jobs.create("blocked", "block")
        wait(blocking)
        second = client.jobs.create("blocked", "second", retry=ONCE)
        time.sleep(4.5)  # longer than the lease
        done.set()
        assert client.jobs.wait(second, timeout_s=60).attempt == 1
    assert runs == ["block", "second"]


@pytest.mark.parametrize("limit", ["timeout_s", "soft_timeout_s"])
def test_starting_a_pool_process_does_not_use_up_a_jobs_timeout(url, client, tmp_path, limit):
    source = f"""
import multiprocessing, time
from wheelsched.worker import App
if multiprocessing.parent_process():
    time.sleep(3)
app = App()

@app.task("{limit}", processes=True, {limit}=3)
def work(job):
    time.sleep(0.1)
    return "ran"
"""
    job = client.jobs.create(limit, timeout_s=3 if limit == "timeout_s" else 600, retry=ONCE)
    with command(tmp_path, url, source):
        assert client.jobs.wait(job, timeout_s=60).result == "ran"


def test_sentry_gets_an_event_for_a_dead_job_with_the_documented_setup(url, client, tmp_path):
    source = """
import asyncio, logging, pathlib, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from wheelsched.worker import App

class Saving(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        if event := envelope.get_event():
            pathlib.Path(event["extra"]["job_id"]).touch()

integrations = [LoggingIntegration(event_level=logging.ERROR)]
sentry_sdk.init("http://key@127.0.0.1/1", transport=Saving, auto_enabling_integrations=False, integrations=integrations)
app = App()

@app.task("tracked")
async def work(job):
    await asyncio.sleep(600 / job.payload)
"""
    jobs = [client.jobs.create("tracked", payload, timeout_s=1, retry=ONCE) for payload in (0, 1)]
    with command(tmp_path, url, source):
        until(lambda: all((tmp_path / job.job_id).exists() for job in jobs))
