"""Finds the writes that an attempt makes through SQLAlchemy 2. Importing this module starts to listen to all engines and sessions."""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, Final

import sqlalchemy as sa
from sqlalchemy.orm import Session

from wheelsched.worker.attempt.transactions.writes import WATCHES, Marks, Watch, is_watched_write, note_write

_SESSION: Final = "a SQLAlchemy session"
# The session that has last begun to flush, and the watches whose changes it writes.
_FLUSH: Final[ContextVar[tuple[Any, list[Watch]] | None]] = ContextVar("wheelsched_flush", default=None)


def session_of(value: Any) -> Session | None:
    """Return the `Session` that `value` is or wraps. Looking only at its class leaves lazy objects alone."""
    if type(value).__module__.startswith("sqlalchemy.ext.asyncio"):
        value = getattr(value, "sync_session", None)
    return value if issubclass(type(value), Session) else None


def marks_of(session: Session) -> Marks:
    """Return a mark for each change of an object that the session has not flushed."""
    changes: list[Hashable] = [(state, "deleted") for state in map(sa.inspect, session.deleted)]
    for state in map(sa.inspect, (*session.new, *session.dirty)):
        if state.pending:
            changes.append((state, "added"))
        for attribute in state.attrs:
            if (history := attribute.history).has_changes():
                changes.append((state, attribute.key, *map(id, history.added), len(history.deleted)))
    return {(_SESSION, change) for change in changes}


@sa.event.listens_for(sa.Engine, "after_cursor_execute")
def _on_statement(connection: Any, _cursor: Any, statement: str, *_: Any) -> None:
    if is_watched_write(statement) and (began := connection.get_transaction()) is not None and not connection._is_autocommit_isolation():
        session, watches = _FLUSH.get() or (None, None)
        is_flush = session is not None and session._flushing
        note_write(connection, "a SQLAlchemy connection", lambda: began.is_active, watches if is_flush else None)


@sa.event.listens_for(Session, "transient_to_pending")
def _on_add(session: Session, instance: Any) -> None:
    if WATCHES.get() is not None:
        began, state = session.get_transaction(), sa.inspect(instance)
        note_write(session, _SESSION, lambda: began is not None and session.get_transaction() is began and not state.transient)


@sa.event.listens_for(Session, "before_flush")
def _on_flush(session: Session, *_: Any) -> None:
    """Work out whose changes are flushed. A query in a step also flushes those that the handler has made before the step."""
    if (attempt := WATCHES.get()) is not None:
        marks = marks_of(session) if session in attempt.sessions else set()  # The changes of an unknown session may be of any age.
        watches = [watch for watch in attempt.of_caller() if watch is attempt.of_handler or marks - (watch.before or set())]
        _FLUSH.set((session, watches or [attempt.of_handler]))


@sa.event.listens_for(Session, "after_transaction_create")
def _on_begin(session: Session, transaction: Any) -> None:
    if transaction.parent is None and (attempt := WATCHES.get()) is not None:
        attempt.sessions.add(session)


@sa.event.listens_for(Session, "after_transaction_end")
def _on_end(session: Session, transaction: Any) -> None:
    """Count a session's commit even if it is bound to a connection whose transaction goes on, as in a test that rolls everything back."""
    if transaction.parent is None and (attempt := WATCHES.get()) is not None:
        with suppress(Exception):  # It may have no single bind.
            bind = session.get_bind()
            for watch in (attempt.of_handler, *attempt.of_steps.copy().values()):
                watch.forget(bind)
