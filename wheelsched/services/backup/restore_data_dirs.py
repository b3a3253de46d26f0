"""Create data directories from a backup, for a single node or for a new cluster of any size. All functions here block.

A restored node is not yet a member of a cluster. Like any new node, it forms one at its first start, once all nodes are up. The initial
cluster description includes the backup's id, so nodes restored from different backups, or not restored at all, reject each other.

Each database is built in a staging directory, and they are renamed into place once all are durable and closed. An interrupted restore
therefore leaves nothing incomplete that a node would start from, and can be run again. It then keeps the groups that it had finished.
"""

from __future__ import annotations

import asyncio
import os
import random
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NoReturn

from msgspec.structs import replace

from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.membership.initial_placement import InitialCluster
from wheelsched.cluster.replication.snapshots import state_ranges
from wheelsched.core.data_dirs import PRIVATE_FOLDER
from wheelsched.core.node_process_layout import PROCESSES_NAME
from wheelsched.core.platforms import sync_directory
from wheelsched.core.settings import Settings, raft_id_of
from wheelsched.engine.restore_fencing_tokens import FENCING_GAP
from wheelsched.model.cluster import MEMBERS_PREFIX, MemberState, decode_member
from wheelsched.model.keys import META, META_GROUP
from wheelsched.model.rows import GroupState
from wheelsched.runtime.config import data_dir
from wheelsched.runtime.per_process_settings import has_local_blobs, has_shared_blobs, process_settings, replicates_blobs
from wheelsched.services.backup import BackupManifest, BackupUnusable, check_target_groups, fill_group
from wheelsched.services.backup.blob_index import BlobIndex
from wheelsched.services.backup.format import BackupGroupReader, ManifestGroupEntry, RebuiltManifest
from wheelsched.services.backup.group_splitting import BackupGroupSplitter, groups_from
from wheelsched.services.backup.restore import check_splittable, finish_replayed_group
from wheelsched.services.backup.restore_blobs import upload_blobs, write_blob_rows
from wheelsched.services.backup.verify import verify_groups
from wheelsched.store import Store, StoreError
from wheelsched.store.data_directory import BLOBS_NAME, DB_NAME, LATER_JOBS_NAME, PID_NAME, DataDirectory, DirectoryIdentity
from wheelsched.store.disk_space import BALLAST_NAME
from wheelsched.store.format import add_directory_format
from wheelsched.store.raftlog import Puts, stored_groups
from wheelsched.store.rocks import RocksStore

# The staging directory is deliberately not hidden. A node that finds it without a database refuses to start, instead of starting empty.
ASIDE_NAME: Final = "restoring"
# This file in the staging directory says that it is complete, and what it was restored from.
_MARK_NAME: Final = "restored-from"
# This one says what the staging directory is being filled with. It is hidden, because a new database needs an empty directory.
_PLAN_NAME: Final = ".plan"
_EXTRA_NAMES: Final = (BLOBS_NAME, LATER_JOBS_NAME)
_MAY_BE_THERE: Final = frozenset((PID_NAME, ASIDE_NAME, PROCESSES_NAME, PRIVATE_FOLDER, "lost+found"))

# Writes the rows of some data groups into a store, and yields each group with its state as soon as it is complete.
ReplayGroups = Callable[[Store, Sequence[int]], Iterator[tuple[int, GroupState]]]


@dataclass(frozen=True, slots=True)
class RestoredNode:
    """A data directory created by a restore. `groups` is the number of groups that it holds, excluding the meta group."""

    node: str
    data_dir: Path
    groups: int
    rows: int


