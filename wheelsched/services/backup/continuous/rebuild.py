"""Replays a continuous backup into a store or into the group files of a one-off backup. This blocks the event loop.

A replay starts in the data format of its base copy, and changes format where the log does, exactly as the replicas did. The golden logs
guarantee that this release writes the same rows as the one that ran the log, and the leader's counters in each segment check that.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import tempfile
from collections import deque
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple, NoReturn, TypeVar

import msgspec

from wheelsched.cluster.replication.apply import AppliedGroupState, LogEntryApplier, UnappliedEntry
from wheelsched.cluster.replication.snapshots import SnapshotView, state_ranges
from wheelsched.core.instants import format_instant
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys, tenants
from wheelsched.model.blobs import REF, naming_key
from wheelsched.model.commands import AnyCommand, EntryPayload, decode_entry
from wheelsched.model.effects import Effect
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED
from wheelsched.model.replicated_blobs import sizes_prefix
from wheelsched.model.rows import GroupState, decode_group
from wheelsched.raft import Configuration, Entry, EntryKind, InstallSnapshot
from wheelsched.services.backup.capture import SLICE_BYTES
from wheelsched.services.backup.continuous import layout
from wheelsched.services.backup.continuous.group_writer import entry_bytes
from wheelsched.services.backup.continuous.later_access import AccessChanges, AccessRows, find_changes
from wheelsched.services.backup.continuous.layout import BaseCopy, BasePart, DamagedFile, LogChain, LogSegment
from wheelsched.services.backup.continuous.timelines import Timeline, summarize, without_files
from wheelsched.services.backup.format import BackupGroupWriter, BackupUnusable, ManifestGroupEntry, RebuiltManifest
from wheelsched.services.blobs.names import is_blob
from wheelsched.store import Store, StoreError
from wheelsched.store.memory import MemoryStore
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.raftlog import Puts, RaftLog
from wheelsched.store.rocks import RocksStore
from wheelsched.store.scanning import scan_rows
from wheelsched.store.sorted_loader import SortedLoader

T = TypeVar("T")

# A group with fewer bytes than this is replayed in memory, which saves creating a database.
IN_MEMORY_BYTES_MAX = 8 * 1024 * 1024
_READ_AHEAD: Final = 8
# The clock skew to allow for, because each group's times come from its own leader's clock.
_CLOCKS_APART_MS: Final = 1_000


class _NoLog(RaftLog):
    """Stands in for the Raft log during a replay, which keeps the group's state in memory."""

    def add_group_state(self, puts: Puts, group: int, group_state: GroupState) -> None:
        pass


@dataclass(slots=True)
class _ReplayedGroup:
    """A group during and after its replay. `earlier_tenants` has the meta group's tenants as of the time that all groups have reached."""

    store: Store
    replica: AppliedGroupState
    earlier_tenants: dict[str, int] | None = None


class ReplayedEntry(NamedTuple):
    """A log entry that a replay has just applied. `is_later` says that it comes after the time to restore."""

    payload: bytes
    commands: Sequence[AnyCommand]
    effects: Sequence[Effect]
    is_later: bool


