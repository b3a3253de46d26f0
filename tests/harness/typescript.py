"""Builds the TypeScript SDK and installs it in an empty project, for the tests and benchmarks that run it."""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import pytest

SDK: Final = Path(__file__).resolve().parents[2] / "sdk/typescript"
NO_NODE: Final = "the TypeScript SDK needs Node.js 26 or later, and npm"
NO_PACKAGES: Final = "the TypeScript SDK's compiler is not installed; run `make test`, or `npm ci` in sdk/typescript"


def has_node() -> bool:
    return subprocess.run(["sh", SDK / "has-node"], check=False).returncode == 0


def need_node() -> None:
    """Skip the test unless Node.js and the SDK's compiler are installed. In CI, fail instead. Tests cannot download them."""
    reason = NO_NODE if not has_node() else "" if (SDK / "node_modules").exists() else NO_PACKAGES
    if reason:
        (pytest.fail if os.environ.get("CI") else pytest.skip)(reason)


def run(*command: str | Path, cwd: Path, timeout_s: float = 240) -> str:
    """Run a command and return its output. Raise RuntimeError with everything that it printed if it fails."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=timeout_s, check=False)
    if done.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))} exited with {done.returncode}:\n{done.stdout[-20_000:]}{done.stderr[-20_000:]}")
    return done.stdout


@contextmanager
def holding_dist() -> Iterator[None]:
    """Keep other processes from packing the SDK during the block. Packing rewrites `dist`, so a reader could find a file empty."""
    with open(SDK / "package.json") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def install_packed(project: Path) -> None:
    """Install the SDK's tarball in the empty folder `project`. It is packed and installed once, and copied until the sources change."""
    if not (SDK / "node_modules").exists():
        raise RuntimeError(NO_PACKAGES)
    cache = SDK / "node_modules/.packed"
    installed = cache / _digest_of_sources()
    with holding_dist():
        if not (installed.exists() and (SDK / "dist").exists()):
            shutil.rmtree(cache, ignore_errors=True)
            (staged := cache / "staged").mkdir(parents=True)
            run("npm", "pack", "--pack-destination", staged, cwd=SDK)
            (tarball,) = staged.glob("*.tgz")
            (staged / "package.json").write_text('{"private": true}\n')
            run("npm", "install", "--offline", "--no-audit", "--no-fund", tarball, cwd=staged)
            staged.rename(installed)
        shutil.copytree(installed, project, dirs_exist_ok=True)


def _digest_of_sources() -> str:
    files = sorted(path for path in (*SDK.iterdir(), *SDK.glob("src/**")) if path.is_file() and path.suffix != ".tgz")
    return hashlib.sha256(repr([(path, path.read_bytes()) for path in files]).encode()).hexdigest()
