"""Keeps one group's backup current, for as long as this node leads the group in one Raft term.

An upload confirms the leadership with a majority, writes the entries applied since the last upload, and then writes a new head. A quiet
group gets only the head, which holds its last few entries. A crash before the head leaves files that nothing refers to.

Checking and pruning are separate from uploads, so that neither can hold up the other. A successor continues from the highest head. So this
writer prunes only by a head that was in the backup when it last confirmed its leadership: every successor starts from that or a later one.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar, Final

import msgspec
import structlog

from wheelsched import __version__
from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.clock import Clock, Rng
from wheelsched.core.errors import NotLeader
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX
from wheelsched.core.settings import Settings
from wheelsched.model.commands import decode_entry
from wheelsched.raft import Entry, EntryKind
from wheelsched.runtime.pacer import pace
from wheelsched.runtime.trusted_time import TrustedTime
from wheelsched.services.backup.continuous import layout, pruning
from wheelsched.services.backup.continuous.blob_mirror import BlobMirror
from wheelsched.services.backup.continuous.layout import BaseCopy, GroupHead, LogChain, LogSegment
from wheelsched.services.backup.continuous.timelines import missing_files, newest_head
from wheelsched.services.backup.format import BackupUnusable, group_name
from wheelsched.store.object_store import ObjectStore

# A new base copy is due once the log since the last one has half that copy's size, and at least this much.
BASE_AFTER_BYTES_MIN = 32 * 1024 * 1024
# Fetching a segment delays a restore about as much as replaying this many bytes.
_SEGMENT_COST_BYTES: Final = 16 * 1024
# The most base copies within `backups.keep_s`. That is one an hour by default.
_BASES_KEPT_MAX: Final = 168
# Reading this much of the log blocks the event loop for about a millisecond.
READ_BYTES: Final = 256 * 1024
# A head holds up to this much of the log.
TAIL_BYTES_MAX = 32 * 1024
# Old heads are deleted after this many new ones.
HEADS_PER_PRUNING = 64
# Leaders' clocks are never this far apart, so a larger step back means that a clock was corrected.
_CLOCK_STEP_MS: Final = 5_000

log = structlog.get_logger()


class TimelineEnded(BackupUnusable):
    """This cluster must continue its backup on a new timeline, and leave the old one as it is."""

    reason: ClassVar[str]


class ClockWentBack(TimelineEnded):
    """Nobody knows which clock was right, and one timeline cannot hold two states for the same time."""

    reason = "the clock went back"

    def __init__(self, by_ms: int) -> None:
        super().__init__(f"the clock went back by {by_ms // 1_000:,} s, so the backup will continue on a new timeline")


class ForeignHistory(TimelineEnded):
    """The backup was continued by a cluster that shares this one's past, because one of them started from a copied data directory."""

    reason = "a copy of this cluster wrote to the old one"

    def __init__(self, head: str) -> None:
        super().__init__(
            f"{head} has changes that this cluster never made; if its data directory was copied or rolled back, give it a new backups.url"
        )


@dataclass(frozen=True, slots=True)
class BackupContext:
    """What all writers of one timeline on a node share.

    Args:
        fetch_entries: Given a group and an index, returns applied entries from that index on from another node, or none if no node has any.
        blobs: Copies the node's blobs, or None if they are not part of the backup.
        on_stored: Called with the size of each file that was written.
        on_change: Called when a base copy may have become due.
        is_stopping: Returns whether so many of a group's voters are stopping that it cannot continue.
    """

    settings: Settings
    timeline: str
    objects: ObjectStore
    replicas: MultiRaft
    clock: Clock
    trusted_time: TrustedTime
    rng: Rng
    fetch_entries: Callable[[int, int], Awaitable[list[Entry]]]
    blobs: BlobMirror | None
    on_stored: Callable[[int], None]
    on_change: Callable[[], None]
    is_stopping: Callable[[int], bool]

    def new_tag(self) -> str:
        return f"{self.rng.getrandbits(48):012x}"

    def check_step_back(self, by_ms: int) -> None:
        """Raise `ClockWentBack` if a step of this size needs a new timeline."""
        if by_ms > CLOCK_STEP_BACK_MS_MAX:
            raise ClockWentBack(by_ms)

    async def put(self, name: str, data: bytes) -> None:
        await self.objects.put(name, io.BytesIO(data))
        self.on_stored(len(data))