def origin_of(manifest: BackupManifest, *, hold: bool, blob_count: int = 0) -> str:
    """Return the text that names a restored cluster's source backup (`InitialCluster.origin`). All nodes must have the same text.

    The text includes `hold` (start no jobs until an operator releases the cluster), because the nodes must agree on that too. So it does
    `blob_count`, the number of blobs that the restore adds to the groups' rows.
    Release 0.2 gives a group that was restored before a different fencing counter, so the text differs from that release's in this case.
    """
    is_one_off = not isinstance(manifest, RebuiltManifest)
    is_again = is_one_off and manifest.format >= 2 and any(entry.fencing >= FENCING_GAP for entry in manifest.groups)
    notes = (" by release 0.3 or later" if is_again else "", f" with {blob_count} blobs" if blob_count else "", ", held" if hold else "")
    return f"backup {manifest.id}{''.join(notes)}"


def check_backup(
    folder: Path, settings: Settings, *, on_group: Callable[[ManifestGroupEntry], None] = lambda _: None, index: BlobIndex | None = None
) -> BackupManifest:
    """Verify a backup's groups, add them to `index` and return the manifest. Raise `BackupUnusable` if they are damaged or do not fit."""
    manifest, faults = verify_groups(folder, index or BlobIndex(), on_group)
    if faults:
        raise BackupUnusable("; ".join(faults))
    check_target_groups(manifest, settings.cluster.group_count)
    check_splittable(folder, manifest, settings.cluster.group_count)
    return manifest


def former_standby_nodes(folder: Path, manifest: BackupManifest, settings: Settings) -> list[str]:
    """Return the nodes in `cluster.nodes` that were standby nodes, if it also lists others. A restore gives every listed node a vote."""
    (entry,) = (entry for entry in manifest.groups if entry.group == META_GROUP)
    chunks = (chunk for chunk in BackupGroupReader(folder, entry).chunks() if chunk.family == META)
    members = [decode_member(row) for chunk in chunks for key, row in chunk.rows if key.startswith(MEMBERS_PREFIX)]
    listed = {node.id for node in settings.cluster.nodes}
    standby = listed & {member.name for member in members if member.standby and member.state != MemberState.REMOVED}
    return [] if standby == listed else sorted(standby)


def restore(
    folder: Path,
    manifest: BackupManifest,
    settings: Settings,
    nodes: Sequence[str],
    *,
    hold: bool = False,
    on_rows: Callable[[int], None] = lambda _: None,
    extras: Sequence[Path] = (),
    blobs: Sequence[str] = (),
    replay: ReplayGroups | None = None,
) -> list[RestoredNode]:
    """Create the data directories of `nodes`, and of all their processes, from a backup. All are checked before any is written.

    With `hold`, the restored cluster starts no jobs until an operator releases it. `on_rows` is called with the row count of each chunk.
    `extras` are folders to copy into the first data directory. `blobs` names the files to restore from the backup's `blobs/`.
    `replay` supplies the data groups, if `folder` has only the meta group.
    Raise `BackupUnusable` if the backup is damaged, and `StoreError` if a directory is not empty, is in use or cannot be written.
    Raise `Unavailable` if the blobs cannot be uploaded to `blobs.url`.
    """
    targets = _targets(settings, nodes)
    mark = f"{origin_of(manifest, hold=hold, blob_count=len(blobs))}\n"
    directories = []
    created = [path for each in map(data_dir, targets) for path in (each, each / ASIDE_NAME) if not path.exists()]
    try:
        for target in targets:
            directories.append(DataDirectory(data_dir(target)))
            _check_empty(directories[-1].path, mark)
        if blobs and has_shared_blobs(targets[0]):
            asyncio.run(upload_blobs(folder / BLOBS_NAME, blobs, targets[0].blobs.url))
        files = {path.relative_to(extra.parent): path for extra in extras for path in extra.rglob("*") if path.is_file()}
        if has_local_blobs(targets[0]):
            files |= {Path(BLOBS_NAME, name): folder / BLOBS_NAME / name for name in blobs}
        in_rows = blobs if replicates_blobs(targets[0]) else ()
        made = [
            _stage_node(folder, manifest, target, hold, on_rows, mark, files if target is targets[0] else {}, in_rows, replay)
            for target in targets
        ]
        for directory in directories:
            _install(directory.path)
        for directory in directories:
            shutil.rmtree(directory.path / ASIDE_NAME)
        return made
    except BackupUnusable:
        if replay is not None:  # its files were not checked beforehand, and a damaged backup must change nothing
            for path in created:
                shutil.rmtree(path, ignore_errors=True)
        raise
    finally:
        for directory in directories:
            directory.release()


