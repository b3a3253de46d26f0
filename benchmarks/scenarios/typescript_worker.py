"""The TypeScript worker beside the Python worker and BullMQ: `python -m benchmarks.scenarios.typescript_worker [--jobs 50000] [--check]`.

Each worker is one process, and drains a full queue on a fresh server with a handler that does nothing. The queue is filled by 64 concurrent
Node.js callers that create one job at a time. Redis runs with `appendfsync always`, so both servers fsync before they respond. BullMQ is
skipped if there is no `redis-server`, or if `make peers` has not installed it.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import multiprocessing
import shutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median

import structlog

from benchmarks.baselines.redis_server import running_redis
from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, process_cpu_s, report, running_node, temporary_directory
from benchmarks.peers import PACKAGES
from tests.harness.typescript import NO_NODE, has_node, install_packed, run
from wheelsched.worker import App, Job

PROGRAM = Path(__file__).parents[1] / "harness/drain.cjs"
PHASE_S_MAX = 1_800
# The TypeScript worker may take this many times as long as the Python worker, which allows for noise if the node limits both.
TIME_RATIO_MAX = 1.25


@dataclass(frozen=True, slots=True)
class Timing:
    seconds: float
    cpu_s: float


@dataclass(frozen=True, slots=True)
class Round:
    fill: Timing
    drain: Timing
    server_cpu_s: float


def in_node(project: Path, system: str, phase: str, address: str, jobs: int, concurrency: int) -> Timing:
    printed = run("node", PROGRAM.name, system, phase, address, str(jobs), str(concurrency), cwd=project, timeout_s=PHASE_S_MAX)
    return Timing(**json.loads(printed))


def in_python(url: str, jobs: int, concurrency: int) -> Timing:
    with ProcessPoolExecutor(1, mp_context=multiprocessing.get_context("spawn")) as pool:
        return pool.submit(_drain_in_python, url, jobs, concurrency).result(PHASE_S_MAX)


def _drain_in_python(url: str, jobs: int, concurrency: int) -> Timing:
    app, seen, began = App(url, slots=concurrency), set(), []

    @app.task("noop")
    async def noop(job: Job) -> None:
        if not began:
            began.extend((time.perf_counter(), time.process_time()))
        seen.add(job.payload["number"])

    async def drain() -> Timing:
        serving = asyncio.create_task(app.serve())
        while not serving.done() and (len(seen) < jobs or app.statistics().succeeded < jobs):  # noqa: ASYNC110  # there is no event for it
            await asyncio.sleep(0.005)
        timing = Timing(time.perf_counter() - began[0], time.process_time() - began[1])
        app.stop()
        await serving
        return timing

    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    return run_loop(drain())


def wheelsched_round(project: Path, drain: Callable[[str, int, int], Timing], jobs: int, concurrency: int) -> Round:
    with running_node() as node:
        filled = in_node(project, "wheelsched", "fill", node.url, jobs, concurrency)
        cpu_s = node.cpu_s()
        drained = drain(node.url, jobs, concurrency)
        cpu_s = node.cpu_s() - cpu_s
        if (succeeded := sum(json.loads(node.get("/v1/queues/noop"))["depth"]["SUCCEEDED"].values())) != jobs:
            raise BenchmarkFailed(f"{succeeded} of {jobs} jobs succeeded")
    return Round(filled, drained, cpu_s)


def bullmq_round(project: Path, jobs: int, concurrency: int) -> Round:
    with running_redis() as (port, pid):
        filled = in_node(project, "bullmq", "fill", port, jobs, concurrency)
        cpu_s = process_cpu_s(pid)
        return Round(filled, in_node(project, "bullmq", "drain", port, jobs, concurrency), process_cpu_s(pid) - cpu_s)


def link_bullmq(project: Path) -> bool:
    """Make BullMQ available in the project, or say why it is skipped and return False."""
    if not shutil.which("redis-server"):
        print("BullMQ is skipped: there is no redis-server")
        return False
    if not (PACKAGES / "bullmq").is_dir():
        print("BullMQ is skipped: install it with `npm ci` in benchmarks/peers")
        return False
    (project / "node_modules/bullmq").symlink_to(PACKAGES / "bullmq")
    return True


def figures_of(rounds: dict[str, list[Round]], jobs: int) -> Iterator[Figure]:
    drain_s = {name: median(each.drain.seconds for each in done) for name, done in rounds.items()}
    for name, done in rounds.items():
        yield Figure(f"{name}: drain", jobs / drain_s[name], "jobs/s")
        yield Figure(f"{name}: worker CPU", median(each.drain.cpu_s for each in done) / jobs * 1e6, "us/job")
        yield Figure(f"{name}: server CPU in the drain", median(each.server_cpu_s for each in done) / jobs * 1e6, "us/job")
        if name != "Python":
            yield Figure(f"{name}: create", jobs / median(each.fill.seconds for each in done), "jobs/s")
    for name in [name for name in rounds if name != "TypeScript"]:
        bound = TIME_RATIO_MAX if name == "Python" else None
        yield Figure(f"drain time, TypeScript / {name}", drain_s["TypeScript"] / drain_s[name], "ratio", bound)


def main() -> int:
    parser = argparse.ArgumentParser(description="The TypeScript worker's throughput beside the Python worker's and BullMQ's.")
    parser.add_argument("--jobs", type=int, default=50_000, help="in each queue (50,000)")
    parser.add_argument("--concurrency", type=int, default=200, help="how many jobs each worker runs at once (200)")
    parser.add_argument("--rounds", type=int, default=3, help="the workers take this many turns, and medians are reported (3)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    if not has_node():
        sys.exit(NO_NODE)
    with temporary_directory() as project:
        install_packed(project)
        shutil.copy(PROGRAM, project)
        systems: dict[str, Callable[[int, int], Round]] = {
            "TypeScript": partial(wheelsched_round, project, partial(in_node, project, "wheelsched", "drain")),
            "Python": partial(wheelsched_round, project, in_python),
        }
        if link_bullmq(project):
            systems["BullMQ"] = partial(bullmq_round, project)
        rounds: dict[str, list[Round]] = {name: [] for name in systems}
        for _ in range(given.rounds):
            for name, measure in systems.items():
                rounds[name].append(measure(given.jobs, given.concurrency))
    title = f"{given.jobs:,} jobs, {given.concurrency} at once"
    return report(title, list(figures_of(rounds, given.jobs)), check=given.check)


if __name__ == "__main__":
    sys.exit(main())
