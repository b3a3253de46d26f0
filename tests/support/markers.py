"""Markers that a test puts into data, to find out which files hold that data."""

import random
import string
from contextlib import suppress

from wheelsched.store.disk_space import BALLAST_NAME

_PART_LENGTH = 12


def new_marker(seed):
    """Return a text that LZ4 cannot shorten, so that its first occurrence in a compressed block is stored as it is."""
    return "".join(random.Random(seed).sample(string.ascii_uppercase, 24))


def files_with(marker, folder):
    """Return the files below `folder` that hold either half of the marker. A half also finds one that a block boundary has cut."""
    parts = [marker[at : at + _PART_LENGTH].encode() for at in range(0, len(marker), _PART_LENGTH)]
    found = []
    for path in sorted(folder.rglob("*")):
        if path.name == BALLAST_NAME:  # It only reserves space, and is far larger than all the others.
            continue
        with suppress(FileNotFoundError, IsADirectoryError):
            content = path.read_bytes()
            if any(part in content for part in parts):
                found.append(path)
    return found
