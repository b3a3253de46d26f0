"""The programs and calls that a handler is waiting for belong to its attempt."""

from __future__ import annotations

import asyncio
import logging
import subprocess
import sys
import threading
from types import SimpleNamespace

import pytest

from wheelsched.worker import Stopped, current_job
from wheelsched.worker.attempt import logs, scope

pytestmark = pytest.mark.blocking_allowed


async def test_a_program_that_is_starting_when_its_handler_is_stopped_is_terminated():
    attempt, starting, stopped = scope.Scope(current_job(or_local=True)), threading.Event(), threading.Event()

    def arguments():  # Popen reads these while it starts the program
        starting.set()
        stopped.wait(60)
        yield from ("sleep", "20")

    def handler():
        with pytest.raises(Stopped):
            subprocess.run(arguments(), check=False)
        return subprocess.run([sys.executable, "-c", "pass"], check=False).returncode

    running = asyncio.ensure_future(asyncio.to_thread(attempt.run, handler))
    await asyncio.to_thread(starting.wait, 60)
    attempt.interrupt()
    stopped.set()
    assert await running == 0
    assert attempt.job._signs.lost_programs


async def test_a_line_from_a_call_in_another_thread_names_the_job():
    def log():
        record = logging.root.makeRecord("shop", logging.INFO, "", 0, "hello", (), None)
        logs.JobFieldsFilter().filter(record)
        return record.job_id, record.queue, record.attempt

    async def handler():
        logs.bind(SimpleNamespace(job_id="job_1", queue="mail", attempt=2))
        return await asyncio.to_thread(log)

    assert await asyncio.create_task(handler()) == ("job_1", "mail", 2)
    assert await asyncio.to_thread(log) == (None, None, None)
