"""Restore a group's file into a store as a new Raft group. Every node that holds the group gets identical rows."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.replication.snapshots import SnapshotRowsChunk
from wheelsched.core.ids import PARTITION_COUNT
from wheelsched.core.instants import parse_instant
from wheelsched.engine.restore_fencing_tokens import restored_counter
from wheelsched.model import cluster, events, keys, tenants
from wheelsched.model.promotion import PROMOTION_LETTER
from wheelsched.model.rows import GroupState
from wheelsched.services.backup.format import BackupGroupReader, BackupManifest, BackupUnusable, ManifestGroupEntry, read_manifest
from wheelsched.services.backup.group_splitting import BackupGroupSplitter
from wheelsched.store import Store
from wheelsched.store.raftlog import FIRST_INDEX, FIRST_TERM, Puts, add_first_rows
from wheelsched.store.sorted_loader import SortedLoader

_HOLD_FORMAT: Final = b"\x01"
# The clock skew to allow for, because each group's times come from its own leader's clock.
_CLOCKS_APART_MS: Final = 1_000


def check_target_groups(manifest: BackupManifest, group_count: int) -> None:
    """Raise `BackupUnusable` unless the backup fits a cluster of `group_count` groups and this release's partition count."""
    if group_count < manifest.group_count:
        raise BackupUnusable(
            f"the backup has {manifest.group_count} groups, but cluster.group_count is {group_count}; a restore can split groups but not "
            f"merge them, so set cluster.group_count: {manifest.group_count} or more"
        )
    if manifest.partition_count != PARTITION_COUNT:
        raise BackupUnusable(
            f"the backup has {manifest.partition_count:,} partitions, but this release uses {PARTITION_COUNT:,}; use the release that "
            "wrote it"
        )


def check_splittable(folder: Path, manifest: BackupManifest, group_count: int) -> None:
    """Raise `BackupUnusable` if the backup would have to be split into more groups, but its data is too old for that.

    `group_count` is the number of groups to restore to. A group whose rows are in format 0, the oldest data format, cannot be split.
    """
    if group_count == manifest.group_count:
        return
    for entry in manifest.groups:
        file = BackupGroupReader(folder, entry)
        next(file.chunks(), None)
        if file.state.format == 0:
            raise BackupUnusable(
                f"the backup is in data format 0, which cannot be split into more groups; restore it with cluster.group_count: "
                f"{manifest.group_count}, start the nodes so that they convert it, and split a new backup"
            )


def restored_state(state: GroupState) -> GroupState:
    """Return the `GroupState` with which a restored group starts its new Raft log, given the state in the backup.

    The log starts at the same index as that of any new group. The restored rows are in no log entry, so a node without them can join only
    by snapshot.
    """
    return replace(
        state,
        applied_index=FIRST_INDEX,
        applied_term=FIRST_TERM,
        fencing=restored_counter(state),
        is_just_restored=state.format >= 3,
        digest=0,
        digest_from=0,
        checked_index=0,
        checked_digest=0,
    )


