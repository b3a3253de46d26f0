"""Measure how flows affect the lateness of ordinary precise jobs.

`python -m benchmarks.scenarios.flows [--running 1000] [--wide 100] [--seconds 10] [--check]`

It measures lateness as `lateness.py` does, on one node, in three situations: with no other load, beside running flows that each wait for a
task, and during the second in which many flows of 200 parallel tasks start.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from benchmarks.harness.client import now_ms, run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, percentile, report, running_node
from benchmarks.scenarios import lateness
from wheelsched.client import AsyncClient, NewJob
from wheelsched.core.instants import format_instant
from wheelsched.core.limits import FLOW_TASKS_MAX


@asynccontextmanager
async def running_flows(client: AsyncClient, count: int) -> AsyncIterator[None]:
    flows = await client.jobs.create_many([NewJob("flows", tasks={"first": {}, "second": {"after": ["first"]}})] * count)
    yield
    await asyncio.gather(*(client.jobs.cancel(flow.job_id) for flow in flows))


async def measure(node: Node, *, running: int, wide: int, seconds: float) -> list[Figure]:
    async with AsyncClient(f"http://127.0.0.1:{node.port}") as client:
        figures = await lateness.felt(node, f"{running} running flows", lambda: running_flows(client, running), seconds)
        due_ms = round(now_ms() + lateness.AHEAD_MS) + 1_000 + 30 * wide
        tasks = {f"t{number}": {"queue": "wide"} for number in range(FLOW_TASKS_MAX)}
        await client.jobs.create_many([NewJob("wide-flows", tasks=tasks, run_at=format_instant(due_ms))] * wide)
        await asyncio.sleep((due_ms - lateness.AHEAD_MS - now_ms()) / 1000)
        meanwhile = percentile(await lateness.lateness_ms(node, 1), 0.99)
        await asyncio.sleep(1 + wide / 30)
        starts = [flow.started_at.timestamp() async for flow in client.jobs.iterate(queue="wide-flows") if flow.started_at]
    if len(starts) != wide:
        raise BenchmarkFailed(f"{len(starts)} of {wide} flows have started")
    return [
        *figures,
        Figure(f"lateness p99, while {wide} flows of {FLOW_TASKS_MAX} tasks start", meanwhile, "ms", 100.0),
        Figure("the last of those started after", max(starts) * 1000 - due_ms, "ms"),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description="Lateness of plain precise jobs beside flows.")
    parser.add_argument("--running", type=int, default=1_000, help="flows that run all the time (1000)")
    parser.add_argument("--wide", type=int, default=100, help="flows of 200 first tasks that are due at once (100)")
    parser.add_argument("--seconds", type=float, default=10.0, help="length of the first two measurements (10)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments = parser.parse_args()
    with running_node() as node:
        figures = run_loop(measure(node, running=arguments.running, wide=arguments.wide, seconds=arguments.seconds))
    return report("plain precise jobs, 200 a second, beside flows", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
