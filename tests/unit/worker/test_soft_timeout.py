"""A soft time limit raises an exception in the handler, wherever that runs."""

from __future__ import annotations

import asyncio
import time

import pytest

from tests.support.fake_server import FakeServer
from tests.unit.worker.test_worker import app_of, running
from wheelsched.worker import App, Job, SoftTimeout

pytestmark = pytest.mark.blocking_allowed


async def in_coroutine(job: Job) -> str:
    try:
        async with asyncio.timeout(600):
            await asyncio.sleep(600)
    except SoftTimeout:
        if job.payload == "raise":
            raise
        await asyncio.sleep(600 if job.payload == "hang" else 0.01)
    return f"cleaned up, {asyncio.current_task().cancelling()}"


def in_thread(job: Job) -> str:
    try:
        while True:
            job.raise_if_stopped()
            time.sleep(0.01)
    except SoftTimeout:
        if job.payload == "raise":
            raise
        job.raise_if_stopped()
    return "cleaned up, 0"


def in_process(job: Job) -> str:
    try:
        time.sleep(600)
    except SoftTimeout:
        if job.payload == "raise":
            raise
    return "cleaned up, 0"


@pytest.mark.slow
@pytest.mark.parametrize(("handler", "processes"), [(in_coroutine, False), (in_thread, False), (in_process, True), (in_coroutine, True)])
def test_a_handler_can_catch_its_soft_timeout_or_fail_of_it(handler, processes):
    with FakeServer() as server:
        app = app_of(server)
        app.task("mail", soft_timeout_s=0.2, timeout_s=600, processes=processes)(handler)
        with running(app):
            # A new pool process imports this module during its first attempt, which may use up the whole soft limit.
            server.wait_report(server.add("mail"))
            assert server.wait_report(server.add("mail"))["result"] == "cleaned up, 0"
            report = server.wait_report(server.add("mail", "raise"))
    assert report["outcome"] == "retryable_failure" and report["error"]["type"].endswith(".SoftTimeout")
    assert f"in {handler.__name__}" in report["error"]["traceback"]


@pytest.mark.slow
def test_the_hard_limit_ends_a_cleanup_that_hangs():
    with FakeServer() as server:
        app = app_of(server)
        app.task("mail", soft_timeout_s=0.05, timeout_s=0.3)(in_coroutine)
        with running(app):
            assert server.wait_report(server.add("mail", "hang"))["error"]["type"] == "TimedOut"


@pytest.mark.parametrize("soft_timeout_s", [0, -1, 30, float("nan"), "5"])
def test_a_soft_limit_that_could_never_apply_is_rejected(soft_timeout_s):
    with pytest.raises((ValueError, TypeError), match="soft_timeout_s"):
        App().task("mail", timeout_s=30, soft_timeout_s=soft_timeout_s)
