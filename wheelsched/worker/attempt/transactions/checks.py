"""Rejects the save of a step or a checkpoint whose writes are not committed. A rollback would undo them, and no attempt would repeat them.

A transaction that has only read is no reason, and neither is a write that the handler has made outside a step, which a retry repeats.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from types import ModuleType, SimpleNamespace
from typing import Any, Final

from wheelsched.worker.attempt.steps import ENCLOSING, RunningStep
from wheelsched.worker.attempt.transactions.writes import WATCHES, Marks, Watch, Watches
from wheelsched.worker.outcomes import Fatal

# Locking a row also assigns an id, but changes no count. The counts may include those of earlier transactions.
_POSTGRESQL_MARK: Final = (
    "SELECT txid_current_if_assigned() || ':' || sum(n_tup_ins + n_tup_upd + n_tup_del) AS mark FROM pg_stat_xact_user_tables "
    "WHERE txid_current_if_assigned() IS NOT NULL HAVING sum(n_tup_ins + n_tup_upd + n_tup_del) > 0"
)
_IN_TRANSACTION: Final = 2  # libpq's PQTRANS_INTRANS


class Transactions:
    """Checks the saves of one attempt. `state` is its `job.state`.

    Nothing is checked for a job that runs in place, and so `is_stored` nowhere.

    Marks cannot say who has written, and a connection may be in use. So they are not read while another step runs beside the caller.
    """

    def __init__(self, state: SimpleNamespace, *, is_stored: bool) -> None:
        self._state = vars(state) if is_stored else {}
        self._is_stored = is_stored
        self._sqlalchemy = _load_sqlalchemy()
        self._watches = Watches()
        self._asking = asyncio.Lock()

    def follow_caller(self) -> None:
        """Watch the calling code from now on, with the tasks and threads that inherit its context."""
        if self._is_stored:
            if self._watches.of_handler.before is None:
                self._watches.of_handler.before = self.read_marks(at_start=True)
            WATCHES.set(self._watches)

    @contextmanager
    def watching(self, step: RunningStep) -> Iterator[Watch]:
        """Watch a step's writes during the block. The caller sets the marks `before`."""
        watch = self._watches.of_steps[step] = Watch(None)
        try:
            yield watch
        finally:
            del self._watches.of_steps[step]

    def check_step(self, step: RunningStep, marks: Marks | None) -> None:
        """Raise `Fatal` if a step that has returned has left a write uncommitted."""
        if (database := self._watches.of_steps[step].find_uncommitted(marks)) is not None:
            raise _not_committed(f"step {step.name[:100]!r}", database, "commit inside the step, and put no transaction around it")

    def check_checkpoint(self, marks: Marks | None) -> None:
        """Raise `Fatal` if the calling code has left a write uncommitted."""
        for watch in (self._watches.of_handler, *self._watches.of_caller()):
            if (database := watch.find_uncommitted(marks)) is not None:
                raise _not_committed("the checkpoint", database, "commit before each save")

    def read_marks(self, *, at_start: bool = False) -> Marks | None:
        """Return the marks of the attempt's sessions, and of the blocking connections on `job.state`."""
        if not self._is_alone():
            return None
        marks: Marks = set()
        for name, value in self._state.copy().items():
            with suppress(Exception):  # It may be closed, or belong to another thread.
                if (mark := _read_mark(value, at_start=at_start)) is not None:
                    marks.add((f"job.state.{name}", mark))
                elif self._sqlalchemy is not None and (session := self._sqlalchemy.session_of(value)) is not None:
                    self._watches.sessions.add(session)
        if self._sqlalchemy is not None:
            for session in list(self._watches.sessions):
                with suppress(RuntimeError):  # Another thread is changing it.
                    marks |= self._sqlalchemy.marks_of(session)
        return marks

    def must_await(self) -> bool:
        """Return whether an asynchronous connection on `job.state` has a transaction, which only `read_marks_async` can look at."""
        return any(map(_has_async_transaction, self._state.copy().values()))

    async def read_marks_async(self, *, at_start: bool = False) -> Marks | None:
        """Return the marks of `read_marks`, and those of the asynchronous connections on `job.state`."""
        if not self.must_await():
            return self.read_marks(at_start=at_start)
        async with self._asking:  # A step that starts meanwhile must not use the connection yet.
            if (marks := self.read_marks(at_start=at_start)) is None:
                return None
            for name, value in self._state.copy().items():
                with suppress(Exception):  # Its transaction may have failed.
                    if _has_async_transaction(value) and (mark := await _ask_async(value)) is not None:
                        marks.add((f"job.state.{name}", mark))
            return marks

    def _is_alone(self) -> bool:
        return self._watches.of_steps.copy().keys() <= set(ENCLOSING.get())


def _load_sqlalchemy() -> ModuleType | None:
    """Return the module that listens to SQLAlchemy, if the application uses version 2 or later."""
    if getattr(sys.modules.get("sqlalchemy"), "__version__", "1.").startswith(("0.", "1.")):
        return None
    from wheelsched.worker.attempt.transactions import sqlalchemy_writes

    return sqlalchemy_writes


def _is_a(value: Any, library: str, name: str) -> bool:
    """Return whether `value` has a library's class, without importing that library or evaluating a lazy object."""
    return any(kind.__name__ == name and kind.__module__.partition(".")[0] == library for kind in type(value).__mro__)


def _read_mark(value: Any, *, at_start: bool) -> object:
    """Return the mark of a connection of sqlite3, psycopg or psycopg2, or None."""
    if _is_a(value, "sqlite3", "Connection"):
        # The count includes committed changes. With `autocommit=False` a transaction is always open, so that it says nothing.
        return value.total_changes if at_start or (value.in_transaction and getattr(value, "autocommit", None) is not False) else None
    is_psycopg = _is_a(value, "psycopg", "Connection") or _is_a(value, "psycopg2", "connection")
    if is_psycopg and value.info.transaction_status == _IN_TRANSACTION:
        with value.cursor() as cursor:
            cursor.execute(_POSTGRESQL_MARK)
            return None if (row := cursor.fetchone()) is None else repr(row)
    return None


def _has_async_transaction(value: Any) -> bool:
    with suppress(Exception):  # It may be closed, or back in its pool.
        if _is_a(value, "psycopg", "AsyncConnection"):
            return bool(value.info.transaction_status == _IN_TRANSACTION)
        if _is_a(value, "asyncpg", "Connection") or _is_a(value, "asyncpg", "PoolConnectionProxy"):
            return bool(value.is_in_transaction())
    return False


async def _ask_async(value: Any) -> object:
    if not _is_a(value, "psycopg", "AsyncConnection"):
        return await value.fetchval(_POSTGRESQL_MARK)
    row = await (await value.execute(_POSTGRESQL_MARK, prepare=False)).fetchone()
    return None if row is None else repr(row)


def _not_committed(what: str, database: str, remedy: str) -> Fatal:
    message = f"{what} was not saved, because a write through {database} is not committed, and a rollback would lose it; {remedy}"
    return Fatal({"type": "CheckpointNotSaved", "message": message})
