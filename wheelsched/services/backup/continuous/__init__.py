"""Continuous backups: each group's leader uploads base copies of the group's rows, and the log entries that follow them.

The state machine is deterministic, so a base copy and the log after it reproduce the group at any later moment.

Read `layout.py` first, which defines the files. On a node, `service.py` runs a `group_writer.py` for each group that the node leads, with
`base_copies.py` and `blob_mirror.py` beside them. Offline, `timelines.py` finds what can be restored, and `rebuild.py` replays it into the
files of an ordinary backup, which the usual restore then installs.
"""
