"""The ids that a cluster's storage locations know it by: that of its data, and that of its continuous backup's timeline.

The timeline's is the event feed's id, which changes in a restore and a forced promotion. A cluster that finds a copy of itself writing
there moves to another timeline. The row that records this starts with the feed's id, so that it lapses when that changes.
"""

from __future__ import annotations

from typing import Final

from wheelsched.model.keys import META_GROUP, group_prefix

TIMELINE_KEY: Final = group_prefix(META_GROUP) + b"T"
# The data id is random and never changes, not even in a restore (see `services/blobs/storage_owner.py`).
DATA_ID_KEY: Final = group_prefix(META_GROUP) + b"O"


def timeline_id(feed_id: bytes, row: bytes | None) -> bytes:
    """Return the id of the current timeline, given the row at `TIMELINE_KEY`."""
    return row.removeprefix(feed_id) if row is not None and row.startswith(feed_id) else feed_id
