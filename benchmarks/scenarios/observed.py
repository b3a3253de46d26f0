"""Measure the cost of metrics and tracing: `python -m benchmarks.scenarios.observed [--seconds 20] [--rounds 80] [--check]`.

The first part compares the lateness of precise jobs with and without a scrape every second, on a node with 1,000 queues. The second
compares the CPU time to create, claim and complete a job on three nodes: one without OpenTelemetry installed, one with tracing off, and
one that exports spans. Every create has a `traceparent` header, and 1% are sampled. The variants take turns, and medians are reported.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
from contextlib import ExitStack
from statistics import median
from unittest.mock import patch

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from benchmarks.harness.client import (
    Connection,
    Worked,
    a_job,
    batch_request,
    connections,
    meanwhile,
    poll,
    post,
    run_loop,
    stop_when,
    work,
)
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node, temporary_directory
from benchmarks.scenarios.lateness import felt


async def scrapes(seconds: float) -> list[Figure]:
    with running_node() as node:
        async with connections(node.port, 1) as (line,):
            await line.ask(batch_request(a_job(f"q{number}", number) for number in range(1_000)))
        figures = await felt(node, "a scrape a second", lambda: meanwhile(poll(node.port, "/metrics", 1)), seconds)
        began_s = node.cpu_s()
        for _ in range(10):
            node.get("/metrics")
        cpu_ms = (node.cpu_s() - began_s) * 100
    return [*figures, Figure("CPU of a scrape", cpu_ms, "ms")]


async def cpu_us(node: Node, count: int) -> float:
    """Of the node, for each of so many jobs."""
    numbers, worked = iter(range(count)), Worked()

    async def create(line: Connection) -> None:
        for number in numbers:
            header = b"\r\ntraceparent: 00-%032x-%016x-%02x\r\n" % (random.getrandbits(128), number + 1, number % 100 == 0)
            await line.ask(post("/v1/jobs", a_job("traced", number)).replace(b"\r\n", header, 1))

    began_s = node.cpu_s()
    async with connections(node.port, 36) as lines, asyncio.TaskGroup() as tasks:
        working = [tasks.create_task(work(line, "traced", worked, jobs_max=100, wait_s=20)) for line in lines[:4]]
        await asyncio.gather(*map(create, lines[4:]))
        await stop_when(working, lambda: worked.jobs >= count)
    return (node.cpu_s() - began_s) / count * 1e6


async def traces(count: int, rounds: int) -> list[Figure]:
    exports = []

    async def collect(request: web.BaseRequest) -> web.Response:
        exports.append(await request.read())
        return web.Response()

    async with RawTestServer(collect) as collector:
        with temporary_directory() as hiding, ExitStack() as stack:
            (hiding / "opentelemetry.py").write_text("raise ImportError")
            exporting = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{collector.port}", "OTEL_BSP_SCHEDULE_DELAY": "1000"}
            nodes = []
            for variables in ({"PYTHONPATH": str(hiding)}, {}, exporting):
                with patch.dict(os.environ, variables):
                    nodes.append(stack.enter_context(running_node()))
            found = [[await cpu_us(node, count) for node in nodes] for _ in range(rounds)]
    if not exports:
        raise BenchmarkFailed("no span was exported")
    return [
        Figure("CPU a job, extra missing", median(missing for missing, _, _ in found), "us"),
        Figure("more with traces off", median(100 * (off / missing - 1) for missing, off, _ in found), "%", 3),
        Figure("more with 1 % sampled", median(100 * (on / missing - 1) for missing, _, on in found), "%", 3),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description="What scrapes and traces cost.")
    parser.add_argument("--seconds", type=float, default=20.0, help="with scrapes, and without (20)")
    parser.add_argument("--jobs", type=int, default=500, help="of each round with and without traces (500)")
    parser.add_argument("--rounds", type=int, default=80, help="of these (80)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    given = parser.parse_args()
    figures = run_loop(scrapes(given.seconds)) + run_loop(traces(given.jobs, given.rounds))
    return report("scrapes of 1,000 queues, and traces", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
