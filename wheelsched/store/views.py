"""Views: the whole store at one moment, for work that reads too much to run on the event loop.

rocksdict holds the GIL while it iterates, so a thread would not help. A view of RocksDB is therefore a checkpoint that a child process
reads (`rocks_views.py`). A view of the in-memory store runs the same calls inline (`memory_files.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Concatenate, ParamSpec, Protocol, TypeVar

import msgspec

P = ParamSpec("P")
T = TypeVar("T")


class ViewFailed(Exception):
    """A view could not be opened or read, or has been closed. The store itself is unharmed."""


class SortedFile(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Describes a file of adjacent rows of one family, which a store can adopt whole instead of writing each row.

    `first` and `last` are its lowest and highest key. `size` and `crc` describe the file, and `row_bytes` its rows before compression.
    """

    family: str
    first: bytes
    last: bytes
    size: int
    crc: int
    row_bytes: int


class ViewReader(Protocol):
    """What a function that runs in a view can do."""

    def rows(self, family: str, start: bytes, end: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield the rows with start <= key < end, in ascending order. An empty `end` means no upper bound."""
        ...

    def write_file(self, family: str, start: bytes, end: bytes, row_bytes_max: int) -> SortedFile | None:
        """Write the first rows of a range to the view's sorted file, replacing the previous one. Return None if the range is empty.

        The file ends with the row that reaches `row_bytes_max`.
        """
        ...


class StoreView(Protocol):
    """The rows of a store at one moment. Close it soon, because it keeps replaced data on disk."""

    @property
    def scratch(self) -> Path | None:
        """A directory on the data disk that is deleted with the view, or None if the store has no disk."""
        ...

    async def call(self, function: Callable[Concatenate[ViewReader, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Return `function(reader, ...)`, computed off the event loop. Calls run one at a time, in order.

        The function must be defined at the top level of a module. Its arguments, result and exceptions must be picklable.
        """
        ...

    async def read_file(self, offset: int, size: int) -> bytes:
        """Return a part of the file that `ViewReader.write_file` wrote last."""
        ...

    def close(self) -> None:
        """Release the view without waiting. Calls in progress and later ones raise `ViewFailed`."""
        ...
