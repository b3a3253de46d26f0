"""Checks that a node's memory, open files and disk use level off once it deletes jobs as fast as it creates them."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from tests.drill.record import Event
from tests.harness.releases import ROOT
from wheelsched.worker.host.system import children

MIB: Final = 2**20
# Steady growth from nothing makes the last third's mean 1.67 times that of the middle third.
GROWTH_MAX: Final = 1.2


def tree_with_retention(folder: Path, retention_s: int, source: Path = ROOT) -> Path:
    """Copy a checkout, and shorten the periods that settings cannot bring below an hour."""
    shutil.copytree(source / "wheelsched", folder / "wheelsched")
    (folder / "sdk").symlink_to(source / "sdk")
    edits = [
        ("limits", r"^(KEEP_KEYED_MS = ).*", retention_s * 1_000),
        ("limits", r"^(RETRY_KEY_PREFIX, KEEP_RETRY_KEYED_MS = .*, ).*", retention_s * 1_000),
        ("limits", r"^(RETENTION_MS_DEFAULT = ).*", retention_s * 1_000),
        ("settings", r"^(    keep_s: ).* events .*", f"int = {retention_s}"),
    ]
    for module, pattern, value in edits:
        path = folder / f"wheelsched/core/{module}.py"
        text, count = re.subn(pattern, rf"\g<1>{value}", path.read_text(), flags=re.MULTILINE)
        assert count == 1, f"{path} has {count} matches of {pattern}"
        path.write_text(text)
    return folder


def measure(pid: int, data_dir: Path) -> dict[str, float]:
    """Return what a node and its callback process use now. Raise `OSError` if one has just exited."""
    processes = [Path(f"/proc/{each}") for each in (pid, *children(pid))]
    sizes = [re.search(r"RssAnon:\s*(\d+)", (process / "status").read_text()) for process in processes]
    disk_bytes = 0
    for path in (data_dir / "db").iterdir():
        with suppress(FileNotFoundError):
            disk_bytes += path.stat().st_size
    return {
        "memory, MiB": sum(int(size[1]) for size in sizes if size) / 1024,
        "open files": sum(len(list((process / "fd").iterdir())) for process in processes),
        "disk, MiB": disk_bytes / MIB,
    }


def _means(samples: Sequence[Event], name: str, count: int) -> list[float]:
    """Divide the samples into `count` periods, and return the mean of each."""
    periods = [samples[len(samples) * at // count : len(samples) * (at + 1) // count] for at in range(count)]
    return [sum(sample.used[name] for sample in period) / max(len(period), 1) for period in periods]


def still_growing(samples: Sequence[Event]) -> list[str]:
    """Return the resources whose use in the last third of the run is well above that in the middle third."""
    return [name for name in samples[0].used if (means := _means(samples, name, 3))[2] > GROWTH_MAX * means[1]]


def table(samples: Sequence[Event]) -> Iterator[str]:
    yield f"the first node's mean use in each sixth of the run, with {len({sample.pid for sample in samples}) - 1} restarts"
    for name in samples[0].used:
        yield f"  {name:<14}" + "".join(f"{mean:>10,.1f}" for mean in _means(samples, name, 6))