def _targets(settings: Settings, nodes: Sequence[str]) -> list[Settings]:
    machines = (replace(settings, node=replace(settings.node, id=node)) for node in nodes)
    return [process for machine in machines for process in process_settings(machine)]


def check_targets(settings: Settings, nodes: Sequence[str]) -> list[Settings]:
    """Return the settings of all processes of `nodes`. Raise `StoreError` if a data directory is not empty, without changing any."""
    targets = _targets(settings, nodes)
    for path in map(data_dir, targets):
        if path.is_dir() and not (path / ASIDE_NAME).is_dir():
            _check_empty(path, "")
    return targets


def groups_needed(old_count: int, targets: Sequence[Settings]) -> list[int]:
    """Return the groups of a backup with `old_count` groups from which the processes `targets` get their data."""
    new_count, held = targets[0].cluster.group_count, {group for target in targets for group in _held_groups(target)}
    return [group for group in (*range(old_count), META_GROUP) if not held.isdisjoint(groups_from(group, old_count, new_count))]


def _held_groups(settings: Settings) -> list[int]:
    groups = [*range(settings.cluster.group_count), META_GROUP]
    if not settings.cluster.nodes:
        return groups
    founding = InitialCluster.of(settings)
    return [group for group in groups if raft_id_of(settings.node.id) in founding.configuration(group).members()]


def _check_empty(path: Path, mark: str) -> None:
    """Raise `StoreError` unless the directory is empty, apart from what an interrupted restore has left."""
    allowed = set(_MAY_BE_THERE)
    if (marker := path / ASIDE_NAME / _MARK_NAME).exists():
        allowed |= {*_EXTRA_NAMES, DB_NAME, BALLAST_NAME} if marker.read_text() == mark else {*_EXTRA_NAMES}
    found = sorted(name for name in os.listdir(path) if name not in allowed)
    if found:
        raise StoreError(
            f"data directory {path} is not empty: it contains {', '.join(found[:3])}; move it away, or choose another node.data_dir to "
            "restore into"
        )


def _install(path: Path) -> None:
    """Move what was staged into place, unless an interrupted restore has done so. The database goes last, because a node starts on it."""
    for name in (*_EXTRA_NAMES, DB_NAME):
        if (path / ASIDE_NAME / name).exists():
            (path / ASIDE_NAME / name).rename(path / name)
            sync_directory(path)


def _copy_durably(files: Mapping[Path, Path], target: Path) -> None:
    """Copy each file to its relative path below `target`. The copies do not get the originals' modes, which may be open to everybody."""
    for name, source in files.items():
        (target / name).parent.mkdir(parents=True, exist_ok=True)
        with source.open("rb") as original, (target / name).open("wb") as copy:
            shutil.copyfileobj(original, copy)
            copy.flush()
            os.fsync(copy.fileno())
    for parent in {parent for name in files for parent in name.parents}:
        sync_directory(target / parent)


def _stage_node(
    folder: Path,
    manifest: BackupManifest,
    settings: Settings,
    hold: bool,
    on_rows: Callable[[int], None],
    mark: str,
    files: Mapping[Path, Path],
    blobs: Sequence[str],
    replay: ReplayGroups | None,
) -> RestoredNode:
    node, path = settings.node.id, data_dir(settings)
    staging = path / ASIDE_NAME
    if (path / DB_NAME).exists():  # the same restore was interrupted after it had installed this one
        return RestoredNode(node, path, len(_held_groups(settings)) - 1, 0)
    for left_over in (parent / name for parent in (path, staging) for name in _EXTRA_NAMES):
        shutil.rmtree(left_over, ignore_errors=True)
    store = _open_staging(staging, settings, plan=f"{mark}{node} {settings.cluster!r} {manifest.groups!r}\n")
    row_count = 0

    def count_rows(count: int) -> None:
        nonlocal row_count
        row_count += count
        on_rows(count)

    try:
        restored = fill_node(store, folder, manifest, settings, hold=hold, on_rows=count_rows, blobs=blobs, replay=replay)
    finally:
        store.close()
    _copy_durably(files, staging)
    with (staging / _MARK_NAME).open("w") as file:
        file.write(mark)
        file.flush()
        os.fsync(file.fileno())
    for written in (staging / DB_NAME, staging, path):
        sync_directory(written)
    return RestoredNode(node, path, len(restored) - 1, row_count)


