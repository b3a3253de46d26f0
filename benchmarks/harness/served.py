"""Starts nodes the way `wheelsched serve` runs in production, with the default 32 groups, from this checkout or from an earlier commit."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.common import ROOT, BenchmarkFailed, temporary_directory
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.core.ids import GROUP_COUNT_DEFAULT
from wheelsched.core.settings import SchedulerSettings

_SETTINGS = {"logging.level": "warning", "scheduler.canary_interval_s": SchedulerSettings().canary_interval_s}


@contextmanager
def served_cluster(
    size: int,
    tree: Path = ROOT,
    *,
    balanced: bool = True,
    group_count: int = GROUP_COUNT_DEFAULT,
    settings: Mapping[str, object] | None = None,
    prepare: Callable[[ClusterProcesses], None] = lambda _: None,
    authority: Authority | None = None,
    python: str = sys.executable,
) -> Iterator[ClusterProcesses]:
    """Run `size` nodes from the source tree `tree`, and yield them once they are ready.

    If `balanced`, also wait until each leads its share of the groups. That can take over a minute, as balancing leaves out new nodes.
    `prepare` is called before the nodes start. With `authority`, they use TLS. `python` is their interpreter.
    """
    with temporary_directory() as folder:
        cluster = ClusterProcesses(folder, size, group_count=group_count, settings={**_SETTINGS, **(settings or {})}, authority=authority)
        for node in cluster.nodes.values():
            node.release = tree
            node.environment["RELEASE_PYTHON"] = python
        prepare(cluster)
        try:
            cluster.start()
            cluster.wait("the leaders are spread", lambda: not balanced or _are_leaders_spread(cluster))
            yield cluster
        finally:
            cluster.kill()


def _are_leaders_spread(cluster: ClusterProcesses) -> bool:
    share = cluster.group_count // len(cluster.names)
    return len(cluster.names) == 1 or all(len(cluster.led_by(name)) >= share * 2 // 3 for name in cluster.names)


def built_tree(commit: str) -> Path:
    """Return the source tree of a commit with its native modules compiled. The first call takes minutes; later ones use a cache."""
    name = _run("git", "rev-parse", "--verify", f"{commit}^{{commit}}", cwd=ROOT).decode().strip()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "wheelsched-benchmarks")
    tree = cache / name
    if not tree.exists():
        print(f"compiling {commit} into {tree}", file=sys.stderr)
        cache.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=cache) as scratch:
            _run("git", "archive", "--output", f"{scratch}/source.tar", name, cwd=ROOT)
            # There is no network here, so the build uses this environment's Cython and setuptools.
            offline = ("--no-index", "--no-deps", "--no-build-isolation")
            _run(sys.executable, "-m", "pip", "install", *offline, "--target", f"{scratch}/tree", f"{scratch}/source.tar", cwd=ROOT)
            Path(scratch, "tree").rename(tree)
    if not any(tree.glob("wheelsched/_native/*.so")):
        raise BenchmarkFailed(f"{tree} has no compiled modules, so a comparison would be unfair; delete it and install a C compiler")
    return tree


def _run(*command: str, cwd: Path) -> bytes:
    done = subprocess.run(command, cwd=cwd, capture_output=True, check=False)
    if done.returncode:
        raise BenchmarkFailed(f"{' '.join(command)} failed: {done.stderr.decode(errors='replace')[-2_000:]}")
    return done.stdout
