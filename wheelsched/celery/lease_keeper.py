"""A child process that renews a worker's leases, for pools in which a task that holds the GIL stops the worker's own heartbeats.

The child reads its settings from the first line of its standard input. Each further line is a lease token after `+` or `-`. It runs this
file as a script, so that it imports neither Celery nor the application.
"""

from __future__ import annotations

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

from wheelsched.client import Client, Heartbeat
from wheelsched.core.platforms import available_signals
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.lease import HeldLease, judge_renewal

if TYPE_CHECKING:
    from wheelsched.celery.broker import Broker

log = logging.getLogger("wheelsched.celery")


class LeaseKeeper:
    """The worker's side. A child that has died is replaced when the next lease begins or ends."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._tokens: set[str] = set()
        self._process: subprocess.Popen[bytes] | None = None
        self._pipe = -1
        self._lock = threading.RLock()

    def start(self) -> None:
        with self._lock:
            if self._process is None:
                try:
                    self._spawn()
                except OSError as error:
                    log.warning("Cannot start the process that renews leases, so a task that holds the GIL may run twice: %s", error)
                    self.stop()

    def _spawn(self) -> None:
        reader, self._pipe = os.pipe()
        try:
            environment = os.environ | {"PYTHONPATH": os.pathsep.join(map(os.path.abspath, sys.path))}
            self._process = subprocess.Popen([sys.executable, "-P", __file__], stdin=reader, stdout=subprocess.PIPE, env=environment)
        finally:
            os.close(reader)
        names = ("urls", "lease_s", "token", "token_file", "tenant", "ca_file", "cert_file")
        self._write(json.dumps({name: getattr(self._broker, name) for name in names}))
        assert self._process.stdout is not None
        with self._process.stdout as output:
            if not output.readline():
                raise ChildProcessError("it exited at once")
        for token in self._tokens:
            self._write(f"+{token}")

    def stop(self) -> None:
        with self._lock:
            if self._pipe >= 0:
                os.close(self._pipe)
            if self._process is not None:
                self._process.kill()
                self._process.wait()
            self._process, self._pipe = None, -1

    def keep(self, token: str) -> None:
        with self._lock:
            self._tokens.add(token)
            self._tell(f"+{token}")

    def forget(self, token: str) -> None:
        with self._lock:
            self._tokens.discard(token)
            self._tell(f"-{token}")

    def _tell(self, line: str) -> None:
        if self._process is not None:
            try:
                self._write(line)
            except OSError:  # Windows reports a broken pipe as EINVAL.
                self.stop()
                self.start()

    def _write(self, line: str) -> None:
        os.write(self._pipe, f"{line}\n".encode())


def _follow_worker(leases: dict[str, HeldLease], lease_ms: int) -> None:
    for line in sys.stdin:
        if line.startswith("+"):
            leases[line[1:-1]] = HeldLease(line[1:-1], lease_ms, mono_ms() + lease_ms)
        else:
            leases.pop(line[1:-1], None)
    os._exit(0)


def _is_stopped(pid: int) -> bool:
    """Return whether a process was suspended by a signal. Such a worker must lose its leases."""
    with suppress(psutil.Error):
        return psutil.Process(pid).status() == psutil.STATUS_STOPPED
    return False


def _main() -> None:
    # A service manager signals every process, and the worker's tasks run on during its warm shutdown.
    for number in available_signals("SIGINT", "SIGTERM", "SIGQUIT", "SIGHUP"):
        signal.signal(number, signal.SIG_IGN)
    worker_pid, settings = os.getppid(), json.loads(sys.stdin.readline())
    lease_s = settings.pop("lease_s")
    client = Client(settings.pop("urls"), timeout_s=max(lease_s / 4, 1.0), retries=0, **settings)
    leases: dict[str, HeldLease] = {}
    threading.Thread(target=_follow_worker, args=(leases, round(lease_s * 1000)), daemon=True).start()
    os.write(sys.stdout.fileno(), b"ready\n")
    while os.getppid() == worker_pid:  # A process that a task has forked can keep the pipe open after the worker has died.
        now_ms = mono_ms()
        due = [lease for lease in leases.copy().values() if lease.is_renewal_due(now_ms)]
        if due and not _is_stopped(worker_pid):
            for lease, response in zip(due, client.heartbeat_many(Heartbeat(lease.token) for lease in due), strict=True):
                lease.on_renewal(judge_renewal(response), now_ms)
        time.sleep(min(lease_s / 10, 1.0))
    os._exit(0)


if __name__ == "__main__":
    _main()