def _open_staging(staging: Path, settings: Settings, *, plan: str) -> RocksStore:
    """Open the store that an interrupted restore with the same `plan` has left in the staging directory, or else a new one."""
    cluster = settings.cluster
    identity = DirectoryIdentity(cluster_name=cluster.name, group_count=cluster.group_count, node_id=settings.node.id)
    with suppress(OSError, StoreError):
        if (staging / _PLAN_NAME).read_bytes() == plan.encode():
            return RocksStore(staging, settings.store, identity=identity, fatal=_fail)
    (staging / _PLAN_NAME).unlink(missing_ok=True)  # first, so that a partly deleted store is never reused
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(exist_ok=True)
    store = RocksStore(staging, settings.store, identity=identity, fatal=_fail)
    (staging / _PLAN_NAME).write_bytes(plan.encode())
    return store


def fill_node(
    store: Store,
    folder: Path,
    manifest: BackupManifest,
    settings: Settings,
    *,
    hold: bool = False,
    on_rows: Callable[[int], None] = lambda _: None,
    blobs: Sequence[str] = (),
    replay: ReplayGroups | None = None,
) -> list[int]:
    """Write the groups that belong on `settings.node.id` into a store, without syncing it. Return their numbers.

    The store must be new, or come from an interrupted call with the same arguments. A group's state is written last, so it shows that
    the group is complete. `blobs` names the backup's files that become replicated blobs.
    """
    marker = bytes.fromhex(manifest.id) if hold else b""
    old_count, new_count = manifest.group_count, settings.cluster.group_count
    held = _held_groups(settings)
    deleted_tenants = manifest.deleted_tenants if isinstance(manifest, RebuiltManifest) else None
    if settings.cluster.nodes:
        identity = LocalIdentityStore.open(store, settings, random.SystemRandom())
        identity.restore(InitialCluster.of(settings, origin=origin_of(manifest, hold=hold, blob_count=len(blobs))))
    complete = stored_groups(store)
    for entry in manifest.groups:
        wanted = [group for group in groups_from(entry.group, old_count, new_count) if group in held]
        if wanted and wanted[0] in complete:
            on_rows(entry.rows * len(wanted) // len(groups_from(entry.group, old_count, new_count)))
        elif wanted:
            _delete_rows(store, wanted)
            splitter = None if new_count == old_count else BackupGroupSplitter(entry.group, old_count, new_count, wanted)
            fill_group(store, folder, entry, hold=marker, on_rows=on_rows, splitter=splitter, deleted_tenants=deleted_tenants)
    if replay is not None and (wanted := [group for group in held if group != META_GROUP and group not in complete]):
        _delete_rows(store, wanted)
        for group, state in replay(store, wanted):
            finish_replayed_group(store, group, state)
    write_blob_rows(store, folder / BLOBS_NAME, blobs, held, new_count)
    puts: Puts = {}
    add_directory_format(store, puts, max(manifest.format, *(state.format for state in stored_groups(store).values())))
    store.write(puts)
    assert META_GROUP in held, "every node has the meta group"
    return held


def _delete_rows(store: Store, groups: Sequence[int]) -> None:
    store.write({}, [each for group in groups for each in state_ranges(group) if store.scan(*each, 1)])


def _fail(message: str) -> NoReturn:
    raise StoreError(message)
