"""Start the demo's nodes and workers as subprocesses, wait until they are ready, and stop them."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final

from wheelsched.cli.shared.errors import UNREACHABLE, CommandFailed
from wheelsched.client import Client

START_S: Final = 40.0


@dataclass(frozen=True, slots=True)
class DemoNode:
    """A running node's process and URL."""

    process: subprocess.Popen[str]
    url: str

    @property
    def port(self) -> int:
        return int(self.url.rpartition(":")[2])


@contextmanager
def node_process(folder: Path, *, port: int) -> Iterator[DemoNode]:
    """Start a node and yield it once it is ready. On exit, stop it unless it has already been killed."""
    command = [
        sys.executable,
        "-m",
        "wheelsched.cli",
        "dev",
        "--data-dir",
        str(folder / "node"),
        "--port",
        str(port),
        "--json",
        "--log-level",
        "warning",
    ]
    path = folder / "node.log"
    with log_file(path) as log, running_process(command, subprocess.PIPE, log, {}) as process:
        node = DemoNode(process, first_line(process, path)["url"])
        wait_ready(node, path)
        yield node


@contextmanager
def worker_process(url: str, folder: Path, number: int) -> Iterator[None]:
    command = [sys.executable, "-m", "wheelsched.cli", "worker", "wheelsched.cli.demo.tasks:app", "--url", url]
    with log_file(folder / f"worker-{number}.log") as log, running_process(command, log, log, {"WHEELSCHED_DEMO_RUNS": str(folder)}):
        yield


@contextmanager
def running_process(command: list[str], out: int | IO[str], log: IO[str], environment: dict[str, str]) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(command, stdout=out, stderr=log, text=True, env={**os.environ, **environment})
    try:
        yield process
    finally:
        if process.poll() is None:
            process.terminate()
            try:
                process.wait(timeout=10)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        if process.stdout is not None:
            process.stdout.close()


@contextmanager
def log_file(path: Path) -> Iterator[IO[str]]:
    with path.open("a", encoding="utf-8") as log:
        yield log


def first_line(process: subprocess.Popen[str], log: Path) -> dict[str, Any]:
    """Read the JSON line that `dev --json` or `serve --json` prints once it is listening."""
    assert process.stdout is not None
    # This cannot block forever, because a node that fails to start closes its stdout.
    line = process.stdout.readline()
    if not line:
        raise CommandFailed(f"the node did not start: {tail(log)}")
    started: dict[str, Any] = json.loads(line)
    return started


def wait_ready(node: DemoNode, log: Path) -> None:
    give_up_s = time.monotonic() + START_S
    while time.monotonic() < give_up_s:
        if node.process.poll() is not None:
            break
        with Client(node.url, timeout_s=2) as client:
            if client.ready():
                return
        time.sleep(0.02)
    raise CommandFailed(f"the node was not ready within {START_S:g} s: {tail(log)}", exit_code=UNREACHABLE)


def wait_for_workers(urls: Sequence[str], count: int, folder: Path) -> None:
    """Wait until `count` long polls are open on the nodes, one per worker, so that job lateness does not include worker start-up."""
    give_up_s = time.monotonic() + START_S
    clients = [Client(url) for url in urls]
    while sum(client.status()["waiters"] for client in clients) < count:
        if time.monotonic() > give_up_s:
            raise CommandFailed(f"the workers did not start: {tail(folder / 'worker-0.log')}")
        time.sleep(0.05)


def tail(path: Path) -> str:
    lines = path.read_text(encoding="utf-8", errors="replace").strip().splitlines()
    return "\n  ".join(lines[-5:]) or "the log is empty"
