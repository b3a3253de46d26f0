"""The source trees of earlier releases, unpacked from the repository's history."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Final

import pytest

from wheelsched.model.formats import OLDEST_SERVED

ROOT: Final = Path(__file__).resolve().parents[2]
# The commit of each release, and the newest format that it writes.
FORMAT_OF_RELEASE: Final = {
    "84557fa": 0,
    "9f19729": 1,
    "489d8e74": 2,
    "7bbb9fb4": 3,
    "7d1717f1": 4,
    "0e3c9c55": 5,
    "66ac82d8": 6,
    "ce998c4c": 7,
    "f177655f": 7,
    "eba6943a": 7,
    "4f4edf5c": 8,
}
RELEASES: Final = tuple(FORMAT_OF_RELEASE)
# These can run beside today's code in one cluster.
ROLLING_RELEASES: Final = tuple(commit for commit, version in FORMAT_OF_RELEASE.items() if version >= OLDEST_SERVED)
# The nodes that found a cluster must offer the same format, so today's nodes need these settings beside those of the last release.
BESIDE_LAST_RELEASE: Final = {"cluster.format_max": FORMAT_OF_RELEASE[RELEASES[-1]]}


def release_tree(commit: str) -> Path:
    """Return the unpacked tree of a commit, or skip the test if git or the commit is missing.

    All tests and test runs share the tree, so do not write to it. Its compiled modules are not built, so it runs as plain Python.
    """
    if shutil.which("git") is None:
        pytest.skip(f"git is needed to unpack release {commit}")
    git = ["git", "-C", str(ROOT)]
    found = subprocess.run([*git, "rev-parse", "--verify", f"{commit}^{{commit}}"], capture_output=True, text=True, check=False)
    if found.returncode:
        pytest.skip(f"release {commit} is not in this checkout's history; use a full clone, or run `git fetch --unshallow`")
    cache = Path(tempfile.gettempdir()) / f"wheelsched-releases-{os.getuid()}"
    cache.mkdir(mode=0o700, exist_ok=True)
    assert cache.stat().st_uid == os.getuid(), f"{cache} belongs to another user, and tests would run the code in it"
    tree = cache / found.stdout.strip()
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            # Rename at the end, so that an interrupted run leaves no partial tree.
            unpacked = Path(tempfile.mkdtemp(dir=cache))
            archive = subprocess.run([*git, "archive", tree.name], capture_output=True, check=True).stdout
            subprocess.run(["tar", "-x", "-C", unpacked], input=archive, check=True)
            unpacked.rename(tree)
    return tree