class GroupBackupWriter:
    """Uploads one group's log, records its base copies and prunes both. Call `load` first.

    Its methods raise `Unavailable` if the object store fails, `NotLeader` if the term is over, and `BackupUnusable` if the backup cannot be
    continued.
    """

    def __init__(self, context: BackupContext, group: int) -> None:
        self._context = context
        self._replicas = context.replicas
        self.group = group
        self.term = context.replicas.term_of(group)
        self.published: GroupHead | None = None  # the newest head that is known to be in the backup
        self.base_in_progress = ""  # the id of a base copy that is being written, or that no head lists yet
        self.wake = asyncio.Event()  # set when an upload should not wait for its interval
        self._id = context.new_tag()
        self._tag = context.new_tag()
        self.head_name = ""  # the name of `published`
        self.missing: list[str] = []  # the files that the last check did not find
        self._lost_bases: set[str] = set()
        self._last_lost_segment = -1
        self._checked_head = ""  # the next check lists the heads from this one on
        self._head_number = 0
        self._heads_until_pruning = 0
        self._pruned_for: tuple[int, set[str]] | None = None  # the first segment and the base copies that the last pruning kept
        self._chains: list[LogChain] = []  # may be ahead of `published`
        self._new_base: tuple[LogChain, BaseCopy] | None = None
        self._uploading = asyncio.Lock()

    async def load(self) -> None:
        """Read where the group's backup ends, and check that this node's log continues it."""
        # A directory that changes during a listing may show neither the old head nor the new one.
        names = await self._list_heads() or await self._list_heads()
        errors: list[layout.DamagedFile] = []
        found = await newest_head(self._context.objects, names, errors)
        await self.confirm_leadership()
        self._check_writers(names)
        for error in errors:
            log.warning("backup_files_lost", group=group_name(self.group), count=1, example=str(error))
        if found is None:
            return
        name, head = found
        chain = head.chains[-1]
        own = self._replicas.read_applied(self.group, chain.index, 1)
        is_ahead = chain.index > self._replicas.applied_index(self.group)
        if is_ahead or (own and chain.crc and own[0].crc != chain.crc):
            raise ForeignHistory(name)
        self.head_name, self._checked_head, self.published, self._chains = name, name, head, _copy(head).chains
        await self.check_files()

    async def confirm_leadership(self) -> None:
        """Return once a majority has confirmed this term, and every acknowledged write has been applied here."""
        await self._replicas.read_barrier(self.group)
        if self._replicas.term_of(self.group) != self.term:
            raise NotLeader(f"group {self.group} has had an election")

    async def upload(self) -> None:
        """Bring the backup up to the present."""
        async with self._uploading:
            until_ms = self._context.clock.wall_ms()
            await self.confirm_leadership()
            state = self._replicas.group_state(self.group)
            index, counters, now_ms = state.applied_index, layout.counters_of(state), self._context.clock.wall_ms()
            if self._chains:
                self._context.check_step_back(self._chains[-1].until_ms - min(until_ms, now_ms))
            if self._context.blobs is not None:
                await self._context.blobs.copy_new()
            chain = await self._upload_log(index, counters, now_ms)
            if until_ms < chain.until_ms - _CLOCK_STEP_MS:  # a replay by time cannot pass entries that are stamped in the future
                chain.until_ms = until_ms
                chain = self._start_chain(index)
            chain.until_ms = max(until_ms, chain.until_ms)
            self._add_new_base(chain)
            pruning.drop_expired(self._chains, self._expired_before_ms(), self._lost_bases)
            await self._write_head()
            self._context.on_change()

    @property
    def usable(self) -> tuple[LogChain, list[BaseCopy]] | None:
        """The newest published chain and those of its base copies from which it can be replayed to its end, or None if there are none."""
        chains = [] if self.published is None else self.published.restorable
        return (chains[-1], bases) if chains and (bases := self._usable_bases(chains[-1])) else None

    def _usable_bases(self, chain: LogChain) -> list[BaseCopy]:
        return [base for base in chain.bases if base.id not in self._lost_bases and base.segment > self._last_lost_segment]

    # Checking.

    async def check_heads(self) -> bool:
        """Return whether the group's recent heads are still there. Raise `ForeignHistory` if another cluster has added any."""
        first, last = self._checked_head, self.head_name
        names = await self._list_heads(after=first[:-1] or None)
        await self.confirm_leadership()
        self._check_writers(names)
        is_complete = not first or (first in names and last in names)
        if not is_complete:
            await self.check_files()
            async with self._uploading:
                if all(base.id in self._lost_bases for chain in self._chains for base in chain.bases):
                    self._start_again()
            self.wake.set()
        if first:
            self._checked_head = last if is_complete else ""
        return is_complete

    def _start_again(self) -> None:
        log.warning("backup_vanished", group=group_name(self.group), advice="check who deletes files in backups.url")
        self.head_name, self.published, self._chains, self._tag = "", None, [], self._context.new_tag()
        self.missing, self._lost_bases, self._last_lost_segment = [], set(), -1

    async def check_files(self) -> None:
        """Compare a listing with the head. The head keeps naming a missing file, so that an operator can still put it back."""
        if (head := self.published) is None:
            return
        timeline = self._context.timeline
        missing = await missing_files(self._context.objects, timeline, self.group, head)
        if missing:
            await self.confirm_leadership()  # a successor may have pruned them
        self._lost_bases, segments = layout.locate(timeline, self.group, missing)
        self._last_lost_segment = max(segments, default=-1)
        if missing:  # expired files were deleted on purpose if the bucket was full
            kept = self._without_expired(head)
            missing = await missing_files(self._context.objects, timeline, self.group, kept) if kept != head else missing
        if missing and missing != self.missing:
            log.warning("backup_files_lost", group=group_name(self.group), count=len(missing), example=f"{missing[0]} is missing")
        self.missing = missing
        self._context.on_change()

    # Heads.

    async def _list_heads(self, after: str | None = None) -> list[str]:
        folder = layout.folder_of(self._context.timeline, "heads", self.group)
        pages = self._context.objects.names(folder, after=after)
        return sorted([name async for names in pages for name in names if layout.parse_head_name(name)])

    @staticmethod
    def _rank(name: str) -> tuple[int, str]:
        parsed = layout.parse_head_name(name)
        assert parsed is not None
        return parsed[1:]

    def _check_writers(self, names: list[str]) -> None:
        """Check a listing that was made while this node was the leader, so that no successor can appear in it."""
        for name in names:
            term, writer = self._rank(name)
            if term >= self.term and writer != self._id:
                raise ForeignHistory(name)

    async def _write_head(self) -> None:
        context, cluster = self._context, self._context.settings.cluster
        head = GroupHead(
            release=__version__,
            cluster=cluster.name,
            group_count=cluster.group_count,
            partition_count=PARTITION_COUNT,
            format=self._replicas.group_state(self.group).format,
            has_blobs=context.blobs is not None,
            chains=self._chains,
            keep_s=context.settings.backups.keep_s,
            lag_max_s=context.settings.backups.lag_max_s,
            is_stopping=context.is_stopping(self.group),
            blobs_url=context.settings.blobs.url if context.blobs is None else "",
        )
        self._head_number = max(self._head_number + 1, context.clock.wall_ms() // layout.HEAD_NUMBER_MS if head.restorable else 0)
        name = layout.head_name(context.timeline, self.group, self.term, self._head_number, self._id)
        await context.put(name, layout.encode_file(name, head))
        self.head_name, self.published = name, _copy(head)
        self._checked_head = self._checked_head or name
        self._heads_until_pruning -= 1

    # The log.

    async def _upload_log(self, index: int, counters: list[int], now_ms: int) -> LogChain:
        """Upload the entries up to `index`, all of which were applied by `now_ms`. Return the chain that ends there."""
        while self._chains and (chain := self._chains[-1]).index < index:
            entries, size = await self._read_log(chain.index + 1, index)
            if not entries:
                log.warning("backup_gap", group=group_name(self.group), first_index=chain.index + 1, last_index=index)
                break
            is_last = entries[-1].index == index
            time_ms = now_ms if is_last else min(first_stamp_ms(reversed(entries)) or chain.until_ms, now_ms)
            segment = LogSegment(after_ms=chain.until_ms, time_ms=time_ms, entries=entries, counters=counters if is_last else [])
            # Entries that were in flight at the last upload must not join its tail. They would then count towards a time that could
            # already be restored, and nodes that are restored to it one after another would get different data.
            if chain.tail is not None and 0 < first_stamp_ms(entries) <= chain.until_ms:
                await self._write_segment(chain, chain.tail)
            if chain.tail is not None:
                segment = msgspec.structs.replace(segment, after_ms=chain.tail.after_ms, entries=chain.tail.entries + entries)
            if is_last and entry_bytes(segment.entries) <= TAIL_BYTES_MAX:
                chain.tail = segment
            else:
                await self._write_segment(chain, segment)
            chain.index, chain.crc = entries[-1].index, entries[-1].crc
            chain.log_bytes += size
        return self._chains[-1] if self._chains and self._chains[-1].index == index else self._start_chain(index)

    def _start_chain(self, index: int) -> LogChain:
        number = self._chains[-1].next_segment if self._chains else 0
        self._chains = [*(chain for chain in self._chains if chain.bases), LogChain(first_segment=number, next_segment=number, index=index)]
        return self._chains[-1]

    async def _read_log(self, first: int, last: int) -> tuple[list[Entry], int]:
        """Return a segment's worth of entries from `first` on, and their size. There are none if no node has that entry any more."""
        entries: list[Entry] = []
        size = 0
        while first <= last and size < layout.FILE_BYTES - READ_BYTES:
            # A leader that has just received the group as a snapshot lacks the entries before it.
            found = self._replicas.read_applied(self.group, first, READ_BYTES) or await self._context.fetch_entries(self.group, first)
            if not found:
                break
            found = found[: last + 1 - first]
            entries += found
            size += entry_bytes(found)
            first += len(found)
            await pace()
        return entries, size

    async def _write_segment(self, chain: LogChain, segment: LogSegment) -> None:
        # A write that failed may still arrive, so the next try, which has other contents, must get another name.
        tag, self._tag = self._tag, self._context.new_tag()
        name = layout.segment_name(self._context.timeline, self.group, chain.next_segment, tag)
        await self._context.put(name, await asyncio.to_thread(layout.encode_file, name, segment))
        self._tag = tag
        if not chain.tags or chain.tags[-1][1] != tag:
            chain.tags.append((chain.next_segment, tag))
        chain.next_segment, chain.tail = chain.next_segment + 1, None

    # Base copies.

    @property
    def lacks_base(self) -> bool:
        """Whether the present cannot be restored until there is a new base copy."""
        return not self._chains or not self._usable_bases(self._chains[-1])

    @property
    def needs_base(self) -> bool:
        """Whether a new base copy is due: none is usable, replaying the log takes too long, or the last one holds back pruning."""
        if self.published is None or not self._chains or self.base_in_progress:
            return False
        chain = self._chains[-1]
        if not (bases := self._usable_bases(chain)):
            return True
        base, keep_ms = bases[-1], self._context.settings.backups.keep_s * 1_000
        age_ms = chain.until_ms - base.time_ms
        work = chain.log_bytes - base.log_bytes + (chain.next_segment - base.segment) * _SEGMENT_COST_BYTES
        is_long = work >= max(base.bytes // 2, BASE_AFTER_BYTES_MIN) and age_ms >= keep_ms // _BASES_KEPT_MAX
        return chain.index > base.index and (is_long or age_ms >= keep_ms)

    def begin_base(self) -> tuple[LogChain, BaseCopy]:
        """Describe a base copy of the group as it is now, without its size. Call `end_base` afterwards, whatever happens."""
        chain, now_ms = self._chains[-1], self._context.clock.wall_ms()
        state = self._replicas.group_state(self.group)
        self.base_in_progress = f"{self.term:012}-{self._context.new_tag()}"
        # The previous leader's clock may have been a little ahead.
        time_ms = min(max(now_ms, state.time_ms, chain.until_ms), now_ms + _CLOCK_STEP_MS) + 1
        return chain, BaseCopy(
            id=self.base_in_progress,
            index=state.applied_index,
            time_ms=time_ms,
            segment=chain.next_segment,
            log_bytes=chain.log_bytes,
            parts=0,
            rows=0,
            bytes=0,
        )

    def end_base(self, done: tuple[LogChain, BaseCopy] | None) -> None:
        """Have the next head list a complete base copy, or with None have the next pruning delete what was written."""
        if done is None:
            self.base_in_progress, self._pruned_for = "", None
        else:
            self._new_base = done
            self.wake.set()

    def _add_new_base(self, chain: LogChain) -> None:
        if self._new_base is None:
            return
        wanted, base = self._new_base
        if wanted is chain:
            if chain.index < base.index:  # this upload began before the copy did
                return
            chain.bases.append(base)
        self._new_base, self.base_in_progress, self._pruned_for = None, "", None

    # Pruning.

    def _expired_before_ms(self) -> int:
        return self._context.trusted_time.expiry_ms() - self._context.settings.backups.keep_s * 1_000

    def _without_expired(self, head: GroupHead) -> GroupHead:
        head = _copy(head)
        pruning.drop_expired(head.chains, self._expired_before_ms(), self._lost_bases)
        return head

    async def prune(self, *, is_stalled: bool) -> None:
        """Delete old heads, expired files and unfinished base copies. This makes no request unless there may be some.

        A file is normally deleted once the newest head no longer names it. If uploads have stalled, as on a full volume, it goes as
        soon as it has expired.
        """
        if (published := self.published) is None or not (is_stalled or self._rank(self.head_name)[1] == self._id):
            return
        head = self._without_expired(published) if is_stalled else published
        if (kept := (head.chains[0].first_segment, _base_ids(head.chains))) != self._pruned_for:
            await self.check_heads()  # this confirms the leadership, and that no copy of the cluster relies on the files
            if self.published is None:
                return
            if self.published is published:
                self.published = head
            self._pruned_for = kept
            try:
                await self._delete_garbage(*kept)
            except BaseException:
                self._pruned_for = None
                raise
        if self._heads_until_pruning <= 0 or (is_stalled and self._heads_until_pruning < HEADS_PER_PRUNING):
            await self._delete_old_heads()
            self._heads_until_pruning = HEADS_PER_PRUNING

    async def _delete_garbage(self, first_segment: int, base_ids: set[str]) -> None:
        objects, timeline = self._context.objects, self._context.timeline
        if first_segment:
            first_kept = layout.segment_name(timeline, self.group, first_segment, "")
            async for names in objects.names(layout.folder_of(timeline, "log", self.group)):
                await objects.delete([name for name in names if name < first_kept])
        folder = layout.folder_of(timeline, "bases", self.group)
        successors = f"{folder}/{self.term + 1:012}"
        async for names in objects.names(folder):
            known = [base.id for chain in self._chains for base in chain.bases]
            newer = known[next((number for number, base_id in enumerate(known) if base_id in base_ids), 0) :]
            kept = {self.base_in_progress, *base_ids, *newer}
            await objects.delete([name for name in names if name < successors and name.split("/")[3] not in kept])

    async def _delete_old_heads(self) -> None:
        objects, folder = self._context.objects, layout.folder_of(self._context.timeline, "heads", self.group)
        names = sorted([name async for page in objects.names(folder) for name in page if name <= self.head_name])
        heads = [name for name in names if layout.parse_head_name(name)]
        partial = {name for name in names if name < f"{folder}/{self.term:012}"}.difference(heads)  # a crash leaves them in a directory
        await objects.delete(sorted((pruning.expired_heads(heads, self._expired_before_ms()) | partial) - {self._checked_head}))


def _base_ids(chains: list[LogChain]) -> set[str]:
    return {base.id for chain in chains for base in chain.bases}


def entry_bytes(entries: list[Entry]) -> int:
    """Return about how much space entries take in a segment, before compression."""
    return sum([len(entry.payload) + 16 for entry in entries])


def first_stamp_ms(entries: Iterable[Entry]) -> int:
    """Return the timestamp of the first entry that has commands, or 0 if none has."""
    with suppress(StopIteration):
        return decode_entry(next(entry for entry in entries if entry.kind == EntryKind.COMMANDS).payload).stamp_ms
    return 0


def _copy(head: GroupHead) -> GroupHead:
    return msgspec.msgpack.decode(msgspec.msgpack.encode(head), type=GroupHead)
