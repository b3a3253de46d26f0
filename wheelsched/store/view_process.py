"""The child process of a view: it opens a checkpoint, and runs the calls that arrive on its standard input.

It exits when that input closes, so it outlives a node that has crashed by at most one call. It imports little, to start quickly.
"""

from __future__ import annotations

import os
import pickle
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final
from zlib import crc32

import rocksdict

from wheelsched.model.keys import FAMILIES
from wheelsched.store.rocks_options import MIB, below, table_options
from wheelsched.store.views import SortedFile, ViewFailed

CHECKPOINT_NAME: Final = "checkpoint"
FILE_NAME: Final = "file.sst"
# On a core that the node keeps busy, this leaves the child a quarter. Less would prolong the time in which a group lacks a copy.
_NICENESS: Final = 5
_OPEN_FILES_MAX: Final = 256


class CheckpointReader:
    """The `ViewReader` of the checkpoint in a view's folder."""

    def __init__(self, folder: Path) -> None:
        self._file_path = folder / FILE_NAME
        self._cache = rocksdict.Cache(8 * MIB)
        options = rocksdict.Options(raw_mode=True)
        # One group is a small part of the database, so table files are opened only when they are read.
        options.set_max_open_files(_OPEN_FILES_MAX)
        options.set_skip_stats_update_on_db_open(True)
        options.set_advise_random_on_open(False)
        families = {family: table_options(family, self._cache) for family in FAMILIES}
        self._db = rocksdict.Rdict(str(folder / CHECKPOINT_NAME), options, families, rocksdict.AccessType.read_only(False))

    def rows(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        iterator = self._seek(family, start, end)
        key_of, value_of, step = iterator.key, iterator.value, iterator.next
        while (key := key_of()) is not None:
            yield key, value_of()
            step()
        _check_status(iterator)

    def write_file(self, family: str, start: bytes, end: bytes, row_bytes_max: int) -> SortedFile | None:
        try:
            return self._write_file(family, start, end, row_bytes_max)
        except Exception as error:  # rocksdict raises plain exceptions
            raise ViewFailed(f"rows of {family} cannot be copied to a file: {error}") from error

    def _write_file(self, family: str, start: bytes, end: bytes, row_bytes_max: int) -> SortedFile | None:
        iterator = self._seek(family, start, end)
        key_of, value_of, step = iterator.key, iterator.value, iterator.next
        first = last = key_of()
        if first is None:
            _check_status(iterator)
            return None
        writer = rocksdict.SstFileWriter(table_options(family, self._cache))
        writer.open(str(self._file_path))
        row_bytes = 0
        while row_bytes < row_bytes_max and (key := key_of()) is not None:
            writer[key] = value = value_of()
            row_bytes += len(key) + len(value)
            last = key
            step()
        _check_status(iterator)
        writer.finish()
        crc = size = 0
        with self._file_path.open("rb") as file:
            while part := file.read(MIB):
                crc, size = crc32(part, crc), size + len(part)
        return SortedFile(family, first, last, size, crc, row_bytes)

    def _seek(self, family: str, start: bytes, end: bytes) -> Any:
        options: Any = below(end) or rocksdict.ReadOptions()
        options.fill_cache(False)
        iterator = self._db.get_column_family(family).iter(options)
        iterator.seek(start)
        return iterator


def _check_status(iterator: Any) -> None:
    """Raise `ViewFailed` if an iterator stopped at an unreadable block, which would otherwise look like the end."""
    try:
        iterator.status()
    except Exception as error:
        raise ViewFailed(f"the view cannot be read: {error}") from error


def serve(folder: Path) -> None:
    """Answer each pickled (function, args, kwargs) with a pickled (is_error, result or exception)."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches every process of the terminal, but the node decides when this one stops
    with suppress(OSError):
        os.nice(_NICENESS)
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # a function that prints must not disturb the responses
    reader = None
    with suppress(EOFError, BrokenPipeError):
        while True:
            function, args, kwargs = pickle.load(sys.stdin.buffer)
            try:
                reader = reader or _open(folder)
                response = pickle.dumps((False, function(reader, *args, **kwargs)))
            except Exception as error:
                response = pickle.dumps((True, error))
            responses.write(response)
            responses.flush()


def _open(folder: Path) -> CheckpointReader:
    try:
        return CheckpointReader(folder)
    except Exception as error:
        raise ViewFailed(f"the checkpoint in {folder} cannot be opened: {error}") from error


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
    os._exit(0)
