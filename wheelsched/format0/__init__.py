"""Converts a data directory from format 0, the storage format of commit 84557fa. This happens once, when a node first starts on it.

A release serves every format from 1 to its own. Format 0 cannot run beside today's nodes, so the whole cluster is stopped, and every
node converts its own directory.

Read `directory.py` first, which builds the new database beside the old one and swaps them. `rows.py` converts rows, and `log_replay.py`
applies the entries that the node had not applied yet. The replicas of a group stopped at different entries, so `replica_selection.py` then
keeps one of them, and the others receive it as a snapshot.

Only node startup and `services/backup/verify.py` call into this package.
"""

from wheelsched.format0.directory import convert_directory, finish_conversion, has_format_0
from wheelsched.format0.replica_selection import answering_sources, settle_sources
from wheelsched.format0.rows import check_row

__all__ = ["answering_sources", "check_row", "convert_directory", "finish_conversion", "has_format_0", "settle_sources"]
