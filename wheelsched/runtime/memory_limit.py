"""Reads how much memory a node may use: the lowest limit of its cgroup and that cgroup's parents, or else the machine's memory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import Final, NamedTuple

# For tests and benchmarks: a directory with stand-ins for the files in `/proc` and `/sys` that this module reads.
ROOT_VARIABLE: Final = "_WHEELSCHED_SYSTEM_ROOT"
MIB: Final = 1024 * 1024
# Using more than this share of the limit is a warning. The rest is for a failover, after which a survivor leads half as many jobs again.
HIGH_SHARE: Final = 0.7
# Without a limit, cgroup v1 reports the largest multiple of the page size that fits in 63 bits.
_UNLIMITED_BYTES: Final = 2**62


class MemoryLimit(NamedTuple):
    """The memory that all of a machine's node processes may use together. `size_bytes` is 0 if it is unknown."""

    size_bytes: int = 0
    source: str = "unknown"


class MemoryLimitReader:
    """Finds this process's cgroup once, and reads its limit on request, because an operator can change that while the node runs."""

    def __init__(self, root: Path | None = None) -> None:
        root = root or Path(os.environ.get(ROOT_VARIABLE) or "/")
        self._machine_file = root / "proc/meminfo"
        # Above `memory.high`, the kernel does not kill a process, but all but stops it.
        names = ("memory.max", "memory.high", "memory.limit_in_bytes", "memory.stat")
        self._cgroup_files = [[folder / name for name in names] for folder in _cgroup_folders(root)]

    def read(self) -> MemoryLimit:
        """Return the lowest limit. Files that are missing or unreadable are skipped, so on systems other than Linux it is unknown."""
        limits = [MemoryLimit(1_024 * _read_number(self._machine_file, "MemTotal:"), "machine")]
        for *limit_files, statistics_file in self._cgroup_files:
            sizes = [_read_number(file) for file in limit_files]
            if sizes[-1]:  # cgroup v1 also reports the limits of the parents that a container cannot see
                sizes.append(_read_number(statistics_file, "hierarchical_memory_limit"))
            limits += [MemoryLimit(size, "cgroup") for size in sizes]
        return min((limit for limit in limits if 0 < limit.size_bytes < _UNLIMITED_BYTES), default=MemoryLimit())


def _cgroup_folders(root: Path) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its visible parents, for both versions of cgroups."""
    own_paths: dict[str, PurePosixPath] = {}  # by the type of the file system
    for line in _read_lines(root / "proc/self/cgroup"):
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers:
            own_paths["cgroup2"] = PurePosixPath(path)
        elif "memory" in controllers.split(","):
            own_paths["cgroup"] = PurePosixPath(path)
    for line in _read_lines(root / "proc/self/mountinfo"):
        mount, _, file_system = line.partition(" - ")
        with suppress(ValueError):  # the line is malformed, or the mount shows another part of the hierarchy
            mounted_path, mount_point = mount.split()[3:5]
            kind, *_, options = file_system.split()
            if kind in own_paths and (kind == "cgroup2" or "memory" in options.split(",")):
                # A container without a cgroup namespace sees its full path, but has only its own cgroup mounted.
                inner = own_paths[kind].relative_to(mounted_path)
                if ".." not in inner.parts:
                    yield from (root / mount_point.lstrip("/") / part for part in (inner, *inner.parents))


def _read_number(file: Path, label: str = "") -> int:
    """Return the number that follows `label` at the start of a line, or 0 if there is none, as in a file that says `max`."""
    for line in _read_lines(file):
        if line.startswith(label):
            with suppress(ValueError, IndexError):
                return int(line.removeprefix(label).split()[0])
    return 0


def _read_lines(file: Path) -> list[str]:
    try:
        return os.fsdecode(file.read_bytes()).splitlines()
    except OSError:
        return []
