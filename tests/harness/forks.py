"""Runs `python -m MODULE` as a fork of a process that has already imported its libraries, which saves most of the cost of a start.

Unlike a child of `multiprocessing`, the program is a main process, and its interpreter shuts down as usual, with its `atexit` functions.
The server reads one JSON request from each line of its input: a program to start, or the id of a process whose exit code is wanted.
"""

from __future__ import annotations

import atexit
import functools
import gc
import importlib
import json
import math
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).parents[2]


class ForkServer:
    """A process that imports `modules`, with `variables` added to its environment. It runs in the repository's root until this one ends."""

    def __init__(self, modules: Sequence[str], **variables: str) -> None:
        self.lock = threading.RLock()
        self._process = subprocess.Popen(
            [sys.executable, "-m", __name__, *modules],
            cwd=ROOT,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # After Ctrl-C, a test still needs the server to wait for the processes that it kills.
        )
        atexit.register(self._close)

    def start(self, command: Sequence[str], environment: Mapping[str, str], log_path: Path, cwd: Path = ROOT) -> ForkedProcess:
        """Run a module with its arguments in a new session, and append its output to `log_path`."""
        return ForkedProcess(self, self.request([list(map(str, command)), dict(environment), str(log_path), str(cwd)]))

    def request(self, message: object) -> Any:
        with self.lock:
            print(json.dumps(message), file=self._process.stdin, flush=True)
            assert self._process.stdout is not None
            return json.loads(self._process.stdout.readline())

    def _close(self) -> None:
        with self._process:
            self._process.kill()


@functools.cache
def sdk_fork_server() -> ForkServer:
    """Return the server for workers and other programs that use the Python SDK."""
    return ForkServer(["wheelsched.client", "wheelsched.worker.command"])


class ForkedProcess:
    """The part of `subprocess.Popen` that signals a process and waits for it."""

    def __init__(self, server: ForkServer, pid: int) -> None:
        self._server, self.pid = server, pid
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with self._server.lock:
            if self.returncode is None:
                self.returncode = self._server.request(self.pid)
        return self.returncode

    def wait(self, timeout: float = math.inf) -> int:
        give_up = time.monotonic() + timeout
        while (code := self.poll()) is None:
            if time.monotonic() > give_up:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout)
            threading.Event().wait(0.05)  # Asynchronous tests may not call `time.sleep`.
        return code

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _serve(modules: Sequence[str]) -> None:
    for module in modules:
        importlib.import_module(module)
    gc.freeze()  # Otherwise each child's garbage collector would examine these modules, and so copy their memory.
    for line in sys.stdin:
        request = json.loads(line)
        if isinstance(request, int):
            has_ended, status = os.waitpid(request, os.WNOHANG)
            print(os.waitstatus_to_exitcode(status) if has_ended else "null", flush=True)
        elif os.fork() == 0:
            _run(*request)
            return


def _run(command: list[str], environment: dict[str, str], log_path: str, cwd: str) -> None:
    os.setsid()
    print(os.getpid(), flush=True)  # The child responds, so that its process group exists before a test can signal that.
    with open(os.devnull) as nothing, open(log_path, "a") as log:
        for descriptor, file in enumerate((nothing, log, log)):
            os.dup2(file.fileno(), descriptor)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv, sys.orig_argv = command, [sys.executable, "-m", *command]
    runpy.run_module(command[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _serve(sys.argv[1:])