@dataclass(slots=True)
class TimelineReader:
    """Reads one timeline's files. `on_bytes` is called with the uncompressed size of each, which `bytes_to_replay` predicts."""

    objects: ObjectStore
    timeline: Timeline
    on_bytes: Callable[[int], None] = lambda _: None
    blob_refs: set[str] = field(default_factory=set)  # those that the replayed groups refer to
    on_file: Callable[[str, bytes], None] | None = None  # gets the name and content of each intact file that a replay reads
    skips_missing_blobs: bool = False
    missing_blobs: set[str] = field(default_factory=set)  # the references of those that were skipped
    successors: Sequence[Timeline] = ()  # the timelines on which the cluster may have continued, whose revocations count too
    access_changes: AccessChanges = field(default_factory=AccessChanges)  # known once the meta group has been rebuilt
    _replicated_refs: set[str] | None = None

    # Restoring.

    def bytes_to_replay(self, groups: Iterable[int], at_ms: int | None) -> int:
        """Return how many bytes `rebuild` reads at most."""
        total = 0
        for group in groups:
            chain, base = self.timeline.start_of(group, at_ms)
            end = next((later.log_bytes for later in chain.bases if later.index > base.index), chain.log_bytes)
            total += base.bytes + end - base.log_bytes
        return total

    async def rebuild(self, groups: Collection[int], at_ms: int | None, folder: Path) -> RebuiltManifest:
        """Write the files of `groups`, which include the meta group, as they were at `at_ms`, or each as late as possible.

        Raise `BackupUnusable` if a file is missing or damaged, and an older base copy cannot make up for it.
        """
        timeline, about = self.timeline, self.timeline.about
        first_ms, last_ms = timeline.ends_ms if at_ms is None else (at_ms, at_ms)
        entries, formats = [], []
        deleted: list[str] = []
        for group in sorted(groups):
            with self.scratch_store(self.bytes_to_replay([group], at_ms), folder) as store:
                replayed = await self._replay(store, group, at_ms, first_ms - _CLOCKS_APART_MS)
                if group == keys.META_GROUP:
                    deleted = _deleted_tenants(replayed)
                    await self._keep_access_ended(replayed, folder)
                entries.append(await _write_group_file(replayed, folder))
                formats.append(replayed.replica.state.format)
        # Nodes are restored separately, and form a cluster only if this id shows that they have the same data.
        point = at_ms or [head.restorable[-1].index for _, head in sorted(timeline.heads.items())]
        source = [timeline.id, point, deleted, *sorted(self.access_changes.rows.items())]
        return RebuiltManifest(
            format=max(formats),
            id=hashlib.blake2b(msgspec.json.encode(source), digest_size=16).hexdigest(),
            release=about.release,
            cluster=about.cluster,
            cluster_id="",
            node="",
            began_at=format_instant(first_ms),
            ended_at=format_instant(last_ms),
            group_count=about.group_count,
            partition_count=about.partition_count,
            groups=tuple(entries),
            deleted_tenants=tuple(deleted),
        )

    async def _keep_access_ended(self, meta: _ReplayedGroup, scratch: Path) -> None:
        """Apply the later revocations and rotations to the replayed meta group."""
        restored = AccessRows.read(meta.store, meta.replica.state)
        own = await self._last_access_rows(scratch)
        later = [own] if own is not None and own.applied_index > restored.applied_index else []
        for timeline in sorted(self.successors, key=lambda timeline: timeline.ends_ms):
            rows = await TimelineReader(self.objects, timeline)._last_access_rows(scratch)
            if rows is not None and rows.continues_another:
                later.append(rows)
        self.access_changes = find_changes(restored, later)
        meta.store.write({keys.META: self.access_changes.rows})
        meta.store.flush(keys.META_GROUP)

    async def _last_access_rows(self, scratch: Path) -> AccessRows | None:
        """Return the tokens and signing keys at the last time to which the meta group can be replayed, or None if there is none."""
        while self.timeline.heads[keys.META_GROUP].restorable:
            chain, base = self.timeline.start_of(keys.META_GROUP, None)
            try:
                with self.scratch_store(chain.bytes_from(base), scratch) as store:
                    replayed = await self.load_base(store, keys.META_GROUP, base)
                    async for _ in self.apply_log(replayed, chain, base, None):
                        pass
                    store.flush(keys.META_GROUP)
                    return AccessRows.read(store, replayed.replica.state)
            except DamagedFile as error:
                self.timeline = await without_files(self.objects, self.timeline, [error])
        return None

    async def replay_into(self, store: Store, group: int, at_ms: int | None) -> GroupState:
        """Write a data group's rows into a store that has none of them, and return the group's state. This fails like `rebuild`."""
        return (await self._replay(store, group, at_ms, 0)).replica.state

    @contextmanager
    def scratch_store(self, byte_count: int, parent: Path | None) -> Iterator[Store]:
        if byte_count < IN_MEMORY_BYTES_MAX:
            yield MemoryStore()
            return
        with tempfile.TemporaryDirectory(prefix="wheelsched-replay-", dir=parent) as folder:
            store = RocksStore(folder, StoreSettings(), fatal=_fail)
            try:
                yield store
            finally:
                store.close()

    async def do_without(self, error: DamagedFile, at_ms: int | None) -> None:
        """Avoid a damaged file from now on. Raise `BackupUnusable` if a restore to `at_ms` cannot."""
        self.timeline = await without_files(self.objects, self.timeline, [error])
        self.timeline.require(at_ms)

    async def _replay(self, store: Store, group: int, at_ms: int | None, common_ms: int) -> _ReplayedGroup:
        while True:
            try:
                return await self._replay_once(store, group, at_ms, common_ms)
            except DamagedFile as error:
                await self.do_without(error, at_ms)
                store.write({}, state_ranges(group))

    async def _replay_once(self, store: Store, group: int, at_ms: int | None, common_ms: int) -> _ReplayedGroup:
        chain, base = self.timeline.start_of(group, at_ms)
        if group == keys.META_GROUP:  # it is small, and an earlier start shows which tenants were deleted since `common_ms`
            base = next((one for one in reversed(chain.bases) if one.time_ms <= min(common_ms, base.time_ms)), chain.bases[0])
        replayed = await self.load_base(store, group, base)
        async for _ in self.apply_log(replayed, chain, base, at_ms, common_ms=common_ms):
            pass
        store.flush(group)
        rows = scan_rows(store, keys.META, naming_key(group, "blob_"), size=1_000)
        self.blob_refs.update(found[0] for key, _ in rows if (found := REF.match(key[3:].decode("latin-1"))))
        return replayed

    async def apply_log(
        self, replayed: _ReplayedGroup, chain: LogChain, base: BaseCopy, at_ms: int | None, *, common_ms: int = 0, to_end: bool = False
    ) -> AsyncGenerator[ReplayedEntry]:
        """Apply and yield the entries that follow a base copy, up to `at_ms` or, with `to_end`, to the end of the chain."""
        store, group, state = replayed.store, replayed.replica.group, replayed.replica.state
        effects: dict[int, Sequence[Effect]] = {}
        applier = LogEntryApplier(store, _NoLog(store, ()), on_effects=effects.__setitem__)
        is_past = False
        async with aclosing(self._segments(group, chain, base.segment)) as segments:
            async for name, segment in segments:
                is_past |= at_ms is not None and segment.after_ms >= at_ms
                if is_past and not to_end:
                    return
                entries = [(entry, _decode(name, entry)) for entry in segment.entries if entry.index > state.applied_index]
                count = 0 if is_past else len(entries) if at_ms is None or segment.time_ms <= at_ms else _count_until(entries, at_ms)
                self.on_bytes(entry_bytes(segment.entries))
                for position, (entry, payload) in enumerate(entries):
                    is_past |= position >= count
                    if is_past and not to_end:
                        return
                    if entry.index != state.applied_index + 1:
                        raise DamagedFile(f"{name} does not continue the log after entry {state.applied_index}")
                    if group == keys.META_GROUP and replayed.earlier_tenants is None and payload and payload.stamp_ms > common_ms:
                        replayed.earlier_tenants = _tenants(store)
                    applier.apply(UnappliedEntry(replayed.replica, entry.index, entry.term, payload))
                    yield ReplayedEntry(entry.payload, payload.commands if payload else (), effects.pop(group, ()), is_past)
                if state.applied_index == segment.entries[-1].index and segment.counters not in ([], layout.counters_of(state)):
                    raise DamagedFile(f"{name} gives another result than it did on its leader; use the release that wrote it")

    async def _segments(self, group: int, chain: LogChain, first: int) -> AsyncGenerator[tuple[str, LogSegment]]:
        async with aclosing(self.files(layout.segment_names(self.timeline.id, group, chain, first))) as files:
            async for name, data in files:
                yield name, self._decode_file(name, data, LogSegment)
        if chain.tail is not None:
            yield self.timeline.head_names[group], chain.tail

    async def load_base(self, store: Store, group: int, base: BaseCopy) -> _ReplayedGroup:
        loader = SortedLoader(store)
        async with aclosing(self.files(layout.part_names(self.timeline.id, group, base))) as files:
            async for name, data in files:
                part = self._decode_file(name, data, BasePart)
                state = decode_group(part.state)
                _check_format(name, state.format)
                for family, rows in part.rows.items():
                    loader.add(family, rows)
                self.on_bytes(base.bytes // base.parts)
        loader.finish()
        return _ReplayedGroup(store, AppliedGroupState(group, state))

    async def check_blobs(self) -> list[str]:
        """Return the names of the copies of `blob_refs`. Raise `BackupUnusable` if one is missing, unless those are skipped."""
        names = [name for name in await self.blob_names() if name.rpartition("/")[2] in self.blob_refs]
        if missing := sorted(await self.without_replicated(self.blob_refs.difference(name.rpartition("/")[2] for name in names))):
            if not self.skips_missing_blobs:
                raise BackupUnusable(summarize([f"{ref} is missing from {layout.blobs_folder(self.timeline.id)}" for ref in missing]))
            self.missing_blobs.update(missing)
        return names

    async def without_replicated(self, refs: set[str]) -> set[str]:
        """Return `refs` without the blobs that are in the groups' rows, and so have no copies.

        A single machine has such blobs only if it was restored from a cluster, so they are all in its base copies.
        """
        if refs and self._replicated_refs is None:
            self._replicated_refs = set()
            for group, head in self.timeline.heads.items():
                bases, prefix = [base for chain in head.chains for base in chain.bases], sizes_prefix(group, "")
                async for name, data in self.files(name for base in bases for name in layout.part_names(self.timeline.id, group, base)):
                    with suppress(DamagedFile):
                        rows = layout.decode_file(name, data, BasePart).rows.get(keys.META, ())
                        self._replicated_refs.update(key.split(b"\0")[-2].decode() for key, _ in rows if key.startswith(prefix))
        return refs.difference(self._replicated_refs or ())

    async def copy_blob(self, name: str, target: ObjectStore) -> bool:
        """Copy a blob, or return False if it is damaged and such blobs are skipped."""
        try:
            content = await self.read_blob(name)
        except DamagedFile:
            if not self.skips_missing_blobs:
                raise
            self.missing_blobs.add(name.rpartition("/")[2])
            return False
        await target.put(name, io.BytesIO(content))
        return True

    async def blob_names(self) -> list[str]:
        folder = layout.blobs_folder(self.timeline.id)
        return list(filter(is_blob, [name.removeprefix(f"{folder}/") async for names in self.objects.names(folder) for name in names]))

    async def read_blob(self, name: str) -> bytes:
        folder = layout.blobs_folder(self.timeline.id)
        try:
            return layout.unseal(name, await self.objects.get(f"{folder}/{name}"))
        except DamagedFile as error:
            raise DamagedFile(f"{folder}/{error}") from error

    # Files.

    def _decode_file(self, name: str, data: bytes | None, kind: type[T]) -> T:
        content = layout.unseal(name, data)
        if self.on_file is not None:
            self.on_file(name, content)
        return layout.decode_content(name, content, kind)

    async def files(self, names: Iterator[str]) -> AsyncGenerator[tuple[str, bytes | None]]:
        """Yield each name with its file's bytes, or None if it is missing. The next few are downloaded meanwhile."""
        ahead: deque[tuple[str, asyncio.Task[bytes | None]]] = deque()
        try:
            while True:
                ahead.extend((name, asyncio.create_task(self.objects.get(name))) for name in islice(names, _READ_AHEAD - len(ahead)))
                if not ahead:
                    return
                await asyncio.sleep(0)  # starts the new downloads, which would otherwise wait until the caller has used this file
                name, task = ahead.popleft()
                yield name, await task
        finally:
            for _, task in ahead:
                task.cancel()
            await asyncio.gather(*(task for _, task in ahead), return_exceptions=True)


def _count_until(entries: list[tuple[Entry, EntryPayload | None]], at_ms: int) -> int:
    """Return how many entries belong to the time `at_ms`. Stamps can step back at an election, so the search starts at the end."""
    count = len(entries)
    for position, (_, payload) in reversed(list(enumerate(entries))):
        if payload is not None:
            if payload.stamp_ms <= at_ms:
                break
            count = position
    return count


def _decode(name: str, entry: Entry) -> EntryPayload | None:
    """Return an entry's commands. Other entries, such as membership changes, change no rows."""
    if entry.kind != EntryKind.COMMANDS:
        return None
    try:
        payload = decode_entry(entry.payload)
    except msgspec.MsgspecError as error:
        raise DamagedFile(f"{name} has an entry that this release cannot read: {error}; use the release that wrote it") from error
    _check_format(name, payload.version)
    return payload


def _check_format(name: str, found: int) -> None:
    if not OLDEST_REPLAYED <= found <= NEWEST_FORMAT:
        raise DamagedFile(
            f"{name} has data format {found}, but this release replays formats {OLDEST_REPLAYED} to {NEWEST_FORMAT}; use the release that "
            "wrote it"
        )


def _tenants(store: Store) -> dict[str, int]:
    """Return the creation time of each tenant in the meta group, by name."""
    rows = scan_rows(store, keys.META, tenants.TENANTS_PREFIX, size=1_000)
    return {tenants.parse_tenant_key(key): tenants.decode_tenant(row).created_at_ms for key, row in rows}


def _deleted_tenants(meta: _ReplayedGroup) -> list[str]:
    """Return the tenants that the meta group has forgotten, but whose rows may remain in a group that ends earlier."""
    now = _tenants(meta.store)
    return sorted(name for name, created_at_ms in (meta.earlier_tenants or {}).items() if now.get(name) != created_at_ms)


async def _write_group_file(replayed: _ReplayedGroup, folder: Path) -> ManifestGroupEntry:
    group, state = replayed.replica.group, replayed.replica.state
    message = InstallSnapshot(group, 0, 0, 0, state.applied_index, state.applied_term, Configuration())
    writer = BackupGroupWriter(folder, group)
    try:
        async for chunk in SnapshotView(replayed.store, message, state).chunks(SLICE_BYTES):
            await asyncio.to_thread(writer.add, [chunk])
        return await asyncio.to_thread(writer.finish)
    finally:
        writer.close()


def _fail(message: str) -> NoReturn:
    raise StoreError(message)
