"""Compare the throughput of wheelsched, BullMQ and Graphile Worker: `make peers`, or `make peers ARGS="--rounds 1 --jobs 5000"`.

Each system is called through its own client library, from one producer process and one worker process whose handler does nothing.
Every measurement gets a new server on loopback, which fsyncs before it responds. The systems take turns within a round, so a change in
the machine's speed affects them all, and each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from statistics import median
from typing import Final, NamedTuple

from benchmarks.baselines.postgres import binaries, postgres
from benchmarks.baselines.redis_server import running_redis
from benchmarks.harness.common import ROOT, BenchmarkFailed, machine_line, print_table, running_node
from benchmarks.peers import PACKAGES
from tests.harness.typescript import has_node

# The project's goal for a row, as a multiple of the better peer's rate. Two loads have other goals, where 0 means none.
RATIO_MIN: Final = 1.3
UNBATCHED, DRAIN = "enqueue with one request each", "drain a backlog"
OTHER_RATIOS_MIN: Final = {UNBATCHED: 0.0, DRAIN: 0.7}
# The backlog is this many times `--jobs`, unless its size is given.
BACKLOG_FACTOR: Final = 30
SINGLE_CALLERS, BATCH_CALLERS = 32, 4
DRIVER_S_MAX: Final = 900
# A worker gets this long to connect and start polling.
WORKER_START_S: Final = 0.5
# A burst is due late enough for a producer to start, and to enqueue it at this rate.
PRODUCER_START_S, BURST_ENQUEUED_PER_S = 4, 1_500


class System(NamedTuple):
    """`server` runs a new server and yields its address. `concurrency` is how many jobs the worker runs at once."""

    name: str
    server: Callable[[], AbstractContextManager[str]]
    driver: Sequence[str]
    concurrency: int


@contextmanager
def node_url() -> Iterator[str]:
    with running_node() as node:
        yield node.url


@contextmanager
def redis_port() -> Iterator[str]:
    with running_redis() as (port, _):
        yield port


@contextmanager
def postgres_url() -> Iterator[str]:
    with postgres() as server:
        assert server is not None
        yield f"postgresql://bench:{server.password}@127.0.0.1:{server.port}/postgres"


NODE_DRIVER: Final = ("node", str(PACKAGES.with_name("node_driver.cjs")))
OURS: Final = System("wheelsched", node_url, (sys.executable, "-m", "benchmarks.peers.sdk_driver"), 400)
PEERS: Final = (
    System("BullMQ", redis_port, (*NODE_DRIVER, "bullmq"), 50),
    System("Graphile Worker", postgres_url, (*NODE_DRIVER, "graphile"), 24),
)
SYSTEMS: Final = (OURS, *PEERS)


@contextmanager
def running_driver(system: System, address: str, command: str, *numbers: int) -> Iterator[subprocess.Popen[str]]:
    line = [*system.driver, address, command, *map(str, numbers)]
    with subprocess.Popen(line, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_result(system: System, driver: subprocess.Popen[str]) -> dict[str, float]:
    try:
        printed, _ = driver.communicate(timeout=DRIVER_S_MAX)
    except subprocess.TimeoutExpired:
        raise BenchmarkFailed(f"the driver of {system.name} did not finish within {DRIVER_S_MAX} s") from None
    if driver.returncode:
        raise BenchmarkFailed(f"the driver of {system.name} exited with code {driver.returncode}")
    return json.loads(printed)


def enqueue(system: System, address: str, jobs: int, batch: int, due_s: int, command: str = "enqueue") -> dict[str, float]:
    """Run a producer. If the jobs are due later, check that the server holds them all and that none is due yet."""
    with running_driver(system, address, command, jobs, batch, SINGLE_CALLERS if batch == 1 else BATCH_CALLERS, due_s) as producer:
        result = wait_result(system, producer)
    if due_s and time.time() > due_s:
        raise BenchmarkFailed(f"the jobs came due before {system.name} had enqueued them all; use an idle machine")
    if due_s and result["unfinished"] != jobs:
        raise BenchmarkFailed(f"{system.name} holds {result['unfinished']} of {jobs} jobs")
    return result


@contextmanager
def running_worker(system: System, address: str, jobs: int) -> Iterator[subprocess.Popen[str]]:
    with running_driver(system, address, "work", jobs, system.concurrency) as worker:
        assert worker.stdout is not None
        if worker.stdout.readline() != "ready\n":
            raise BenchmarkFailed(f"the worker of {system.name} did not start")
        time.sleep(WORKER_START_S)
        yield worker


def measure_enqueue(system: System, address: str, *, jobs: int, batch: int, command: str = "enqueue") -> float:
    """Return the rate at which jobs that are due in two hours are enqueued."""
    produced = enqueue(system, address, jobs, batch, int(time.time()) + 7_200, command)
    return jobs / (produced["end_s"] - produced["start_s"])


def measure_run(system: System, address: str, *, jobs: int, batch: int) -> float:
    """Return the rate from the first enqueue until the server has recorded the last success."""
    with running_worker(system, address, jobs) as worker:
        produced = enqueue(system, address, jobs, batch, 0)
        return jobs / (wait_result(system, worker)["end_s"] - produced["start_s"])


def measure_burst(system: System, address: str, *, jobs: int) -> float:
    """Return the rate from the moment when all jobs come due until the last one starts."""
    with running_worker(system, address, jobs) as worker:
        due_s = math.ceil(time.time() + PRODUCER_START_S + jobs / BURST_ENQUEUED_PER_S)
        enqueue(system, address, jobs, 1_000, due_s)
        return jobs / (wait_result(system, worker)["last_start_s"] - due_s)


def measure_drain(system: System, address: str, *, jobs: int) -> float:
    """Enqueue due jobs while no worker runs. Return the rate from the first one's start until the server has recorded the last success."""
    if (unfinished := enqueue(system, address, jobs, 1_000, 0, "fill")["unfinished"]) != jobs:
        raise BenchmarkFailed(f"{system.name} holds {unfinished} of {jobs} jobs")
    with running_worker(system, address, jobs) as worker:
        worked = wait_result(system, worker)
    return jobs / (worked["end_s"] - worked["first_start_s"])


