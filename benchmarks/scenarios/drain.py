"""Restart a node with a backlog of due jobs, and drain it: `python -m benchmarks.scenarios.drain [--jobs N ...] [--check]`.

For each size, the Python SDK fills a new node with precise jobs in batches of 1,000 while no worker runs. The node is then restarted, and
a claim asks for one job as soon as it listens. Once the backlog is loaded, plain HTTP workers complete every job, and check that they get
each exactly once. The last two figures show whether the costs grow with the backlog. Six million jobs need about 10 GB of disk.
"""

from __future__ import annotations

import argparse
import sys
import time
from typing import Final, NamedTuple

from benchmarks.harness.client import Claimed, Worked, connections, drain, run_loop, status_of, until, work
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node
from benchmarks.peers.sdk_driver import QUEUE, enqueue

BATCH, PRODUCERS, WORKERS = 1_000, 4, 4
DRAIN_S_MAX: Final = 3_600.0
# The goals, from the smallest backlog to the largest.
CPU_RATIO_MAX, SERVING_GROWTH_S_MAX = 4 / 3, 1.0


class Result(NamedTuple):
    """`serving_s` and `loaded_s` count from the start of the restarted process."""

    serving_s: float
    loaded_s: float
    cpu_us_per_job: float
    jobs_per_s: float


async def serve_and_drain(node: Node, jobs: int, began_s: float) -> Result:
    was_claimed = bytearray(jobs)

    def note_claimed(claimed: list[Claimed]) -> None:
        for job in claimed:
            if was_claimed[job.payload.number]:
                raise BenchmarkFailed(f"job {job.payload.number} was handed out twice")
            was_claimed[job.payload.number] = True

    async with connections(node.port, 1) as lines:

        async def is_loaded() -> bool:
            return bool((await status_of(lines[0]))["loaded"])

        first = Worked()
        await work(lines[0], QUEUE, first, jobs_max=1, wait_s=1, on_jobs=note_claimed, until=lambda: first.jobs > 0)
        serving_s = time.monotonic() - began_s
        await until(is_loaded, every_s=0.1)
        loaded_s = time.monotonic() - began_s
    async with connections(node.port, WORKERS) as lines:  # The node would have closed any that stayed unused during the load.
        cpu_before_s, drain_began_s = node.cpu_s(), time.monotonic()
        rest = await drain(lines, QUEUE, jobs - first.jobs, seconds_max=DRAIN_S_MAX, on_jobs=note_claimed)
        return Result(serving_s, loaded_s, (node.cpu_s() - cpu_before_s) / rest.jobs * 1e6, rest.jobs / (time.monotonic() - drain_began_s))


def measure(jobs: int, settings: dict[str, object]) -> Result:
    with running_node(settings) as node:
        print(f"creating {jobs:,} jobs", file=sys.stderr)
        run_loop(enqueue(node.url, jobs, BATCH, PRODUCERS, 0))
        node.terminate()
        print(f"restarting, and draining {jobs:,} jobs", file=sys.stderr)
        began_s = time.monotonic()
        node.spawn()
        node.wait_listening()
        return run_loop(serve_and_drain(node, jobs, began_s))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, nargs="+", default=[600_000, 6_000_000], help="the backlogs' sizes (600,000 and 6,000,000)")
    parser.add_argument("--ready-queue-max", type=int, help="the node's scheduler.ready_queue_max, to make a small backlog spill")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    if min(given.jobs) < 2:
        parser.error("a backlog needs at least 2 jobs")
    settings: dict[str, object] = {} if given.ready_queue_max is None else {"scheduler.ready_queue_max": given.ready_queue_max}
    results = {jobs: measure(jobs, settings) for jobs in sorted(set(given.jobs))}
    figures = []
    for jobs, result in results.items():
        figures += [
            Figure(f"{jobs:,} jobs: start to the first job", result.serving_s, "s"),
            Figure(f"{jobs:,} jobs: start to everything loaded", result.loaded_s, "s"),
            Figure(f"{jobs:,} jobs: CPU per job of the drain", result.cpu_us_per_job, "µs"),
            Figure(f"{jobs:,} jobs: rate of the drain", result.jobs_per_s, "jobs/s"),
        ]
    if len(results) > 1:
        smallest, largest = results[min(results)], results[max(results)]
        figures += [
            Figure("CPU per job, largest to smallest backlog", largest.cpu_us_per_job / smallest.cpu_us_per_job, "times", CPU_RATIO_MAX),
            Figure("growth of the time to the first job", largest.serving_s - smallest.serving_s, "s", SERVING_GROWTH_S_MAX),
        ]
    return report("restart and drain of a backlog", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
