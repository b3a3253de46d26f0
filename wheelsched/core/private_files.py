"""Keeps files with job data or secrets from the machine's other users.

One rule serves for modes and umasks. If one gives everybody access, nobody has chosen it, so only the owner keeps access. If it already
shuts out others, it is left alone, which lets an operator share the files with a group.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from wheelsched.core.platforms import IS_WINDOWS

_GROUP_AND_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO


@contextmanager
def private_umask() -> Iterator[None]:
    """Make the files private that this process and its children create during the block."""
    before = os.umask(_GROUP_AND_OTHERS)
    if before & stat.S_IRWXO == stat.S_IRWXO:
        os.umask(before)
    try:
        yield
    finally:
        os.umask(before)


def make_private(file: Path | int) -> None:
    """Make an existing file, directory or descriptor private. One that belongs to another user, such as a volume's root, is left alone."""
    mode = stat.S_IMODE(os.stat(file).st_mode)
    if mode & stat.S_IRWXO and not IS_WINDOWS:
        with suppress(PermissionError):
            os.chmod(file, mode & ~_GROUP_AND_OTHERS)


def make_private_if_empty(descriptor: int) -> None:
    """Make a file private that has just been created or truncated, as by a shell's `>`. A pipe, a terminal or a log is left alone."""
    status = os.fstat(descriptor)
    if stat.S_ISREG(status.st_mode) and not status.st_size:
        make_private(descriptor)
