"""Records which writes a step or a handler has made to its databases. `checks.py` uses that to reject a save.

A library that reports its statements calls `note_write`, and the calling context says whose write it is. Other writes are found by
comparing *marks*: values that describe what a session or connection has not committed, and that change with each write.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeAlias
from weakref import WeakSet

from wheelsched.worker.attempt.steps import ENCLOSING, RunningStep

# Each mark comes with the name of its database, for the error message.
Marks: TypeAlias = set[tuple[str, Hashable]]

_FIRST_WORD: Final = re.compile(r"(?:\s|--[^\n]*|/\*.*?\*/)*+(\w+)", re.DOTALL)
_INNER_WRITE: Final = re.compile(r"[()]\s*(?:INSERT\s+INTO|DELETE\s+FROM|MERGE\s+INTO|UPDATE\s)", re.IGNORECASE)
_WRITES: Final = frozenset(("INSERT", "UPDATE", "DELETE", "MERGE", "REPLACE"))


class Watch:
    """The writes of one step, or of a handler outside its steps. `before` has the marks at its start, or is None if they are unknown."""

    def __init__(self, before: Marks | None) -> None:
        self.before = before
        self._noted: dict[Hashable, tuple[str, Callable[[], bool]]] = {}

    def note(self, source: Hashable, database: str, is_uncommitted: Callable[[], bool]) -> None:
        if source not in self._noted:  # Each transaction may have a new source, so a long loop must not collect them.
            for other, (_, is_still_uncommitted) in self._noted.copy().items():
                if not is_still_uncommitted():
                    self.forget(other)
        self._noted[source] = database, is_uncommitted

    def forget(self, source: Hashable) -> None:
        self._noted.pop(source, None)

    def find_uncommitted(self, marks: Marks | None) -> str | None:
        """Return the name of a database with one of these writes that is not committed yet."""
        found = [database for database, is_uncommitted in self._noted.copy().values() if is_uncommitted()]
        if marks is not None and self.before is not None:
            found += [database for database, _ in marks - self.before]
        return min(found, default=None)


class Watches:
    """The watches of one attempt, and the SQLAlchemy sessions that it is known to use."""

    def __init__(self) -> None:
        self.of_handler = Watch(None)
        self.of_steps: dict[RunningStep, Watch] = {}
        self.sessions: WeakSet[Any] = WeakSet()

    def of_caller(self) -> list[Watch]:
        """Return the watches of the steps that the calling code is part of, or else the handler's."""
        return [watch for step in ENCLOSING.get() if (watch := self.of_steps.get(step)) is not None] or [self.of_handler]


# It is set once an attempt uses its checkpoint, so that other jobs pay for nothing.
WATCHES: Final[ContextVar[Watches | None]] = ContextVar("wheelsched_watches", default=None)


def note_write(source: Hashable, database: str, is_uncommitted: Callable[[], bool], watches: Sequence[Watch] | None = None) -> None:
    """Record that the calling code has written through `source`, a session or a connection. It replaces that source's earlier writes."""
    if (attempt := WATCHES.get()) is not None:
        for watch in attempt.of_caller() if watches is None else watches:
            watch.note(source, database, is_uncommitted)


def is_watched_write(statement: object) -> bool:
    """Return whether the calling code is watched, and an SQL statement changes rows."""
    if WATCHES.get() is None or (found := _FIRST_WORD.match(text := str(statement))) is None:
        return False
    word = found[1].upper()
    return word in _WRITES or (word == "WITH" and _INNER_WRITE.search(text) is not None)
