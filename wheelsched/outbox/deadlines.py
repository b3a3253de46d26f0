"""Keeps a relay from waiting silently for its database.

No driver's timeout covers a frozen server or a proxy that drops everything, and a blocked call cannot be interrupted. So a running relay
makes its calls on another thread, which it can abandon. If such a call completes later, it takes a lease that has ended, releases its own
lease, or settles rows that the server has answered for. All of those are harmless.
"""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from contextlib import closing
from queue import SimpleQueue
from typing import Any, Final, TypeAlias, TypeVar

import structlog

from wheelsched.outbox.storage import Rows, Storage

log = structlog.get_logger("wheelsched.outbox")

T = TypeVar("T")
_Calls: TypeAlias = SimpleQueue[tuple[Callable[[Rows], Any], Future[Any]] | None]

TRANSACTION_S_MAX: Final = 20.0
# Each abandoned call may hold one of the database's connections.
ABANDONED_MAX: Final = 16


class DatabaseThread:
    """Runs transactions on a thread, and replaces that thread and its connection if one takes longer than `timeout_s`."""

    def __init__(self, storage: Storage, timeout_s: float) -> None:
        self._storage, self._timeout_s = storage, timeout_s
        self._current: tuple[threading.Thread, _Calls] | None = None
        self._abandoned: list[threading.Thread] = []

    @property
    def is_exhausted(self) -> bool:
        """Whether so many abandoned calls are still blocked that no further connection is opened."""
        return sum(thread.is_alive() for thread in self._abandoned) >= ABANDONED_MAX

    def transact(self, work: Callable[[Rows], T]) -> T:
        """Call `work` in a transaction. Raise TimeoutError if that takes too long, in which case it may still commit."""
        thread, calls = self._current = self._current or self._start()
        result: Future[T] = Future()
        calls.put((work, result))
        if wait([result], self._timeout_s).done:
            return result.result()
        calls.put(None)
        self._current, self._abandoned = None, [*filter(threading.Thread.is_alive, self._abandoned), thread]
        self._storage.drop_idle_connections()
        raise TimeoutError(f"the database did not respond within {self._timeout_s:g} s, so the relay will open a new connection")

    def close(self) -> None:
        """End the thread, which closes its connection."""
        if self._current is not None:
            (thread, calls), self._current = self._current, None
            calls.put(None)
            thread.join(self._timeout_s)

    def _start(self) -> tuple[threading.Thread, _Calls]:
        if self.is_exhausted:
            raise TimeoutError(f"{ABANDONED_MAX} connections to the database are blocked; end them, or restart the relay")
        calls: _Calls = SimpleQueue()
        thread = threading.Thread(target=contextvars.copy_context().run, args=(self._serve, calls), name="wheelsched database", daemon=True)
        thread.start()
        return thread, calls

    def _serve(self, calls: _Calls) -> None:
        with closing(self._storage):
            while (call := calls.get()) is not None:
                work, result = call
                try:
                    result.set_result(self._storage.transact(work))
                except BaseException as error:
                    result.set_exception(error)


def warn_if_slow(table: str, call: Callable[[], T]) -> T:
    """Make a database call on the caller's own thread, whose connection may hold a test's transaction. Log a warning if it is slow."""
    timer = threading.Timer(TRANSACTION_S_MAX, lambda: log.warning("outbox_database_slow", table=table, waited_s=TRANSACTION_S_MAX))
    timer.daemon = True
    timer.start()
    try:
        return call()
    finally:
        timer.cancel()
