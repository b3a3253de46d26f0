"""Sends snapshots to peers that need entries which the log no longer has, and receives and installs snapshots from leaders."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from functools import partial
from typing import Final

import structlog

from wheelsched.cluster.replication.file_snapshot_sources import RESUME_MS, FileSnapshotSources
from wheelsched.cluster.replication.file_snapshots import FilesMarker, IncomingFileSnapshot, files_header, files_to_ingest
from wheelsched.cluster.replication.peer_outbox import RaftMessageSender
from wheelsched.cluster.replication.replica import Replica, SnapshotInstallation, matches
from wheelsched.cluster.replication.settings_and_status import CopyProgress, RaftReplicaSettings
from wheelsched.cluster.replication.snapshots import (
    IncomingSnapshot,
    SnapshotInstaller,
    SnapshotNotInstallableError,
    SnapshotView,
    merge,
    staged_range,
    state_ranges,
)
from wheelsched.core.clock import Clock
from wheelsched.core.invariants import invariant
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import HardState, InstallSnapshot, Ready
from wheelsched.store import Store
from wheelsched.store.raftlog import Puts, RaftLog, Ranges

log = structlog.get_logger()

SNAPSHOTS_MAX: Final = 2  # concurrent transfers in each direction


class SnapshotTransfers:
    """Tracks this node's outgoing and incoming snapshots.

    `touch(replica)`: marks the replica's Raft core as having work.
    `offer(replica, message)`: queues the message of a completely received snapshot for the Raft core.
    """

    def __init__(
        self,
        store: Store,
        raft_log: RaftLog,
        clock: Clock,
        peers: RaftMessageSender,
        settings: RaftReplicaSettings,
        touch: Callable[[Replica], None],
        offer: Callable[[Replica, InstallSnapshot], None],
    ) -> None:
        self._store = store
        self._log = raft_log
        self._clock = clock
        self._peers = peers
        self._settings = settings
        self._touch = touch
        self._offer = offer
        # Snapshots in transit, by (group, node): the snapshot's index and the future for its outcome.
        self._sending: dict[tuple[int, int], tuple[int, asyncio.Future[bool]]] = {}
        # Delivered snapshots, by (group, node): the snapshot's index and the log's last index at delivery.
        self._behind: dict[tuple[int, int], tuple[int, int]] = {}
        self._sources = FileSnapshotSources(store, clock, settings)
        self._receiving: set[int] = set()  # groups
        # Groups with files from a broken transfer, and the time until which its sender may resume it.
        self._partial_until_ms = dict.fromkeys(store.files.groups(), clock.mono_ms() + RESUME_MS)
        self._to_ingest: asyncio.Queue[tuple[Replica, FilesMarker]] = asyncio.Queue()
        self.installing: dict[Replica, None] = {}  # the replicas for which `copy` has work
        self.is_closed = False

    def review(self) -> None:
        """Release what was kept for transfers that have not resumed in time. Call this about once a second."""
        self._sources.review()
        for group, until_ms in list(self._partial_until_ms.items()):
            if self._clock.mono_ms() >= until_ms or not self._store.writable:
                del self._partial_until_ms[group]
                self._store.files.discard(group)

    def close(self) -> None:
        self.is_closed = True
        self._sources.close()

    # ---- sending

    def send(self, replica: Replica, message: InstallSnapshot) -> None:
        """Start to send a snapshot of the group's current applied state, which may be newer than the one that the core asked for."""
        key = (replica.group, message.to)
        is_full = _is_full(replica.group, (group for group, _ in self._sending))
        if key in self._sending or is_full or self.is_closed or self._sources.must_wait(key):
            # Report a failure, or the core would wait for ever. It asks again when the peer next responds.
            replica.raft.report_snapshot(message.to, False)
            self._touch(replica)
            return
        message = replica.current_snapshot(message)
        files = self._sources.start(replica, message)
        index, chunks = files or (message.index, SnapshotView(self._store, message, replica.state).chunks())
        log.info("snapshot_sent", group=replica.group, to=message.to, index=index, as_files=files is not None)
        self._behind.pop(key, None)
        sent = self._peers.send_snapshot(message.to, replica.group, message.snapshot_id, chunks)
        self._sending[key] = index, sent
        sent.add_done_callback(partial(self._on_sent, replica, message.to))

    def _on_sent(self, replica: Replica, node: int, sent: asyncio.Future[bool]) -> None:
        index, _ = self._sending.pop((replica.group, node))
        ok = not sent.cancelled() and sent.exception() is None and sent.result()
        if not sent.cancelled() and (error := sent.exception()) is not None:
            log.warning("snapshot_failed", group=replica.group, to=node, reason=str(error))
        self._sources.on_ended((replica.group, node), is_delivered=ok, may_resume=not sent.cancelled())
        if ok:
            self._behind[replica.group, node] = index, replica.raft.log.last_index
        replica.raft.report_snapshot(node, ok)
        self._touch(replica)

    def progress(self, group: int, node: int) -> CopyProgress | None:
        """Return how far the group has been sent to a node, or None if it is not being sent as files."""
        return self._sources.progress((group, node))

    def sending_from(self, group: int) -> list[int]:
        """Return the log index at which each of the group's outgoing snapshots ends. Its receiver will need the entries after that."""
        return [index for (of_group, _), (index, _) in self._sending.items() if of_group == group]

    def on_shortened(self, group: int, up_to: int) -> None:
        """Cancel the group's outgoing snapshots that end before index `up_to`, because the log was dropped up to there to save space.

        Their receivers could not continue from the log, so they need a newer snapshot.
        """
        for (of_group, node), (index, sent) in list(self._sending.items()):
            if of_group == group and index < up_to:
                log.warning("snapshot_outrun", group=group, to=node, index=index, log_start=up_to)
                sent.cancel()
        self._sources.on_shortened(group, up_to)
        for key, (index, _) in list(self._behind.items()):
            if key[0] == group and index < up_to:
                del self._behind[key]

    def wanted_from(self, replica: Replica) -> list[int]:
        """Return the indexes after which the group's log must be kept for the receivers of snapshots.

        This covers snapshots in transit, and peers that have installed one but still lack the entries written during its transfer. If those
        entries were dropped, the peer would need one snapshot after another for ever.
        """
        found = self.sending_from(replica.group) + self._sources.indexes(replica.group)
        leadership = replica.raft.leadership
        for key in [key for key in self._behind if key[0] == replica.group]:
            index, catch_up_index = self._behind[key]
            peer = None if leadership is None else leadership.peers.get(key[1])
            if peer is None or peer.match >= catch_up_index:
                del self._behind[key]
            else:
                found.append(max(index, peer.match))
        return found

    # ---- receiving

    async def take(self, replica: Replica, node: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> bool:
        """Receive a snapshot, offer it to the Raft core, and return whether this replica now holds it durably."""
        if replica.incoming is not None or _is_full(replica.group, self._receiving) or self.is_closed:
            return False
        self._receiving.add(replica.group)
        rows = replica.incoming = IncomingSnapshot(
            self._store, replica.raft.node_id, replica.group, small_rows_max=self._settings.small_snapshot_rows
        )
        installed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        replica.installed = installed
        is_whole = False
        try:
            message = await self._receive(replica, rows, chunks)
            if (message.sender, message.snapshot_id) != (node, snapshot_id):
                raise SnapshotNotInstallableError(
                    f"the header describes a different snapshot: number {message.snapshot_id} of node {message.sender}"
                )
            is_whole = True
        except SnapshotNotInstallableError as refused:
            log.warning("snapshot_refused", group=replica.group, sender=node, reason=str(refused))
        finally:
            if not is_whole:
                self.end(replica, installed=False)
        if is_whole:
            self._offer(replica, message)
        return await asyncio.shield(installed)

    async def _receive(self, replica: Replica, rows: IncomingSnapshot, chunks: AsyncIterator[bytes]) -> InstallSnapshot:
        """Receive a whole snapshot, and return its message. If it consists of files, `replica.incoming` is replaced by their receiver."""
        async for chunk in chunks:
            if not rows.has_begun and (header := files_header(chunk)) is not None:
                files = replica.incoming = IncomingFileSnapshot(self._store, replica.raft.node_id, replica.group, header)
                self._partial_until_ms.pop(replica.group, None)
                _check_is_after_removal(replica, files.message)
                await files.receive(chunks)
                return files.message
            rows.take(chunk)
            _check_is_after_removal(replica, rows.message)
        if not rows.is_complete:
            raise SnapshotNotInstallableError("the snapshot's last chunk is missing")
        return rows.message

    def settle_offer(self, replica: Replica) -> None:
        """Discard a received snapshot if the Raft core, which has just been given its message, is not going to install it.

        The core declines if the replica already has the snapshot's entries, or if the sender is no longer the leader.
        """
        incoming = replica.incoming
        assert incoming is not None, "a snapshot is stepped once, with its rows at hand"
        if not replica.raft.is_installing:
            self.end(replica, installed=replica.raft.commit >= incoming.message.index)

    def end(self, replica: Replica, *, installed: bool) -> None:
        """Release an incoming snapshot's resources, and tell the waiting `take` whether it was installed."""
        incoming, future = replica.incoming, replica.installed
        replica.incoming = replica.installed = None
        if incoming is not None:
            self._receiving.discard(replica.group)
            incoming.discard()
        if isinstance(incoming, IncomingFileSnapshot) and incoming.is_resumable:
            self._partial_until_ms[replica.group] = self._clock.mono_ms() + RESUME_MS
        if future is not None and not future.done():
            future.set_result(installed)

    # ---- installing

    def begin(self, replica: Replica, ready: Ready, puts: Puts, ranges: Ranges) -> bool:
        """Start to install the snapshot in `ready` if it is too large for one write batch, and return True. Return False for a small one.

        For a large snapshot, add a marker row to `puts`, from which start-up can redo the installation after a crash. The group's writes,
        including those of `ready`, then wait until `copy` has finished.
        """
        incoming, message = replica.incoming, ready.snapshot
        assert message is not None
        has_arrived = incoming is not None and incoming.is_complete and matches(incoming.message, message)
        invariant(has_arrived, "snapshot_is_at_hand", group=replica.group, index=message.index)
        assert incoming is not None
        if not incoming.is_staged:
            return False
        assert ready.hard_state is not None, "a snapshot moves the commit index"
        self._log.add_installing(puts, replica.group, incoming.description())
        # Save the term and vote now. The new commit index is saved only once the state that it refers to is in place.
        commit = self._log.hard_state(replica.group).commit
        self._log.add_hard_state(puts, replica.group, HardState(ready.hard_state.term, ready.hard_state.vote, commit))
        if isinstance(incoming, IncomingFileSnapshot):
            # A deletion would have to be compacted away before a file can take its place, so skip the ranges that are empty anyway.
            ranges += [each for each in state_ranges(replica.group) if self._store.scan(*each, 1)]
            replica.installation = SnapshotInstallation(ready, None)
            self._to_ingest.put_nowait((replica, incoming.marker))
        else:
            replica.installation = SnapshotInstallation(ready, SnapshotInstaller(self._store, replica.group))
            self.installing[replica] = None
        return True

    async def run(self) -> None:
        """Ingest the files of each snapshot whose installation has begun, until cancelled."""
        while True:
            replica, marker = await self._to_ingest.get()
            await self._store.sync()  # an ingested file is durable at once, so the marker and the deletion must be durable first
            for file in files_to_ingest(self._store, marker):
                await self._store.files.ingest(*file)
            self.installing[replica] = None
            self._touch(replica)

    def copy(self, replica: Replica) -> list[Ready]:
        """Copy the next slice of a large snapshot's rows into place. Return an empty list if more slices remain.

        After the last slice, return the `Ready` batches that waited for the copy. Writing the first of them completes the installation.
        """
        installation = replica.installation
        assert installation is not None
        if installation.copying is not None and not installation.copying.step(self._settings.copy_rows):
            return []
        replica.installation = None
        del self.installing[replica]
        return [installation.ready, *installation.waiting]

    def put(self, replica: Replica, ready: Ready, puts: Puts, ranges: Ranges) -> None:
        """Add to `puts` and `ranges` the writes that make the received snapshot the group's state, including its rows if it is small."""
        incoming = replica.incoming
        assert incoming is not None and ready.snapshot is not None and ready.hard_state is not None
        if not incoming.is_staged:
            ranges += state_ranges(replica.group)
            merge(puts, incoming.rows())
        elif not isinstance(incoming, IncomingFileSnapshot):
            ranges.append(staged_range(replica.group))
            incoming.is_staged = False  # this batch deletes the staged rows
        state = incoming.state
        self._log.install(puts, ranges, replica.group, state, ready.hard_state, ready.snapshot.conf.encode())
        replica.state = state
        replica.left = None
        replica.counts.clear()
        log.info("snapshot_installed", group=replica.group, index=state.applied_index, sender=ready.snapshot.sender)


def _is_full(group: int, in_transit: Iterable[int]) -> bool:
    """Return whether a snapshot of `group` must wait for those of the groups `in_transit`.

    The meta group has slots of its own, because a node cannot serve without it, and copying a data group can take hours.
    """
    return sum((other == META_GROUP) == (group == META_GROUP) for other in in_transit) >= SNAPSHOTS_MAX


def _check_is_after_removal(replica: Replica, message: InstallSnapshot) -> None:
    left = replica.left
    if left is not None and message.index <= left.index:
        raise SnapshotNotInstallableError(f"this node left the group at index {left.index}, but the snapshot ends at {message.index}")
