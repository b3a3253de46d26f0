"""Runs real Celery workers of the application in `tests/support/celery_app.py`."""

import functools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.harness.forks import ForkServer
from tests.harness.links import free_ports
from tests.harness.process import size
from tests.harness.releases import release_tree
from tests.support.celery_app import make_app

ROOT = Path(__file__).parents[2]
WAIT_S = size("E2E_CELERY_WAIT_S", 90)
# The application and `wheelsched.celery` are left to each worker, which imports them in the usual order.
PRELOADED = (
    *("celery.bin.celery", "celery.apps.worker", "celery.app.amqp", "celery.app.control", "celery.backends.filesystem"),
    *("celery.concurrency.prefork", "celery.events.state", "celery.worker.components", "celery.worker.consumer", "celery.worker.strategy"),
    *("kombu.transport.virtual", "wheelsched.client"),
)


@functools.cache
def _fork_server():
    return ForkServer(PRELOADED, C_FORCE_ROOT="1")


def wait_for(condition, what="the condition"):
    """Return the first true value of `condition()`. A long wait polls less often."""
    began_s = time.monotonic()
    while not (value := condition()):
        waited_s = time.monotonic() - began_s
        assert waited_s < WAIT_S, f"timed out while waiting for {what}"
        time.sleep(min(0.05 + waited_s / 20, 0.3))
    return value


def broker_url(*urls):
    return ";".join(url.replace("http", "wheelsched", 1) for url in urls)


def get(result):
    return result.get(timeout=WAIT_S, interval=0.05)


@contextmanager
def running_redis(port=None):
    """Run a Redis server, and yield its URL and process."""
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    port = port or free_ports(1)[0]

    def is_listening():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""], stdout=subprocess.DEVNULL) as process:
        try:
            wait_for(is_listening, "Redis")
            yield f"redis://127.0.0.1:{port}", process
        finally:
            process.kill()


@contextmanager
def frozen(send_signal):
    send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        send_signal(signal.SIGCONT)


def guide_block(comment, url=""):
    """Return the Celery guide's code block that begins with this comment, with `url` as its broker."""
    text = (ROOT / "docs/switch/celery.md").read_text(encoding="utf-8")
    found = re.search(rf"^# {re.escape(comment)}\n.*?(?=^```)", text, re.MULTILINE | re.DOTALL)
    return found[0].replace("wheelsched://localhost:8080", url)


@contextmanager
def running_script(script, folder, **variables):
    defaults = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "PYTHONPATH": f"{folder}:{ROOT}", "C_FORCE_ROOT": "1"}
    with subprocess.Popen(["bash", "-ec", script], cwd=folder, env=os.environ | defaults | variables, start_new_session=True) as process:
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


class Link:
    """A TCP proxy in front of a broker, through which one worker can be cut off."""

    def __init__(self, url):
        self._listener, self._sockets, self._is_cut = socket.create_server(("127.0.0.1", 0)), [], False
        address, _, port = url.rpartition(":")
        self.url = f"{address}:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, args=(int(port),), daemon=True).start()

    def _accept(self, port):
        with suppress(OSError):
            while True:
                near, _ = self._listener.accept()
                self._sockets.append(near)
                self._sockets.append(far := socket.create_connection(("127.0.0.1", port)))
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=self._copy, args=ends, daemon=True).start()

    def _copy(self, source, target):
        with suppress(OSError):
            while (data := source.recv(65_536)) and not self._is_cut:
                target.sendall(data)
        self._shut_down(source, target)

    def _shut_down(self, *sockets):
        for each in sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)

    @contextmanager
    def cut(self):
        self._is_cut = True
        self._shut_down(*self._sockets)
        yield
        self._is_cut = False

    def close(self):
        self._shut_down(self._listener, *self._sockets)
        for each in (self._listener, *self._sockets):
            each.close()


class Shop:
    """The application with its producer, `app`, and the processes that a test starts. `settings` are Celery's, for all of them.

    With `release`, those processes use the transport of that commit.
    """

    def __init__(self, url, folder, *, release=None, **settings):
        self.url, self.folder, self.settings = url, folder, settings
        self.app = make_app(url, folder, **settings)
        self.processes = []
        self._cwd = ROOT
        if release := release or os.environ.get("TEST_CELERY_RELEASE"):
            self._cwd = Path(tempfile.mkdtemp(dir=folder))
            (self._cwd / "wheelsched").symlink_to(release_tree(release) / "wheelsched")
            (self._cwd / "tests").symlink_to(ROOT / "tests")

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        for process in self.processes:
            self.kill(process)
        self.app.close()
        print(self.log()[-20_000:])  # pytest shows this if the test fails

    def spawn(self, *arguments, pool="", url=None, may_fork=True):
        environment = os.environ | {
            "TEST_CELERY_URL": url or self.url,
            "TEST_CELERY_FOLDER": str(self.folder),
            "TEST_CELERY_SETTINGS": json.dumps(self.settings),
            "TEST_CELERY_POOL": pool,
            "C_FORCE_ROOT": "1",
        }
        command = ["celery", "-A", "tests.support.celery_app", *arguments]
        # The green pools must patch the standard library before anything imports it.
        if may_fork and self._cwd == ROOT and pool in ("prefork", "threads", "solo"):
            process = _fork_server().start(command, environment, self.folder / "celery.log")
        else:
            with open(self.folder / "celery.log", "a") as log:
                command = [sys.executable, "-m", *command]
                process = subprocess.Popen(command, cwd=self._cwd, env=environment, stdout=log, stderr=log, start_new_session=True)
        self.processes.append(process)
        return process

    def start_worker(self, *arguments, pool="prefork", concurrency=2, mingle=False, url=None, may_fork=True):
        name = f"w{len(self.processes)}@test"
        options = ["-P", pool, "-c", str(concurrency), "-n", name, "-l", "info", *(() if mingle else ["--without-mingle"])]
        process = self.spawn("worker", *options, *arguments, pool=pool, url=url, may_fork=may_fork)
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
