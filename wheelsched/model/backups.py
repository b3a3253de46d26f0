"""The id of the timeline to which a cluster writes its continuous backup.

It is the event feed's id, which changes in a restore and a forced promotion. A cluster that finds a copy of itself writing there moves
to another timeline. The row that records this starts with the feed's id, so that it lapses when that changes.
"""

from __future__ import annotations

from typing import Final

from wheelsched.model.keys import META_GROUP, group_prefix

TIMELINE_KEY: Final = group_prefix(META_GROUP) + b"T"


def timeline_id(feed_id: bytes, row: bytes | None) -> bytes:
    """Return the id of the current timeline, given the row at `TIMELINE_KEY`."""
    return row.removeprefix(feed_id) if row is not None and row.startswith(feed_id) else feed_id