def goal_of(load: str) -> float:
    return next((ratio for name, ratio in OTHER_RATIOS_MIN.items() if load.startswith(name)), RATIO_MIN)


def find_missing() -> Iterator[str]:
    if not has_node():
        yield "Node.js 20 or later, with npm"
    if not all((PACKAGES / name).is_dir() for name in ("bullmq", "graphile-worker")):
        yield "the npm packages of BullMQ and Graphile Worker, which `make peers` installs"
    if not shutil.which("redis-server"):
        yield "redis-server (on Debian: apt-get install redis-server)"
    if binaries() is None:
        yield "the PostgreSQL server programs (on Debian: apt-get install postgresql)"


def report_rates(rates: Mapping[str, Mapping[str, Sequence[float]]], *, check: bool) -> int:
    """Print the median rates of each load and system. Return 1 if `check` is set and a ratio is below its goal, or else 0."""
    cells, ratios = [], []
    for load, by_system in rates.items():
        ours, *others = (median(by_system[system.name]) for system in SYSTEMS)
        ratios.append(ours / max(others))
        cells.append((load, *(f"{rate:,.0f}" for rate in (ours, *others)), f"{ratios[-1]:.2f}"))
    print(machine_line())
    columns = ("jobs per second", *(system.name for system in SYSTEMS), "ratio to the better peer")
    print_table("wheelsched beside its peers", columns, cells, right=range(1, len(columns)))
    by_goal: dict[float, list[float]] = defaultdict(list)
    for load, ratio in zip(rates, ratios, strict=True):
        if goal := goal_of(load):
            by_goal[goal].append(ratio)
    missed = 0
    for goal, of_goal in by_goal.items():
        below = sum(ratio < goal for ratio in of_goal)
        print(f"{below} of {len(of_goal)} ratios are below the goal of {goal}")
        missed += below
    return 1 if check and missed else 0


def positive(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is less than 1")
    return int(text)


def main() -> int:
    parser = argparse.ArgumentParser(description="Compare the throughput of wheelsched, BullMQ and Graphile Worker.")
    parser.add_argument("--rounds", type=positive, default=3, help="how often to measure each system; medians are reported (3)")
    parser.add_argument("--jobs", type=positive, default=20_000, help="jobs in each load that enqueues batches (20,000)")
    parser.add_argument("--single-jobs", type=positive, default=10_000, help="jobs in each load that enqueues one at a time (10,000)")
    parser.add_argument("--burst-jobs", type=positive, default=10_000, help="jobs that are due at once (10,000)")
    parser.add_argument("--backlog-jobs", type=positive, help=f"jobs in the backlog that is drained ({BACKLOG_FACTOR} times --jobs)")
    parser.add_argument("--only", nargs="+", default=[""], metavar="TEXT", help="run only the loads whose names contain such a text")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a ratio to the better peer is below its goal")
    given = parser.parse_args()
    backlog_jobs = given.backlog_jobs or BACKLOG_FACTOR * given.jobs
    loads = {
        f"enqueue one at a time, {SINGLE_CALLERS} concurrent callers": partial(measure_enqueue, jobs=given.single_jobs, batch=1),
        f"{UNBATCHED}, {SINGLE_CALLERS} concurrent callers": partial(
            measure_enqueue, jobs=given.single_jobs, batch=1, command="enqueue_unbatched"
        ),
        "enqueue in batches of 100": partial(measure_enqueue, jobs=given.jobs, batch=100),
        "enqueue in batches of 1,000": partial(measure_enqueue, jobs=given.jobs, batch=1_000),
        "enqueue one at a time, and run": partial(measure_run, jobs=given.single_jobs, batch=1),
        "enqueue in batches of 1,000, and run": partial(measure_run, jobs=given.jobs, batch=1_000),
        f"start {given.burst_jobs:,} jobs that are due at once": partial(measure_burst, jobs=given.burst_jobs),
        f"{DRAIN} of {backlog_jobs:,} jobs": partial(measure_drain, jobs=backlog_jobs),
    }
    for text in given.only:
        if not any(text in load for load in loads):
            parser.error(f"no load's name contains {text!r}; the loads are: {'; '.join(loads)}")
    chosen = {load: measure for load, measure in loads.items() if any(text in load for text in given.only)}
    if missing := list(find_missing()):
        sys.exit("error: this comparison also needs\n" + "\n".join(f"  - {item}" for item in missing))
    rates: dict[str, dict[str, list[float]]] = {load: defaultdict(list) for load in chosen}
    for number in range(1, given.rounds + 1):
        for load, measure in chosen.items():
            for system in SYSTEMS:
                with system.server() as address:
                    os.sync()  # the measured fsyncs must not wait for the writes that set up the server
                    rate = measure(system, address)
                rates[load][system.name].append(rate)
                print(f"round {number}, {load}, {system.name}: {rate:,.0f} jobs/s", file=sys.stderr)
    return report_rates(rates, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
