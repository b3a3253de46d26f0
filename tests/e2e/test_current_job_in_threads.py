"""`current_job(or_local=True)` in a worker's threads."""

import os
import subprocess
import sys

from tests.harness.process import NodeProcess
from wheelsched.client import Client

APPLICATION = """
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

from wheelsched.worker import App, current_job

app = App()


@app.on_start
def key():
    return current_job(or_local=True).idempotency_key


def handle(job):
    with ThreadPoolExecutor() as pool:
        return [pool.submit(copy_context().run, key).result() == job.idempotency_key, repr(pool.submit(key).exception())]


app.task("thread")(handle)
app.task("process", processes=True)(handle)
"""


def test_a_handlers_own_thread_gets_an_error_instead_of_a_new_idempotency_key(tmp_path):
    (tmp_path / "threaded.py").write_text(APPLICATION)
    node = NodeProcess(tmp_path / "data")
    try:
        environment = os.environ | {"WHEELSCHED_URL": node.start()}
        command = [sys.executable, "-m", "wheelsched.worker", "threaded:app"]
        with Client(node.url) as client, subprocess.Popen(command, cwd=tmp_path, env=environment) as worker:
            try:
                for queue in ("thread", "process"):
                    is_same_key, error = client.jobs.wait(client.jobs.create(queue), timeout_s=60).result
                    assert is_same_key and "pass the job" in error
            finally:
                worker.terminate()
    finally:
        node.kill()
