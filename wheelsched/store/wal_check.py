"""Checks that no WAL file is missing or cut short, before RocksDB opens the database.

RocksDB replays whichever WAL files it finds and skips a missing or emptied one silently. Its own check for this
(`track_and_verify_wals_in_manifest`) cannot be enabled through rocksdict. Opening also flushes and deletes the remaining files, so
a check made afterwards would leave the operator nothing to repair.

The check keeps no state of its own, so it also covers a directory that an earlier release used last. It reads two things:

- The MANIFEST gives the number of the oldest WAL file that is still needed.
- The first and last batch of each WAL file give its sequence numbers. Neighbouring files must join up, and together they must reach
  everything that is known to be durable.

Checksums are left to RocksDB, which stops at a damaged record; `wal_sync_marker.py` then tells whether synced data was lost.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from wheelsched.core.platforms import read_at

# WAL files and the MANIFEST share one format: blocks of 32 KiB, filled with fragments of records.
_BLOCK_BYTES: Final = 32 * 1024
_FRAGMENT: Final = struct.Struct("<IHB")  # checksum, length, type
_FULL, _FIRST, _LAST = 1, 2, 4  # 3 is a middle fragment
_BATCH: Final = struct.Struct("<QI")  # the first sequence number, and how many the batch uses

# Tags of the fields in a MANIFEST record. The numeric fields come first, after at most a name.
_LOG_NUMBER, _LAST_SEQUENCE, _MIN_LOG_NUMBER = 2, 4, 10
_NUMBER_TAGS: Final = frozenset((_LOG_NUMBER, 3, _LAST_SEQUENCE, 9, _MIN_LOG_NUMBER, 203))
_NAME_TAGS: Final = frozenset((1, 8193))


class WalLost(Exception):
    """Durable writes are missing from the WAL. The message says which file is affected."""


@dataclass(frozen=True, slots=True)
class _Manifest:
    number: int
    oldest_wal: int  # WAL files below this number are no longer needed
    closed_below: int  # WAL files below this number were complete and synced when a table file was written
    last_sequence: int  # the highest sequence number in a table file


def check_wal(db_path: Path, synced_sequence: int) -> list[Path]:
    """Raise `WalLost` unless RocksDB's write-ahead log (WAL) files hold every write up to `synced_sequence`. Nothing is modified.

    A power cut can leave a gap among the later writes, which were never synced. Return the WAL files that come after such a gap. They must
    not be replayed.
    """
    manifest = _read_manifest(db_path)
    if manifest is None:
        return []  # RocksDB reports a missing MANIFEST itself
    numbered = sorted((int(path.stem), path) for path in db_path.glob("*.log") if path.stem.isdecimal())
    live = [(number, path) for number, path in numbered if number >= manifest.oldest_wal]
    # Opening creates a WAL file and then a new MANIFEST, in which `oldest_wal` is only a lower bound for that file's number. Every
    # later value is the number of an actual file.
    has_oldest = bool(live) and live[0][0] <= max(manifest.oldest_wal, manifest.number)
    paths = [path for _, path in live]
    spans = [_sequence_span(path) for path in paths]
    if has_oldest and spans[0] is not None:
        reached = spans[0][1]
    elif manifest.closed_below > manifest.oldest_wal:
        # One family was flushed from the oldest file, and others still need it.
        raise WalLost("the oldest WAL file is missing or empty, but it held data that was synced")
    else:
        # Nothing was flushed from the oldest file, so it began where the table files end. After a clean stop it is empty.
        reached = manifest.last_sequence
    joined = 0
    for span in spans:
        if span is not None:
            if span[0] > reached + 1:
                break
            reached = max(reached, span[1])
        joined += 1
    durable = max(synced_sequence, manifest.last_sequence)
    if reached < durable:
        place = f"before {paths[joined].name}" if joined < len(paths) else "at the end"
        raise WalLost(f"a WAL file is missing or cut short {place}: the WAL stops at sequence number {reached}, but {durable} was synced")
    return paths[joined:]


def discard(paths: list[Path]) -> None:
    """Truncate the WAL files that `check_wal` found after a gap, and fsync them, so that RocksDB does not replay them.

    The newest goes first, so that after a crash midway the next check still finds the gap.
    """
    for path in reversed(paths):
        with path.open("wb") as file:
            os.fsync(file.fileno())


def _read_manifest(db_path: Path) -> _Manifest | None:
    try:
        name = (db_path / "CURRENT").read_text().strip()
        number, content = int(name.removeprefix("MANIFEST-")), (db_path / name).read_bytes()
    except (FileNotFoundError, ValueError):
        return None
    highest = dict.fromkeys(_NUMBER_TAGS, 0)
    for record in _records(content):
        tag, position = _varint(record, 0)
        while tag in _NUMBER_TAGS or tag in _NAME_TAGS:
            value, position = _varint(record, position)
            if tag in _NAME_TAGS:
                position += value
            else:
                highest[tag] = max(highest[tag], value)
            tag, position = _varint(record, position)
    return _Manifest(number, highest[_MIN_LOG_NUMBER], highest[_LOG_NUMBER], highest[_LAST_SEQUENCE])


def _varint(record: bytes, position: int) -> tuple[int, int]:
    """Decode the varint at `position`, and return its value and the position after it. The value is 0 at the end of the record."""
    value = shift = 0
    for byte in record[position : position + 10]:
        value |= (byte & 0x7F) << shift
        shift, position = shift + 7, position + 1
        if byte < 0x80:
            break
    return value, position


def _sequence_span(path: Path) -> tuple[int, int] | None:
    """Return the first and last sequence number of the complete batches in a WAL file, or None if it has none.

    Only the two ends of the file are read, unless its batches are very large."""
    with path.open("rb") as file:
        block_count = -(-os.fstat(file.fileno()).st_size // _BLOCK_BYTES)
        window = 1
        while window < 2 * block_count:
            window_bytes = window * _BLOCK_BYTES
            head = _batches(read_at(file.fileno(), window_bytes, 0))
            tail = _batches(read_at(file.fileno(), window_bytes, max(block_count - window, 0) * _BLOCK_BYTES))
            if head and tail:
                return head[0][0], tail[-1][1]
            window *= 2
    return None


def _batches(blocks: bytes) -> list[tuple[int, int]]:
    """Return the first and last sequence number of each batch. Empty batches, which recovery writes as markers, are left out."""
    headers = [_BATCH.unpack_from(record) for record in _records(blocks) if len(record) >= _BATCH.size]
    return [(first, first + count - 1) for first, count in headers if count]


def _records(blocks: bytes) -> Iterator[bytes]:
    """Yield the records that begin and end within `blocks`, which must start at a block boundary."""
    fragments: list[bytes] = []
    for position in range(0, len(blocks), _BLOCK_BYTES):
        block_end = min(position + _BLOCK_BYTES, len(blocks))
        while position + _FRAGMENT.size <= block_end:
            _, length, kind = _FRAGMENT.unpack_from(blocks, position)
            start = position + _FRAGMENT.size
            position = start + length
            if position > block_end or not _FULL <= kind <= _LAST:
                fragments = []
                break
            if kind in (_FULL, _FIRST):
                fragments = [blocks[start:position]]
            elif fragments:
                fragments.append(blocks[start:position])
            if kind in (_FULL, _LAST) and fragments:
                yield b"".join(fragments)
                fragments = []
