"""Divides a backed-up group's rows among several groups, so that a backup can be restored with a larger `cluster.group_count`.

A group owns a range of partitions, and both counts are powers of two, so each old group becomes a run of adjacent new groups. A job, its
history, its schedule, its flow and its job key all share one partition, so their rows move together and only the group number in their
keys changes. The few rows that describe a whole group are copied, divided or computed again.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.replication.snapshots import SnapshotRowsChunk
from wheelsched.core.ids import ID_BYTES, PARTITION_COUNT, partition_of, schedule_partition
from wheelsched.model import events, keys
from wheelsched.model.bulk import TALLY_LETTER
from wheelsched.model.job_logs import LOG_LETTER
from wheelsched.model.promotion import PROMOTION_LETTER
from wheelsched.model.rate_limit_rows import LAST_START
from wheelsched.model.replicated_blobs import BLOB_PIECE, BLOB_SIZE, BLOB_TOTAL
from wheelsched.model.rows import QueueCounts, decode_state, encode_row
from wheelsched.model.states import Status
from wheelsched.services.backup.format import BackupUnusable

_PRIORITIES: Final = 3


def _id_at(offset: int) -> Callable[[bytes], int]:
    return lambda key: partition_of(key[offset : offset + ID_BYTES])


def _id_at_end(key: bytes) -> int:
    return partition_of(key[-ID_BYTES:])


def _first_two_names(key: bytes) -> int:
    return schedule_partition(events.name_in(key, 0), events.name_in(key, 1))


# For each kind of row that belongs to one partition, the function that finds the partition from the key. A kind is the column family and,
# in the two families that mix kinds, the letter after the group (see `model/keys.py`).
_PARTITION_OF: Final[Mapping[tuple[str, bytes], Callable[[bytes], int]]] = {
    **{(family, b""): _id_at_end for family in (keys.JOBS, keys.INDEX, keys.DONE)},
    **{(family, b""): _id_at(2) for family in (keys.STATE, keys.ATTEMPTS)},
    **{(keys.SCHEDULES, letter): _first_two_names for letter in (b"d", b"c", b"e")},
    **{(keys.SCHEDULES, letter): _id_at(3) for letter in (b"r", b"k", b"g", b"f", b"x", b"i", b"j", b"l", b"m", b"p", b"y", b"z")},
    (keys.SCHEDULES, b"X"): _id_at_end,
    (keys.META, b"b"): _id_at_end,
    (keys.META, LOG_LETTER): _id_at(3),
    (keys.META, events.TROUBLE): _first_two_names,
    (keys.META, BLOB_PIECE): _first_two_names,
}
# These rows hold a position in the feed or a time, which is equally true of each part of the group.
_COPIED: Final = frozenset((keys.META, letter) for letter in (events.TRIMMED, events.PROGRESS, LAST_START))
_AUDIT: Final = (keys.META, b"a")
_DUE_PER_MINUTE: Final = (keys.META, b"d")


def groups_from(group: int, old_count: int, new_count: int) -> range:
    """Return the groups that take over the partitions of `group` when `old_count` groups become `new_count`."""
    if group == keys.META_GROUP:
        return range(group, group + 1)
    return range(group * new_count // old_count, (group + 1) * new_count // old_count)


class BackupGroupSplitter:
    """Rewrites the rows of one backed-up group for a cluster with more groups. It returns rows only for the new groups in `wanted`."""

    def __init__(self, group: int, old_count: int, new_count: int, wanted: Collection[int]) -> None:
        self._groups = groups_from(group, old_count, new_count)
        self._is_meta = group == keys.META_GROUP
        self._factor = new_count // old_count
        self._new_count = new_count
        self.wanted = frozenset(wanted)
        self._counts: defaultdict[bytes, QueueCounts] = defaultdict(QueueCounts)
        self._blob_totals: defaultdict[str, Counter[int]] = defaultdict(Counter)  # by tenant and new group

    def split(self, chunk: SnapshotRowsChunk) -> Iterator[tuple[bytes, bytes]]:
        """Yield the new keys and values for a chunk. Raise `BackupUnusable` for a kind of row that this release does not know."""
        for key, value in chunk.rows:
            for group, new_value in self._place(chunk.family, key, value):
                if group in self.wanted:
                    if chunk.family == keys.STATE:
                        self._count(group, value)
                    yield keys.group_prefix(group) + key[2:], new_value

    def counts_rows(self) -> dict[bytes, bytes | None]:
        """Return the rows that store each new group's job counts by queue. Call this after passing the last chunk to `split`."""
        return {key: encode_row(counts) for key, counts in self._counts.items()}

    def _place(self, family: str, key: bytes, value: bytes) -> Iterable[tuple[int, bytes]]:
        """Return the new groups that get this row, each with the row's value there."""
        kind = (family, key[2:3] if family in (keys.SCHEDULES, keys.META) else b"")
        if self._is_meta:
            return [(keys.META_GROUP, self._widen_sink(value) if kind == (keys.META, events.SINKS) else value)]
        if (find_partition := _PARTITION_OF.get(kind)) is not None:
            return [(self._group_of(find_partition(key)), value)]
        if kind == (keys.META, events.EVENTS):
            return self._split_events(events.name_in(key, 0), value)
        if kind == (keys.META, BLOB_SIZE):
            group = self._group_of(_first_two_names(key))
            self._blob_totals[events.name_in(key, 0)][group] += int.from_bytes(value)
            return [(group, value)]
        if kind == (keys.META, BLOB_TOTAL):
            return [(group, total.to_bytes(8)) for group, total in self._blob_totals[events.name_in(key, 0)].items()]
        if kind in _COPIED:
            return [(group, value) for group in self._groups]
        if kind in (_AUDIT, (keys.META, TALLY_LETTER)):  # these are read from all groups, so any of them will do
            return [(self._groups[0], value)]
        if kind == _DUE_PER_MINUTE:  # each group enforces an equal share of this quota
            share, extra = divmod(int.from_bytes(value), self._factor)
            return [(group, (share + (index < extra)).to_bytes(8)) for index, group in enumerate(self._groups)]
        if family == keys.COUNTS or kind == (keys.META, PROMOTION_LETTER):
            return []
        raise BackupUnusable(
            f"the backup has a {family} row of kind {key[2:3]!r}, which this release cannot move to another group; use the release that "
            "wrote it"
        )

    def _group_of(self, partition: int) -> int:
        return partition * self._new_count // PARTITION_COUNT

    def _count(self, group: int, state_row: bytes) -> None:
        state = decode_state(state_row)
        if state.status != Status.DISCARDED:
            counts = self._counts[keys.counts_key(group, state.tenant, state.queue)]
            counts.cells[state.status * _PRIORITIES + state.priority] += 1
            counts.stored_bytes += state.stored_bytes

    def _split_events(self, tenant: str, value: bytes) -> Iterable[tuple[int, bytes]]:
        """Split one row of the event feed, which may hold events of many jobs, into (new group, row) pairs.

        Each event goes to its job's new group, so that a job's events stay in order.

        A row is stored at the feed position of its last event, and every new row keeps the original row's position. Splitting can therefore
        move an event later in the feed, but never earlier. So a webhook that had received part of the row may get an event twice, but never
        misses one.
        """
        row = events.decode(value)
        if row.trouble is not None:
            return [(self._group_of(schedule_partition(tenant, row.trouble.queue)), value)]
        parts: defaultdict[int, events.EventFeedRow] = defaultdict(lambda: events.EventFeedRow([], {}))
        for index, state in enumerate(row.states):
            part = parts[self._group_of(partition_of(state.job_id))]
            if index in row.records:
                part.records[len(part.states)] = row.records[index]
            part.states.append(state)
        return [(group, events.encode(part)) for group, part in parts.items()]

    def _widen_sink(self, value: bytes) -> bytes:
        """Return the row of a sink (an event webhook), rewritten for the larger number of groups.

        The row has a starting position in each group's event feed. Each new group gets the position of the group that it was split from.
        """
        sink = events.decode_sink(value)
        return events.encode(replace(sink, starts=[start for start in sink.starts for _ in range(self._factor)]))
