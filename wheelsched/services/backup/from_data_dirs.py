"""Write a backup from the data directories of stopped nodes, for a cluster that has lost its majority for good.

A follower may hold an acknowledged entry without knowing that it was committed, so each group's whole log is applied. That can also apply
writes that were never acknowledged, whose outcome their callers were told is unknown. A replica must not do this, so it happens in a
temporary copy of the database. The copy shares the table files, which never change, through hard links.
"""

from __future__ import annotations

import os
import secrets
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from wheelsched import __version__
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.replication.apply import AppliedGroupState, LogEntryApplier, UnappliedEntry
from wheelsched.cluster.replication.recovery import finish_installing
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.instants import format_instant
from wheelsched.core.node_process_layout import PROCESSES_NAME
from wheelsched.core.settings import StoreSettings
from wheelsched.model.commands import decode_entry
from wheelsched.model.keys import META_GROUP
from wheelsched.raft import EntryKind
from wheelsched.runtime.clock import RealClock
from wheelsched.services.backup.blob_copies import BlobSources
from wheelsched.services.backup.capture import BackupProgress, BackupSnapshotReader, take_backup
from wheelsched.services.backup.format import BackupManifest, BackupUnusable, group_name
from wheelsched.store import StoreError
from wheelsched.store.damage import MARKER_NAME
from wheelsched.store.data_directory import BLOBS_NAME, DB_NAME, DataDirectory
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.raftlog import RaftLog, stored_groups
from wheelsched.store.rocks import RocksStore

_ENTRIES_PER_READ: Final = 100
_UNLIMITED_BYTES_PER_S: Final = 1 << 50


@dataclass(frozen=True, slots=True)
class _StoppedNode:
    """A temporary copy of a stopped node's database. `groups` are those of which it has data."""

    store: RocksStore
    log: RaftLog
    groups: frozenset[int]
    cluster_id: bytes


async def back_up_data_dirs(data_dirs: Sequence[Path], folder: Path) -> BackupManifest:
    """Write a backup into the new or empty directory `folder`, taking each group from the node that has its most recent log.

    A directory stands for all processes of its machine. Raise `StoreError` if one is in use or damaged, and `BackupUnusable` if they do
    not add up to one whole cluster. This blocks the event loop.
    """
    with ExitStack() as stack:
        nodes = [stack.enter_context(_open_copy(path)) for path in _with_processes(data_dirs)]
        identity = nodes[0].store.identity
        if len({(node.cluster_id, node.store.identity.group_count) for node in nodes}) > 1 or (nodes[1:] and not nodes[0].cluster_id):
            raise BackupUnusable("the data directories belong to different clusters; give only those of one cluster")
        groups = (*range(identity.group_count), META_GROUP)
        if missing := [group_name(group) for group in groups if all(group not in node.groups for node in nodes)]:
            raise BackupUnusable(f"no directory has a copy of group {', '.join(missing)}; add the data directory of a node that has one")
        _make_empty_folder(folder)
        readers = {group: BackupSnapshotReader(_apply_newest_log(nodes, group)) for group in groups}
        clock = RealClock()
        about = BackupManifest(
            id=secrets.token_hex(16),
            release=__version__,
            cluster=identity.cluster_name,
            cluster_id=nodes[0].cluster_id.hex(),
            node=identity.node_id,
            began_at=format_instant(clock.wall_ms()),
            ended_at="",
            group_count=identity.group_count,
            partition_count=PARTITION_COUNT,
            groups=(),
        )
        return await take_backup(
            folder,
            about,
            lambda group, reader, sequence: readers[group].read(group, reader, sequence),
            ended_at=lambda: format_instant(clock.wall_ms()),
            bytes_per_s=_UNLIMITED_BYTES_PER_S,
            progress=BackupProgress(len(groups)),
            blobs=BlobSources([ObjectStore.of_folder(path / BLOBS_NAME, "--data-dir") for path in data_dirs]),
        )


def _with_processes(data_dirs: Sequence[Path]) -> list[Path]:
    found = []
    for path in data_dirs:
        databases = [*path.glob(DB_NAME), *sorted(path.glob(f"{PROCESSES_NAME}/*/{DB_NAME}"))]
        if not databases:
            raise StoreError(f"{path} contains no wheelsched database; give a stopped node's node.data_dir")
        found += [database.parent.resolve() for database in databases]
    return list(dict.fromkeys(found))


def _make_empty_folder(folder: Path) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise BackupUnusable(f"{folder} is not empty; choose a new directory for the backup")


@contextmanager
def _open_copy(data_dir: Path) -> Iterator[_StoppedNode]:
    """Lock a data directory, and open a temporary copy of its database."""
    with ExitStack() as stack:
        stack.callback(DataDirectory(data_dir).release)
        copy = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix=".backup-", dir=data_dir)))
        shutil.copytree(data_dir / DB_NAME, copy / DB_NAME, ignore=shutil.ignore_patterns(MARKER_NAME), copy_function=_link_or_copy)
        store = RocksStore(copy, StoreSettings(), identity=None, fatal=_fail)
        stack.callback(store.close)
        states = stored_groups(store)
        if any(state.format == 0 for state in states.values()):
            raise BackupUnusable(f"{data_dir} is in data format 0; start the node with this release first, so that it converts its data")
        log = RaftLog(store, list(states))
        for group in states:
            finish_installing(store, log, group)
        identity = LocalIdentityStore.load(store)
        assert identity is not None
        yield _StoppedNode(store, log, frozenset(group for group in states if log.group_state(group).applied_index), identity.cluster_id)


def _link_or_copy(source: str, target: str) -> None:
    if source.endswith((".sst", ".blob")):
        os.link(source, target)
    else:
        shutil.copyfile(source, target)


def _apply_newest_log(nodes: Sequence[_StoppedNode], group: int) -> RocksStore:
    """Apply the rest of a group's log on the node that Raft would elect, and return that node's store."""

    def log_end(node: _StoppedNode) -> tuple[int, int]:
        return node.log.term(group, node.log.last_index(group)), node.log.last_index(group)

    node = max((node for node in nodes if group in node.groups), key=log_end)
    replica, last = AppliedGroupState(group, node.log.group_state(group)), node.log.last_index(group)
    applier = LogEntryApplier(node.store, node.log, on_effects=lambda _group, _effects: None)
    for first in range(replica.state.applied_index + 1, last + 1, _ENTRIES_PER_READ):
        for entry in node.log.read(group, first, min(first + _ENTRIES_PER_READ - 1, last)):
            payload = decode_entry(entry.payload) if entry.kind == EntryKind.COMMANDS else None
            applier.apply(UnappliedEntry(replica, entry.index, entry.term, payload))
    node.store.flush(group)
    return node.store


def _fail(message: str) -> NoReturn:
    raise StoreError(message)
