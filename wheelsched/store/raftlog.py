"""Stores the Raft logs of all groups in one `Store`. The `raft_log` family holds the entries, and `raft_meta` each log's metadata.

    raft_log   group, index    term, kind, crc, payload
    raft_meta  H group         hard state: term, vote, commit index, last index, crc
    raft_meta  T group         log start: index and term of the last entry that was compacted or covered by a snapshot, crc
    raft_meta  A group         applied state: `GroupState` (model/rows.py), written in the same batch as the rows that it describes
    raft_meta  C group         configuration as of A, crc; absent until the first configuration change
    raft_meta  P group         pending snapshot, crc; present only while one is being installed
    raft_meta  L group         how this node left the group, crc; absent if it is a member or never was one

`H` records the last index, and any entries beyond it are ignored.

After loading, `RaftLog` writes nothing itself. Its methods add rows and ranges to the caller's batch, so its in-memory state is ahead of
the disk until the caller writes that batch. The caller must make no decision about the log in between, and a failed write must end the
process.

Every new group starts after a snapshot at index 10, term 1. A replica that joins later starts at index 0, which no log reaches back to, so
it can only catch up by snapshot (rule 18 in docs/contributing/raft.md).
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cache
from zlib import crc32

import structlog

from wheelsched.core.invariants import broken, invariant
from wheelsched.model.keys import META_GROUP, RAFT_LOG, RAFT_META, group_prefix, log_key, prefix_end
from wheelsched.model.rows import GroupState, decode_group, encode_row
from wheelsched.raft import Entry, EntryKind, HardState, entry_crc
from wheelsched.store import Store
from wheelsched.store.errors import StoreCorrupt

log = structlog.get_logger()

FIRST_INDEX, FIRST_TERM = 10, 1  # of the initial snapshot that every log starts after
Puts = dict[str, dict[bytes, bytes | None]]
Ranges = list[tuple[str, bytes, bytes]]

_ENTRY = struct.Struct(">QBI")  # term, kind, crc
_HARD = struct.Struct(">QQQQ")  # term, vote, commit, last index
_START = struct.Struct(">QQ")  # index, term
_CRC = struct.Struct(">I")
_ENTRY_SIZE = _ENTRY.size
_SAMPLE_RUNS, _SAMPLE_RUN_ENTRIES = 8, 6


@dataclass(slots=True)
class _LogState:
    start_index: int
    start_term: int
    last_index: int
    last_term: int
    hard: HardState
    applied_index: int
    bytes_held: int = 0  # size of the stored entries; estimated for those applied before this process started


class RaftLog:
    """The Raft logs of a node's groups. Its methods raise `StoreCorrupt` if a log is damaged or inconsistent."""

    def __init__(self, store: Store, groups: Sequence[int], *, joining: Collection[int] = ()) -> None:
        """Load each group's log, and initialise those that do not exist yet.

        This verifies the entries after the applied index, which takes a few milliseconds for 20,000 of them.
        `joining` names groups that already exist on other nodes. A new log of such a group starts at index 0 and waits for a snapshot.
        """
        self._store = store
        self._groups: dict[int, _LogState] = {}
        puts: Puts = {}
        ranges: Ranges = []
        for group in groups:
            self._groups[group] = self._load(group, puts, ranges, joins=group in joining)
        if puts or ranges:
            store.write(puts, ranges)

    # ---- reading

    def first_index(self, group: int) -> int:
        """Return the index of the first stored entry, or of the next entry if the log is empty."""
        return self._groups[group].start_index + 1

    def last_index(self, group: int) -> int:
        """Return the index of the last entry, or `first_index - 1` if the log is empty."""
        return self._groups[group].last_index

    def hard_state(self, group: int) -> HardState:
        return self._groups[group].hard

    def term(self, group: int, index: int) -> int:
        """Return the term of the entry at `index`, which must be between `first_index - 1` and `last_index` inclusive.

        The terms at those two indexes are cached. Any other index costs one read.
        """
        state = self._groups[group]
        if index == state.start_index:
            return state.start_term
        if index == state.last_index:
            return state.last_term
        assert state.start_index < index < state.last_index, (group, index)
        return _decode(group, index, self._store.get(RAFT_LOG, log_key(group, index))).term

    def read(self, group: int, from_index: int, to_index: int) -> list[Entry]:
        """Return the entries from `from_index` to `to_index` inclusive. Raise `StoreCorrupt` if one is missing or fails its checksum.

        This takes 8 µs plus 2 to 5 µs per entry, so the caller must limit the range.
        """
        state = self._groups[group]
        assert state.start_index < from_index and to_index <= state.last_index, (group, from_index, to_index)
        start, end = log_key(group, from_index), log_key(group, to_index + 1)
        rows = dict(self._store.scan(RAFT_LOG, start, end, to_index + 1 - from_index))
        return [_decode(group, index, rows.get(log_key(group, index))) for index in range(from_index, to_index + 1)]

    def group_state(self, group: int) -> GroupState:
        """Return the group's last written `GroupState`, which records how far its log has been applied."""
        return read_group_state(self._store, group)

    def term_runs(self, group: int, from_index: int, to_index: int) -> list[tuple[int, int]]:
        """Return (first index, term) for each run of entries that share a term, in order.

        Terms never decrease, so a binary search finds the end of each run, with about 17 reads in a long log.
        """
        runs: list[tuple[int, int]] = []
        while from_index <= to_index:
            term = self.term(group, from_index)
            runs.append((from_index, term))
            same, other = from_index, to_index + 1
            while other - same > 1:
                middle = (same + other) // 2
                if self.term(group, middle) == term:
                    same = middle
                else:
                    other = middle
            from_index = other
        return runs

    def bytes_held(self, group: int) -> int:
        """Return roughly how many bytes the group's entries take."""
        return self._groups[group].bytes_held

    def configuration(self, group: int) -> bytes | None:
        """Return the group's encoded Raft membership, or None if no membership change has been applied."""
        row = self._store.get(RAFT_META, _meta_key(b"C", group))
        return None if row is None else _strip_crc(b"C", group, row)

    def installing(self, group: int) -> bytes | None:
        """Return the description of the snapshot that the group began to install but has not finished, or None if there is none."""
        row = self._store.get(RAFT_META, _meta_key(b"P", group))
        return None if row is None else _strip_crc(b"P", group, row)

    def left(self, group: int) -> bytes | None:
        """Return the record of how this node left the group, as given to `leave`, or None if the node never left or has rejoined."""
        row = self._store.get(RAFT_META, _meta_key(b"L", group))
        return None if row is None else _strip_crc(b"L", group, row)

    # ---- adding to a batch

    def append(self, puts: Puts, group: int, entries: Sequence[Entry], hard: HardState) -> None:
        """Add log entries and the hard state (term, vote and commit index) to the batch `puts`.

        Any existing entries at or after the first new entry's index are replaced.
        """
        state = self._groups[group]
        first, before = entries[0].index, state.last_index
        if not state.applied_index < first <= before + 1:
            broken("log_grows_by_one", group=group, index=first, last=before, applied=state.applied_index)
        rows = puts.setdefault(RAFT_LOG, {})
        for entry in entries:
            row = rows[log_key(group, entry.index)] = _ENTRY.pack(entry.term, entry.kind, entry.crc) + entry.payload
            state.bytes_held += len(row)
        state.last_index, state.last_term = entry.index, entry.term
        for replaced in range(entry.index + 1, before + 1):
            rows[log_key(group, replaced)] = None
        self.add_hard_state(puts, group, hard)

    def add_hard_state(self, puts: Puts, group: int, hard: HardState) -> None:
        """Add the group's term, vote and commit index to the batch `puts`.

        A new term or vote must be synced before any peer learns of it. A new commit index needs neither a sync nor a write of its own,
        because a restart knows that everything applied was committed.
        """
        state = self._groups[group]
        before = state.hard
        if hard.term < before.term or hard.commit < before.commit:
            broken("hard_state_never_falls", group=group, hard=hard, before=before)
        if hard.commit > state.last_index:
            broken("commit_is_held", group=group, commit=hard.commit, last=state.last_index)
        state.hard = hard
        _put_with_crc(puts.setdefault(RAFT_META, {}), b"H", group, _HARD.pack(hard.term, hard.vote, hard.commit, state.last_index))

    def add_group_state(self, puts: Puts, group: int, group_state: GroupState) -> None:
        """Add `group_state`, which records how far the log has been applied, to the batch `puts`.

        Use the batch that holds the rows of the applied entries, so that a crash rolls both back together.
        """
        state, applied = self._groups[group], group_state.applied_index
        if not state.applied_index <= applied <= state.last_index:
            broken("applied_never_falls", group=group, before=state.applied_index, applied=applied, last=state.last_index)
        state.applied_index = applied
        puts.setdefault(RAFT_META, {})[_meta_key(b"A", group)] = encode_row(group_state)

    def add_configuration(self, puts: Puts, group: int, configuration: bytes) -> None:
        """Add the group's encoded Raft membership to `puts`, which must be the batch that records the membership change as applied."""
        _put_with_crc(puts.setdefault(RAFT_META, {}), b"C", group, configuration)

    # ---- snapshots

    def add_installing(self, puts: Puts, group: int, description: bytes) -> None:
        """Add a marker to the batch `puts` that says a snapshot is being installed in the group.

        The group's rows are invalid from then until the batch from `install`, which removes the marker, has been written.
        """
        _put_with_crc(puts.setdefault(RAFT_META, {}), b"P", group, description)

    def install(self, puts: Puts, ranges: Ranges, group: int, group_state: GroupState, hard: HardState, configuration: bytes) -> None:
        """Finish installing a snapshot: add the changes that restart the group's log after the snapshot to `puts` and `ranges`.

        Use the batch that writes the last of the snapshot's rows. `group_state` gives the snapshot's index and term. All existing entries
        are deleted; the leader sends those that follow the snapshot.
        """
        state = self._groups[group]
        index, term = group_state.applied_index, group_state.applied_term
        invariant(index > state.applied_index, "applied_never_falls", group=group, before=state.applied_index, applied=index)
        invariant(hard.term >= state.hard.term, "hard_state_never_falls", group=group, hard=hard, before=state.hard)
        ranges.append((RAFT_LOG, group_prefix(group), prefix_end(group_prefix(group))))
        rows = puts.setdefault(RAFT_META, {})
        _put_with_crc(rows, b"T", group, _START.pack(index, term))
        _put_with_crc(rows, b"H", group, _HARD.pack(hard.term, hard.vote, hard.commit, index))
        _put_with_crc(rows, b"C", group, configuration)
        rows[_meta_key(b"A", group)] = encode_row(group_state)
        rows[_meta_key(b"P", group)] = None
        rows[_meta_key(b"L", group)] = None
        self._groups[group] = _LogState(index, term, index, term, hard, index)

    # ---- leaving a group

    def leave(self, puts: Puts, ranges: Ranges, group: int, hard: HardState, configuration: bytes, description: bytes | None) -> None:
        """Empty a group's log because this node drops its replica, by adding the changes to `puts` and `ranges`.

        Use the batch that deletes the group's rows. The term and vote are kept, because the node may rejoin and must not vote twice in one
        term.

        `configuration` is an encoded Raft membership that has no members.
        `description` records how the node left, and can be read back with `left`. Pass None if the node remains a member and waits for a
        snapshot.
        """
        before = self._groups[group].hard
        is_kept = hard.term > before.term or (hard.term == before.term and (not before.vote or hard.vote == before.vote))
        invariant(is_kept and not hard.commit, "vote_is_never_forgotten", group=group, hard=hard, before=before)
        ranges.append((RAFT_LOG, group_prefix(group), prefix_end(group_prefix(group))))
        rows = puts.setdefault(RAFT_META, {})
        _put_with_crc(rows, b"T", group, _START.pack(0, 0))
        _put_with_crc(rows, b"H", group, _HARD.pack(hard.term, hard.vote, 0, 0))
        _put_with_crc(rows, b"C", group, configuration)
        if description is not None:
            _put_with_crc(rows, b"L", group, description)
        rows[_meta_key(b"A", group)] = encode_row(GroupState())
        self._groups[group] = _LogState(0, 0, 0, 0, hard, 0)

    # ---- compaction

    def compact(self, group: int, up_to_index: int) -> tuple[Ranges, Puts]:
        """Prepare the deletion of the log entries up to and including `up_to_index`, all of which must have been applied.

        Return (ranges, puts), which the caller must write together in one `store.write`.
        """
        state = self._groups[group]
        invariant(up_to_index <= state.applied_index, "compacts_applied_only", group=group, index=up_to_index)
        if up_to_index <= state.start_index:
            return [], {}
        term = self.term(group, up_to_index)
        # Start where the last range ended: overlapping ranges are expensive (`tombstones.py`).
        ranges = [(RAFT_LOG, log_key(group, state.start_index + 1), log_key(group, up_to_index + 1))]
        left, held = state.last_index - up_to_index, state.last_index - state.start_index
        state.bytes_held = state.bytes_held * left // held
        state.start_index, state.start_term = up_to_index, term
        rows: dict[bytes, bytes | None] = {}
        _put_with_crc(rows, b"T", group, _START.pack(up_to_index, term))
        return ranges, {RAFT_META: rows}

    # ---- loading

    def _load(self, group: int, puts: Puts, ranges: Ranges, *, joins: bool) -> _LogState:
        """Read a group's metadata and check it for consistency. Add any initial rows and deletions of stray entries to the batch."""
        names = [_meta_key(letter, group) for letter in (b"T", b"H", b"A")]
        start_row, hard_row, applied_row = self._store.multiget(RAFT_META, names)
        if start_row is None and hard_row is None and applied_row is None:
            return self._create_log(group, puts, 0 if joins else FIRST_INDEX, 0 if joins else FIRST_TERM)
        if start_row is None or hard_row is None or applied_row is None:
            missing = [name for name, row in zip("THA", (start_row, hard_row, applied_row), strict=True) if row is None]
            raise StoreCorrupt(_error_text(group, f"row {' and '.join(missing)} of raft_meta is missing"))
        start_index, start_term = _START.unpack(_strip_crc(b"T", group, start_row))
        term, vote, commit, last_index = _HARD.unpack(_strip_crc(b"H", group, hard_row))
        applied_index = decode_group(applied_row).applied_index
        if not start_index <= applied_index <= last_index or commit > last_index:
            raise StoreCorrupt(
                _error_text(group, f"start {start_index}, applied {applied_index}, commit {commit} and last {last_index} are inconsistent")
            )
        hard = HardState(term, vote, max(commit, applied_index))  # what was applied was committed
        state = _LogState(start_index, start_term, last_index, start_term, hard, applied_index)
        self._check_tail(group, state)
        state.bytes_held += self._estimate_bytes(group, start_index + 1, applied_index)
        self._drop_leftovers(group, state, ranges)
        return state

    def _estimate_bytes(self, group: int, first: int, last: int) -> int:
        """Estimate the total size of the entries from `first` to `last` by reading a sample of them.

        The log's size is not stored, so it is estimated after a restart. It is needed to limit how much of the log is kept for a member
        that is absent.
        """
        count = last + 1 - first
        if count <= 0:
            return 0
        # Runs of neighbours, because entries often alternate in kind and a fixed stride could meet only one kind.
        starts = range(first, last + 1, -(-count // _SAMPLE_RUNS))
        end = log_key(group, last + 1)
        sizes = [len(row) for index in starts for _, row in self._store.scan(RAFT_LOG, log_key(group, index), end, _SAMPLE_RUN_ENTRIES)]
        return count * sum(sizes) // max(len(sizes), 1)

    def _create_log(self, group: int, puts: Puts, index: int, term: int) -> _LogState:
        """Initialise the log of a group that has none, and add its first rows to the batch."""
        if self._store.scan(RAFT_LOG, group_prefix(group), prefix_end(group_prefix(group)), 1):
            raise StoreCorrupt(_error_text(group, "it has entries but no rows in raft_meta"))
        state = _LogState(index, term, index, term, HardState(term, 0, index), index)
        add_first_rows(puts, group, GroupState(applied_index=index, applied_term=term, digest_from=0 if index else -1))
        return state

    def _check_tail(self, group: int, state: _LogState) -> None:
        """Verify that the unapplied entries are all present and intact, and that their terms never decrease."""
        cursor = self._store.cursor(RAFT_LOG)
        term = state.start_term
        found = cursor.seek(log_key(group, state.applied_index + 1))
        for index in range(state.applied_index + 1, state.last_index + 1):
            row = found[1] if found and found[0] == log_key(group, index) else None
            entry = _decode(group, index, row)
            if not term <= entry.term <= state.hard.term:
                raise StoreCorrupt(
                    _error_text(group, f"entry {index} has term {entry.term} after term {term}, and the current term is {state.hard.term}")
                )
            term = state.last_term = entry.term
            state.bytes_held += len(entry.payload) + _ENTRY_SIZE
            found = cursor.next()
        if state.start_index < state.applied_index == state.last_index:
            last_row = self._store.get(RAFT_LOG, log_key(group, state.last_index))
            state.last_term = _decode(group, state.last_index, last_row).term

    def _drop_leftovers(self, group: int, state: _LogState, ranges: Ranges) -> None:
        behind, end = log_key(group, state.last_index + 1), prefix_end(group_prefix(group))
        if self._store.scan(RAFT_LOG, behind, end, 1):
            log.warning("log_leftovers_dropped", group=group, last_index=state.last_index)
            ranges.append((RAFT_LOG, behind, end))


def read_group_state(store: Store, group: int) -> GroupState:
    """Return a group's `GroupState`, which records how far its log has been applied. It matches the rows that the store currently shows."""
    row = store.get(RAFT_META, _meta_key(b"A", group))
    if row is None:
        raise StoreCorrupt(_error_text(group, "its row A is missing"))
    return decode_group(row)


def stored_groups(store: Store) -> dict[int, GroupState]:
    """Return the state of every group that has one in the store."""
    rows = store.scan(RAFT_META, b"A", b"B", META_GROUP + 1)
    return {int.from_bytes(key[1:], "big"): decode_group(row) for key, row in rows}


def add_first_rows(puts: Puts, group: int, group_state: GroupState, hard: HardState | None = None) -> None:
    """Add the metadata of a new, empty log to the batch `puts`. The log starts after the applied index in `group_state`.

    Use the batch that writes the last of the group's rows.
    """
    index, term = group_state.applied_index, group_state.applied_term
    rows = puts.setdefault(RAFT_META, {})
    _put_with_crc(rows, b"T", group, _START.pack(index, term))
    _put_with_crc(rows, b"H", group, _HARD.pack(hard.term if hard else term, hard.vote if hard else 0, index, index))
    rows[_meta_key(b"A", group)] = encode_row(group_state)


@cache
def _meta_key(letter: bytes, group: int) -> bytes:
    return letter + group_prefix(group)


def _decode(group: int, index: int, row: bytes | None) -> Entry:
    if row is None:
        raise StoreCorrupt(_error_text(group, f"entry {index} is missing"))
    if len(row) < _ENTRY_SIZE:
        raise StoreCorrupt(_error_text(group, f"entry {index} is truncated"))
    term, kind, crc = _ENTRY.unpack_from(row)
    payload = row[_ENTRY_SIZE:]
    if crc != entry_crc(group, index, term, kind, payload):
        raise StoreCorrupt(_error_text(group, f"entry {index} does not match its checksum"))
    return Entry(index, term, EntryKind(kind), payload, crc)


def _put_with_crc(rows: dict[bytes, bytes | None], letter: bytes, group: int, body: bytes) -> None:
    key = _meta_key(letter, group)
    rows[key] = body + _CRC.pack(crc32(body, crc32(key)))


def _strip_crc(letter: bytes, group: int, row: bytes) -> bytes:
    body = row[:-4]
    if row[-4:] != _CRC.pack(crc32(body, crc32(_meta_key(letter, group)))):
        raise StoreCorrupt(_error_text(group, f"row {letter.decode()} of raft_meta does not match its checksum"))
    return body


def _error_text(group: int, what: str) -> str:
    return (
        f"the log of group {group} is corrupt: {what}; restore a backup, or remove the data directory"
        " and replace this node (`wheelsched cluster replace`)"
    )
