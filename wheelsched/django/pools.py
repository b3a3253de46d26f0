"""Keeps Django's PostgreSQL connection pools from giving a job a connection that a database restart has broken.

A pool hands out the connection that has been idle longest, so if that one works, no restart has broken the others. This holds because a
job's connection is also tested before it returns to its pool.
"""

from __future__ import annotations

from typing import Any, Final

from django.db import connections
from django.db.backends.signals import connection_created

# Another job may take the last idle connection first.
_WAIT_S: Final = 0.05

_pools: Final[dict[str, Any]] = {}


def watch_pools() -> None:
    """Remember each pool that is in use, and any other at its first use."""
    connection_created.connect(_remember_pool)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            _remember_pool(connection)


def _remember_pool(connection: Any, **_: Any) -> None:
    if hasattr(getattr(connection, "pool", None), "check_connection"):
        _pools[connection.alias] = connection.pool


def has_pools() -> bool:
    return bool(_pools)


def check_pools() -> None:
    """Test one idle connection of each pool, and all of them if that one is broken."""
    for alias, pool in _pools.copy().items():
        if not pool.closed and pool.get_stats()["pool_available"]:
            try:
                with pool.connection(timeout=_WAIT_S) as connection:
                    pool.check_connection(connection)
            except connections[alias].Database.Error:
                pool.check()


def check_before_return(connection: Any) -> None:
    """Test a pooled connection that a job has held. Its pool discards it only if a query has shown that it is broken."""
    if connection.alias in _pools:
        connection.is_usable()
