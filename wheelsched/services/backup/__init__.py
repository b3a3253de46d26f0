"""Take, verify and restore backups of a running cluster.

A backup is a directory with one file per Raft group, its blobs, and `manifest.json`. A group's file holds the chunks of a snapshot
(`cluster/replication/snapshots.py`). The manifest is written last, so a directory without one is not a backup. Checksums cover every byte.

Guarantees:
- A group's file is its state at one log index, and includes everything acknowledged before the backup began (`never_lost`). Groups are
copied one after another, so a change that spans two groups may appear in only one of them.
- A restored group keeps the backup's watermark, so nothing that had fired by then fires again.
- A restored group's fencing counter is far above any token that the lost cluster can have issued since the backup (`token_grows`).

Read `format.py` first, then `capture.py` (taking a backup) and `restore.py`. `backup_requests.py` handles backup requests on a node,
`verify.py` checks a backup offline, `group_splitting.py` divides its groups into more, and `restore_data_dirs.py` creates the data
directories of restored nodes. `from_data_dirs.py` writes a backup from the directories of stopped nodes. `blob_copies.py` and
`restore_blobs.py` handle the blobs. `continuous/` has continuous backups.
"""

from wheelsched.services.backup.capture import BackupSnapshotReader, BackupSnapshotReadResponse, take_backup
from wheelsched.services.backup.format import BackupManifest, BackupUnusable, ManifestGroupEntry
from wheelsched.services.backup.restore import check_target_groups, fill_group, restored_state
from wheelsched.services.backup.verify import verify

__all__ = [
    "BackupManifest",
    "BackupSnapshotReadResponse",
    "BackupSnapshotReader",
    "BackupUnusable",
    "ManifestGroupEntry",
    "check_target_groups",
    "fill_group",
    "restored_state",
    "take_backup",
    "verify",
]
