"""Keeps the timers of retries and sleeping jobs on disk until they come within the horizon.

The row of a job that has started stays at its first `fire_at`, so the loader cannot find it by its next due time. This index is private to
the leader, and is rebuilt from the rows like the rest of its memory. It is thus a temporary SQLite database that is never synced.
"""

from __future__ import annotations

import sqlite3
import weakref
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from wheelsched.model.rows import JobState, due_at_ms
from wheelsched.scheduler.ready.queues import QueueState

_CACHE_KIB: Final = 4_096
_SERIAL_OFFSET: Final = 2**63  # SQLite's integers are signed
_Row = tuple[int, int, int, int, bytes, int, int, int, int, int]


class DistantRetry(NamedTuple):
    """A timer that is on disk. `number` grows with each one that is added."""

    number: int
    serial: int
    lane: int
    due_ms: int
    job_id: bytes
    version: int
    fire_at_ms: int
    priority: int
    is_callback: bool
    queue: QueueState


@dataclass(slots=True)
class _Table:
    """What memory knows about one group's timers."""

    counts: Counter[tuple[QueueState, int]] = field(default_factory=Counter)  # by queue and priority
    first_ms: dict[int, int] = field(default_factory=dict)  # by lane: no timer is due before this


@dataclass(eq=False)
class Listing:
    """A reader's position among the timers that were on disk at one moment."""

    last_number: int
    read_up_to: dict[int, int]  # by unfinished group
    removed: list[DistantRetry] = field(default_factory=list)  # before the reader had reached them


