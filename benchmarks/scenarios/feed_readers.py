"""What idle readers of the event feed cost: `python -m benchmarks.scenarios.feed_readers [--readers 1000] [--nodes 3] [--check]`.

Every reader waits at the first node, for the events of a queue of its own. Each repeats its request once a minute, and the measurement
lasts as long, so it includes those requests.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Callable
from functools import partial

from benchmarks.harness.client import Connection, connections, get, run_loop
from benchmarks.harness.common import Figure, report
from benchmarks.harness.served import served_cluster
from benchmarks.scenarios.commands import cpu_s_of

CPU_PERCENT_MAX = 5.0


async def follow(line: Connection, number: int, first_wait_s: float, wait_s: float) -> None:
    place, next_wait_s = "from=now", first_wait_s
    while True:
        page = json.loads(await line.ask(get(f"/v1/events?{place}&queue=quiet-{number}&wait_s={next_wait_s:.3f}")))
        place, next_wait_s = f"cursor={page['next_cursor']}", wait_s


async def cpu_percent(cpu_s: Callable[[], float], seconds: float) -> float:
    began_s, before_s = time.monotonic(), cpu_s()
    await asyncio.sleep(seconds)
    return 100 * (cpu_s() - before_s) / (time.monotonic() - began_s)


async def measure(port: int, cpu_s: Callable[[], float], reader_count: int, seconds: float) -> list[Figure]:
    alone_percent = await cpu_percent(cpu_s, seconds / 4)
    settle_s = seconds / 10
    async with connections(port, reader_count) as lines, asyncio.TaskGroup() as tasks:
        readers = [
            tasks.create_task(follow(line, number, min(settle_s + seconds * number / reader_count, seconds), seconds))
            for number, line in enumerate(lines)
        ]
        await asyncio.sleep(settle_s)
        beside_percent = await cpu_percent(cpu_s, seconds)
        for reader in readers:
            reader.cancel()
    return [
        Figure("CPU without readers", alone_percent, "% of a core"),
        Figure("CPU that the readers add", beside_percent - alone_percent, "% of a core", CPU_PERCENT_MAX),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description="What idle readers of the event feed cost a node.")
    parser.add_argument("--readers", type=int, default=1_000, help="how many wait (1,000)")
    parser.add_argument("--nodes", type=int, default=1, help="the size of the cluster; the figures are for the readers' node (1)")
    parser.add_argument("--seconds", type=float, default=60.0, help="the length of the measurement, and of each wait (60)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    with served_cluster(given.nodes, balanced=False) as cluster:
        node = cluster.nodes[cluster.names[0]]
        figures = run_loop(measure(int(node.url.rpartition(":")[2]), partial(cpu_s_of, node.pid), given.readers, given.seconds))
    return report(f"{given.readers:,} idle readers, {given.nodes} nodes", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
