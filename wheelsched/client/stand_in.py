"""Starts a *stand-in* for a data directory's node while no worker runs: a node that accepts and shows jobs, but starts none.

It is this program's child, and ends with this program or as soon as a worker starts. `cli/processes/own_node.py` is its process.
"""

from __future__ import annotations

import atexit
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from typing import IO, Final

from wheelsched.client.transport import NodeFailed
from wheelsched.core.data_dir_locks import has_node, has_worker
from wheelsched.core.data_dirs import NODE_MODULE, NODE_STOP_S, NODE_STOP_SIGNAL, STAND_IN, STAND_IN_LOG_FILE
from wheelsched.core.disk_support import has_rocksdict
from wheelsched.core.platforms import IS_WINDOWS, lock_nowait
from wheelsched.core.recorded_settings import read_recorded_settings

POLL_S: Final = 0.02
# For this long after a stand-in has failed, callers get its error instead of starting another.
_FAILURE_KEPT_S: Final = 5.0
_LOG_CHARACTERS_MAX: Final = 64 * 1024
_START_LINE: Final = "--- starting a stand-in\n"
# The node's own message, or the last line of the interpreter's.
_CAUSE: Final = re.compile(r"^error: (.*)|\ATraceback.*\n(.+)|\A(\S+: Error while finding module.*)", re.MULTILINE | re.DOTALL)

_starting = threading.RLock()
_children: Final[set[int]] = set()
_node_starters: Final[list[Callable[[str], object]]] = []


def expect_node(data_dir: str) -> bool:
    """Return whether a node is about to listen in `data_dir`, and start one if nobody else will. Raise `NodeFailed` if that has failed."""
    with _starting:
        for start_node in _node_starters:
            start_node(data_dir)
        _reap()
        try:
            if has_worker(data_dir) or has_node(data_dir):
                return True
        except (FileNotFoundError, PermissionError):
            return False
        if not _can_run_node() or read_recorded_settings(data_dir) is None:
            return False
        try:
            with suppress(BlockingIOError):
                _start(data_dir)
        except OSError as error:
            raise NodeFailed(f"the node in {data_dir} could not start: {error}") from error
        return True


@contextmanager
def preferring(start_node: Callable[[str], object]) -> Iterator[None]:
    """During the block, first offer each directory that lacks a node to `start_node`, which may start a worker's node there."""
    _node_starters.append(start_node)
    try:
        yield
    finally:
        with _starting:
            _node_starters.clear()


def take_log_lines(data_dir: str) -> list[str]:
    """Remove and return what the directory's stand-ins have logged."""
    with suppress(OSError), open(os.path.join(data_dir, STAND_IN_LOG_FILE), "r+", encoding="utf-8", errors="replace") as log:
        text = log.read()
        log.truncate(0)
        return text.replace(_START_LINE, "").splitlines()
    return []


def _can_run_node() -> bool:
    # The executable of a frozen application would start that application again.
    if getattr(sys, "frozen", False) and os.path.basename(sys.executable) != "wheelsched":
        return False
    return find_spec("wheelsched.cli") is not None and has_rocksdict()


def _start(data_dir: str) -> None:
    """Start a stand-in. It inherits the lock on its log, so this raises `BlockingIOError` for as long as another one lives."""
    path = os.path.join(data_dir, STAND_IN_LOG_FILE)
    with open(path, "a+", encoding="utf-8", errors="replace", opener=partial(os.open, mode=0o600)) as log:
        lock_nowait(log.fileno())
        log.seek(0)
        text = log.read()
        is_recent = abs(time.time() - os.fstat(log.fileno()).st_mtime) < _FAILURE_KEPT_S
        if is_recent and (cause := _CAUSE.search(text.rpartition(_START_LINE)[2].strip())):
            raise NodeFailed(f"the node in {data_dir} could not start: {' '.join(''.join(cause.groups('')).split())}")
        if len(text) > _LOG_CHARACTERS_MAX:
            log.truncate(0)
        log.write(_START_LINE)
        log.flush()
        _children.add(_spawn(data_dir, log))


def _spawn(data_dir: str, log: IO[str]) -> int:
    python, environment = sys.executable or "", dict(os.environ)
    if not getattr(sys, "frozen", False) and not os.path.basename(python).lower().startswith("python"):
        # A server such as uWSGI embeds Python, and may have set the import path itself.
        python = os.path.join(sys.exec_prefix, "bin", f"python{sys.version_info.major}.{sys.version_info.minor}")
        environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
    command = [python, "-P", "-m", NODE_MODULE, data_dir, str(os.getpid()), STAND_IN, "text"]
    actions = [(os.POSIX_SPAWN_DUP2, log.fileno(), 2), *((os.POSIX_SPAWN_OPEN, number, os.devnull, os.O_RDWR, 0) for number in (0, 1))]
    defaults = (signal.Signals[NODE_STOP_SIGNAL], signal.SIGCHLD)
    # gevent replaces `subprocess` and the functions of `os` with ones that need its main thread.
    pid: int = sys.modules["posix"].posix_spawn(python, command, environment, file_actions=actions, setsigmask=(), setsigdef=defaults)
    return pid


def _reap() -> None:
    for pid in list(_children):
        with suppress(ChildProcessError):  # The application has collected it, or this process is a fork.
            if not sys.modules["posix"].waitpid(pid, os.WNOHANG)[0]:
                continue
        _children.discard(pid)


@atexit.register
def stop_all() -> None:
    """Stop this program's stand-ins and wait for them, so that a script or a test run leaves no process behind."""
    _reap()
    for pid in list(_children):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal.Signals[NODE_STOP_SIGNAL])
    for _ in range(round(NODE_STOP_S / POLL_S)):
        if not _children:
            return
        time.sleep(POLL_S)
        _reap()


def _reset_after_fork() -> None:
    global _starting
    _starting = threading.RLock()
    _node_starters.clear()


if not IS_WINDOWS:  # A fork during `_start` would keep the log's lock.
    os.register_at_fork(before=lambda: _starting.acquire(), after_in_parent=lambda: _starting.release(), after_in_child=_reset_after_fork)
