"""Other keys behind one key's backlog, under `fair_keys`: `python -m benchmarks.scenarios.fair_keys [--nodes 3] [--check]`.

Workers on one node stay busy with the backlog, while jobs of other keys are timed from their create to their claim. Then all nodes are
killed. A job that was waiting behind the backlog, in the same group, is timed from the moment that the backlog is served again. The
figures after a restart are medians of three. Before all that, requests by key are timed with 1,000 waiting jobs and with all of them.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import replace
from itertools import count, islice
from statistics import median
from typing import Final

from benchmarks.harness.common import BenchmarkFailed, Figure, report
from benchmarks.harness.served import served_cluster
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import AsyncClient, Client, NewJob
from wheelsched.core.ids import GROUP_COUNT_DEFAULT, group_of, key_digest

QUEUE, LARGE_KEY = "accounts", "large"
BATCH, WORKERS, SAMPLES, RESTARTS = 1_000, 4, 30, 3
JOB_S, DELAY_MS_MAX = 0.02, 1_000
READY_JOBS_MAX: Final = 2_500
REQUEST_SAMPLES, SLOWDOWN_MAX = 200, 2

_keys = (f"customer-{number}" for number in count())


async def time_other_keys(url: str, waiting_key: str, when: str) -> list[Figure]:
    started: dict[str | None, asyncio.Future[float]] = defaultdict(asyncio.get_running_loop().create_future)

    async def work() -> None:
        while True:
            for job in await client.claim(QUEUE, wait_s=5):
                if not started[job.job_key].done():
                    started[job.job_key].set_result(time.monotonic())
                await asyncio.sleep(JOB_S)
                await client.complete(job.lease_token)

    async with AsyncClient(url) as client, asyncio.timeout(600), asyncio.TaskGroup() as tasks:
        workers = [tasks.create_task(work()) for _ in range(WORKERS)]
        waited_s, delays_s = await started[waiting_key] - await started[LARGE_KEY], []
        for _, key in zip(range(SAMPLES), _keys, strict=False):
            began_s = time.monotonic()
            await client.jobs.create(QUEUE, job_key=key)
            delays_s.append(await started[key] - began_s)
            await asyncio.sleep(0.1)
        for worker in workers:
            worker.cancel()
    return [
        Figure(f"{when}: a job that waited behind the backlog", max(waited_s, 0) * 1_000, "ms", DELAY_MS_MAX),
        Figure(f"{when}: the slowest of {SAMPLES} new jobs", max(delays_s) * 1_000, "ms", DELAY_MS_MAX),
    ]


def time_requests(client: Client) -> dict[str, float]:
    """Return the median milliseconds of each kind of request by key."""
    requests: dict[str, Callable[[str], bool]] = {
        "lookup of a key with one job": lambda key: len(client.jobs.list(queue=QUEUE, job_key=key)) == 1,
        "lookup of the large key's first 10": lambda _: len(client.jobs.list(queue=QUEUE, job_key=LARGE_KEY, limit=10)) == 10,
        "cancel of a key with one job": lambda key: client.jobs.change_many("cancel", queue=QUEUE, job_key=key).changed == 1,
    }
    times_ms = defaultdict(list)
    for key in islice(_keys, REQUEST_SAMPLES):
        client.jobs.create(QUEUE, job_key=key, delay_s=86_400)
        for name, request in requests.items():
            began_s = time.perf_counter()
            if not request(key):
                raise BenchmarkFailed(f"the {name} found the wrong number of jobs")
            times_ms[name].append((time.perf_counter() - began_s) * 1_000)
    return {name: median(values) for name, values in times_ms.items()}


def create_backlog(client: Client, jobs: int) -> list[Figure]:
    """Create the large key's jobs, and return how much they slow down requests by key."""
    batch = [NewJob(QUEUE, job_key=LARGE_KEY)] * BATCH
    client.jobs.create_many(batch)
    before_ms, figures = time_requests(client), []
    for _ in range(jobs // BATCH - 1):
        client.jobs.create_many(batch)
    for name, after_ms in time_requests(client).items():
        figures.append(Figure(f"{name}, {BATCH:,} jobs", before_ms[name], "ms"))
        figures.append(Figure(f"{name}, {jobs:,} jobs", after_ms, "ms", SLOWDOWN_MAX * before_ms[name]))
    return figures


def measure(cluster: ClusterProcesses, jobs: int, *, is_capped: bool) -> list[Figure]:
    def group_of_key(key: str) -> int:
        return group_of(key_digest("default", QUEUE, key), GROUP_COUNT_DEFAULT)

    url = cluster.nodes[cluster.names[0]].url
    with Client(url) as client:
        client.queues.put(QUEUE, fair_keys=not is_capped, max_concurrency_per_key=1 if is_capped else None)
        figures = create_backlog(client, jobs)
        for when in ("running", *["restarted"] * RESTARTS):
            client.jobs.create(QUEUE, job_key=(key := next(key for key in _keys if group_of_key(key) == group_of_key(LARGE_KEY))))
            if when == "restarted":
                cluster.kill()
                for node in cluster.nodes.values():
                    node.spawn()
                cluster.wait("the nodes respond", lambda: all(cluster.ask(name, "/status") for name in cluster.names))
            figures += asyncio.run(time_other_keys(url, key, when))
            ready = sum(cluster.ask(name, "/status")["ready_jobs"]["count"] for name in cluster.names)
            figures.append(Figure(f"{when}: ready jobs in memory", ready, "jobs", READY_JOBS_MAX))
    return medians(figures)


def medians(figures: list[Figure]) -> list[Figure]:
    """Merge the figures that have the same name."""
    values = {figure.name: [other.value for other in figures if other.name == figure.name] for figure in figures}
    return [
        replace(figure, value=median(values[name]), note=" ".join(f"{value:.0f}" for value in values[name]))
        for name, figure in {figure.name: figure for figure in figures}.items()
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the backlog, a multiple of 1,000 (1,000,000)")
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--capped", action="store_true", help="use a max_concurrency_per_key of 1 instead of fair_keys")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    given = parser.parse_args()
    with served_cluster(given.nodes, balanced=False) as cluster:
        figures = measure(cluster, given.jobs, is_capped=given.capped)
    return report(f"{given.jobs:,} due jobs of one key on {given.nodes} nodes", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
