"""Finds and signals the processes of a command.

A command leads its own session and process group. Programs such as `timeout` start further groups in that session, and are stopped too.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from typing import Final

import psutil

# How long a command has between SIGTERM and SIGKILL.
TERMINATE_S: Final = 10.0
# A process can outlast SIGKILL if it is stuck in the kernel, or belongs to another user.
_KILL_S: Final = 5.0
POLL_S: Final = 0.05


def stop_sessions(sessions: Collection[int]) -> Iterator[None]:
    """Terminate the sessions' processes, and kill those that remain. The caller waits for `POLL_S` each time that this yields."""
    kill_at_s = time.monotonic() + TERMINATE_S
    groups = live_groups(sessions)
    _signal(groups, signal.SIGTERM)
    _signal(groups, signal.SIGCONT)  # A suspended process cannot clean up.
    while (groups := live_groups(sessions)) and time.monotonic() < kill_at_s + _KILL_S:
        yield
        if time.monotonic() >= kill_at_s:
            _signal(groups, signal.SIGKILL)


def live_groups(sessions: Collection[int]) -> set[int]:
    """Return the sessions' process groups that still have a running member."""
    groups = set()
    for pid in psutil.pids():
        with suppress(OSError, psutil.Error):
            if os.getsid(pid) in sessions and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE:
                groups.add(os.getpgid(pid))
    return groups


def sessions_writing_to(pipe: int) -> set[int]:
    """Return the sessions of the processes whose standard output or error is this pipe. Only Linux reveals them."""
    name, sessions = f"pipe:[{os.fstat(pipe).st_ino}]", set()
    for pid in psutil.pids():
        with suppress(OSError):
            if any(os.readlink(f"/proc/{pid}/fd/{descriptor}") == name for descriptor in (1, 2)):
                sessions.add(os.getsid(pid))
    return sessions


def _signal(groups: Collection[int], number: int) -> None:
    for group in groups:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(group, number)
