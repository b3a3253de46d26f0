"""File operations, signals and output streams that differ on Windows. `worker/host/system.py` has the worker's process handling."""

from __future__ import annotations

import io
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote, urlsplit

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

IS_WINDOWS: Final = sys.platform == "win32"
# On Windows, SO_REUSEADDR lets a socket bind to a port on which another is listening.
REUSE_ADDRESS: Final = not IS_WINDOWS
# Without this flag, Windows translates the line ends in a file from `os.open`.
O_BINARY: Final[int] = getattr(os, "O_BINARY", 0)

if sys.platform == "win32":
    import msvcrt

    # Other processes cannot read a locked byte, so the lock lies beyond the file's content.
    _LOCK_OFFSET: Final = 2**30

    def lock_nowait(descriptor: int) -> None:
        os.lseek(descriptor, _LOCK_OFFSET, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, msvcrt.LK_NBLCK, 1)
        except PermissionError as error:
            raise BlockingIOError(*error.args) from error

    # Unlike their POSIX counterparts, these two move the file's position, so only one thread at a time may use a descriptor.
    def read_at(descriptor: int, size: int, offset: int) -> bytes:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)

    def write_at(descriptor: int, data: bytes, offset: int) -> int:
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.write(descriptor, data)

else:
    import fcntl

    def lock_nowait(descriptor: int) -> None:
        """Lock a file until it is closed or this process ends. Raise `BlockingIOError` if it is already locked."""
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)

    read_at, write_at = os.pread, os.pwrite


def sync_directory(folder: Path) -> None:
    """Fsync a directory, so that the files created or renamed in it survive a crash. Do nothing on Windows, which cannot open one."""
    if IS_WINDOWS:
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def path_of_file_url(url: str) -> Path:
    path = unquote(urlsplit(url).path)
    has_drive = IS_WINDOWS and path[2:3] == ":"  # as in /C:/data
    return Path(path[1:] if has_drive else path)


def available_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that this system has."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


def call_on_signal(loop: AbstractEventLoop, name: str, callback: Callable[[], object]) -> None:
    """Call `callback` on the loop whenever the named signal arrives. Do nothing if this system lacks that signal."""
    for number in available_signals(name):
        if IS_WINDOWS:
            signal.signal(number, lambda _number, _frame: loop.is_closed() or loop.call_soon_threadsafe(callback))
        else:
            loop.add_signal_handler(number, callback)


def use_utf8_output() -> None:
    """Make redirected output UTF-8 on Windows, where the default code page lacks most characters. `PYTHONIOENCODING` overrides this."""
    if IS_WINDOWS and not os.environ.get("PYTHONIOENCODING"):
        for stream in (sys.stdout, sys.stderr):
            if isinstance(stream, io.TextIOWrapper):
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")
