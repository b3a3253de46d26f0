"""Finds the finished jobs whose own retention has ended, in the expiry index (`model/expiries.py`)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from wheelsched.model import keys
from wheelsched.model.expiries import expiry_key, expiry_ms, parse_expiry_key
from wheelsched.model.rows import JobState, decode_done, decode_state, done_key_of, is_final
from wheelsched.store import Store

_NEVER_MS: Final = 1 << 62
Entries = tuple[tuple[int, bytes], ...]  # (time, job id)


class ExpiryReader:
    """Reads the due entries of the groups that this node leads.

    It keeps a lower bound on each group's first entry. So a group without due entries costs no read, and no scan passes over the entries
    that earlier sweeps have deleted.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._first_ms: dict[int, int] = {}  # by group

    def begin(self, group: int) -> None:
        self._first_ms[group] = 0

    def end(self, group: int) -> None:
        self._first_ms.pop(group, None)

    def note(self, group: int, at_ms: int) -> None:
        """Note that a group has a new entry."""
        if at_ms < self._first_ms.get(group, 0):
            self._first_ms[group] = at_ms

    def due(self, group: int, now_ms: int, slice_size: int) -> Iterator[tuple[Entries, list[JobState]]]:
        """Yield a group's due entries in slices, each with those of their jobs that have expired."""
        if (from_ms := self._first_ms.get(group, _NEVER_MS)) > now_ms:
            return
        first = self._store.scan(keys.SCHEDULES, expiry_key(group, from_ms), expiry_key(group, _NEVER_MS), 1)
        # The bound advances only to an entry that exists, because the caller may fail to delete the ones that follow.
        self._first_ms[group] = from_ms = parse_expiry_key(first[0][0])[0] if first else _NEVER_MS
        yield from self.between(group, from_ms, now_ms, slice_size)

    def between(self, group: int, from_ms: int, now_ms: int, slice_size: int) -> Iterator[tuple[Entries, list[JobState]]]:
        """Like `due`, but only from `from_ms` on."""
        start, end = expiry_key(group, from_ms), expiry_key(group, now_ms + 1)
        while start < end and group in self._first_ms and (rows := self._store.scan(keys.SCHEDULES, start, end, slice_size)):
            entries = tuple(parse_expiry_key(key) for key, _ in rows)
            yield entries, self._expired(group, entries, now_ms)
            start = rows[-1][0] + b"\0"

    def _expired(self, group: int, entries: Entries, now_ms: int) -> list[JobState]:
        state_keys = dict.fromkeys(keys.state_key(group, job_id) for _, job_id in entries)  # a job can have a second, outdated entry
        states = (decode_state(row) for row in self._store.multiget(keys.STATE, list(state_keys)) if row is not None)
        rows = self._store.multiget(keys.DONE, [done_key_of(group, state) for state in states if is_final(state)])
        jobs = (decode_done(row) for row in rows if row is not None)
        return [done.state for done in jobs if (expiry_ms(done.state, done.job) or _NEVER_MS) <= now_ms]
