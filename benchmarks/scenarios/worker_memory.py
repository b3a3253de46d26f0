"""A worker's memory while its handlers fail: `python -m benchmarks.scenarios.worker_memory [--failures 40] [--mib 50] [--check]`.

Each handler holds a large variable when it raises. The worker and its pool process must not grow. This needs Linux, for /proc.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from contextlib import suppress

import psutil

from benchmarks.harness.common import ROOT, Figure, report, running_node
from wheelsched.client import Client, JobFailed

GROWTH_MIB_MAX = 5


def resident_mib(pid: int) -> float:
    """Return the resident memory of a process and its children."""
    process = psutil.Process(pid)
    return sum(each.memory_info().rss for each in (process, *process.children())) / 2**20


def run_failure(client: Client, kind: str, mib: int) -> None:
    job = client.jobs.create(kind, {"task": "fail", "args": [mib]}, retry={"max_attempts": 1})
    with suppress(JobFailed):
        client.jobs.wait(job, timeout_s=120)


def measure(client: Client, url: str, kind: str, options: argparse.Namespace) -> list[float]:
    """Return a new worker's resident MiB before the first failure and after each one."""
    command = [sys.executable, "-P", "-m", "wheelsched.worker", "failing_app:app", "--url", url]
    environment = os.environ | {"PYTHONPATH": options.tree}
    with subprocess.Popen(
        command, cwd=ROOT / "benchmarks/harness", env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    ) as worker:
        try:
            sizes = []
            for mib in [0, *[options.mib] * options.failures]:
                run_failure(client, kind, mib)
                run_failure(client, kind, 0)  # A job is DEAD a moment before its worker has logged that.
                sizes.append(resident_mib(worker.pid))
            return sizes
        finally:
            worker.terminate()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--failures", type=int, default=40)
    parser.add_argument("--mib", type=int, default=50, help="The size of each handler's variable.")
    parser.add_argument("--tree", default=str(ROOT), help="The source tree whose worker is measured.")
    parser.add_argument("--check", action="store_true", help="Exit with 1 if a goal is missed.")
    options = parser.parse_args()
    figures = []
    with running_node() as node, Client(node.url) as client:
        for kind in ("thread", "coroutine", "process"):
            sizes = measure(client, node.url, kind, options)
            figures += [
                Figure(f"{kind}: memory at the start", sizes[0], "MiB"),
                Figure(f"{kind}: largest growth", max(sizes) - sizes[0], "MiB", GROWTH_MIB_MAX),
            ]
    return report(f"{options.failures} failures of {options.mib} MiB each", figures, check=options.check)


if __name__ == "__main__":
    sys.exit(main())
