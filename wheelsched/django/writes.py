"""Reports a handler's uncommitted writes to the worker, which then does not save a step or a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created

from wheelsched.django.transactions import own_atomic_block
from wheelsched.worker.attempt.transactions.writes import is_watched_write, note_write


def watch_writes() -> None:
    """Watch each connection that is open, and any other once it is."""
    connection_created.connect(_watch)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            _watch(connection)


def _watch(connection: Any, **_: Any) -> None:
    if not any(isinstance(wrapper, _Watcher) for wrapper in connection.execute_wrappers):
        connection.execute_wrappers.insert(0, _Watcher(connection))  # The application's `execute_wrapper` blocks remove the last one.


class _Watcher:
    """Wraps a connection's statements. Django has no signal for the end of a transaction, so it also wraps the methods that end one."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._ended_count = 0
        for name in ("commit", "rollback", "close"):
            setattr(connection, name, partial(self._end, getattr(connection, name)))

    def _end(self, method: Callable[[], None]) -> None:
        method()
        self._ended_count += 1

    def __call__(self, execute: Callable[..., Any], statement: Any, *arguments: Any) -> Any:
        result, connection = execute(statement, *arguments), self._connection
        if not connection.autocommit and is_watched_write(statement):
            note_write(connection, f"the Django database {connection.alias!r}", self._describe_transaction())
        return result

    def _describe_transaction(self) -> Callable[[], bool]:
        """Return a function that tells whether the current transaction is still open."""
        blocks, ended_count = self._connection.atomic_blocks, self._ended_count
        if blocks and (own := own_atomic_block(self._connection)) is not blocks[0]:
            return lambda: own in blocks  # In a `TestCase`, the end of the application's own block stands for the commit.
        return lambda: self._ended_count == ended_count
