"""A node's memory under a limit: `python -m benchmarks.scenarios.memory PART [--jobs N] [--seconds S] [--check]`.

The nodes read their limits from stand-ins for a cgroup's files, and nothing enforces those. Jobs have 500 bytes, and come in batches.

- `small`: a node with 384 MiB and one with 2 GiB take turns at completing two million jobs each.
- `level`: the same two nodes complete 1,000 jobs a second each for an hour, which shows where their memory levels off.
- `retries`: 2,000 retries a second pile up within a long horizon under 384 MiB, until `wheelsched check` warns. Then they are cancelled.
- `release`: the lateness of precise jobs, two a second, while the memory of a burst of large requests is returned.
- `waiting`: the memory that each kind of waiting job takes on its leader, after a restart.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from typing import Any, Final
from unittest.mock import patch

from benchmarks.harness.client import (
    Claimed,
    Connection,
    Worked,
    a_job,
    batch_request,
    claim_request,
    connections,
    decode_claims,
    drain,
    instant_ms,
    now_ms,
    post,
    run_loop,
    same_batch,
    send,
    work,
)
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node
from tests.harness.memory_limits import limit_memory
from wheelsched.core.ids import GROUP_COUNT_DEFAULT
from wheelsched.core.settings import SchedulerSettings
from wheelsched.runtime.memory_limit import HIGH_SHARE, MIB
from wheelsched.runtime.memory_use import process_bytes

PARTS: Final = ("small", "level", "retries", "release", "waiting")
SMALL_MIB, CHART_MIB = 384, 2_048
TINY_MIB: Final = 320  # gives the smallest caches, which hide the least of a backlog's memory
BATCH: Final = 1_000
TURN_JOBS: Final = 20_000  # created before any is claimed; more than the small node's job cache holds
CPU_RATIO_MAX: Final = 1.3
DAY_S: Final = 86_400
# As in production, and not as `wheelsched dev` has them.
_SETTINGS: Final = {"cluster.group_count": GROUP_COUNT_DEFAULT, "scheduler.canary_interval_s": SchedulerSettings().canary_interval_s}


def start(node: Node, limit_mib: int) -> None:
    with patch.dict(os.environ, limit_memory(node.data_dir.with_name("system"), limit_mib)):
        node.start()


@contextmanager
def limited_node(limit_mib: int, kept: Path | None = None, /, **scheduler: float) -> Iterator[Node]:
    with running_node(_SETTINGS | {f"scheduler.{name}": value for name, value in scheduler.items()}, start=False, kept=kept) as node:
        start(node, limit_mib)
        yield node


def used_mib(node: Node) -> float:
    """Return what the node reports as its use."""
    return float(re.findall(rb"^wheelsched_memory_used_bytes (\S+)", node.get("/metrics"), re.MULTILINE)[0]) / MIB


def warns(node: Node) -> bool:
    return any(risk["code"] == "memory-high" for risk in json.loads(node.get("/v1/cluster"))["risks"])


def check_warns(node: Node) -> bool:
    command = [sys.executable, "-m", "wheelsched", "check", "--url", node.url, "--json"]
    return "memory-high" in subprocess.run(command, capture_output=True, text=True, check=False).stdout


async def complete_jobs(node: Node, count: int) -> None:
    batch = same_batch("work", size=BATCH, delay_s=0)
    async with connections(node.port, 1) as lines:
        for first in range(0, count, TURN_JOBS):
            turn_jobs = min(count - first, TURN_JOBS)
            for _ in range(turn_jobs // BATCH):
                await lines[0].ask(batch)
            await drain(lines, "work", turn_jobs, seconds_max=600)


async def fail_jobs(line: Connection, count: int, retry_after_s: float) -> None:
    """Create jobs and fail their first attempts."""
    await line.ask(same_batch("work", size=count, delay_s=0))
    while count:
        if jobs := decode_claims(await line.ask(claim_request("work", jobs_max=100, wait_s=5))):
            ends = [{"token": job.lease_token, "outcome": "retryable_failure", "retry_after_s": retry_after_s} for job in jobs]
            await line.ask(post("/v1/attempts:complete", json.dumps({"completions": ends}).encode()))
            count -= len(jobs)


def compare_limits(turn_count: int, turn_jobs: int, turn_s: float) -> list[Figure]:
    """Let a small node and a large one take turns, so that both suffer equally from whatever else the machine does."""
    figures: list[Figure] = []
    with ExitStack() as stack:
        nodes = {limit_mib: stack.enter_context(limited_node(limit_mib)) for limit_mib in (SMALL_MIB, CHART_MIB)}
        cpu_before_s = {limit_mib: node.cpu_s() for limit_mib, node in nodes.items()}
        warning_counts = dict.fromkeys(nodes, 0)
        began_s = time.monotonic()
        for turn in range(1, turn_count + 1):
            turn_ends_s = time.monotonic() + turn_s
            for limit_mib, node in nodes.items():
                run_loop(complete_jobs(node, turn_jobs))
                warning_counts[limit_mib] += warns(node)
            if turn % max(turn_count // 20, 1) == 0:
                sizes = ", ".join(f"{used_mib(node):.0f} of {limit_mib} MiB used" for limit_mib, node in nodes.items())
                print(f"{turn * turn_jobs:,} jobs each after {time.monotonic() - began_s:,.0f} s: {sizes}", file=sys.stderr, flush=True)
            time.sleep(max(turn_ends_s - time.monotonic(), 0))
        cpu_us = {limit_mib: 1e6 * (node.cpu_s() - cpu_before_s[limit_mib]) / (turn_count * turn_jobs) for limit_mib, node in nodes.items()}
        for limit_mib, node in nodes.items():
            figures += [
                Figure(f"{limit_mib} MiB: peak", node.rss_peak_bytes() / MIB, "MiB", HIGH_SHARE * limit_mib, "with the program's files"),
                Figure(f"{limit_mib} MiB: used at the end", used_mib(node), "MiB"),
                Figure(f"{limit_mib} MiB: turns with a warning", warning_counts[limit_mib], "", 0),
                Figure(f"{limit_mib} MiB: CPU per job", cpu_us[limit_mib], "us"),
            ]
    return [*figures, Figure("CPU per job, small against large", cpu_us[SMALL_MIB] / cpu_us[CHART_MIB], "times", CPU_RATIO_MAX)]


async def pile_up_retries(node: Node, limit_mib: int) -> int:
    """Add 2,000 retries a second until the node warns or reaches its limit. Return their number."""
    count = 0
    async with connections(node.port, 1) as (line,):
        while not warns(node) and process_bytes(node.pid) < limit_mib * MIB:
            await asyncio.gather(fail_jobs(line, BATCH, DAY_S / 2), asyncio.sleep(0.5))
            count += BATCH
    return count


def measure_retries(limit_mib: int, job_count: int) -> list[Figure]:
    with limited_node(limit_mib, horizon_s=DAY_S) as node:  # A retry beyond the horizon takes no memory.
        run_loop(complete_jobs(node, job_count))  # to fill the caches
        figures = [Figure("used before the retries", process_bytes(node.pid) / MIB, "MiB")]
        count = run_loop(pile_up_retries(node, limit_mib))
        figures += [
            Figure("retries", count, "jobs"),
            Figure("checks without the warning", not check_warns(node), "", 0),
            Figure("peak until the warning", node.rss_peak_bytes() / MIB, "MiB", limit_mib, "with the program's files"),
        ]
        cancel = ["jobs", "cancel", "--queue", "work", "--status", "retrying", "--yes", "--url", node.url]
        subprocess.run([sys.executable, "-m", "wheelsched", *cancel], capture_output=True, check=True)
        began_s = time.monotonic()
        while warns(node) and time.monotonic() - began_s < 300:
            time.sleep(1)
        return [
            *figures,
            Figure("used after they were cancelled", used_mib(node), "MiB"),
            Figure("warnings that remain", warns(node), "", 0),
        ]


async def measure_release(node: Node, job_count: int, seconds: int) -> list[Figure]:
    """Compare the job that follows each drop in the node's size with all the others."""
    large = batch_request(json.dumps({"queue": "large", "delay_s": DAY_S, "payload": "x" * 29_000}).encode() for _ in range(job_count))
    samples: list[tuple[float, int]] = []  # each job's lateness, and the node's size just afterwards

    def on_jobs(jobs: list[Claimed]) -> None:
        arrived_ms = now_ms()
        samples.extend((arrived_ms - instant_ms(job.fire_at), process_bytes(node.pid)) for job in jobs)

    async def send_two(line: Connection) -> None:
        for _ in range(2):
            await line.ask(large)

    async with connections(node.port, 8) as lines:
        await asyncio.gather(*map(send_two, lines))
        after_burst = process_bytes(node.pid)
        first_ms, count = now_ms() + 1_000, 2 * seconds
        await lines[0].ask(batch_request(a_job("precise", number, run_at_ms=first_ms + 500 * number) for number in range(count)))
        await work(lines[0], "precise", Worked(), jobs_max=1, wait_s=5, on_jobs=on_jobs, until=lambda: len(samples) >= count)
    sizes = [after_burst, *(size for _, size in samples)]
    beside_release = [late_ms for (late_ms, size), before in zip(samples, sizes, strict=False) if before - size > 8 * MIB]
    median_ms = median(late_ms for late_ms, _ in samples)
    return [
        Figure("peak", node.rss_peak_bytes() / MIB, "MiB"),
        Figure("used after the burst", after_burst / MIB, "MiB"),
        Figure("used at the end", sizes[-1] / MIB, "MiB", 0.75 * after_burst / MIB),
        Figure("lateness, median", median_ms, "ms"),
        Figure("lateness, max", max(late_ms for late_ms, _ in samples), "ms"),
        Figure("lateness after a release, max", max(beside_release, default=0), "ms", median_ms + 5, f"of {len(beside_release)} jobs"),
    ]


