"""Nodes that run on a fixture's directories, and the archives that hold those directories."""

from __future__ import annotations

import json
import lzma
import tarfile
import time
from pathlib import Path
from typing import Any, Final

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.forked_executor import FORKED_EXECUTOR
from tests.harness.process import NodeProcess

FOLDER: Final = Path(__file__).parent
RECORDED: Final = sorted(int(path.parent.name) for path in FOLDER.glob("*/single.tar.xz"))
CLUSTER_GROUPS: Final = 4


def _settings(folder: Path) -> dict[str, object]:
    folder.mkdir(parents=True, exist_ok=True)
    return {"scheduler.canary_interval_s": 0}


def single_node(folder: Path, **options: Any) -> NodeProcess:
    """Return `wheelsched dev` on the directory `n1` of the folder."""
    node = NodeProcess(folder / "n1", settings=_settings(folder) | options.pop("settings", {}), **options)
    node.environment |= FORKED_EXECUTOR
    return node


def three_nodes(folder: Path, group_count: int = CLUSTER_GROUPS) -> ClusterProcesses:
    cluster = ClusterProcesses(folder, group_count=group_count, settings=_settings(folder))
    for node in cluster.nodes.values():
        node.environment |= FORKED_EXECUTOR
    return cluster


def back_up_continuously(node: NodeProcess) -> None:
    """Let the node back up to the directory `continuous` beside its data directory."""
    directory = node.data_dir.with_name("continuous")
    directory.mkdir(exist_ok=True)
    node.settings |= {"backups.url": directory.as_uri(), "backups.lag_max_s": 4}


def use_release(node: NodeProcess, tree: Path, format_version: int) -> None:
    node.release = tree
    if format_version == 0:  # it has neither tokens nor canaries
        node.settings = {name: value for name, value in node.settings.items() if not name.startswith("scheduler.canary")}


def set_clock(files: list[Path], now_ms: int) -> None:
    """Make the nodes that read these offset files believe that it is `now_ms`."""
    offset_ms = now_ms - int(time.time() * 1_000)
    for file in files:
        file.write_text(str(offset_ms))


def pack(folder: Path, names: list[str], story: dict[str, Any], archive: Path) -> None:
    """Archive the named directories with the story. RocksDB's own text log names the machine's paths, and no release reads it."""
    (folder / "story.json").write_text(json.dumps(story, sort_keys=True))

    def keep(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        name = Path(member.name).name
        return None if name in ("ballast", "wheelsched.pid") or name.startswith("LOG") else member

    with lzma.open(archive, "wb", preset=9) as file, tarfile.open(fileobj=file, mode="w") as tar:
        for name in (*names, "story.json"):
            tar.add(folder / name, name, filter=keep)


def extract(archive: Path, folder: Path) -> None:
    """Extract one of this repository's own archives."""
    with tarfile.open(archive) as tar:
        tar.extractall(folder)


def unpack(format_version: int, name: str, folder: Path) -> dict[str, Any]:
    """Unpack `single` or `cluster` into the folder, and return its story. Each also holds a `backup`, and from format 3 on `continuous`."""
    extract(FOLDER / str(format_version) / f"{name}.tar.xz", folder)
    story: dict[str, Any] = json.loads((folder / "story.json").read_text())
    return story
