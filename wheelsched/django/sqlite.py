"""Makes the project's SQLite transactions wait for the outbox relay.

In Django's default mode, a transaction takes the write lock only at its first write. If it has read before, and the relay is writing or has
written since, SQLite fails it with "database is locked" instead of waiting. A transaction that takes the lock at its start does wait.
"""

from __future__ import annotations

from typing import Any

from django.db import connections
from django.db.backends.signals import connection_created

from wheelsched.django.conf import get_outbox_databases


def use_immediate_transactions() -> None:
    """Make `IMMEDIATE` the default `transaction_mode` of each SQLite database with an outbox."""
    connection_created.connect(_set_default_mode)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            _set_default_mode(connection)


def _set_default_mode(connection: Any, **_: Any) -> None:
    if connection.vendor == "sqlite" and connection.transaction_mode is None and connection.alias in get_outbox_databases():
        connection.transaction_mode = "IMMEDIATE"
