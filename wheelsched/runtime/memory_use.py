"""Measures the memory of a process and its descendants, on Linux. Pages of files are left out, because the kernel can drop them."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import NamedTuple

import psutil

from wheelsched.runtime.memory_limit import HIGH_SHARE


class MemoryUse(NamedTuple):
    """What all of a machine's node processes and their children use, and what they may use. Each is 0 if it is unknown."""

    used_bytes: int = 0
    limit_bytes: int = 0

    @property
    def is_high(self) -> bool:
        return self.used_bytes > HIGH_SHARE * self.limit_bytes > 0


class ProcessTree:
    """The process `root_pid` and its descendants."""

    def __init__(self, root_pid: int) -> None:
        self._root_pid = root_pid
        # psutil reads every process to find the children of one. The parents are remembered, so that each is read only once.
        self._parents: dict[int, int] = {}

    def used_bytes(self) -> int:
        """Return the memory of all the processes together."""
        known = self._parents
        self._parents = {pid: known[pid] if pid in known else _parent_of(pid) for pid in psutil.pids()}
        family, generation = set[int](), {self._root_pid}
        while generation:
            family |= generation
            generation = {pid for pid, parent in self._parents.items() if parent in generation} - family
        return sum(map(process_bytes, family))


def process_bytes(pid: int) -> int:
    """Return a process's anonymous resident memory, or 0 if it has ended."""
    if sys.platform == "linux":
        with suppress(psutil.Error):
            memory = psutil.Process(pid).memory_info()
            return memory.rss - memory.shared
    return 0


def _parent_of(pid: int) -> int:
    if sys.platform == "linux":  # Nothing is measured elsewhere, and on Windows each of these calls would list every process.
        with suppress(psutil.Error):
            return psutil.Process(pid).ppid()
    return 0
