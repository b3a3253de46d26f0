"""What the worker needs from the operating system: process trees, memory use, and signal handlers that children do not inherit."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any, Final, NamedTuple, NoReturn

import psutil

if sys.platform == "win32":
    from wheelsched.worker.host import windows

    KILL_SIGNAL: Final = signal.SIGTERM
    # Only this signal ends `time.sleep`. It is free in a process that has called `detach_from_terminal`.
    INTERRUPT_SIGNAL: Final = signal.SIGINT
    SHUTDOWN_EXIT_CODES: Final = (windows.STATUS_CONTROL_C_EXIT,)
else:
    KILL_SIGNAL: Final = signal.SIGKILL
    INTERRUPT_SIGNAL: Final = signal.SIGUSR1
    SHUTDOWN_EXIT_CODES: Final = (-signal.SIGTERM, -signal.SIGINT)

EX_TEMPFAIL: Final = 75
SHUTDOWN_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
# The number of the system call behind `waitpid`.
_WAIT4: Final = {"x86_64": 61, "aarch64": 260}


class ProcessId(NamedTuple):
    """A pid with its process, unless that was gone already. A later process with the same pid is not equal to it."""

    pid: int
    process: psutil.Process | None


def identify(pid: int) -> ProcessId:
    try:
        return ProcessId(pid, psutil.Process(pid))
    except psutil.Error:
        return ProcessId(pid, None)


def is_running(found: ProcessId) -> bool:
    """Return True if the process exists and has not exited."""
    with suppress(psutil.Error):
        if found.process is not None and found.process.is_running():
            return found.process.status() not in (psutil.STATUS_ZOMBIE, psutil.STATUS_DEAD)
    return False


def process_tree(roots: Iterable[int]) -> set[ProcessId]:
    """Return the processes `roots` and all their descendants, including those in another process group or session."""
    tree = {identify(pid) for pid in roots}
    return tree | _descendants(tree, recursive=True)


def children(pid: int) -> list[int]:
    """Return the pids of a process's own children."""
    return sorted(child.pid for child in _descendants({identify(pid)}, recursive=False))


def _descendants(roots: set[ProcessId], *, recursive: bool) -> set[ProcessId]:
    processes = [root.process for root in roots if root.process is not None]
    found: set[ProcessId] = set()
    if sys.platform != "linux":
        for process in processes:
            with suppress(psutil.Error):
                found.update(ProcessId(child.pid, child) for child in process.children(recursive))
    elif processes:
        by_parent, parents = _pids_by_parent(), [process.pid for process in processes]
        while parents:
            pids = by_parent.pop(parents.pop(), [])
            found.update(child for child in map(identify, pids) if child.process is not None)
            parents += pids if recursive else ()
    return found


def _pids_by_parent() -> dict[int, list[int]]:
    """List the readable processes on Linux. psutil's `children` needs /proc/stat and every process, which a hardened service lacks."""
    by_parent: dict[int, list[int]] = {}
    for pid in psutil.pids():
        with suppress(OSError, IndexError):
            parent = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
            by_parent.setdefault(parent, []).append(pid)
    return by_parent


def send_signal(processes: Iterable[ProcessId], number: signal.Signals) -> None:
    """Signal each process that still exists, and the whole group of each that leads or has led one. On Windows, every signal kills."""
    for found in processes:
        if sys.platform == "win32":
            with suppress(psutil.Error):
                if found.process is not None:
                    found.process.kill()
        elif (now := identify(found.pid)).process is None or now == found:
            for send in (os.killpg, os.kill):
                with suppress(ProcessLookupError, PermissionError):
                    send(found.pid, number)
                    break


def detach_from_terminal() -> None:
    """Keep Ctrl-C from reaching this process and its children."""
    if sys.platform == "win32":
        windows.ignore_ctrl_c()
    else:
        os.setsid()


def leads_session(pid: int) -> bool:
    return sys.platform != "win32" and os.getsid(pid) == pid


def kill_own_tree(status: int = 1) -> NoReturn:
    """Kill this process's descendants and its process group. On Windows, which has no such group, exit with `status`."""
    send_signal((process for process in process_tree([os.getpid()]) if process.pid != os.getpid()), KILL_SIGNAL)
    if sys.platform != "win32":
        os.killpg(0, KILL_SIGNAL)
    os._exit(status)


