"""Finds out from a backup's rows which blobs it needs beside them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from wheelsched.cluster.replication.snapshots import SnapshotRowsChunk
from wheelsched.model import keys
from wheelsched.model.blobs import REF, naming_key
from wheelsched.model.events import name_in
from wheelsched.model.replicated_blobs import BLOB_PIECE, BLOB_SIZE, piece_count, piece_key
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

_USE: Final = naming_key(0, "")[2:3]


class BlobIndex:
    """The blobs that some groups' jobs and schedules use, and those that the groups' own rows hold. Add each group's rows in order."""

    def __init__(self) -> None:
        self._used: set[str] = set()
        self._replicated: set[str] = set()
        self._last_pieces: dict[bytes, str] = {}  # the references of the blobs that are not complete yet, by the key that completes them

    @property
    def outside_rows(self) -> set[str]:
        """The references of the blobs that are used, but are not in the rows."""
        return self._used - self._replicated

    def add_chunk(self, chunk: SnapshotRowsChunk) -> None:
        if chunk.family == keys.META:
            self._add(chunk.rows)

    def add_group(self, store: Store, group: int) -> None:
        for letter in (BLOB_SIZE, BLOB_PIECE, _USE):
            self._add(scan_rows(store, keys.META, keys.group_prefix(group) + letter, size=100))

    def _add(self, rows: Iterable[tuple[bytes, bytes]]) -> None:
        for key, value in rows:
            letter = key[2:3]
            if letter == _USE and (found := REF.match(key[3:].decode("latin-1"))):
                self._used.add(found[0])
            elif letter == BLOB_SIZE:
                ref, last = name_in(key, 1), piece_count(int.from_bytes(value)) - 1
                self._last_pieces[piece_key(int.from_bytes(key[:2]), name_in(key, 0), ref, last)] = ref
            elif letter == BLOB_PIECE and key in self._last_pieces:
                self._replicated.add(self._last_pieces.pop(key))
