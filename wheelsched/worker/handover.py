"""Ends a worker process in which code is still running, and only then returns that code's jobs to their queues.

A thread cannot be killed, and its job must not start elsewhere while it runs. So the worker replaces itself with this module's `main`,
which ends every thread and keeps the pid, as a container requires. A worker inside somebody else's program cannot do that. It starts
`main` as a separate process instead, which waits for the program to exit. On Windows, the worker only exits, and its leases expire.
"""

from __future__ import annotations

import atexit
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import IO, Any, Final, NoReturn

from wheelsched.client import Client
from wheelsched.client.blocking_transport import finished
from wheelsched.core.errors import StaleLease, WheelschedError
from wheelsched.core.platforms import IS_WINDOWS
from wheelsched.leasing.retries import send_patiently
from wheelsched.worker.host import system

# The leases of jobs that are handed over are extended by at least this much, because no heartbeats follow.
LEASE_S: Final = 30.0
_EXIT_HANDLERS_S: Final = 3.0
_TERMINATE_S: Final = 1.0
_REQUEST_S: Final = 3.0
_REQUESTS_AT_ONCE: Final = 32
# The import path comes first, so that the same copy of the package is found.
_PROGRAM: Final = """\
import json, sys
with open(int(sys.argv[1])) as file:
    order = json.load(file)
sys.path[:] = order.pop("path")
from wheelsched.worker.handover import main
main(**order)
"""


@dataclass(frozen=True, slots=True)
class Handover:
    """The leases to release, and how to reach the server. It holds credentials, so it is passed in an unnamed file."""

    tokens: Sequence[str]
    urls: Sequence[str]
    access: dict[str, Any] = field(repr=False)
    lease_s: float
    retry_s: float = 0.0  # how long failed releases may delay the worker's exit


@dataclass(frozen=True, slots=True)
class Command:
    """This process's command line, with the directory and environment that it has now. Create it before the application changes those."""

    arguments: list[str] = field(default_factory=lambda: [sys.executable, *sys.orig_argv[1:]])
    directory: str = field(default_factory=os.getcwd)
    environment: dict[str, str] = field(default_factory=lambda: dict(os.environ), repr=False)


def replace_process(handover: Handover, *, status: int, restart: Command | None, is_stopping: Callable[[], bool]) -> NoReturn:
    """End all threads and child processes and release the jobs. Then exit with `status`.

    With `restart`, run that command instead, unless `is_stopping` shows that a signal has arrived in the meantime.
    """
    # Error trackers and trace exporters flush at exit. The time limit is for handlers that wait for the code that is stuck.
    exiting = threading.Thread(target=atexit._run_exitfuncs, name="wheelsched exit", daemon=True)
    with suppress(RuntimeError):
        exiting.start()
        exiting.join(_EXIT_HANDLERS_S)
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    if IS_WINDOWS:
        _explain_windows_limits(handover, wants_restart=restart is not None)
        system.kill_own_tree(status)
    # From here on, a signal stays pending until the jobs have been released. Python's handlers would not survive the `exec`.
    signal.pthread_sigmask(signal.SIG_BLOCK, system.SHUTDOWN_SIGNALS)
    for number in system.SHUTDOWN_SIGNALS if threading.current_thread() is threading.main_thread() else ():
        signal.signal(number, signal.SIG_DFL)
    try:
        order = _write(handover, status=status, restart=asdict(restart) if restart and not is_stopping() else None)
        os.execv(sys.executable, _command(order))
    except OSError as error:
        print(f"wheelsched worker: cannot release its jobs, so their leases will expire: {error}", file=sys.stderr, flush=True)
        os._exit(status or 1)


def release_after_exit(handover: Handover) -> None:
    """Start a process that releases the jobs if this one exits before their leases expire."""
    if IS_WINDOWS:
        _explain_windows_limits(handover, wants_restart=False)
        return
    with _write(handover, waits=True) as order:
        process = subprocess.Popen(
            _command(order), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, pass_fds=[order.fileno()], start_new_session=True
        )
    assert process.stdin is not None
    # Python may close its files before its threads are gone. Only the end of the process closes a plain descriptor.
    pipe = os.dup(process.stdin.fileno())
    process.stdin.close()

    def reap() -> None:
        process.wait()
        os.close(pipe)

    threading.Thread(target=reap, name="wheelsched handover", daemon=True).start()


def _explain_windows_limits(handover: Handover, *, wants_restart: bool) -> None:
    if handover.tokens:
        print("wheelsched worker: cannot release running jobs on Windows, so their leases will expire", file=sys.stderr, flush=True)
    if wants_restart:
        print("wheelsched worker: cannot restart itself on Windows; start it again", file=sys.stderr, flush=True)


def _write(handover: Handover, **options: Any) -> IO[str]:
    # A container's file system may be read-only.
    file = open(os.memfd_create("wheelsched"), "w+") if hasattr(os, "memfd_create") else tempfile.TemporaryFile("w+")  # noqa: SIM115
    json.dump({"handover": asdict(handover), "path": sys.path, **options}, file, default=os.fspath)
    file.seek(0)
    os.set_inheritable(file.fileno(), True)
    return file


def _command(order: IO[str]) -> list[str]:
    return [sys.executable, "-P", "-c", _PROGRAM, str(order.fileno())]


def main(handover: dict[str, Any], *, waits: bool = False, status: int = 0, restart: dict[str, Any] | None = None) -> None:
    jobs = Handover(**handover)
    if not waits:
        _end_children()
    elif not select.select([sys.stdin], [], [], jobs.lease_s)[0]:
        return
    if jobs.tokens:
        until_s = time.monotonic() + (jobs.lease_s if waits else jobs.retry_s)
        with Client(jobs.urls, timeout_s=_REQUEST_S, **jobs.access) as client, ThreadPoolExecutor(_REQUESTS_AT_ONCE) as threads:
            list(threads.map(lambda token: _release(client, token, until_s - time.monotonic()), jobs.tokens))
    if restart is not None:
        if signal.sigpending() & set(system.SHUTDOWN_SIGNALS):
            sys.exit(0)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, system.SHUTDOWN_SIGNALS)
        command = Command(**restart)
        os.chdir(command.directory)
        os.execve(command.arguments[0], command.arguments, command.environment)
    sys.exit(status)


def _release(client: Client, token: str, lease_s: float) -> None:
    try:
        finished(send_patiently(client._noun, lambda sdk: sdk.release(token), lease_s))
    except StaleLease:
        pass
    except WheelschedError as error:
        print(f"wheelsched worker: cannot release a job, so its lease will expire: {error}", file=sys.stderr, flush=True)


def _end_children() -> None:
    """End the programs that the worker has left, except those that a handler has detached by starting a new session."""
    children = set()
    for process in system.process_tree([os.getpid()]):
        with suppress(OSError):
            if process.pid != os.getpid() and os.getsid(process.pid) == os.getsid(0):
                children.add(process)
    for number in (signal.SIGTERM, signal.SIGKILL):
        system.send_signal(children, number)
        deadline_s = time.monotonic() + _TERMINATE_S
        while _reap() and time.monotonic() < deadline_s:
            time.sleep(0.01)


def _reap() -> bool:
    """Collect the children that have exited, and return whether any are left."""
    try:
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    except ChildProcessError:
        return False
    return True
