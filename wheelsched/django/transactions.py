"""Which of the application's transactions a job joins, and when it must not be enqueued at once."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper

from wheelsched.django.conf import get_outbox_databases

# The connections whose transactions enclose a running `on_commit` callback of another database. Each belongs to one thread.
_around_callbacks: Final[set[Any]] = set()


@functools.cache
def watch_commit_callbacks() -> None:
    """Let an `on_commit` callback enqueue while other databases' transactions are still open, as under `ATOMIC_REQUESTS`.

    The application has chosen the commit to wait for. Django has no signal for its callbacks, so this wraps the method that runs them.
    """
    run_callbacks = BaseDatabaseWrapper.run_and_clear_commit_hooks

    @functools.wraps(run_callbacks)
    def run(committed: Any) -> None:
        opened = connections.all(initialized_only=True) if committed.run_on_commit else ()
        around = {connection for connection in opened if _has_transaction(connection)}
        _around_callbacks.update(around)
        try:
            run_callbacks(committed)
        finally:
            _around_callbacks.difference_update(around)

    BaseDatabaseWrapper.run_and_clear_commit_hooks = run


def choose_database(*, preferred: str | None = None) -> str:
    """Return the database whose outbox takes a job: the first listed one with a transaction, or else the first listed one.

    A listed database that is `preferred` counts as the first. Raise `ImproperlyConfigured` if only an unlisted one has a transaction.
    """
    listed = sorted(get_outbox_databases(), key=lambda alias: alias != preferred)
    opened = {connection.alias: connection for connection in connections.all(initialized_only=True)}
    for alias in listed:
        if alias in opened and _defers_commits(opened[alias]):
            return alias
    if (unlisted := _find_transaction()) is not None:
        raise ImproperlyConfigured(
            f"a job cannot join the transaction in the database {unlisted!r}, because no worker relays its outbox; "
            "add it to WHEELSCHED['OUTBOX_DATABASES'] and migrate it, or enqueue from transaction.on_commit"
        )
    return listed[0] if listed else DEFAULT_DB_ALIAS


def call_on_commit(function: Callable[[], object], *, using: str | None) -> None:
    """Call `function` after the commit of the transaction that `create_on_commit` would join."""
    transaction.on_commit(function, using=using or choose_database(preferred=DEFAULT_DB_ALIAS))


def reject_transaction(method: str, risk: str, remedy: str) -> None:
    """Raise if the application has a transaction, which `method` would not wait for."""
    if (alias := _find_transaction()) is not None:
        raise transaction.TransactionManagementError(f"{method} was called in a transaction of the database {alias!r}, so {risk}; {remedy}")


def own_atomic_block(connection: Any) -> Any:
    """Return the application's outermost atomic block on `connection`, or None if there are only those of a `TestCase`."""
    return next((block for block in connection.atomic_blocks if not getattr(block, "_from_testcase", False)), None)


def _find_transaction() -> str | None:
    """Return the alias of a database in which the application has begun a transaction."""
    for connection in connections.all(initialized_only=True):
        if _has_transaction(connection):
            return str(connection.alias)
    return None


def _has_transaction(connection: Any) -> bool:
    """Return whether the application has begun a transaction, other than one that encloses the running `on_commit` callback."""
    is_open = _defers_commits(connection) and (connection.in_atomic_block or not _is_idle(connection.connection))
    return is_open and connection not in _around_callbacks


def _defers_commits(connection: Any) -> bool:
    """Return whether a write would wait for the application's commit, because of `atomic` or because autocommit is off."""
    if connection.in_atomic_block:
        return own_atomic_block(connection) is not None
    return connection.connection is not None and not connection.autocommit


def _is_idle(driver: Any) -> bool:
    """Return whether a connection of sqlite3 or psycopg has run nothing since its last commit. Other drivers do not say."""
    status = getattr(getattr(driver, "info", None), "transaction_status", None)
    return status == 0 or getattr(driver, "in_transaction", None) is False
