"""Runs `wheelsched exec` and `wheelsched crontab` as real processes, and observes their commands."""

import os
import subprocess
import sys
from contextlib import contextmanager

from wheelsched.client import JobFailed
from wheelsched.worker.host import system

PYTHON_CLI = (sys.executable, "-m", "wheelsched.cli")


@contextmanager
def command_worker(url, log_path, *arguments, cli=PYTHON_CLI, **variables):
    """Yield a worker's process, and kill it afterwards. Its guard then stops whatever it was running."""
    with log_path.open("a") as log:
        environment = {**os.environ, "WHEELSCHED_URL": url, **variables}
        process = subprocess.Popen([*cli, *map(str, arguments)], env=environment, stdout=log, stderr=log, start_new_session=True)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def lines_of(path):
    return path.read_text().splitlines() if path.exists() else []


def is_running(pid):
    return system.is_running(system.identify(int(pid)))


def output_of(client, job):
    return [line.message for attempt in client.jobs.logs(job.job_id) for line in attempt.lines]


def wait_finished(client, job):
    """Return a job once it has finished, whether or not it has succeeded."""
    try:
        return client.jobs.wait(job, timeout_s=120)
    except JobFailed as failed:
        return failed.job
