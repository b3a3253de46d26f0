"""Runs real Celery workers of the application in `tests/support/celery_app.py`."""

import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.support.celery_app import make_app

ROOT = Path(__file__).parents[2]
WAIT_S = 90


def wait_for(condition, what="the condition"):
    """Return the first true value of `condition()`."""
    give_up = time.monotonic() + WAIT_S
    while not (value := condition()):
        assert time.monotonic() < give_up, f"timed out while waiting for {what}"
        time.sleep(0.05)
    return value


def broker_url(*urls):
    return ";".join(url.replace("http", "wheelsched", 1) for url in urls)


class Shop:
    """The application with its producer, `app`, and the processes that a test starts. `settings` are Celery's, for all of them."""

    def __init__(self, url, folder, **settings):
        self.url, self.folder, self.settings = url, folder, settings
        self.app = make_app(url, folder, **settings)
        self.processes = []

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        for process in self.processes:
            self.kill(process)
        self.app.close()
        print(self.log()[-20_000:])  # pytest shows this if the test fails

    def spawn(self, *arguments, pool="", url=None):
        environment = {
            "TEST_CELERY_URL": url or self.url,
            "TEST_CELERY_FOLDER": str(self.folder),
            "TEST_CELERY_SETTINGS": json.dumps(self.settings),
            "TEST_CELERY_POOL": pool,
            "C_FORCE_ROOT": "1",
        }
        command = [sys.executable, "-m", "celery", "-A", "tests.support.celery_app", *arguments]
        with open(self.folder / "celery.log", "a") as log:
            process = subprocess.Popen(command, cwd=ROOT, env=os.environ | environment, stdout=log, stderr=log, start_new_session=True)
        self.processes.append(process)
        return process

    def start_worker(self, *arguments, pool="prefork", concurrency=2, mingle=False, url=None):
        name = f"w{len(self.processes)}@test"
        options = ["-P", pool, "-c", str(concurrency), "-n", name, "-l", "info", *(() if mingle else ["--without-mingle"])]
        process = self.spawn("worker", *options, *arguments, pool=pool, url=url)
        process.name = name
        wait_for(lambda: self.runs()[f"ready {process.pid}"] or process.poll() is not None, "the worker")
        assert process.poll() is None, self.log()
        return process

    def kill(self, process):
        """Send SIGKILL to a worker and its pool."""
        if process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

    def send(self, task, *args, **options):
        return self.app.tasks[task].apply_async(args, **options)

    def starts(self):
        """Return the name and Unix time of each run so far."""
        path = self.folder / "runs"
        return [json.loads(line) for line in path.read_text().splitlines(keepends=True) if line.endswith("\n")] if path.exists() else []

    def runs(self):
        return Counter(name for name, _ in self.starts())

    def wait_for_runs(self, *names):
        wait_for(lambda: self.runs() >= Counter(names), f"the runs {names[:5]}")

    def let_go(self, *names):
        """Let the tasks `hold` and `hold_late` with these names return."""
        for name in names:
            (self.folder / f"open-{name}").touch()

    def log(self):
        path = self.folder / "celery.log"
        return path.read_text() if path.exists() else ""


def jobs_of(client, result):
    """Return the jobs of a task, oldest first."""
    return [client.jobs.get(job.job_id) for job in sorted(client.jobs.search(result.id).jobs, key=lambda job: job.created_at)]


def wait_for_job(client, result, status):
    """Return a task's only job once it has this status."""
    return wait_for(lambda: next((job for job in jobs_of(client, result) if job.status == status), None), f"a {status} job")
