"""A burst of jobs in one queue: `python -m benchmarks.scenarios.top_of_hour [--flexible 1000000] [--precise 10000] [--check]`.

Flexible jobs with a window of one second and precise ones at random ms of the same second, in one queue, created beforehand. Workers claim
and complete batches of 100. Every precise job has to be started within a second of its time although a hundred times as many others
are due; the rest is worked off at the rate that the workers reach, and memory stays bounded.

With `--schedules 100000`, that many hourly schedules are due in the same second instead. Their runs must all be claimable within a second,
at 10 us of CPU time each. While the node decides them ahead, precise jobs in another queue show how much that work delays others.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import sys
from collections.abc import Mapping

from benchmarks.harness.client import (
    Claimed,
    Connection,
    connections,
    drain,
    get,
    instant,
    instant_ms,
    now_ms,
    post,
    pump,
    repeated,
    run_loop,
    spread_batches,
    watched,
)
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, percentile, report, running_node
from wheelsched.core.settings import SchedulerSettings

BATCH = 1_000
LINES = 8
CREATES_PER_S = 9_000  # what a busy machine manages; being early costs only waiting
DRAIN_S_MAX = 1_800.0
SECOND_MS = 1_000.0
PRECISE, FLEXIBLE = "precise", "flexible"
SCHEDULE_BATCH = 200
OCCURRENCE_US_MAX = 10.0
# The timing wheel starts to work on a second's timers up to 1,024 ms before it.
BEFORE_MS = 1_100
OTHERS_PER_S = 50


async def measure(node: Node, *, flexible: int, precise: int, workers: int, rss_mib_max: float) -> list[Figure]:
    due_ms = now_ms() + 3_000 + (flexible + precise) / CREATES_PER_S * 1000
    async with connections(node.port, LINES) as lines:
        await _create(lines, FLEXIBLE, flexible, due_ms, window_s=1)
        await _create(lines, PRECISE, precise, due_ms)
    left_ms = due_ms - now_ms()
    if left_ms < 0:
        raise BenchmarkFailed(f"creating took {-left_ms / 1000:.1f} s too long; try fewer jobs")
    late_ms: dict[str, list[float]] = {PRECISE: [], FLEXIBLE: []}

    def on_jobs(jobs: list[Claimed]) -> None:
        seen_ms = now_ms()
        for job in jobs:
            late_ms[job.payload.kind].append(seen_ms - instant_ms(job.fire_at))

    await asyncio.sleep(max(left_ms - 1_000, 0) / 1000)
    rss_before = node.rss_bytes()
    # Not before: a node closes connections that are idle for long.
    async with connections(node.port, workers) as lines, watched(node.port, node.rss_bytes) as watch:
        worked = await drain(lines, "hour", flexible + precise, seconds_max=DRAIN_S_MAX, on_jobs=on_jobs)
        finished_ms = now_ms()
    if len(late_ms[PRECISE]) != precise or len(late_ms[FLEXIBLE]) != flexible:
        raise BenchmarkFailed(f"{len(late_ms[PRECISE])} precise and {len(late_ms[FLEXIBLE])} flexible jobs came")
    seconds = (finished_ms - due_ms) / 1000
    mib = 2**20
    return [
        Figure("jobs", worked.jobs, "jobs"),
        Figure("precise started late by, p50", percentile(late_ms[PRECISE], 0.5), "ms"),
        Figure("precise started late by, p99", percentile(late_ms[PRECISE], 0.99), "ms"),
        Figure("precise started late by, max", max(late_ms[PRECISE]), "ms", SECOND_MS),
        Figure("flexible started late by, max", max(late_ms[FLEXIBLE]), "ms"),
        Figure("worked off after", seconds, "s"),
        Figure("rate of work", worked.jobs / seconds, "jobs/s"),
        Figure("RSS before", rss_before / mib, "MiB"),
        Figure("RSS, max", watch.rss_bytes_max / mib, "MiB", rss_mib_max),
        Figure("ready jobs in memory, max", watch.ready_max, "jobs"),
        Figure("loop lag, max", watch.loop_lag_ms_max, "ms"),
    ]


async def _create(lines: list[Connection], kind: str, count: int, due_ms: float, *, window_s: int = 0) -> None:
    size = min(BATCH, count)
    if not size:
        return
    batches = spread_batches("hour", start_ms=due_ms, spread_ms=0 if window_s else SECOND_MS, size=size, window_s=window_s, kind=kind)
    await pump(lines, repeated(batches, count // size), seconds_max=1_200, progress=f"creating {kind} jobs by {size:,}")


async def measure_schedules(
    node: Node, *, count: int, create_s: float, lead_s: int, is_cron: bool, workers: int, rss_mib_max: float
) -> list[Figure]:
    """Create `count` hourly schedules that are due at the same instant, measure that instant, and check that each runs once."""
    step_ms = 60_000 if is_cron else 1_000
    due_ms = math.ceil((now_ms() + (create_s + max(lead_s, 3)) * 1000) / step_ms) * step_ms
    timing = {"cron": f"{due_ms // 60_000 % 60} * * * *", "time_zone": "Europe/Berlin"}
    batches = (
        _schedule_batch(
            range(first, min(first + SCHEDULE_BATCH, count)), timing if is_cron else {"every_s": 3_600, "anchor_at": instant(due_ms)}
        )
        for first in range(0, count, SCHEDULE_BATCH)
    )
    async with connections(node.port, 2) as lines:
        await pump(lines, batches, seconds_max=1_200, progress=f"creating schedules by {SCHEDULE_BATCH}")
    from_ms = max(due_ms - max(lead_s, 3) * 1000, now_ms())
    if due_ms - from_ms < 2 * BEFORE_MS:
        raise BenchmarkFailed("creating took too long; lower --schedules-per-s")
    await asyncio.sleep((from_ms - now_ms()) / 1000)
    cpu_before_s = node.cpu_s()
    others_late_ms = await _run_others(node, from_ms + 200, due_ms - BEFORE_MS - 500)
    async with connections(node.port, 1) as (line,):
        await asyncio.sleep((due_ms - BEFORE_MS - now_ms()) / 1000)
        if await _queued_count(line) and now_ms() < due_ms:
            raise BenchmarkFailed("a run was claimable before its time")
        cpu_due_s = node.cpu_s()
        await asyncio.sleep((due_ms - now_ms()) / 1000)
        async with asyncio.timeout(DRAIN_S_MAX):
            while await _queued_count(line) < count:  # noqa: ASYNC110  # another process is polled
                await asyncio.sleep(0.02)
        claimable_ms, cpu_after_s = now_ms() - due_ms, node.cpu_s()
    async with connections(node.port, workers) as lines:
        worked = await drain(lines, "hour", count, seconds_max=DRAIN_S_MAX)
    if worked.numbers != sum(range(count)):
        raise BenchmarkFailed("a schedule ran twice, and another did not run")
    return [
        Figure("schedules", count, "schedules"),
        Figure("last run claimable after", claimable_ms, "ms", SECOND_MS),
        Figure("CPU per occurrence at its instant", (cpu_after_s - cpu_due_s) / count * 1e6, "us", OCCURRENCE_US_MAX),
        Figure("CPU per occurrence before it", (cpu_due_s - cpu_before_s) / count * 1e6, "us", note="includes the other jobs"),
        Figure("other jobs meanwhile late by, p50", percentile(others_late_ms, 0.5), "ms"),
        Figure("other jobs meanwhile late by, p99", percentile(others_late_ms, 0.99), "ms"),
        Figure("other jobs meanwhile late by, max", max(others_late_ms), "ms", SECOND_MS),
        Figure("worked off after", (now_ms() - due_ms) / 1000, "s"),
        Figure("RSS, max", node.rss_peak_bytes() / 2**20, "MiB", rss_mib_max),
    ]


def _schedule_batch(numbers: range, timing: Mapping[str, object]) -> bytes:
    schedules = [
        {"name": f"s{number}", **timing, "job_template": {"queue": "hour", "payload": {"number": number, "text": "x" * 200}}}
        for number in numbers
    ]
    return post("/v1/schedules:batch", json.dumps({"schedules": schedules}).encode())


async def _queued_count(line: Connection) -> int:
    """Return how many runs can be claimed, including any that did not fit in the ready queue."""
    return sum(json.loads(await line.ask(get("/v1/queues/hour")))["depth"]["QUEUED"].values())


async def _run_others(node: Node, from_ms: float, to_ms: float) -> list[float]:
    """Run precise jobs that are due at random times between the two, and return how late each reached its worker, in ms."""
    late_ms: list[float] = []
    batch_count = math.ceil((to_ms - from_ms) / 1000)

    def on_jobs(jobs: list[Claimed]) -> None:
        late_ms.extend(now_ms() - instant_ms(job.fire_at) for job in jobs)

    async with connections(node.port, 2) as lines:
        for batch in spread_batches("others", start_ms=from_ms, spread_ms=to_ms - from_ms, size=OTHERS_PER_S, distinct=batch_count):
            await lines[0].ask(batch)
        await drain(lines, "others", batch_count * OTHERS_PER_S, seconds_max=DRAIN_S_MAX, on_jobs=on_jobs)
    return late_ms


def main() -> int:
    parser = argparse.ArgumentParser(description="A million flexible and ten thousand precise jobs due in one second.")
    parser.add_argument("--flexible", type=int, default=1_000_000, help="a multiple of 1,000 (1,000,000)")
    parser.add_argument("--precise", type=int, default=10_000, help="a multiple of 1,000 (10,000)")
    parser.add_argument("--schedules", type=int, default=0, help="measure this many hourly schedules instead of jobs, such as 100,000")
    parser.add_argument("--schedules-per-s", type=int, default=1_200, help="the rate of creating them to allow time for (1,200)")
    parser.add_argument("--lead-s", type=int, default=SchedulerSettings().occurrence_lead_s, help="scheduler.occurrence_lead_s")
    parser.add_argument("--interval", action="store_true", help="use every_s instead of cron, which saves waiting for a whole minute")
    parser.add_argument("--workers", type=int, default=8, help="connections that claim batches of 100 (8)")
    parser.add_argument("--rss-mib-max", type=float, default=1_024.0, help="bound of the node's memory (1,024)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments = parser.parse_args()
    if arguments.schedules:
        options = {"lead_s": arguments.lead_s, "workers": arguments.workers, "rss_mib_max": arguments.rss_mib_max}
        options["create_s"] = arguments.schedules / arguments.schedules_per_s
        with running_node({"scheduler.occurrence_lead_s": arguments.lead_s}) as node:
            figures = run_loop(measure_schedules(node, count=arguments.schedules, is_cron=not arguments.interval, **options))
        return report(f"top of the hour, {arguments.schedules:,} hourly schedules", figures, check=arguments.check)
    flexible, precise = (count - count % min(BATCH, max(count, 1)) for count in (arguments.flexible, arguments.precise))
    with running_node() as node:
        figures = run_loop(measure(node, flexible=flexible, precise=precise, workers=arguments.workers, rss_mib_max=arguments.rss_mib_max))
    title = f"top of the hour, {flexible:,} flexible and {precise:,} precise jobs, {arguments.workers} workers"
    return report(title, figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
