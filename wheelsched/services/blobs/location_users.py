"""Keeps a cluster and its restored copy from deleting each other's blobs.

A copy with its original's name owns the same locations (`storage_owner.py`), and cannot know whether the original is still running. So
each leaves a mark there whenever it sweeps, and deletes no blob while the other's mark is recent. The marks have the event feed's id, which
changes in a restore and a forced promotion.
"""

from __future__ import annotations

import io
import re
from contextlib import suppress
from typing import Final, NamedTuple

from wheelsched.core.errors import Unavailable
from wheelsched.store.object_store import ObjectStore

USERS_FOLDER: Final = "users"
# A running cluster sweeps daily. One that has been silent for this long is taken to be gone.
GONE_AFTER_MS: Final = 7 * 86_400_000
_NAME: Final = re.compile(rf"{USERS_FOLDER}/([0-9a-f]+)-(\d+)-(\d+)")


class UserMark(NamedTuple):
    """An empty object whose name says that a cluster has used the location from `first_ms` to `last_ms`."""

    feed_id: str
    first_ms: int
    last_ms: int

    @property
    def name(self) -> str:
        return f"{USERS_FOLDER}/{self.feed_id}-{self.first_ms}-{self.last_ms}"


async def renew_mark(objects: ObjectStore, feed_id: str, *, now_ms: int, expiry_ms: int) -> tuple[UserMark, list[UserMark]]:
    """Mark the location as in use at `now_ms`. Return that mark, and those of the other clusters that are not gone at `expiry_ms`."""
    matches = [match async for names in objects.names(USERS_FOLDER) for match in map(_NAME.fullmatch, names) if match]
    marks = [UserMark(match[1], int(match[2]), int(match[3])) for match in matches]
    own = UserMark(feed_id, min((mark.first_ms for mark in marks if mark.feed_id == feed_id), default=now_ms), now_ms)
    others = [mark for mark in marks if mark.feed_id != feed_id and mark.last_ms + GONE_AFTER_MS > expiry_ms]
    with suppress(Unavailable):  # a volume that is too full for the object needs the deletions most
        await objects.put(own.name, io.BytesIO())
        await objects.delete([mark.name for mark in marks if mark != own and mark not in others])
    return own, others
