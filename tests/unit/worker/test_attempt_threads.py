"""Threads and programs that a handler starts belong to its attempt."""

from __future__ import annotations

import asyncio
import logging
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from wheelsched.worker import logs, scope

pytestmark = pytest.mark.blocking_allowed


async def test_a_program_that_is_starting_when_its_handler_is_stopped_is_terminated():
    scope.install()
    attempt, starting, stopped = scope.Scope(), threading.Event(), threading.Event()

    def arguments():  # Popen reads these while it starts the program
        starting.set()
        stopped.wait(60)
        yield from ("sleep", "20")

    def handler():
        work = subprocess.run(arguments(), check=False)
        cleanup = subprocess.run([sys.executable, "-c", "pass"], check=False)
        return work.returncode, cleanup.returncode

    running = asyncio.ensure_future(asyncio.to_thread(attempt.run, handler))
    await asyncio.to_thread(starting.wait, 60)
    attempt.interrupt()
    stopped.set()
    assert await running == (-signal.SIGTERM, 0)
    assert attempt.lost_programs


def test_a_line_from_a_thread_of_a_handler_names_the_job(monkeypatch):
    monkeypatch.setattr(logging.Logger, "makeRecord", logging.Logger.makeRecord)
    logs._add_job_to_records.__wrapped__()
    scope.install()
    seen = []

    def log():
        record = logging.root.makeRecord("shop", logging.INFO, "", 0, "hello", (), None)
        seen.append((record.job_id, record.queue, record.attempt))

    def handler(executor):
        executor.submit(log).result()
        thread = threading.Thread(target=log)
        thread.start()
        thread.join()

    with ThreadPoolExecutor(1) as shared:
        scope.Scope(SimpleNamespace(job_id="job_1", queue="mail", attempt=2)).run(handler, shared)
        shared.submit(log).result()
    assert seen == [("job_1", "mail", 2), ("job_1", "mail", 2), (None, None, None)]
