"""Rewind jobs that a wrong clock has dated: `python -m benchmarks.scenarios.rewind [--jobs N ...] [--check]`.

For each size, a new node's clock is set a year ahead, the node gets that many jobs with a delay of a day, and the clock is corrected. The
rewind lasts until no job is due beyond the true day. Meanwhile one client keeps enqueueing, claiming and completing a job.
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from typing import Final, NamedTuple

from benchmarks.harness.common import BenchmarkFailed, Figure, report, running_node, temporary_directory
from wheelsched.client import Client, NewJob
from wheelsched.core.instants import format_instant

# The goals: the cost per job from the smallest size to the largest, and the slowest job beside the rewind.
GROWTH_MAX: Final = 1.5
ROUND_TRIP_S_MAX: Final = 2.0
_DAY_S: Final = 86_400
_BATCH_JOBS: Final = 1_000
_CHECK_EVERY_S: Final = 0.5
_TIMEOUT_S: Final = 3_600


class Cost(NamedTuple):
    elapsed_s: float
    cpu_s: float
    round_trip_s_max: float


def measure(jobs: int) -> Cost:
    with temporary_directory() as folder:
        (clock := folder / "clock").write_text("0")
        with running_node({"clock.offset_file": clock}) as node, Client(node.url) as client:
            _run_one_job(client)
            clock.write_text(str(365 * _DAY_S * 1_000))
            while client.jobs.create("unclaimed").created_at.timestamp() < time.time() + _DAY_S:
                time.sleep(0.05)
            for first in range(0, jobs, _BATCH_JOBS):
                numbers = range(first, min(first + _BATCH_JOBS, jobs))
                last = client.jobs.create_many([NewJob("later", {"number": number}, delay_s=_DAY_S) for number in numbers])[-1]
            clock.write_text("0")
            cpu_s, began_s = node.cpu_s(), time.monotonic()
            # A job that is created before the node sees the correction has to wait for the rewind like the others.
            while client.jobs.create("unclaimed").created_at.timestamp() > time.time() + _DAY_S:
                time.sleep(0.05)
            round_trips_s: list[float] = []
            while _is_wrong(client, last.job_id) or _has_wrong_job(client):
                if time.monotonic() - began_s > _TIMEOUT_S:
                    raise BenchmarkFailed(f"{jobs:,} jobs were not rewound within {_TIMEOUT_S} s")
                check_at_s = time.monotonic() + _CHECK_EVERY_S
                while time.monotonic() < check_at_s:
                    round_trips_s.append(_run_one_job(client))
                    time.sleep(0.05)
            return Cost(time.monotonic() - began_s, node.cpu_s() - cpu_s, max(round_trips_s, default=0))


def _is_wrong(client: Client, job_id: str) -> bool:
    return client.jobs.get(job_id).fire_at.timestamp() > time.time() + 2 * _DAY_S


def _has_wrong_job(client: Client) -> bool:
    """List the wrong date. That steps over the deleted rows of all corrected jobs, so polling with it would take quadratic time."""
    beyond = format_instant(int(time.time() + 2 * _DAY_S) * 1_000)
    page = json.loads(client.request("GET", f"/v1/jobs?queue=later&status=SCHEDULED&limit=1&from={beyond}"))
    return bool(page["jobs"] or page["next_cursor"])  # A page is also empty if its jobs were moved while it was read.


def _run_one_job(client: Client) -> float:
    began_s = time.monotonic()
    client.jobs.create("probe")
    if not (claimed := client.claim("probe", wait_s=20)):
        raise BenchmarkFailed("a new job was not handed out within 20 s")
    client.request("POST", f"/v1/attempts/{claimed[0].lease_token}:complete", {"outcome": "succeeded"})
    return time.monotonic() - began_s


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, nargs="+", default=[100_000, 1_000_000], help="the sizes (100,000 and 1,000,000)")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    if min(given.jobs) < 1_000:
        parser.error("a rewind needs at least 1,000 jobs")
    costs, figures = {}, []
    for jobs in sorted(set(given.jobs)):
        costs[jobs] = cost = measure(jobs)
        figures += [
            Figure(f"{jobs:,} jobs: time", cost.elapsed_s, "s"),
            Figure(f"{jobs:,} jobs: CPU time of the node", cost.cpu_s, "s"),
            Figure(f"{jobs:,} jobs: slowest job meanwhile", cost.round_trip_s_max, "s", ROUND_TRIP_S_MAX),
        ]
    if len(costs) > 1:
        few, many = min(costs), max(costs)
        growth = (costs[many].elapsed_s / many) / (costs[few].elapsed_s / few)
        figures.append(Figure("time per job, largest to smallest size", growth, "times", GROWTH_MAX))
    return report("rewinding jobs after a clock was ahead", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
