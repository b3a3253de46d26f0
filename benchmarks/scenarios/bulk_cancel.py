"""Cancel a backlog by a filter: `python -m benchmarks.scenarios.bulk_cancel [--jobs N ...] [--against CHECKOUT] [--check]`.

For each size, a new node gets that many jobs, due in a day, and the Python SDK cancels them with one call. With `--against`, another
checkout does the same with its own node and SDK, from its `.venv`. The figures are the call's duration and the node's CPU time.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
import time
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, report

# The goals: the cost per job from the smallest backlog to the largest, and the cost relative to the other checkout.
GROWTH_MAX: Final = 4 / 3
RATIO_MAX: Final = 1.2
# This runs in either checkout, so it uses only what every release since 0.9.0 has.
_PROGRAM: Final = """
import sys, time
from benchmarks.harness.client import run_loop
from benchmarks.harness.common import running_node
from benchmarks.peers.sdk_driver import QUEUE, enqueue
from wheelsched.client import Client

with running_node() as node, Client(node.url) as client:
    run_loop(enqueue(node.url, int(sys.argv[1]), 1_000, 4, int(time.time()) + 86_400))
    cpu_s, began_s = node.cpu_s(), time.monotonic()
    changed = client.jobs.change_many("cancel", queue=QUEUE).changed
    print(changed, time.monotonic() - began_s, node.cpu_s() - cpu_s)
"""


class Cost(NamedTuple):
    elapsed_s: float
    cpu_s: float


def measure(checkout: Path, jobs: int) -> Cost:
    python = sys.executable if checkout == ROOT else str(checkout / ".venv/bin/python")
    began_s = time.monotonic()
    changed, elapsed_s, cpu_s = subprocess.check_output([python, "-c", _PROGRAM, str(jobs)], cwd=checkout, text=True).split()
    if int(changed) != jobs:
        raise BenchmarkFailed(f"{checkout} cancelled {changed} of {jobs} jobs")
    cost = Cost(float(elapsed_s), float(cpu_s))
    print(f"{checkout}: {jobs:,} jobs, {cost}, {time.monotonic() - began_s:.0f} s with the setup", file=sys.stderr)
    return cost


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, nargs="+", default=[100_000, 1_000_000], help="the backlogs' sizes (100,000 and 1,000,000)")
    parser.add_argument("--against", type=Path, metavar="CHECKOUT", help="another checkout with a .venv, such as the last release's")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    if min(given.jobs) < 1_000:
        parser.error("a backlog needs at least 1,000 jobs")
    costs, figures = {}, []
    for jobs in sorted(set(given.jobs)):
        costs[jobs] = own = measure(ROOT, jobs)
        figures += [Figure(f"{jobs:,} jobs: time", own.elapsed_s, "s"), Figure(f"{jobs:,} jobs: CPU time of the node", own.cpu_s, "s")]
        if given.against is not None:
            other = measure(given.against.resolve(), jobs)
            figures += [
                Figure(f"{jobs:,} jobs: {name} against the other", mine / theirs, "times", RATIO_MAX, f"the other took {theirs:.2f} s")
                for name, mine, theirs in zip(("time", "CPU time"), own, other, strict=True)
            ]
    if len(costs) > 1:
        few, many = min(costs), max(costs)
        figures += [
            Figure(f"{name} per job, largest to smallest backlog", (large / many) / (small / few), "times", GROWTH_MAX)
            for name, small, large in zip(("time", "CPU time"), costs[few], costs[many], strict=True)
        ]
    return report("cancelling a backlog by a filter", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
