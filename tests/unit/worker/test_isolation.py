"""A job that is meant to have a process or a context to itself gets one, or else the worker does not start."""

import asyncio
import os
import subprocess
import sys

import pytest

from tests.unit.worker.test_hooks import worker_command
from tests.unit.worker.test_worker import WAIT_S, server
from wheelsched.testing import perform
from wheelsched.worker import App

__all__ = ["server"]

pytestmark = pytest.mark.blocking_allowed

POOLED = """
import asyncio, os, sys
from wheelsched.worker import App, current_job

app, seen = App(slots=1, processes=True, max_jobs_per_process=1), []

@app.on_start
async def connect():
    seen.append(asyncio.get_running_loop())

async def leave():
    sys.exit(3)

@app.task("mail", processes=True)
async def work(job):
    await current_job().progress(1)
    await asyncio.create_task(leave() if job.payload else asyncio.sleep(0))
    seen.append(None)
    return [os.getpid(), len(seen), seen[0] is asyncio.get_running_loop()]
"""


@pytest.mark.slow
def test_a_coroutine_can_have_a_process_for_each_job(server, tmp_path):
    def run(exits):
        return server.wait_report(server.add("mail", exits))

    with worker_command(server, tmp_path, POOLED) as worker:
        (first, *seen_first), (second, *seen_second) = (run(False)["result"] for _ in range(2))
        assert "SystemExit" in run(True)["error"]["message"]
    assert len({first, second, worker.pid}) == 3 and seen_first == seen_second == [2, True]


async def find_loop(job):
    return id(asyncio.get_running_loop())


async def test_a_coroutine_for_the_pool_runs_in_place_in_tests():
    task = (app := App()).task("q", processes=True)(find_loop)
    assert (await perform(task)).result == id(asyncio.get_running_loop())
    with app.running_eagerly():
        assert (await task.create()).result == id(asyncio.get_running_loop())


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_coroutine_must_choose_in_an_app_with_processes_when_the_worker_starts(server, is_batch):
    def app_with(**options):
        app = App(server.url, processes=True)
        (app.batch("q", max_size=2, **options) if is_batch else app.task("q", **options))(find_loop)
        app.stop()
        return app

    undecided = app_with()
    await undecided.tasks["q"].create()
    choices = "give it processes=False" if is_batch else "give it processes=True to .*, or processes=False"
    with pytest.raises(ValueError, match=f"task 'q' is a coroutine .* {choices}"):
        await undecided.serve()
    await app_with(processes=False).serve()


@pytest.mark.slow
def test_a_worker_does_not_start_if_threads_inherit_their_context(server):
    program = f"from wheelsched.worker import App; app = App({server.url!r}); app.task('q')(print); app.stop(); app.run()"
    environment = os.environ | {"PYTHON_THREAD_INHERIT_CONTEXT": "1"}
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 1 and "-X thread_inherit_context=0" in done.stderr
