"""Backups: what every group held at one instant of its own, as files that can be checked and made a cluster of again.

A backup is a directory: a file of each group, the chunks of a snapshot (`cluster/replication/snapshots.py`) with a length
and a checksum before
each, and `manifest.json`, written last: a directory without one is no backup. Every byte of it is covered by a checksum.

Promises: a group's file is its state as of one index, everything acknowledged before the backup began included (`never_lost`); groups
are read one after the other, so what spans two of them may be found in one and not in the other. A restored group's watermark is that
of the backup, so that nothing fires twice that had fired by then; its fencing counter is far above it (`token_grows`), above all that
the cluster which was lost may have minted since.

Read `files.py` for the format, `taking.py` for a backup of a running cluster, `restoring.py` for the way back. `backups.py`
is what a node is asked for one by, and `directories.py` makes the data directories of new nodes.
"""

from wheelsched.services.backup.capture import ChunkBatch, OpenSnapshots, take_backup
from wheelsched.services.backup.format import BackupUnusable, GroupEntry, Manifest
from wheelsched.services.backup.restore import check_target_groups, fill_group, restored_state
from wheelsched.services.backup.verify import verify

__all__ = [
    "BackupUnusable",
    "ChunkBatch",
    "GroupEntry",
    "Manifest",
    "OpenSnapshots",
    "check_target_groups",
    "fill_group",
    "restored_state",
    "take_backup",
    "verify",
]
