"""One job key with a huge backlog: `python -m benchmarks.scenarios.job_keys [--jobs 1000000] [--check]`.

The queue has `max_concurrency_per_key` 1. Lookup and cancel by key are timed with 1,000 waiting jobs, and again with all of them. The jobs
then come due at one instant. Meanwhile and afterwards, jobs of other keys are created in the same queue and timed until a worker has them.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from itertools import count, repeat
from statistics import median
from typing import Any

from benchmarks.harness.client import Connection, connections, get, instant, now_ms, post, pump, run_loop, watched
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node

QUEUE, LARGE_KEY = "accounts", "large"
BATCH = 1_000
LINES = 4
SAMPLES = 200
# "The same time" on a busy machine: the median may be this many times as long.
RATIO_MAX = 2.0
DELAY_MS_MAX = 1_000.0

_numbers = count()


async def ask(line: Connection, request: bytes) -> Any:
    return json.loads(await line.ask(request))


def post_json(path: str, body: object) -> bytes:
    return post(path, json.dumps(body).encode(), has_key=False)


async def time_requests(line: Connection) -> dict[str, float]:
    """Return the median milliseconds of each kind of request by key."""
    times: dict[str, list[float]] = {}
    for _ in range(SAMPLES):
        selected = {"queue": QUEUE, "job_key": f"invoice-{next(_numbers)}"}
        await ask(line, post_json("/v1/jobs", selected | {"delay_s": 86_400}))
        for name, request, found in (
            ("lookup of a key with one job", get(f"/v1/jobs?queue={QUEUE}&job_key={selected['job_key']}"), 1),
            ("lookup of the large key's first 10", get(f"/v1/jobs?queue={QUEUE}&job_key={LARGE_KEY}&limit=10"), 10),
            ("cancel of a key with one job", post_json("/v1/jobs:cancel", {"filter": selected}), 1),
        ):
            began_s = time.perf_counter()
            response = await ask(line, request)
            times.setdefault(name, []).append((time.perf_counter() - began_s) * 1000)
            if found != (len(response["jobs"]) if "jobs" in response else response["changed"]):
                raise BenchmarkFailed(f"{name}: {response}")
    return {name: median(values) for name, values in times.items()}


async def time_other_keys(line: Connection, until_ms: float) -> tuple[list[float], int]:
    """Return the milliseconds from create to claim of other keys' jobs, and how many jobs of the large key were leased and kept."""
    delays_ms, large_count = [], 0
    while now_ms() < until_ms:
        began_s = time.perf_counter()
        job_id = (await ask(line, post_json("/v1/jobs", {"queue": QUEUE, "job_key": f"customer-{next(_numbers)}"})))["job_id"]
        claimed: list[Any] = []
        while not any(job["job_id"] == job_id for job in claimed):
            claimed = (await ask(line, post_json(f"/v1/queues/{QUEUE}:claim", {"wait_s": 5, "lease_s": 3_600})))["jobs"]
            large_count += sum(job["job_key"] == LARGE_KEY for job in claimed)
        delays_ms.append((time.perf_counter() - began_s) * 1000)
        await ask(line, post_json(f"/v1/attempts/{claimed[0]['lease_token']}:complete", {"outcome": "succeeded"}))
        await asyncio.sleep(0.05)
    return delays_ms, large_count


async def measure(node: Node, *, jobs: int, creates_per_s: float, seconds: float, rss_mib_max: float) -> list[Figure]:
    due_ms = now_ms() + 20_000 + jobs / creates_per_s * 1000
    job = {"queue": QUEUE, "job_key": LARGE_KEY, "run_at": instant(due_ms), "payload": {"account": 7}}
    batch = post_json("/v1/jobs:batch", {"jobs": [job] * BATCH})
    async with watched(node.port, node.rss_bytes) as watch:
        async with connections(node.port, LINES) as lines:
            await ask(lines[0], b"PUT" + post_json(f"/v1/queues/{QUEUE}", {"max_concurrency_per_key": 1}).removeprefix(b"POST"))
            await ask(lines[0], batch)
            few = await time_requests(lines[0])
            began_s = time.perf_counter()
            await pump(lines, repeat(batch, jobs // BATCH - 1), seconds_max=3_600, progress=f"creating jobs by {BATCH:,}")
            rate = (jobs - BATCH) / (time.perf_counter() - began_s)
            many = await time_requests(lines[0])
        if now_ms() > due_ms - 1_000:
            raise BenchmarkFailed(f"jobs came due too soon, at {rate:,.0f} creates a second; lower --creates-per-s")
        await asyncio.sleep((due_ms - 1_000 - now_ms()) / 1000)
        async with connections(node.port, 1) as (line,):
            delays_ms, large_count = await time_other_keys(line, due_ms + seconds * 1000)
            queued = (await ask(line, get(f"/v1/queues/{QUEUE}")))["depth"]["QUEUED"]["default"]
    if (large_count, queued) != (1, jobs - 1):
        raise BenchmarkFailed(f"the large key has {large_count} jobs leased and {queued:,} QUEUED, instead of 1 and {jobs - 1:,}")
    figures = [Figure("creates with a key", rate, "jobs/s")]
    for name, few_ms in few.items():
        figures += [Figure(f"{name}, {BATCH:,} jobs", few_ms, "ms"), Figure(f"{name}, {jobs:,} jobs", many[name], "ms", RATIO_MAX * few_ms)]
    return [
        *figures,
        Figure("another key's job from create to claim, p50", median(delays_ms), "ms"),
        Figure("another key's job from create to claim, max", max(delays_ms), "ms", DELAY_MS_MAX),
        Figure("RSS, max", watch.rss_bytes_max / 2**20, "MiB", rss_mib_max),
        Figure("ready jobs in memory, max", watch.ready_max, "jobs", BATCH),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description="One job key with a huge backlog, beside other keys.")
    parser.add_argument("--jobs", type=int, default=1_000_000, help="of the large key, a multiple of 1,000 (1,000,000)")
    parser.add_argument("--creates-per-s", type=float, default=3_000.0, help="the jobs come due after this rate has created them (3,000)")
    parser.add_argument("--seconds", type=float, default=30.0, help="how long other keys are timed after that (30)")
    parser.add_argument("--rss-mib-max", type=float, default=1_024.0, help="bound of the node's memory (1,024)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    given = parser.parse_args()
    jobs = max(given.jobs - given.jobs % BATCH, 2 * BATCH)
    with running_node() as node:
        measuring = measure(node, jobs=jobs, creates_per_s=given.creates_per_s, seconds=given.seconds, rss_mib_max=given.rss_mib_max)
        figures = run_loop(measuring)
    return report(f"{jobs:,} jobs of one key", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
