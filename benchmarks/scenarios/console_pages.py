"""The console's pages with 10,000 and a million jobs: `python -m benchmarks.scenarios.console_pages [--jobs 1000000] [--check]`.

The jobs are in five queues. Two fifths have succeeded, and a fifth each are dead, queued and scheduled. Each page's requests are sent as
the console sends them, after the node's cached responses have expired.

Dead letters opens with a sample, and then shows the full count. That reads up to 20,000 jobs, so its bound allows for their number.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Iterator
from statistics import median
from urllib.parse import quote

from benchmarks.harness.client import Connection, connections, get, instant, now_ms, post, run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node
from wheelsched.services.diagnostics import dead_letters

QUEUE_COUNT, BATCH_JOBS = 5, 100
FINISHED_FATES = ("succeeded", "fatal_failure", "succeeded")
FATE_COUNT = len(FINISHED_FATES) + 2
CACHE_S = 10.5
# A page may cost this many times as much as with few jobs, or `CPU_MS_ALLOWED`. A list reads a few rows of each group and queue, and with
# few jobs, most of those are empty.
GROWTH_MAX, CPU_MS_ALLOWED = 3.0, 25.0
FULL_COUNT = "Full count of dead letters"
_LIST = "/v1/jobs?view=preview&limit=50"


def pages() -> dict[str, tuple[str, ...]]:
    now = quote(instant(now_ms() + 1_000))
    due = f"order=desc&to={now}"
    return {
        "Overview": ("/v1/overview",),
        "Jobs": (f"{_LIST}&order=activity", "/v1/overview"),
        "Jobs of a queue": (f"{_LIST}&queue=q1&{due}", "/v1/queues/q1"),
        "Queued jobs": (f"{_LIST}&status=QUEUED&{due}",),
        "Scheduled jobs": (f"{_LIST}&status=SCHEDULED&{due}", f"{_LIST}&status=SCHEDULED&order=asc&from={now}"),
        "Dead jobs": (f"{_LIST}&status=DEAD&{due}",),
        "Dead letters": ("/v1/dead-letters?sample=1000",),
        FULL_COUNT: ("/v1/dead-letters",),
    }


async def create(line: Connection, batch: int, delay_s: int = 0) -> str:
    """Create a batch of jobs, and return their queue."""
    queue = f"q{batch % QUEUE_COUNT}"
    jobs = [{"queue": queue, "delay_s": delay_s, "payload": {"order": n}, "labels": {"task": f"task_{n % 4}"}} for n in range(BATCH_JOBS)]
    await line.ask(post("/v1/jobs:batch", json.dumps({"jobs": jobs}).encode()))
    return queue


async def add_finished(line: Connection, batches: Iterator[int]) -> None:
    for batch in batches:
        queue, left, outcome = await create(line, batch), BATCH_JOBS, FINISHED_FATES[batch % len(FINISHED_FATES)]
        end = {"outcome": outcome} | ({} if outcome == "succeeded" else {"error": f"Timeout: order {batch} took too long"})
        while left:
            claim = post(f"/v1/queues/{queue}:claim", b'{"max":%d,"wait_s":5,"lease_s":3600}' % left)
            if claimed := json.loads(await line.ask(claim))["jobs"]:
                completions = [{"token": job["lease_token"], **end} for job in claimed]
                await line.ask(post("/v1/attempts:complete", json.dumps({"completions": completions}).encode()))
                left -= len(claimed)


async def add_waiting(line: Connection, batches: Iterator[int]) -> None:
    for batch in batches:
        await create(line, batch)
        await create(line, batch, delay_s=86_400)


async def measure(node: Node, job_count: int, rounds: int) -> dict[str, tuple[float, float]]:
    """Fill the node, and return each page's median time and CPU time in milliseconds."""
    share = job_count // BATCH_JOBS // FATE_COUNT
    async with connections(node.port, 10) as lines:
        finished, waiting = iter(range(share * len(FINISHED_FATES))), iter(range(share))
        await asyncio.gather(*(add_finished(line, finished) for line in lines))
        await asyncio.gather(*(add_waiting(line, waiting) for line in lines))
    samples: dict[str, list[tuple[float, float]]] = {name: [] for name in pages()}
    for _ in range(rounds):
        await asyncio.sleep(CACHE_S)
        async with connections(node.port, 1) as (line,):
            for name, paths in pages().items():
                began_s, cpu_s = time.monotonic(), node.cpu_s()
                for path in paths:
                    await line.ask(get(path))
                samples[name].append((1000 * (time.monotonic() - began_s), 1000 * (node.cpu_s() - cpu_s)))
    if (dead := json.loads(node.get("/v1/overview"))["jobs"]["dead"]) != share * BATCH_JOBS:
        raise BenchmarkFailed(f"the overview counts {dead} dead letters instead of {share * BATCH_JOBS}")
    return {name: (median(ms for ms, _ in own), median(cpu_ms for _, cpu_ms in own)) for name, own in samples.items()}


def main() -> int:
    parser = argparse.ArgumentParser(description="What the console's pages cost with few and with many jobs.")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the larger number of jobs, a multiple of 500 (1,000,000)")
    parser.add_argument("--small", type=int, default=10_000, help="the smaller number (10,000)")
    parser.add_argument("--rounds", type=int, default=5, help="how often each page is loaded (5)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    counts, results = (given.small, given.jobs), []
    for count in counts:
        with running_node({"scheduler.loop_lag_max_ms": 60_000}) as node:
            results.append(run_loop(measure(node, count, given.rounds)))
    few_read, many_read = (min(count // FATE_COUNT, dead_letters.JOBS_MAX) for count in counts)
    figures = []
    for name, (_, small_cpu_ms) in results[0].items():
        bound_ms = max(GROWTH_MAX * small_cpu_ms, CPU_MS_ALLOWED) * (many_read / few_read if name == FULL_COUNT else 1)
        for count, result, bound in zip(counts, results, (None, bound_ms), strict=True):
            figures += [Figure(f"{name}, {count:,} jobs: time", result[name][0], "ms")]
            figures += [Figure(f"{name}, {count:,} jobs: CPU", result[name][1], "ms", bound)]
    return report("The console's pages", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
