"""Continuous backups: each group's leader uploads base copies of the group's rows, and the log entries that follow them.

The state machine is deterministic, so a base copy and the log after it reproduce the group at any later moment.

Read `layout.py` first, which defines the files. On a node, `service.py` runs a `group_writer.py` for each group that the node leads, with
`base_copies.py`, `blob_mirror.py` and `pruning.py` beside them. Offline, `timelines.py` finds what can be restored, and `rebuild.py`
replays it for the usual restore to install. `verification.py` and `later_jobs.py` use the same replay, and `later_access.py`
keeps revoked tokens revoked.
"""
