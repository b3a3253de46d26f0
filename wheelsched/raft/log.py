"""The in-memory view of a replica's log: which entries it has, which were handed to the driver to write, and which are durable.

    start | evicted entries | cached entries ... durable ... written ... last
            `reader` has them                    confirmed   in flight    not yet taken by a Ready

Terms are stored as *runs*, one (first index, term) pair per term, which stays small however long the log is. An entry may be evicted from
memory once it is applied and durable, if there is a reader that can load it again.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Sequence

from wheelsched.raft.errors import fault
from wheelsched.raft.messages import Entry

# Loads the entries from a first to a last index, inclusive, from the store.
LogReader = Callable[[int, int], Sequence[Entry]]


class InMemoryRaftLog:
    """One replica's Raft log in memory, which also tracks how much of the log is being written and how much is durable.

    The log begins after (`start_index`, `start_term`), the last entry that was compacted or covered by a snapshot.
    """

    __slots__ = (
        "_cached_after",
        "_entries",
        "_inflight",
        "_reader",
        "_run_firsts",
        "_run_terms",
        "cached_bytes",
        "durable",
        "last_index",
        "start_index",
        "start_term",
        "unwritten_from",
    )

    def __init__(
        self,
        start_index: int,
        start_term: int,
        entries: Sequence[Entry] = (),
        *,
        older_terms: Sequence[tuple[int, int]] = (),
        reader: LogReader | None = None,
    ) -> None:
        """Restore a log from `entries`, which must all be durable.

        `entries` may omit the oldest entries after `start_index`, which then stay on disk and are loaded on demand through `reader`.
        `older_terms` lists (first index, term) for each term among the omitted entries.
        """
        self.start_index = start_index
        self.start_term = start_term
        self._run_firsts = [start_index]
        self._run_terms = [start_term]
        self._entries: list[Entry] = []
        self._cached_after = start_index  # index before the first entry in memory
        self._reader = reader
        self.last_index = start_index
        self.cached_bytes = 0
        self.durable = self.unwritten_from = 0  # set below
        # The last index of each Ready in flight, lowered if its entries have been replaced since.
        self._inflight: deque[int] = deque()
        for first, term in older_terms:
            if term != self._run_terms[-1]:
                self._begin_run(first, term)
        if entries:
            if older_terms and reader is None:
                fault("log_is_whole", start=start_index, first=entries[0].index)
            self._cached_after = self.last_index = (entries[0].index - 1) if older_terms else start_index
            self._extend(entries)
        self.durable = self.last_index
        self.unwritten_from = self.last_index + 1

    # ---- reading

    @property
    def first_index(self) -> int:
        return self.start_index + 1

    @property
    def last_term(self) -> int:
        return self._run_terms[-1]

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it is outside the log. O(1) for the last term, otherwise O(log terms)."""
        if index > self.last_index or index < self.start_index:
            return None
        if index >= self._run_firsts[-1]:
            return self._run_terms[-1]
        return self._run_terms[bisect_right(self._run_firsts, index) - 1]

    def has(self, index: int, term: int) -> bool:
        return self.term(index) == term

    def entry(self, index: int) -> Entry:
        """Return the entry at `index`, which must be in memory."""
        return self._entries[index - self._cached_after - 1]

    def is_cached(self, index: int) -> bool:
        return self._cached_after < index <= self.last_index

    def slice(self, first: int, last: int, max_bytes: int = 0) -> tuple[Entry, ...]:
        """Return the entries from index `first` to index `last` inclusive, or only the first part of that range.

        The result is cut short if its payloads would exceed `max_bytes` (0 means no limit). It is also cut short if `first` is no longer in
        memory, because only one chunk is then read from disk. Unless the range is empty, the result has at least one entry.
        """
        if first > last:
            return ()
        if first <= self._cached_after:
            read = self._read(first, min(last, self._cached_after))
            return tuple(read[: _fitting(read, 0, len(read), max_bytes)] if max_bytes else read)
        start, stop = first - self._cached_after - 1, last - self._cached_after
        if max_bytes:
            stop = _fitting(self._entries, start, stop, max_bytes)
        return tuple(self._entries[start:stop])

    # The most entries in one read from the store, which then takes tens of µs. The next append reads the next chunk.
    _READ_MAX = 64

    def _read(self, first: int, last: int) -> Sequence[Entry]:
        last = min(last, first + self._READ_MAX - 1)
        if self._reader is None:
            fault("evicted_entries_can_be_read", first=first, cached_after=self._cached_after)
        entries = self._reader(first, last)
        if len(entries) != last + 1 - first or entries[0].index != first or entries[0].term != self.term(first):
            fault("reader_returns_the_log", first=first, last=last, got=len(entries))
        return entries

    def hint_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return (index, term) of the last entry at or before `index` whose term is at most `term`.

        The returned term is 0 if this log does not reach back that far.

        This speeds up the search for the last entry that a leader and a follower share (thesis 3.5). If the other log has `term` at
        `index`, none of its earlier entries has a higher term, so this log's entries with higher terms cannot match. Both sides skip such
        entries. The search then takes at most one rejected append per term, and usually only one in total.
        """
        if index > self.last_index:
            index = self.last_index
        if index < self.start_index:
            return index, 0
        run = bisect_right(self._run_firsts, index) - 1
        while run >= 0 and self._run_terms[run] > term:
            run -= 1
        if run < 0:
            return max(self.start_index - 1, 0), 0
        if run + 1 < len(self._run_firsts):
            index = min(index, self._run_firsts[run + 1] - 1)
        return index, self._run_terms[run]

    def is_up_to_date(self, last_index: int, last_term: int) -> bool:
        """Return whether a log that ends at this index and term is at least as up to date as this one (thesis 3.6.1)."""
        own = self._run_terms[-1]
        return last_term > own or (last_term == own and last_index >= self.last_index)

    def find_conflict(self, entries: Sequence[Entry]) -> int:
        """Return the index of the first given entry that this log lacks or holds with another term, or 0 if there is none."""
        for entry in entries:
            if self.term(entry.index) != entry.term:
                return entry.index
        return 0

    # ---- writing

    def add(self, entry: Entry) -> None:
        """Append one entry, which must have the next index."""
        if entry.index != self.last_index + 1 or entry.term < self._run_terms[-1]:
            fault("terms_and_indexes_grow", index=entry.index, expected=self.last_index + 1, term=entry.term, last_term=self.last_term)
        if entry.term != self._run_terms[-1]:
            self._begin_run(entry.index, entry.term)
        self._entries.append(entry)
        self.cached_bytes += len(entry.payload)
        self.last_index = entry.index

    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries, replacing the tail from the first one's index on."""
        first = entries[0].index
        if not self.start_index < first <= self.last_index + 1:
            fault("log_grows_by_one", first=first, start=self.start_index, last=self.last_index)
        if first <= self.last_index:
            self._cut(first)
        self._extend(entries)

    def _extend(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self.add(entry)

    def _begin_run(self, first: int, term: int) -> None:
        self._run_firsts.append(first)
        self._run_terms.append(term)

    def _cut(self, first: int) -> None:
        """Delete the entries from index `first` on, and stop counting those indexes as durable or as being written.

        Otherwise, when the fsync of a deleted entry completes, the new entry at the same index would wrongly count as durable. etcd calls
        this the append ABA race.
        """
        if first <= self._cached_after:
            fault("cut_spares_applied_entries", first=first, cached_after=self._cached_after)
        offset = self._cached_after + 1
        self.cached_bytes -= sum(len(entry.payload) for entry in self._entries[first - offset :])
        del self._entries[first - offset :]
        while self._run_firsts[-1] >= first:
            self._run_firsts.pop()
            self._run_terms.pop()
        self.last_index = first - 1
        self.durable = min(self.durable, first - 1)
        self.unwritten_from = min(self.unwritten_from, first)
        self._cut_inflight(first - 1)

    def _cut_inflight(self, index: int) -> None:
        for position, mark in enumerate(self._inflight):
            if mark > index:
                self._inflight[position] = index

    def restore(self, index: int, term: int) -> None:
        """Reset the log to start after a snapshot. Nothing counts as durable until the `Ready` with that snapshot is persisted."""
        self.start_index = self.last_index = self._cached_after = index
        self.start_term = term
        self._run_firsts, self._run_terms = [index], [term]
        self._entries.clear()
        self.cached_bytes = 0
        self.durable = 0
        self.unwritten_from = index + 1
        self._cut_inflight(0)

    def compact(self, index: int) -> None:
        """Drop everything up to `index`."""
        if index <= self.start_index:
            return
        term = self.term(index)
        if term is None or index > self.durable:
            fault("compacts_durable_entries", index=index, durable=self.durable, last=self.last_index)
        run = bisect_right(self._run_firsts, index) - 1
        self._run_firsts[: run + 1] = [index]
        self._run_terms[: run + 1] = [term]
        self.start_index, self.start_term = index, term
        if index > self._cached_after:
            self._drop_cached(index)

    def evict(self, up_to: int, max_bytes: int) -> None:
        """Free memory by dropping the oldest cached entries, if the cached entries exceed `max_bytes`.

        Stop once half of `max_bytes` is left, and never drop an entry after index `up_to`. Do nothing if the log has no `reader` to load
        the entries from disk again.
        """
        if self._reader is None or self.cached_bytes <= max_bytes:
            return
        index, excess = self._cached_after, self.cached_bytes - max_bytes // 2
        for entry in self._entries:
            if entry.index > up_to or excess <= 0:
                break
            index, excess = entry.index, excess - len(entry.payload)
        if index > self._cached_after:
            self._drop_cached(index)

    def _drop_cached(self, index: int) -> None:
        count = index - self._cached_after
        self.cached_bytes -= sum(len(entry.payload) for entry in self._entries[:count])
        del self._entries[:count]
        self._cached_after = index

    # ---- durability

    def take_unwritten(self, snapshot_index: int = 0) -> tuple[Entry, ...]:
        """Return the entries that have not been handed out for writing yet, and record that their write is in flight.

        They go into the next `Ready`. `snapshot_index` is the index of the snapshot in that `Ready`, or 0 if it has none.
        """
        entries = self.slice(self.unwritten_from, self.last_index)
        self.unwritten_from = self.last_index + 1
        self._inflight.append(self.last_index if entries else snapshot_index)
        return entries

    def persisted(self) -> None:
        """Record that the oldest write in flight is durable."""
        last = self._inflight.popleft()
        if last > self.durable:
            self.durable = last

    def check(self) -> None:
        """Assert every invariant of this class. This is slow and meant for tests."""
        assert self.start_index <= self._cached_after <= self.last_index
        assert len(self._entries) == self.last_index - self._cached_after
        assert self.durable <= self.last_index and self.unwritten_from <= self.last_index + 1
        assert self._run_firsts[0] == self.start_index and self._run_terms[0] == self.start_term
        assert self._run_firsts == sorted(set(self._run_firsts)) and self._run_terms == sorted(set(self._run_terms))
        for position, entry in enumerate(self._entries):
            assert entry.index == self._cached_after + 1 + position
            assert entry.term == self.term(entry.index)
        assert self.cached_bytes == sum(len(entry.payload) for entry in self._entries)


def _fitting(entries: Sequence[Entry], start: int, stop: int, max_bytes: int) -> int:
    """Return the end of the longest slice from `start` whose payloads fit `max_bytes`. The slice has at least one entry."""
    size = len(entries[start].payload)
    for position in range(start + 1, stop):
        size += len(entries[position].payload)
        if size > max_bytes:
            return position
    return stop
