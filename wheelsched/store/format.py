"""The format of a data directory: the highest format of anything in it, recorded first in its identity row.

A release refuses a directory whose format it does not know. So the number has to rise in the same batch as the first log entry or
snapshot of a newer format, or an older release could start on data that it would misread.
"""

from __future__ import annotations

import msgspec

from wheelsched.model.formats import OLDEST_SERVED
from wheelsched.model.keys import RAFT_META
from wheelsched.store import Store
from wheelsched.store.directory import IDENTITY_KEY
from wheelsched.store.raftlog import Puts


def directory_format(store: Store) -> int:
    """Return the recorded format. A store in memory may have no identity row."""
    row = store.get(RAFT_META, IDENTITY_KEY)
    return OLDEST_SERVED if row is None else int(msgspec.msgpack.decode(row)[0])


def add_directory_format(store: Store, puts: Puts, format_version: int) -> None:
    """Add the identity row with this format to a batch, unless the recorded format is at least as high."""
    row = store.get(RAFT_META, IDENTITY_KEY)
    if row is not None and format_version > directory_format(store):
        _, *rest = msgspec.msgpack.decode(row)
        puts.setdefault(RAFT_META, {})[IDENTITY_KEY] = msgspec.msgpack.encode([format_version, *rest])
