"""`Outbox`: a table in the application's database that holds jobs until a relay has created them."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from contextlib import closing
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final, TypeVar

from wheelsched.client import NewJob
from wheelsched.outbox.deadlines import warn_if_slow
from wheelsched.outbox.rows import build_row
from wheelsched.outbox.storage import DEFAULT_TABLE, NewRow, RejectedRow, Rows, Storage, TableRef

if TYPE_CHECKING:
    from sqlalchemy import MetaData, Table

T = TypeVar("T")

# PostgreSQL allows 63 characters in a name, and the index adds 13 to the table's.
_TABLE_NAME: Final = re.compile(r"[a-z_][a-z0-9_]{0,49}")


class Outbox:
    """A table in your database for jobs that must be created if and only if a transaction commits.

    Args:
        database: How the relay connects: a SQLAlchemy `Engine` or `AsyncEngine`, a psycopg connection string, or a function that returns a
            new blocking psycopg connection.
        table: The table's name, in up to 50 lowercase letters, digits and underscores.
    """

    def __init__(self, database: Any, *, table: str = DEFAULT_TABLE) -> None:
        if not _TABLE_NAME.fullmatch(table):
            raise ValueError(f"table {table!r} is not a valid name; use 1 to 50 of a-z 0-9 _, not starting with a digit")
        self.table = table
        self._table = TableRef(table)
        self._storage = _open_storage(database, self._table)

    def add(self, connection: Any, *jobs: NewJob) -> None:
        """Add jobs to the current transaction of `connection`. A delay counts from now, not from when the row is relayed.

        Raises ValueError for a job of more than 1 MiB or with a `parent`, and for any mistake that can be seen without the server.

        Args:
            connection: A SQLAlchemy `Session` or `Connection`, or a psycopg `Connection` or `Cursor`.
            jobs: The jobs, as from `task.new(payload)`.
        """
        insert = _find_insert(connection, is_async=False)
        if rows := self._build_rows(jobs):
            insert(connection, self._table, rows)

    async def add_async(self, connection: Any, *jobs: NewJob) -> None:
        """Add jobs to the current transaction of an asynchronous `connection`, as `add` does.

        Args:
            connection: A SQLAlchemy `AsyncSession` or `AsyncConnection`, or a psycopg `AsyncConnection` or `AsyncCursor`.
            jobs: The jobs, as from `task.new(payload)`.
        """
        insert = _find_insert(connection, is_async=True)
        if rows := self._build_rows(jobs):
            await insert(connection, self._table, rows)

    def create_table(self) -> None:
        """Create the table unless it exists. This blocks, even with an asynchronous engine."""
        with closing(self._storage):
            warn_if_slow(self.table, self._storage.create_table)

    def define_table(self, metadata: MetaData) -> Table:
        """Add the table to a SQLAlchemy `metadata` and return it, so that Alembic and `create_all` manage it with your own tables.

        From then on, `add` and the relay use this table, with its schema and with the bind that a session has for it.
        """
        from wheelsched.outbox.sqlalchemy import define_table

        table = define_table(self.table, metadata)
        self._table.schema, self._table.definition = table.schema, table
        return table

    def rejected(self, *, limit: int = 100) -> list[RejectedRow]:
        """Return up to `limit` rows that the server rejected, oldest first."""
        with closing(self._storage):
            return self._transact(lambda rows: rows.list_rejected(limit))

    def retry_rejected(self, ids: Sequence[int] | None = None) -> int:
        """Let the relay try the rejected rows with these `ids` again, or all of them. Return how many rows that is."""
        with closing(self._storage):
            return self._transact(lambda rows: rows.clear_errors(ids))

    def _transact(self, work: Callable[[Rows], T]) -> T:
        return warn_if_slow(self.table, lambda: self._storage.transact(work))

    def _build_rows(self, jobs: Sequence[NewJob]) -> list[NewRow]:
        now = self._now()
        return [build_row(job, now) for job in jobs]

    def _now(self) -> datetime:
        return datetime.now(UTC)


def _libraries_of(value: object) -> set[str]:
    """Return the top-level packages that define the class of `value` and its bases, without importing any."""
    return {cls.__module__.partition(".")[0] for cls in type(value).__mro__}


def _open_storage(database: Any, table: TableRef) -> Storage:
    if isinstance(database, Storage):
        return database
    libraries = _libraries_of(database)
    if "sqlalchemy" in libraries:
        from wheelsched.outbox.sqlalchemy import open_storage

        return open_storage(database, table)
    if isinstance(database, str) or callable(database):
        from wheelsched.outbox.psycopg import PsycopgStorage

        return PsycopgStorage(database, table)
    raise TypeError(
        f"database is a {type(database).__name__}; pass a SQLAlchemy engine, a psycopg connection string or a function that connects"
    )


def _find_insert(connection: object, *, is_async: bool) -> Callable[[Any, TableRef, Sequence[NewRow]], Any]:
    libraries, name = _libraries_of(connection), type(connection).__name__
    library: Any = None
    if "sqlalchemy" in libraries:
        from wheelsched.outbox import sqlalchemy as library
    elif "psycopg" in libraries:
        from wheelsched.outbox import psycopg as library
    if library is None or not isinstance(connection, library.BLOCKING + library.ASYNCHRONOUS):
        raise TypeError(f"cannot add jobs through a {name}; pass the SQLAlchemy session or psycopg connection that has the transaction")
    if isinstance(connection, library.ASYNCHRONOUS) != is_async:
        raise TypeError(f"with a {name}, use {'outbox.add(...)' if is_async else 'await outbox.add_async(...)'}")
    insert: Callable[[Any, TableRef, Sequence[NewRow]], Any] = library.insert_async if is_async else library.insert
    return insert