# The fields of each kind of job, and the settings of its queue.
_WAITING: Final[dict[str, tuple[dict[str, Any], dict[str, Any]]]] = {
    "later": ({"delay_s": DAY_S}, {}),
    "due": ({}, {}),
    "deadline": ({"start_deadline_s": DAY_S}, {}),
    "retrying": ({}, {}),
    "ordered": ({}, {"ordered_keys": True}),
    "fair": ({}, {"fair_keys": True}),
    "flow": ({}, {}),
}


async def add_waiting(node: Node, kind: str, numbers: range) -> None:
    fields, queue_settings = _WAITING[kind]
    async with connections(node.port, 1) as (line,):
        if queue_settings:
            await send(line, "PUT", "/v1/queues/work", queue_settings)
        for first in numbers[::BATCH]:
            if kind == "retrying":
                await fail_jobs(line, BATCH, DAY_S)
                continue
            jobs = [{"queue": "work", **fields} for _ in range(BATCH)]
            for number, job in enumerate(jobs, first):
                if queue_settings:
                    job["job_key"] = f"customer-{number}"
                if kind == "flow":
                    job["tasks"] = {"first": {}, "second": {"after": ["first"]}}
            response = await line.ask(batch_request(json.dumps(job).encode() for job in jobs))
            if response.count(b'"status":201') != BATCH:
                raise BenchmarkFailed(f"a job was rejected: {response[:500]!r}")


