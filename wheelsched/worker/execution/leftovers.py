"""Keeps count of code that is still running although its attempt has ended, and of what is left when the worker exits."""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
from contextlib import suppress

from wheelsched.worker.attempt.scope import Scope
from wheelsched.worker.host import system, waits
from wheelsched.worker.host.default_executor import GIVEN_UP_AT_S


class Leftovers:
    """The scopes of abandoned handlers, and the threads and programs that have appeared since the worker began to claim."""

    def __init__(self) -> None:
        self._abandoned: list[Scope] = []
        self._threads_before: set[threading.Thread] | None = None
        self._processes_before: set[system.ProcessId] | None = None

    def begin(self) -> None:
        """Note the threads and programs that exist before the first job. They are the application's to end."""
        self._threads_before = set(threading.enumerate())
        self._processes_before = system.process_tree([os.getpid()])

    def add_abandoned(self, scope: Scope) -> None:
        if scope not in self._abandoned:  # The attempts of a batch share one.
            self._abandoned.append(scope)

    def count_stuck(self, for_s: float) -> int:
        """Count the abandoned handlers that still run, and the calls of `asyncio.to_thread` that were given up more than `for_s` ago."""
        self._abandoned = [scope for scope in self._abandoned if scope.is_active()]
        before_s = time.monotonic() - for_s
        given_up = {call for call, at_s in GIVEN_UP_AT_S.copy().items() if at_s < before_s}
        return len(self._abandoned) + len(given_up.difference(*(scope.calls for scope in self._abandoned)))

    def has_abandoned(self) -> bool:
        return any(scope.is_active() for scope in self._abandoned)

    def blocks_exit(self) -> bool:
        """Return True if a thread has been left that Python would wait for when it exits."""
        if self._threads_before is None:
            return False
        busy = waits.threads_by_call().values()
        threads = set(threading.enumerate()) - self._threads_before
        return any(not thread.daemon and (thread in busy or not waits.is_executor_thread(thread)) for thread in threads)

    def terminate_programs(self) -> None:
        """Terminate the programs that have been left, except those in a session of their own. Call this only as the process ends."""
        if self._processes_before is None:
            return
        # Python ends `multiprocessing` children itself, and a pool would deadlock on workers that were killed under it.
        managed = {child.pid for child in multiprocessing.active_children()}
        for pid in system.children(os.getpid()):
            tree = system.process_tree([pid])
            with suppress(OSError):
                is_new = system.identify(pid) not in self._processes_before
                if is_new and not system.leads_session(pid) and not any(process.pid in managed for process in tree):
                    system.send_signal(tree, signal.SIGTERM)