class DistantRetries:
    """The timers that are on disk, with a table for each group. They count in `QueueState.retrying`, like those in memory.

    Args:
        path: Where to create the database, or None to keep it in memory.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._database: sqlite3.Connection | None = None
        self._tables: dict[int, _Table] = {}
        self._queues: dict[int, QueueState] = {}  # by number
        self._last_number = 0
        self._listings: weakref.WeakSet[Listing] = weakref.WeakSet()

    def __len__(self) -> int:
        return sum(table.counts.total() for table in self._tables.values())

    def add_many(self, group: int, jobs: Iterable[tuple[JobState, QueueState]]) -> None:
        if (table := self._tables.get(group)) is None:
            table = self._tables[group] = _Table()
            columns = "number INTEGER PRIMARY KEY, serial UNIQUE, lane, due_ms, job_id, version, fire_at_ms, priority, is_callback, queue"
            self._execute(f"CREATE TABLE g{group} ({columns})")
            self._execute(f"CREATE INDEX due{group} ON g{group} (lane, due_ms)")
        rows: list[_Row] = []
        for state, queue in jobs:
            self._last_number += 1
            due_ms = due_at_ms(state)
            key = (self._last_number, state.serial - _SERIAL_OFFSET, state.lane, due_ms)
            rows.append((*key, state.job_id, state.version, state.fire_at_ms, state.priority, state.callback, queue.number))
            self._queues[queue.number] = queue
            table.counts[queue, state.priority] += 1
            table.first_ms[state.lane] = min(table.first_ms.get(state.lane, due_ms), due_ms)
            queue.retrying[state.priority] += 1
        self._connect().executemany(f"INSERT INTO g{group} VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", rows)

    def has(self, group: int, serial: int) -> bool:
        return group in self._tables and bool(self._select(group, "serial = ?", serial - _SERIAL_OFFSET))

    def remove(self, group: int, serial: int) -> bool:
        """Remove a job's timer, and return whether it had one."""
        if group not in self._tables or not (found := self._select(group, "serial = ?", serial - _SERIAL_OFFSET)):
            return False
        self._delete(group, found)
        return True

    def take_due(self, group: int, lane: int, before_ms: int, count: int) -> list[DistantRetry]:
        """Remove and return the earliest `count` timers that are due before `before_ms`."""
        if (table := self._tables.get(group)) is None or table.first_ms.get(lane, before_ms) >= before_ms:
            return []
        earliest = self._select(group, "lane = ? ORDER BY due_ms LIMIT ?", lane, count + 1)
        due = [retry for retry in earliest[:count] if retry.due_ms < before_ms]
        if len(due) < len(earliest):
            table.first_ms[lane] = earliest[len(due)].due_ms
        else:
            del table.first_ms[lane]
        self._delete(group, due)
        return due

    def first_ms(self) -> int | None:
        """Return a time before which no timer is due, or None if there are none."""
        return min((at_ms for table in self._tables.values() for at_ms in table.first_ms.values()), default=None)

    def clear_group(self, group: int) -> None:
        if (table := self._tables.pop(group, None)) is None:
            return
        for (queue, priority), count in table.counts.items():
            queue.retrying[priority] -= count
        if self._tables:
            self._execute(f"DROP TABLE g{group}")
        elif self._database is not None:  # Closing it frees its disk space.
            self._close()
            self._database = None
            self._queues.clear()

    def begin_listing(self, groups: Iterable[int], tenant: str, queue: str) -> Listing:
        """Begin to list the timers that are on disk now, even if they are removed meanwhile.

        It covers those of `groups` that have any timer of this tenant and queue. An empty `queue` matches any queue.
        """
        wanted = {each for each in self._queues.values() if each.tenant == tenant and queue in ("", each.name)}
        groups = [group for group in groups if group in self._tables and any(each in wanted for each, _ in self._tables[group].counts)]
        listing = Listing(self._last_number, dict.fromkeys(groups, 0))
        self._listings.add(listing)
        return listing

    def read(self, listing: Listing, count: int) -> list[DistantRetry] | None:
        """Return up to `count` more timers of a listing, or None at its end."""
        if listing.removed:
            batch, listing.removed = listing.removed[:count], listing.removed[count:]
            return batch
        if not listing.read_up_to:
            return None
        group, number = listing.read_up_to.popitem()
        condition = "number > ? AND number <= ? ORDER BY number LIMIT ?"
        batch = self._select(group, condition, number, listing.last_number, count) if group in self._tables else []
        if len(batch) == count:
            listing.read_up_to[group] = batch[-1].number
        return batch

    def _delete(self, group: int, retries: list[DistantRetry]) -> None:
        counts = self._tables[group].counts
        for retry in retries:
            self._execute(f"DELETE FROM g{group} WHERE number = ?", retry.number)
            retry.queue.retrying[retry.priority] -= 1
            counts[key := (retry.queue, retry.priority)] -= 1
            if not counts[key]:
                del counts[key]
        for listing in self._listings:
            read_up_to = listing.read_up_to.get(group, listing.last_number)
            listing.removed += [retry for retry in retries if read_up_to < retry.number <= listing.last_number]
        if not counts:
            self.clear_group(group)

    def _select(self, group: int, condition: str, *values: int) -> list[DistantRetry]:
        rows = self._execute(f"SELECT * FROM g{group} WHERE {condition}", *values)
        return [DistantRetry(row[0], row[1] + _SERIAL_OFFSET, *row[2:8], bool(row[8]), self._queues[row[9]]) for row in rows]

    def _execute(self, statement: str, *values: int | bytes) -> list[_Row]:
        return self._connect().execute(statement, values).fetchall()

    def _connect(self) -> sqlite3.Connection:
        if self._database is None:
            self._database = _open(self._path)
            self._close = weakref.finalize(self, self._database.close)
        return self._database


def _open(path: Path | None) -> sqlite3.Connection:
    """Open an empty database in a transaction that never ends, so that a page is written only when it leaves the cache."""
    if path is not None:
        path.unlink(missing_ok=True)
    database = sqlite3.connect(path or ":memory:", isolation_level=None, check_same_thread=False)
    for pragma in ("journal_mode = OFF", "synchronous = OFF", "locking_mode = EXCLUSIVE", f"cache_size = -{_CACHE_KIB}"):
        database.execute(f"PRAGMA {pragma}").fetchall()
    database.execute("BEGIN IMMEDIATE")
    if path is not None:
        with suppress(PermissionError):  # Windows keeps an open file, until the next use replaces it.
            path.unlink()
    return database
