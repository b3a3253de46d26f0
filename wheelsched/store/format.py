"""Reads and raises a data directory's format version, which is the highest format of any data in it.

The version is the first field of the identity row (`DirectoryIdentity`).

A release refuses a directory whose format it does not know. So the number has to rise in the same batch as the first log entry or
snapshot of a newer format, or an older release could start on data that it would misread.
"""

from __future__ import annotations

import msgspec

from wheelsched.model.formats import OLDEST_REPLAYED
from wheelsched.model.keys import RAFT_META
from wheelsched.store import Store
from wheelsched.store.data_directory import IDENTITY_KEY
from wheelsched.store.raftlog import Puts


def directory_format(store: Store) -> int:
    """Return the data directory's format version, or `OLDEST_REPLAYED` if none is recorded, as may happen with a store in memory."""
    row = store.get(RAFT_META, IDENTITY_KEY)
    return OLDEST_REPLAYED if row is None else int(msgspec.msgpack.decode(row)[0])


def add_directory_format(store: Store, puts: Puts, format_version: int) -> None:
    """Add a write to `puts` that raises the data directory's recorded format to `format_version`, if the recorded one is lower."""
    row = store.get(RAFT_META, IDENTITY_KEY)
    if row is not None and format_version > directory_format(store):
        _, *rest = msgspec.msgpack.decode(row)
        puts.setdefault(RAFT_META, {})[IDENTITY_KEY] = msgspec.msgpack.encode([format_version, *rest])
