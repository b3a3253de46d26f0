"""The outbox table through SQLAlchemy 2, with a blocking or an asynchronous engine."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable, Sequence
from typing import Any, Final, TypeVar

import sqlalchemy as sa
from sqlalchemy.dialects import mysql
from sqlalchemy.orm import Session, scoped_session

from wheelsched.outbox.storage import LIMIT_IDLE_TRANSACTION, NewRow, PendingRow, RejectedRow, Rows, Storage

T = TypeVar("T")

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
        sa.Index(f"{name}_order", "ordering_key", "id"),
    )


@functools.cache
def _table(name: str) -> sa.Table:
    return define_table(name, sa.MetaData())


def insert(connection: Any, table: str, rows: Sequence[NewRow]) -> None:
    connection.execute(_table(table).insert(), rows)


async def insert_async(connection: Any, table: str, rows: Sequence[NewRow]) -> None:
    await connection.execute(_table(table).insert(), rows)


def open_storage(engine: Any, table: str) -> Storage:
    if isinstance(engine, sa.Engine):
        return _EngineStorage(engine, table)
    if isinstance(engine, _ASYNC_ENGINES):
        return _AsyncEngineStorage(engine.sync_engine, table)  # type: ignore[attr-defined]
    raise TypeError(f"database is a {type(engine).__name__}; pass the Engine or AsyncEngine")


class _EngineStorage(Storage):
    def __init__(self, engine: sa.Engine, table: str) -> None:
        self._engine, self._table = engine, _table(table)

    def transact(self, work: Callable[[Rows], T]) -> T:
        return self._with_connection(lambda connection: work(_Rows(connection, self._table)))

    def create_table(self) -> None:
        self._with_connection(lambda connection: self._table.create(connection, checkfirst=True))

    def close(self) -> None:
        """Do nothing, because each transaction returns its connection to the engine's pool."""

    def _with_connection(self, work: Callable[[sa.Connection], T]) -> T:
        with self._engine.begin() as connection:
            return work(connection)


class _AsyncEngineStorage(_EngineStorage):
    """Gives each calling thread an event loop and a copy of the engine's pool, because an asynchronous connection belongs to one loop."""

    def __init__(self, engine: sa.Engine, table: str) -> None:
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
            async with engine.begin() as connection:
                result: T = await connection.run_sync(work)
                return result

        result: T = runner.run(run())
        return result


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


class _Rows:
    def __init__(self, connection: sa.Connection, table: sa.Table) -> None:
        self._connection, self._table = connection, table

    def lock_pending(self, *, after_id: int, limit: int) -> list[PendingRow]:
        this, other = self._table.c, self._table.alias("earlier").c
        earlier = sa.exists().where(other.ordering_key == this.ordering_key, other.id < this.id, other.error.is_(None))
        query = sa.select(this.id, this.idempotency_key, this.body).where(this.id > after_id, this.error.is_(None), ~earlier)
        rows = [
            PendingRow(*row) for row in self._connection.execute(query.order_by(this.id).limit(limit).with_for_update(skip_locked=True))
        ]
        if rows and self._connection.dialect.name == "postgresql":
            self._connection.exec_driver_sql(LIMIT_IDLE_TRANSACTION)
        return rows

    def delete(self, ids: Sequence[int]) -> None:
        self._connection.execute(self._table.delete().where(self._table.c.id.in_(ids)))

    def reject(self, row_id: int, error: str) -> None:
        self._connection.execute(self._table.update().where(self._table.c.id == row_id).values(error=error))

    def list_rejected(self, limit: int) -> list[RejectedRow]:
        columns = self._table.c
        query = sa.select(columns.id, columns.body, columns.error).where(columns.error.is_not(None)).order_by(columns.id).limit(limit)
        return [RejectedRow(*row) for row in self._connection.execute(query)]

    def clear_errors(self, ids: Sequence[int] | None) -> int:
        update = self._table.update().where(self._table.c.error.is_not(None)).values(error=None)
        return self._connection.execute(update if ids is None else update.where(self._table.c.id.in_(ids))).rowcount
