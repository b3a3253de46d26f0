"""Decides which snapshots travel as files, and keeps their views between attempts so that a broken transfer can resume."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

import structlog

from wheelsched.cluster.replication.file_snapshots import FileSnapshotSource, is_large
from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.replication.settings_and_status import CopyProgress, RaftReplicaSettings
from wheelsched.core.clock import Clock
from wheelsched.core.progress import percent_done, remaining_s
from wheelsched.model.rows import GroupState
from wheelsched.raft import InstallSnapshot
from wheelsched.store import Store

log = structlog.get_logger()

# How long both sides wait for a broken transfer to resume. The sender's view keeps replaced data on disk meanwhile.
RESUME_MS: Final = 600_000
# The Raft core asks again at the peer's next response. That is too often for a peer that rejects the transfer.
RETRY_MS: Final = 1_000
# After this many attempts in a row that deliver no file, the peer has probably lost its files or needs a newer snapshot.
FRUITLESS_ATTEMPTS_MAX: Final = 3
SOURCES_MAX: Final = 4
LOG_PROGRESS_MS: Final = 10_000


@dataclass(slots=True)
class _Copy:
    """The state of one group's copy to one peer, across attempts. The last three fields describe the current or latest attempt."""

    replica: Replica
    source: FileSnapshotSource
    ended_ms: int | None = None  # when the last attempt failed; None during an attempt
    fruitless_count: int = 0
    started_ms: int = 0
    logged_ms: int = 0
    delivered_before: int = 0


class FileSnapshotSources:
    """The groups that this node is sending as files, by (group, receiving node)."""

    def __init__(self, store: Store, clock: Clock, settings: RaftReplicaSettings) -> None:
        self._store = store
        self._clock = clock
        self._settings = settings
        self._copies: dict[tuple[int, int], _Copy] = {}
        self._failed: set[tuple[int, int]] = set()  # these fall back to rows, because their view failed

    def must_wait(self, key: tuple[int, int]) -> bool:
        """Return whether the last attempt failed too recently for another."""
        copy = self._copies.get(key)
        return copy is not None and copy.ended_ms is not None and self._clock.mono_ms() < copy.ended_ms + RETRY_MS

    def start(self, replica: Replica, message: InstallSnapshot) -> tuple[int, AsyncIterator[bytes]] | None:
        """Begin an attempt, and return the lowest index that its snapshot may have, and its chunks. Return None to send rows instead."""
        key = (replica.group, message.to)
        if key in self._copies and self._copies[key].source.message.term != message.term:
            self._drop(key)
        if key not in self._copies and not self._add(replica, message):
            return None
        copy = self._copies[key]
        copy.ended_ms, copy.delivered_before = None, len(copy.source.delivered)
        copy.started_ms = copy.logged_ms = self._clock.mono_ms()
        if copy.delivered_before:
            log.info("snapshot_resumed", group=replica.group, to=message.to, files=copy.delivered_before)
        return copy.source.message.index, copy.source.chunks(message.snapshot_id)

    def _add(self, replica: Replica, message: InstallSnapshot) -> bool:
        key, settings = (replica.group, message.to), self._settings
        if key in self._failed:
            return False
        if not is_large(self._store, replica.group, settings.file_snapshot_bytes_min):
            return False

        def capture() -> tuple[InstallSnapshot, GroupState] | None:
            return (replica.current_snapshot(message), replica.state) if _leads_in(replica, message.term) else None

        if len(self._copies) >= SOURCES_MAX:
            self._drop(next(other for other, copy in self._copies.items() if copy.ended_ms is not None))
        source = FileSnapshotSource(self._store, message, capture, file_row_bytes=settings.file_row_bytes)
        self._copies[key] = _Copy(replica, source)
        return True

    def on_ended(self, key: tuple[int, int], *, is_delivered: bool, may_resume: bool) -> None:
        """Record the end of an attempt to send a snapshot, whether as files or as rows."""
        if is_delivered:
            self._failed.discard(key)
        if (copy := self._copies.get(key)) is None:
            return
        copy.ended_ms = self._clock.mono_ms()
        copy.fruitless_count = 0 if len(copy.source.delivered) > copy.delivered_before else copy.fruitless_count + 1
        if copy.source.has_failed:
            self._failed.add(key)
        if is_delivered or not may_resume or copy.source.has_failed or copy.fruitless_count >= FRUITLESS_ATTEMPTS_MAX:
            self._drop(key)

    def indexes(self, group: int) -> list[int]:
        """Return the log index of each of the group's views. A resumed transfer needs the entries after it."""
        return [copy.source.message.index for key, copy in self._copies.items() if key[0] == group]

    def on_shortened(self, group: int, up_to: int) -> None:
        """Give up the group's waiting views whose following entries have been dropped."""
        for key, copy in list(self._copies.items()):
            if key[0] == group and copy.ended_ms is not None and copy.source.message.index < up_to:
                self._drop(key)

    def progress(self, key: tuple[int, int]) -> CopyProgress | None:
        if (copy := self._copies.get(key)) is None:
            return None
        source = copy.source
        before = sum(file.row_bytes for file in source.delivered[: copy.delivered_before])
        elapsed_s = 0 if copy.ended_ms is not None else (self._clock.mono_ms() - copy.started_ms) / 1_000
        left_s = remaining_s(source.row_bytes_sent - before, source.row_bytes_expected - before, elapsed_s)
        return CopyProgress(percent_done(source.row_bytes_sent, source.row_bytes_expected), None if left_s is None else round(left_s))

    def review(self) -> None:
        """Log the progress of long transfers, and give up the views that are not worth keeping. Call this about once a second."""
        now_ms = self._clock.mono_ms()
        for key, copy in list(self._copies.items()):
            if copy.ended_ms is None:
                if now_ms >= copy.logged_ms + LOG_PROGRESS_MS and (progress := self.progress(key)) is not None:
                    copy.logged_ms = now_ms
                    log.info("snapshot_progress", group=key[0], to=key[1], percent=progress.percent, remaining_s=progress.remaining_s)
            elif now_ms >= copy.ended_ms + RESUME_MS or not self._store.writable or not _is_wanted(copy, key[1]):
                self._drop(key)

    def close(self) -> None:
        for key in list(self._copies):
            self._drop(key)

    def _drop(self, key: tuple[int, int]) -> None:
        self._copies.pop(key).source.close()


def _leads_in(replica: Replica, term: int) -> bool:
    return replica.raft.leadership is not None and replica.raft.term == term


def _is_wanted(copy: _Copy, node: int) -> bool:
    """Return whether this node still leads the group in the same term, and the peer is a member that lacks the view's entries."""
    message, leadership = copy.source.message, copy.replica.raft.leadership
    peer = leadership.peers.get(node) if leadership is not None and _leads_in(copy.replica, message.term) else None
    return peer is not None and peer.match < message.index