def interrupt_main_thread(thread_id: int) -> None:
    """Send `INTERRUPT_SIGNAL` to the main thread. On Windows, its handler waits for any blocking call other than `time.sleep`."""
    if sys.platform == "win32":
        signal.raise_signal(INTERRUPT_SIGNAL)
    else:
        signal.pthread_kill(thread_id, INTERRUPT_SIGNAL)


def start_supervised(command: Sequence[str], variable: str) -> subprocess.Popen[bytes]:
    """Start a child that Ctrl-C does not reach. It must pass the value of its environment variable `variable` to `follow_supervisor`."""
    if sys.platform == "win32":
        return windows.SupervisedProcess(command, variable)
    return subprocess.Popen(command, env={**os.environ, variable: str(os.getpid())}, start_new_session=True)


def follow_supervisor(supervisor: str, interval_s: float) -> None:
    """Wait until the supervisor is gone, or on Windows until it calls `terminate`. Then send SIGTERM to this process."""
    if sys.platform == "win32":
        while os.path.exists(supervisor):
            time.sleep(interval_s)
        signal.raise_signal(signal.SIGTERM)
    else:
        while os.getppid() == int(supervisor):
            time.sleep(interval_s)
        os.kill(os.getpid(), signal.SIGTERM)


def awaited_child(native_id: int | None) -> int | None:
    """Return the pid that a thread of this process is waiting for in `waitpid`. Only Linux reveals that."""
    with suppress(OSError, ValueError):
        number, first_argument, *_ = Path(f"/proc/self/task/{native_id}/syscall").read_text().split()
        if int(number) == _WAIT4.get(os.uname().machine) and (pid := int(first_argument, 16)) in children(os.getpid()):
            return pid
    return None


def cpu_time_s(pid: int) -> float | None:
    """Return the CPU time that a process has used, or None if the system does not tell."""
    with suppress(psutil.Error, OSError):
        times = psutil.Process(pid).cpu_times()
        return times.user + times.system
    return None


def memory_mb() -> float:
    """Return this process's resident memory in MiB."""
    return psutil.Process().memory_info().rss / 2**20


def describe_exit(code: int | None) -> str:
    """Describe the exit code of a `multiprocessing` process, as the rest of a sentence about that process."""
    if code is None or code >= 0:
        return "exited" if code is None else f"exited with status {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = f"signal {-code}"
    return f"was killed by {name}" + (", perhaps for lack of memory" if name == "SIGKILL" else "")


# Grows in the child of each fork. Looking at it is much cheaper than the system call that returns the pid.
_forks: list[None] = []
if sys.platform != "win32":
    os.register_at_fork(after_in_child=lambda: _forks.append(None))


class forks_exit:  # a context manager, and a class because it is entered for every job
    """End a child that the enclosed code has forked when it leaves the block. It would otherwise run on as a copy of the worker."""

    __slots__ = ("_fork_count",)

    def __enter__(self) -> None:
        self._fork_count = len(_forks)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if len(_forks) == self._fork_count:
            return
        if isinstance(error, SystemExit):
            os._exit(error.code if isinstance(error.code, int) else int(error.code is not None))
        os._exit(int(error is not None))


def has_default_handler(number: signal.Signals) -> bool:
    """Return True if nothing handles this signal. Python does not know of a handler that native code has installed, but Linux does."""
    with suppress(OSError, IndexError, ValueError):
        caught = int(Path("/proc/self/status").read_bytes().partition(b"\nSigCgt:")[2].split()[0], 16)
        if caught >> (number - 1) & 1:
            return False
    return signal.getsignal(number) is signal.SIG_DFL


_replaced_handlers: dict[signal.Signals, Any] = {}
_forking = threading.local()


@contextmanager
def handling_shutdown_signals(handler: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Handle SIGTERM and SIGINT in this process only. A forked child gets the previous handlers back, and exec resets them anyway."""
    if sys.platform != "win32":
        _register_fork_hooks()
    _replaced_handlers.update({number: signal.signal(number, handler) for number in SHUTDOWN_SIGNALS})
    try:
        yield
    finally:
        _restore_handlers()


def _restore_handlers() -> None:
    while _replaced_handlers:
        number, handler = _replaced_handlers.popitem()
        signal.signal(number, signal.SIG_DFL if handler is None else handler)


@cache
def _register_fork_hooks() -> None:
    # The signals are blocked across the fork, because Python discards one that reaches the child before its handlers are restored.
    def block() -> None:
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SHUTDOWN_SIGNALS)

    def unblock() -> None:
        if (mask := vars(_forking).pop("mask", None)) is not None:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def restore() -> None:
        _restore_handlers()
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore)
