"""Records how far the write-ahead log (WAL) has been synced, so that lost data can be told from a torn final write.

RocksDB accepts a damaged end of the last WAL file, because it cannot know what was synced. A flipped bit in the length of a record in the
last 32 KiB looks like such an end, and a deleted WAL file looks like no damage at all. In both cases the database would open silently
without rows that were synced. So after each fsync, the sequence number that it covered is written to `db/SYNCED`, and a database that opens
with a lower number is rejected.

The mark itself is never synced. It is written after the fsync that it describes, so it can lag but never be ahead. After a process crash it
is exact. After a power cut it can lag by about 30 s, the time that the kernel takes to write back a page.
"""

from __future__ import annotations

import os
import struct
from pathlib import Path
from zlib import crc32

from wheelsched.core.platforms import O_BINARY, read_at, write_at

MARK_NAME = "SYNCED"  # RocksDB leaves files alone whose names it does not know

_MARK = struct.Struct(">QI")  # sequence number, crc of it


class WalSyncMarker:
    """A small file that records the sequence number up to which RocksDB's write-ahead log has been synced.

    A database that opens with a lower number has lost synced data. Updating the file costs one 12-byte write (1 to 2 µs) per fsync.
    """

    def __init__(self, db_path: Path) -> None:
        self._file = os.open(db_path / MARK_NAME, os.O_RDWR | os.O_CREAT | O_BINARY, 0o644)

    def read(self) -> int:
        """Return the last sequence number recorded as durable. Return 0, which proves nothing, if the file is new or damaged."""
        row = read_at(self._file, _MARK.size, 0)
        if len(row) < _MARK.size:
            return 0
        sequence, crc = _MARK.unpack(row)
        return sequence if crc == crc32(row[:8]) else 0

    def write(self, sequence: int) -> None:
        """Record `sequence` as durable. Call this only after the fsync that covered it."""
        write_at(self._file, _MARK.pack(sequence, crc32(sequence.to_bytes(8, "big"))), 0)

    def close(self) -> None:
        os.close(self._file)
