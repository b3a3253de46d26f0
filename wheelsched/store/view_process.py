"""The child process that reads views: it runs the calls that arrive on its standard input, in one checkpoint after another.

It exits when that input closes, so it outlives a node that has crashed by at most one call. It imports little, to start quickly.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
from collections.abc import Generator, Iterator
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Any, Final

import rocksdict
from zlib_ng.zlib_ng import crc32

from wheelsched.core.same_release import release_mismatch
from wheelsched.model.keys import STATE_FAMILIES
from wheelsched.store.checkpoints import Checkpoint, complete_checkpoint
from wheelsched.store.idle_work import run_when_idle
from wheelsched.store.rocks_options import MIB, below, table_options
from wheelsched.store.views import SortedFile, ViewFailed

# On a core that the node keeps busy, this leaves the child up to a quarter. Less would prolong the time that a group lacks a copy.
_NICENESS: Final = 5
_YIELD_BYTES: Final = 64 * 1024  # copying this many bytes of rows takes up to half a millisecond
_OPEN_FILES_MAX: Final = 256


class CheckpointReader:
    """The `ViewReader` of a checkpoint. It writes its sorted files to `file_path`."""

    def __init__(self, checkpoint: Checkpoint, file_path: Path) -> None:
        complete_checkpoint(checkpoint)
        self._file_path = file_path
        self._cache = rocksdict.Cache(8 * MIB)
        options = rocksdict.Options(raw_mode=True)
        # One group is a small part of the database, so table files are opened only when they are read.
        options.set_max_open_files(_OPEN_FILES_MAX)
        options.set_skip_stats_update_on_db_open(True)
        options.set_advise_random_on_open(False)
        options.set_wal_recovery_mode(rocksdict.DBRecoveryMode.absolute_consistency())
        families = {family: table_options(family, self._cache) for family in STATE_FAMILIES}
        self._db = rocksdict.Rdict(str(checkpoint.folder), options, families, rocksdict.AccessType.read_only(False))
        if (reached := self._db.latest_sequence_number()) != checkpoint.sequence:
            raise ViewFailed(f"its log ends at sequence number {reached} instead of {checkpoint.sequence}")

    def close(self) -> None:
        """Release the checkpoint's files, and the memory of the sorted file."""
        self._db.close()
        os.truncate(self._file_path, 0)

    def rows(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        row = None
        for row in self._items(family, start, end):
            yield row
        self._check_is_end(family, start if row is None else row[0] + b"\0", end)

    def write_file(self, family: str, start: bytes, end: bytes, row_bytes_max: int) -> SortedFile | None:
        try:
            return run_when_idle(self._write_file(family, start, end, row_bytes_max))
        except Exception as error:  # rocksdict raises plain exceptions
            raise ViewFailed(f"rows of {family} cannot be copied to a file: {error}") from error

    def _write_file(self, family: str, start: bytes, end: bytes, row_bytes_max: int) -> Generator[None, None, SortedFile | None]:
        rows = self._items(family, start, end)
        if (first := next(rows, None)) is None:
            self._check_is_end(family, start, end)
            return None
        writer = rocksdict.SstFileWriter(table_options(family, self._cache))
        writer.open(str(self._file_path))
        row_bytes = next_yield_bytes = 0
        for key, value in chain([first], rows):
            writer[key] = value
            row_bytes += len(key) + len(value)
            if row_bytes >= next_yield_bytes:
                if row_bytes >= row_bytes_max:
                    break
                next_yield_bytes = min(row_bytes + _YIELD_BYTES, row_bytes_max)
                yield
        else:
            self._check_is_end(family, key + b"\0", end)
        writer.finish()
        crc = size = 0
        with self._file_path.open("rb") as file:
            while part := file.read(MIB):
                crc, size = crc32(part, crc), size + len(part)
                yield
        return SortedFile(family, first[0], key, size, crc, row_bytes)

    def _items(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Return the rows of a range. This is faster than a `RdictIter`, but also ends at an unreadable block: see `_check_is_end`."""
        rows: Iterator[Any] = self._db.get_column_family(family).items(from_key=start, read_opt=_read_options(end))
        return rows

    def _check_is_end(self, family: str, start: bytes, end: bytes) -> None:
        """Raise `ViewFailed` unless the range is readable and empty."""
        iterator = self._db.get_column_family(family).iter(_read_options(end))
        iterator.seek(start)
        try:
            iterator.status()
        except Exception as error:
            raise ViewFailed(f"the view cannot be read: {error}") from error
        if iterator.valid():
            raise ViewFailed(f"the view cannot be read: a scan of {family} stopped before its last row")


def _read_options(end: bytes) -> Any:
    options: Any = below(end) or rocksdict.ReadOptions()
    options.fill_cache(False)
    return options


def serve(file_path: Path) -> None:
    """Answer each pickled (checkpoint, function, args, kwargs) with (is_error, result or exception). None closes the checkpoint."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches every process of the terminal, but the node decides when this one stops
    with suppress(OSError):
        os.nice(_NICENESS)
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # a function that prints must not disturb the responses
    reader: CheckpointReader | None = None
    with suppress(EOFError, BrokenPipeError), responses:  # closing fails too, and a finalizer would print that
        while True:
            if (request := pickle.load(sys.stdin.buffer)) is None:
                if reader is not None:
                    reader.close()
                reader, response = None, pickle.dumps((False, None))
            else:
                checkpoint, function, args, kwargs = request
                try:
                    reader = reader or _open(checkpoint, file_path)
                    response = pickle.dumps((False, function(reader, *args, **kwargs)))
                except Exception as error:
                    response = pickle.dumps((True, error))
            responses.write(response)
            responses.flush()


def _open(checkpoint: Checkpoint, file_path: Path) -> CheckpointReader:
    try:
        return CheckpointReader(checkpoint, file_path)
    except Exception as error:
        raise ViewFailed(f"the checkpoint in {checkpoint.folder} cannot be opened: {error}") from error


if __name__ == "__main__":
    if mismatch := release_mismatch("".join(sys.argv[2:3])):
        sys.exit(mismatch)
    serve(Path(sys.argv[1]))
    os._exit(0)
