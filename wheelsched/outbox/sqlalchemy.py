"""The outbox table through SQLAlchemy 2, with a blocking or an asynchronous engine."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, TypeVar

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import Session, scoped_session

from wheelsched.outbox.storage import (
    LEASE_COLUMN,
    TUNE_POSTGRESQL,
    Lease,
    ListedRow,
    NewRow,
    PendingRow,
    RejectedRow,
    Rows,
    Storage,
    TableRef,
    split_inserts,
)

T = TypeVar("T")

_MYSQL: Final = ("mysql", "mariadb")
BLOCKING: Final = (Session, scoped_session, sa.Connection)
ASYNCHRONOUS: tuple[type, ...] = ()
_ASYNC_ENGINES: tuple[type, ...] = ()

try:
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine, AsyncSession, async_scoped_session
except ImportError:  # it needs greenlet, which SQLAlchemy does not install by itself
    pass
else:
    ASYNCHRONOUS, _ASYNC_ENGINES = (AsyncSession, async_scoped_session, AsyncConnection), (AsyncEngine,)


def define_table(name: str, metadata: sa.MetaData) -> sa.Table:
    return sa.Table(
        name,
        metadata,
        # SQLite numbers only a column of the type INTEGER by itself, and MySQL's TEXT ends at 64 KiB.
        sa.Column("id", sa.BigInteger().with_variant(sa.Integer(), "sqlite"), primary_key=True),
        sa.Column("idempotency_key", sa.String(255), nullable=False),
        sa.Column("ordering_key", sa.String(32)),
        sa.Column("body", sa.Text().with_variant(mysql.LONGTEXT(), "mysql", "mariadb"), nullable=False),
        sa.Column("error", sa.Text()),
        sa.Column("created_at", sa.DateTime(timezone=True), nullable=False, server_default=sa.func.now()),
        sa.Column(LEASE_COLUMN, sa.BigInteger()),
        sa.Index(f"{name}_order", "ordering_key", "id"),
        sqlite_autoincrement=True,
        # The database's default may be latin1 or utf8mb3, which would reject or replace some characters.
        mysql_charset="utf8mb4",
        mariadb_charset="utf8mb4",
    )


def _definition(table: TableRef) -> sa.Table:
    """Return the table from `Outbox.define_table`, which carries the application's schema and bind, or else one of our own."""
    if table.definition is None:
        table.definition = define_table(table.name, sa.MetaData())
    definition: sa.Table = table.definition
    return definition


def insert(connection: Any, table: TableRef, rows: Sequence[NewRow]) -> None:
    for arguments in _inserts(table, rows):
        connection.execute(*arguments)


async def insert_async(connection: Any, table: TableRef, rows: Sequence[NewRow]) -> None:
    for arguments in _inserts(table, rows):
        await connection.execute(*arguments)


def _inserts(table: TableRef, rows: Sequence[NewRow]) -> list[tuple[Any, ...]]:
    """Return the arguments of each `execute`. None leads to `executemany`, whose statement psycopg would prepare on the server."""
    statement = _definition(table).insert()
    return [(statement, group[0]) if len(group) == 1 else (statement.values(group),) for group in split_inserts(rows)]


def open_storage(engine: Any, table: TableRef) -> Storage:
    if isinstance(engine, sa.Engine):
        return _EngineStorage(engine, table)
    if isinstance(engine, _ASYNC_ENGINES):
        return _AsyncEngineStorage(engine.sync_engine, table)  # type: ignore[attr-defined]
    raise TypeError(f"database is a {type(engine).__name__}; pass the Engine or AsyncEngine")


class _EngineStorage(Storage):
    def __init__(self, engine: sa.Engine, table: TableRef) -> None:
        self._engine, self._table = engine, table

    def transact(self, work: Callable[[Rows], T]) -> T:
        def run(connection: sa.Connection) -> T:
            with _without_prepared_statements(connection):
                return work(_Rows(connection, _definition(self._table)))

        return self._with_connection(run)

    def create_table(self) -> None:
        create = partial(_definition(self._table).create, checkfirst=True)
        try:
            self._with_connection(create)
        except sa.exc.DBAPIError:  # Another process may have created the table since the check. Any other error is raised again.
            self._with_connection(create)

    def drop_idle_connections(self) -> None:
        if self._engine.name != "sqlite" and not self._engine.dialect.is_async:
            self._engine.dispose(close=False)  # Closing a silent connection could block.

    def close(self) -> None:
        """Do nothing, because each transaction returns its connection to the engine's pool."""

    def _with_connection(self, work: Callable[[sa.Connection], T]) -> T:
        with self._engine.connect() as connection:
            return _in_transaction(connection, work)


