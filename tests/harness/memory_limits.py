"""Stand-ins for the files from which a node reads its memory limit. Nothing enforces the limit, and no real cgroup is touched."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from wheelsched.runtime.memory_limit import MIB, ROOT_VARIABLE


def write_files(root: Path, files: Mapping[str, object]) -> None:
    """Write each file below `root` in one step, so that a running node never reads half of it."""
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "new").write_text(f"{content}\n")
        (root / "new").replace(root / name)


def limit_memory(root: Path, limit_mib: int) -> dict[str, str]:
    """Describe a container with this limit in `root`, and return the environment for a node in it. Call it again to change the limit."""
    files = {
        "proc/meminfo": "MemTotal:       67108864 kB",
        "proc/self/cgroup": "0::/",
        "proc/self/mountinfo": "30 20 0:26 / /sys/fs/cgroup ro,nosuid - cgroup2 cgroup rw",
        "sys/fs/cgroup/memory.max": limit_mib * MIB,
    }
    write_files(root, files)
    return {ROOT_VARIABLE: str(root)}
