"""Failed attempts reach standard `logging` with their exception, wherever the handler ran."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Any

import pytest

from tests.harness.node import open_test_node
from tests.support import worker_tasks
from wheelsched.client import AsyncClient, RetryPolicy
from wheelsched.worker import App, Job, Retry, Snooze

pytestmark = pytest.mark.blocking_allowed


def look_up(job: Job) -> None:
    raise KeyError("the-cause")


async def look_up_async(job: Job) -> None:
    raise KeyError("the-cause")


def snooze(job: Job) -> None:
    raise Snooze(0)


def retry(job: Job) -> None:
    raise Retry(0, "busy")


async def hang(job: Job) -> None:
    await asyncio.Event().wait()


async def logged(
    caplog: pytest.LogCaptureFixture, handler: Callable[[Job], Any], *, attempts: int = 2, **options: Any
) -> list[logging.LogRecord]:
    """Run one job until it is dead, and return what the worker logged about it."""
    async with open_test_node(serve=True) as node, AsyncClient(node.url) as client:
        app = App(node.url, wait_s=0.1)
        app.task("work", **options)(handler)
        job = await client.jobs.create("work", retry=RetryPolicy(max_attempts=attempts))
        run = asyncio.create_task(app.serve())
        try:
            async with asyncio.timeout(60):
                while (now := await client.jobs.get(job.job_id)).status != "DEAD":
                    if now.status != "RUNNING":
                        await node.advance(ms=5_000)
                    await asyncio.sleep(0.01)
        finally:
            app.stop()
            await run
    records = [record for record in caplog.records if record.name == "wheelsched.worker"]
    assert {(vars(record)["job_id"], vars(record)["queue"]) for record in records} == {(job.job_id, "work")}
    return records


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("wheelsched.worker.attempt.failures.STATUS_WAIT_S", 60.0)


@pytest.mark.slow
@pytest.mark.parametrize(("handler", "processes"), [(look_up_async, False), (look_up, False), (look_up, True)])
async def test_a_failure_is_a_warning_and_the_last_one_an_error(caplog: pytest.LogCaptureFixture, handler: Any, processes: bool) -> None:
    records = await logged(caplog, handler, processes=processes)
    assert [(record.levelname, vars(record)["attempt"]) for record in records] == [("WARNING", 1), ("ERROR", 2)]
    for record in records:
        assert record.getMessage().endswith("KeyError: 'the-cause'")
        assert record.exc_info and type(record.exc_info[1]).__name__ == "KeyError"
        assert 'raise KeyError("the-cause")' in logging.Formatter().format(record)


@pytest.mark.slow
@pytest.mark.parametrize(("handler", "processes"), [(snooze, False), (retry, False), (retry, True)])
async def test_a_deliberate_retry_is_logged_only_if_the_job_dies(caplog: pytest.LogCaptureFixture, handler: Any, processes: bool) -> None:
    records = await logged(caplog, handler, processes=processes)
    assert [(record.levelname, vars(record)["attempt"]) for record in records] == [("ERROR", 2)]


@pytest.mark.slow
async def test_a_timeout_is_logged_with_the_line_that_was_waiting(caplog: pytest.LogCaptureFixture) -> None:
    (record,) = await logged(caplog, hang, attempts=1, timeout_s=1)
    assert "TimedOut" in record.getMessage()
    assert "await asyncio.Event().wait()" in logging.Formatter().format(record)


@pytest.mark.slow
async def test_a_process_that_exits_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    (record,) = await logged(caplog, worker_tasks.die, attempts=1, processes=True)
    assert record.levelname == "ERROR" and "WorkerProcessDied" in record.getMessage()