class _AsyncEngineStorage(_EngineStorage):
    """Gives each calling thread an event loop and a copy of the engine's pool, because an asynchronous connection belongs to one loop."""

    def __init__(self, engine: sa.Engine, table: TableRef) -> None:
        super().__init__(engine, table)
        self._local = threading.local()

    def close(self) -> None:
        if (opened := vars(self._local).pop("opened", None)) is not None:
            runner, engine = opened
            with runner:
                runner.run(engine.dispose())

    def _with_connection(self, work: Callable[[sa.Connection], T]) -> T:
        if _is_loop_running():
            raise RuntimeError("this outbox method blocks; in async code, call it with asyncio.to_thread")
        if not hasattr(self._local, "opened"):
            original = self._engine
            copy = sa.Engine(original.pool.recreate(), original.dialect, original.url, execution_options=original.get_execution_options())
            self._local.opened = asyncio.Runner(loop_factory=asyncio.new_event_loop), AsyncEngine(copy)
        runner, engine = self._local.opened

        async def run() -> T:
            async with engine.connect() as connection:
                result: T = await connection.run_sync(_in_transaction, work)
                return result

        result: T = runner.run(run())
        return result


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _in_transaction(connection: sa.Connection, work: Callable[[sa.Connection], T]) -> T:
    if connection.dialect.name in _MYSQL:
        # At the default level, InnoDB also locks the gap at the end of the table, which blocks the application's inserts.
        connection.execution_options(isolation_level="READ COMMITTED")
    with connection.begin():
        return work(connection)


@contextmanager
def _without_prepared_statements(connection: sa.Connection) -> Iterator[None]:
    """Keep psycopg from preparing the relay's statements, which fails behind a pooler such as PgBouncer."""
    driver: Any = connection.connection.driver_connection
    if (threshold := getattr(driver, "prepare_threshold", None)) is None:
        yield
        return
    driver.prepare_threshold = None
    try:
        yield
    finally:
        driver.prepare_threshold = threshold


class _Rows:
    def __init__(self, connection: sa.Connection, table: sa.Table) -> None:
        self._execute, self._table, self._columns = connection.execute, table, table.c
        self._dialect = connection.dialect.name
        if self._dialect == "postgresql":
            connection.exec_driver_sql(TUNE_POSTGRESQL)

    def column_names(self) -> list[str]:
        with self._execute(sa.select(sa.text("*")).select_from(self._table).where(sa.false())) as result:
            return list(result.keys())

    def list_unkeyed(self, columns: Sequence[str], after_id: int | None, limit: int) -> list[ListedRow]:
        key, row_id = self._columns.ordering_key, self._columns.id
        # Without the hint, SQLite scans the whole table if its statistics say that most rows have the same key.
        is_unkeyed = sa.func.unlikely(key.is_(None)) if self._dialect == "sqlite" else key.is_(None)
        query = self._pending(columns).where(is_unkeyed, *([] if after_id is None else [row_id > after_id]))
        # MySQL sorts the rows if the order names a column that is NULL. PostgreSQL avoids the index unless it does.
        query = query.order_by(row_id) if self._dialect in _MYSQL else query.order_by(key, row_id)
        return [ListedRow(*row) for row in self._execute(query.limit(limit))]

    def list_keyed(self, columns: Sequence[str], after_key: str, limit: int) -> list[ListedRow]:
        key = self._columns.ordering_key
        query = self._pending(columns).where(key > after_key).order_by(key, self._columns.id).limit(limit)
        return [ListedRow(*row) for row in self._execute(query)]

    def _pending(self, columns: Sequence[str]) -> Any:
        return sa.select(*(self._columns[name] for name in columns)).where(self._columns.error.is_(None))

    def lock(self, ids: Sequence[int]) -> Sequence[int]:
        if self._dialect == "sqlite":
            return ids
        return self._execute(sa.select(self._columns.id).where(self._columns.id.in_(ids)).with_for_update(skip_locked=True)).scalars().all()

    def lease(self, ids: Sequence[int], lease: Lease) -> None:
        until = self._columns.leased_until_us
        is_free = sa.or_(until.is_(None), until <= lease.now_us, until > lease.horizon_us)
        self._execute(self._table.update().where(self._columns.id.in_(ids), is_free).values(leased_until_us=lease.until_us))

    def read(self, ids: Sequence[int], lease: Lease | None) -> list[PendingRow]:
        query = self._pending(PendingRow._fields).where(self._columns.id.in_(ids))
        if lease is not None:
            query = query.where(self._columns.leased_until_us == lease.until_us)
        return [PendingRow(*row) for row in self._execute(query)]

    def release(self, ids: Sequence[int], lease: Lease) -> None:
        update = self._table.update().where(self._columns.id.in_(ids), self._columns.leased_until_us == lease.until_us)
        self._execute(update.values(leased_until_us=None))

    def delete(self, rows: Sequence[PendingRow]) -> None:
        # Given many ids, MySQL may scan a small table, and wait there for rows that the application has not committed yet.
        for group in ([row] for row in rows) if self._dialect in _MYSQL else [rows]:
            self._execute(self._table.delete().where(*self._matching(group)))

    def reject(self, row: PendingRow, error: str) -> None:
        self._execute(self._table.update().where(*self._matching([row])).values(error=error))

    def _matching(self, rows: Sequence[PendingRow]) -> tuple[Any, Any]:
        return self._columns.id.in_([row.id for row in rows]), self._columns.idempotency_key.in_([row.idempotency_key for row in rows])

    def list_rejected(self, limit: int) -> list[RejectedRow]:
        columns = self._columns
        query = sa.select(columns.id, columns.body, columns.error).where(columns.error.is_not(None)).order_by(columns.id).limit(limit)
        return [RejectedRow(*row) for row in self._execute(query)]

    def clear_errors(self, ids: Sequence[int] | None) -> int:
        update = self._table.update().where(self._columns.error.is_not(None)).values(error=None)
        return self._execute(update if ids is None else update.where(self._columns.id.in_(ids))).rowcount