def size_after_restart(node: Node) -> int:
    node.terminate()
    start(node, TINY_MIB)
    while not node.status()["loaded"]:
        time.sleep(0.1)
    sizes = [process_bytes(node.pid)]
    while len(sizes) < 4 or (len(set(sizes[-4:])) > 1 and len(sizes) < 15):
        time.sleep(1)
        sizes.append(process_bytes(node.pid))
    return sizes[-1]


def measure_waiting(kind: str, count: int) -> Figure:
    """Compare `count` jobs with twice as many, which cancels out the caches and whatever else does not grow with a backlog."""
    sizes = []
    with limited_node(TINY_MIB) as node:
        for numbers in (range(count), range(count, 2 * count)):
            run_loop(add_waiting(node, kind, numbers))
            sizes.append(size_after_restart(node))
    print(f"{kind}: from {sizes[0]:,} to {sizes[1]:,} bytes", file=sys.stderr, flush=True)
    return Figure(kind, (sizes[1] - sizes[0]) / count, "bytes")


def main() -> int:
    parser = argparse.ArgumentParser(description="Measure a node's memory under a limit.")
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--jobs", type=int, help="a multiple of 1,000; for `release`, the jobs in each large request")
    parser.add_argument("--seconds", type=int, help="how long `level` (3,600) or `release` (60) runs")
    parser.add_argument("--limit-mib", type=int, default=SMALL_MIB, help="the limit for `retries`")
    parser.add_argument("--kind", action="append", choices=_WAITING, help="for `waiting`, only this kind of job; may be repeated")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    if arguments.part == "small":
        job_count = arguments.jobs or 2_000_000
        figures = compare_limits(max(job_count // TURN_JOBS, 1), min(job_count, TURN_JOBS), 0)
    elif arguments.part == "level":
        figures = compare_limits(max((arguments.seconds or 3_600) // 2, 1), 2 * BATCH, 2)
    elif arguments.part == "retries":
        figures = measure_retries(arguments.limit_mib, arguments.jobs or 200_000)
    elif arguments.part == "release":
        with limited_node(CHART_MIB) as node:
            figures = run_loop(measure_release(node, arguments.jobs or 1_000, arguments.seconds or 60))
    else:
        figures = [measure_waiting(kind, arguments.jobs or 40_000) for kind in arguments.kind or _WAITING]
    return report(f"memory: {arguments.part}", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
