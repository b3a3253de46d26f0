"""An in-memory time zone database, which a test can upgrade or make briefly unreadable while nodes run."""

from __future__ import annotations

import importlib.resources
from functools import lru_cache
from typing import Any, cast

from wheelsched.cron import ZoneData

# Successive versions give Berlin these zones' rules. Their offsets differ by fractions of an hour, so almost every due time moves.
CLOCKS = ("Europe/Berlin", "Asia/Kathmandu", "Asia/Kolkata")


@lru_cache(maxsize=8)
def _clock(name: str) -> bytes:
    return importlib.resources.files("tzdata").joinpath("zoneinfo", *name.split("/")).read_bytes()


class ZoneFiles:
    """Imitates a folder with the zones UTC and Europe/Berlin. `upgrade` changes Berlin's rules."""

    def __init__(self) -> None:
        self.number = 0
        self.are_gone = False

    def upgrade(self) -> None:
        """Install the next version."""
        self.number += 1

    def read(self) -> ZoneData:
        return ZoneData(cast(Any, self))

    # The methods through which `ZoneData` reads a folder.

    def joinpath(self, *path: str) -> _File:
        return _File(self, "/".join(path))

    def read_bytes(self, name: str) -> bytes:
        if name == "tzdata.zi":
            return f"# version {2100 + self.number}a\nZ UTC 0 - UTC\nZ Europe/Berlin 1 - CET\n".encode()
        if self.are_gone:
            raise FileNotFoundError(name)
        return _clock("UTC" if name == "UTC" else CLOCKS[self.number % len(CLOCKS)])


class _File:
    def __init__(self, files: ZoneFiles, name: str) -> None:
        self._files = files
        self._name = name

    def read_bytes(self) -> bytes:
        return self._files.read_bytes(self._name)
