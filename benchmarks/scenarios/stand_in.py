"""Enqueueing on a data directory without a worker: `python -m benchmarks.scenarios.stand_in [--rounds 5] [--jobs 1000] [--check]`.

A program's first enqueue waits for a stand-in to start. Its later ones should take no longer than those to a worker's node.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from statistics import median

from benchmarks.harness.common import Figure, report
from wheelsched.client import Client, stand_in
from wheelsched.client.transport import urls_of
from wheelsched.worker.own_node import running_own_node

FIRST_S_MAX = 2.0


def time_enqueues(data_dir: str, count: int) -> list[float]:
    """Return the seconds that a new client takes for its first enqueue, and for each of `count` later ones."""
    durations_s = []
    with Client(data_dir=data_dir) as client:
        for number in range(1 + count):
            began_s = time.perf_counter()
            client.jobs.create("mail", number)
            durations_s.append(time.perf_counter() - began_s)
    return durations_s


def figure_of(name: str, values: list[float], unit: str, bound: float | None = None) -> Figure:
    return Figure(name, median(values), unit, bound, f"{min(values):.3g} to {max(values):.3g}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=int, default=1000, help="The enqueues that follow the first, in each round.")
    parser.add_argument("--check", action="store_true", help="Exit with 1 if a goal is missed.")
    options = parser.parse_args()
    first_s, later_ms, with_worker_ms, exit_s = [], [], [], []
    for _ in range(options.rounds):
        with tempfile.TemporaryDirectory() as data_dir:
            with running_own_node(urls_of(None, data_dir)):
                with_worker_ms.append(1000 * median(time_enqueues(data_dir, options.jobs)[1:]))
            first, *later = time_enqueues(data_dir, options.jobs)
            began_s = time.perf_counter()
            stand_in.stop_all()
            exit_s.append(time.perf_counter() - began_s)
            first_s.append(first)
            later_ms.append(1000 * median(later))
    figures = [
        figure_of("first enqueue without a worker", first_s, "s", FIRST_S_MAX),
        figure_of("later enqueues without a worker", later_ms, "ms"),
        figure_of("enqueues to a worker's node", with_worker_ms, "ms"),
        figure_of("wait for the stand-in at exit", exit_s, "s"),
    ]
    return report(f"medians of {options.rounds} rounds, each with {options.jobs} later enqueues", figures, check=options.check)


if __name__ == "__main__":
    sys.exit(main())