def fill_group(
    store: Store,
    folder: Path,
    entry: ManifestGroupEntry,
    *,
    hold: bytes = b"",
    on_rows: Callable[[int], None] = lambda _: None,
    splitter: BackupGroupSplitter | None = None,
    deleted_tenants: Sequence[str] | None = None,
) -> None:
    """Restore one group from its backup file: write its rows, and then the metadata that starts its Raft log.

    `store` must not have any rows of the group yet.
    `hold` keeps the restored cluster from starting jobs until an operator releases it. Pass the backup's id to turn that on. It is used
    only for the meta group, which holds the cluster-wide data.
    `splitter`, if given, divides the rows among several new groups. Each of those starts from the old group's state.
    `deleted_tenants` are marked as deleted in the meta group. By default, they are found by reading all files of the backup.

    This blocks, and nothing is durable until the store is synced. Raise `BackupUnusable` if the file is damaged.
    """
    file = BackupGroupReader(folder, entry)
    loader = SortedLoader(store)
    for chunk in file.chunks():
        rows = chunk.rows if splitter is None else list(splitter.split(chunk))
        if chunk.family == keys.META:
            rows = [row for row in rows if not _is_of_old_cluster(chunk.family, row[0])]
        loader.add(chunk.family, rows)
        on_rows(len(rows))
    loader.finish()
    puts: Puts = {}
    if splitter is not None:
        puts[keys.COUNTS] = splitter.counts_rows()
    for group in (entry.group,) if splitter is None else splitter.wanted:
        add_first_rows(puts, group, restored_state(file.state))
    if entry.group == keys.META_GROUP:
        deleted = tenants.encode(tenants.TenantRow(deleted_at_ms=max(file.state.time_ms, 1)))
        names = _deleted_tenants(store, folder) if deleted_tenants is None else deleted_tenants
        puts[keys.META] = {tenants.tenant_key(tenant): deleted for tenant in names}
        if hold:
            puts[keys.META][keys.HOLD_KEY] = _HOLD_FORMAT + hold
    store.write(puts)


def finish_replayed_group(store: Store, group: int, state: GroupState) -> None:
    """Do what `fill_group` does after writing the rows, for a data group that a continuous backup has been replayed into."""
    puts: Puts = {}
    if store.get(keys.META, promotion_key := keys.group_prefix(group) + PROMOTION_LETTER) is not None:
        puts[keys.META] = {promotion_key: None}
    add_first_rows(puts, group, restored_state(state))
    store.write(puts)


def _deleted_tenants(store: Store, folder: Path) -> list[str]:
    """Return the tenants that were deleted while the backup was being taken, but still have rows in it.

    The meta group, which lists the tenants, is backed up last. A tenant that was deleted after its jobs were copied is therefore missing
    from that list, or a newer tenant has taken its name. The caller marks these tenants as deleted, so that the restored cluster removes
    their rows.

    The files of all groups are read, even those that this node does not hold, because every node must get the same result.
    """
    manifest = read_manifest(folder)
    began_ms = parse_instant(manifest.began_at)
    deleted: set[str] = set()
    for entry in manifest.groups:
        if entry.group == keys.META_GROUP:
            continue
        file = BackupGroupReader(folder, entry)
        owners = {tenant for chunk in file.chunks() for tenant in _owners(chunk)}
        for tenant in owners - {tenants.DEFAULT, tenants.SYSTEM}:
            row = store.get(keys.META, tenants.tenant_key(tenant))
            if row is None or tenants.decode_tenant(row).created_at_ms > max(began_ms, file.state.time_ms) + _CLOCKS_APART_MS:
                deleted.add(tenant)
    return sorted(deleted)


def _owners(chunk: SnapshotRowsChunk) -> list[str]:
    """Return the tenants that have jobs, schedules or events in a chunk of a data group."""
    if chunk.family == keys.COUNTS:
        return [keys.parse_counts_key(key)[0] for key, _ in chunk.rows]
    letter = {keys.SCHEDULES: b"d", keys.META: events.EVENTS}.get(chunk.family)
    return [key[3:].partition(b"\0")[0].decode() for key, _ in chunk.rows if key[2:3] == letter] if letter else []


def _is_of_old_cluster(family: str, key: bytes) -> bool:
    """Return whether a row describes the backed-up cluster itself. A restore skips such rows, because the new cluster writes its own.

    They hold the cluster's identity, members and group placement, its event feed's id, its groups' records of a forced promotion, and the
    flag that keeps jobs from starting after a restore.
    """
    return family == keys.META and (
        key in (cluster.CLUSTER_KEY, keys.HOLD_KEY, events.FEED_ID_KEY)
        or key.startswith((cluster.MEMBERS_PREFIX, cluster.GROUPS_PREFIX))
        or key[2:] == PROMOTION_LETTER
    )
