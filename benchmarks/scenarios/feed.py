"""Measure what the event feed costs other jobs: `python -m benchmarks.scenarios.feed [--jobs 3000] [--seconds 20] [--check]`.

The first part compares the CPU time to create, claim and complete a job with and without the feed. No setting turns the feed off, so the
node runs in this process, where it can be patched, and both figures include the client's time. The second part runs a node as a separate
process, and compares the lateness of precise jobs with and without sinks whose receiver refuses every connection.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from statistics import median
from unittest.mock import patch

from benchmarks.harness.client import connections, drain, pump, repeated, run_loop, same_batch
from benchmarks.harness.common import Figure, Node, report, running_node, temporary_directory
from benchmarks.scenarios import lateness
from wheelsched.api import serve
from wheelsched.client import AsyncClient
from wheelsched.core.settings import NodeSettings, Settings
from wheelsched.node import open_node
from wheelsched.runtime.logs import setup_logs

BATCH, ROUNDS = 100, 50


async def cpu_us(port: int, jobs: int, *, has_feed: bool) -> float:
    """Of one job: created, claimed and completed."""
    with nullcontext() if has_feed else patch("wheelsched.engine.events.write_events", lambda _context: None):
        async with connections(port, 8) as lines:
            began_s = time.process_time()
            await pump(lines, repeated([same_batch("q", size=BATCH, delay_s=0)], jobs // BATCH), seconds_max=120)
            await drain(lines, "q", jobs, seconds_max=120)
            return (time.process_time() - began_s) / jobs * 1e6


async def cost(jobs: int) -> list[Figure]:
    with temporary_directory() as folder:
        node = await open_node(Settings(node=NodeSettings(data_dir=str(folder / "n1"))))
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(node.run())
            server = await serve(node, host="127.0.0.1", port=0)
            # In any order: rows are written and flushed in rhythms of their own.
            orders = [random.sample((True, False), 2) for _ in range(ROUNDS)]
            pairs = [{has_feed: await cpu_us(server.port, jobs, has_feed=has_feed) for has_feed in order} for order in orders]
            await server.close()
            node.stop()
    return [
        Figure("CPU of a job without the feed", median(pair[False] for pair in pairs), "us"),
        Figure("more with it", median(100 * (pair[True] / pair[False] - 1) for pair in pairs), "%", 5.0),
    ]


@asynccontextmanager
async def dead_sinks(node: Node, count: int) -> AsyncIterator[None]:
    """Their first seconds, in which they are called most often."""
    async with AsyncClient(node.url) as client:
        for number in range(count):
            await client.sinks.put(f"dead-{number}", "http://127.0.0.1:1/")
        await lateness.lateness_ms(node, 1, ahead_ms=0)  # the node finds out that they are dead
        yield
        for number in range(count):
            await client.sinks.delete(f"dead-{number}")
        await asyncio.sleep(2)  # their rows go


def main() -> int:
    parser = argparse.ArgumentParser(description="What the event feed and dead sinks cost.")
    parser.add_argument("--jobs", type=int, default=3_000, help="in each turn, by the hundred (3000)")
    parser.add_argument("--sinks", type=int, default=100, help="dead ones (100)")
    parser.add_argument("--seconds", type=float, default=20.0, help="of precise jobs, twice (20)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments = parser.parse_args()
    setup_logs(level="warning", format="text")
    figures = run_loop(cost(arguments.jobs))
    with running_node() as node:
        name = f"{arguments.sinks} dead sinks"
        figures += run_loop(lateness.felt(node, name, lambda: dead_sinks(node, arguments.sinks), arguments.seconds))
    return report("the event feed", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
