"""Measures the memory of a process and its descendants, on Linux. Pages of files are left out, because the kernel can drop them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final, NamedTuple

from wheelsched.runtime.memory_limit import HIGH_SHARE

_PROC: Final = Path("/proc")


class MemoryUse(NamedTuple):
    """What all of a machine's node processes and their children use, and what they may use. Each is 0 if it is unknown."""

    used_bytes: int = 0
    limit_bytes: int = 0

    @property
    def is_high(self) -> bool:
        return self.used_bytes > HIGH_SHARE * self.limit_bytes > 0


class ProcessTree:
    """The process `root_pid` and its descendants."""

    def __init__(self, root_pid: int, proc: Path = _PROC) -> None:
        self._root_pid = root_pid
        self._proc = proc
        # Not every kernel lists a process's children. The parents are remembered, so that each unrelated process is read only once.
        self._parents: dict[int, int] = {}

    def used_bytes(self) -> int:
        """Return the memory of all the processes together."""
        try:
            pids = [int(name) for name in os.listdir(self._proc) if name.isdecimal()]
        except OSError:
            return 0
        known = self._parents
        self._parents = {pid: known[pid] if pid in known else _read_status(self._proc, pid, b"PPid:") for pid in pids}
        family, generation = set[int](), {self._root_pid}
        while generation:
            family |= generation
            generation = {pid for pid, parent in self._parents.items() if parent in generation} - family
        return sum(process_bytes(pid, self._proc) for pid in family)


def process_bytes(pid: int, proc: Path = _PROC) -> int:
    """Return a process's anonymous resident memory, or 0 if it has ended."""
    return 1_024 * _read_status(proc, pid, b"RssAnon:")


def _read_status(proc: Path, pid: int, label: bytes) -> int:
    try:
        with open(f"{proc}/{pid}/status", "rb", buffering=0) as file:
            return int(file.read().partition(b"\n" + label)[2].split(maxsplit=1)[0])
    except (OSError, ValueError, IndexError):
        return 0
