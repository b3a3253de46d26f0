"""Measure what a child costs a node in a small and in a large fan-out.

`python -m benchmarks.scenarios.fan_out [--sizes 10000 100000] [--check]`

Each size gets a new node. One parent's children are created, run and listed, and another parent's children are created and cancelled.
RocksDB's buffers and the job cache grow with any jobs until they are full, so memory is compared with as many ordinary jobs.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, report, running_node
from wheelsched.client import AsyncClient, Completion, NewJob
from wheelsched.core.limits import BATCH_ITEMS_MAX, CLAIM_JOBS_MAX

# How much more CPU time a child may take in a larger fan-out, and how much more memory the node may need than for ordinary jobs.
CPU_RATIO_MAX = 1.5
EXTRA_MIB_MAX = 32.0


async def work_off(client: AsyncClient, count: int) -> None:
    while count:
        jobs = await client.claim("children", jobs_max=CLAIM_JOBS_MAX, wait_s=30)
        await client.complete_many([Completion(job.lease_token, "succeeded") for job in jobs])
        count -= len(jobs)


async def measure_children(node: Node, count: int) -> tuple[dict[str, float], float]:
    """Return the node's CPU microseconds per child in each phase, and its growth in MiB once the first parent's children have run."""
    costs: dict[str, float] = {}

    @contextmanager
    def phase(name: str) -> Iterator[None]:
        before_s = node.cpu_s()
        yield
        costs[name] = (node.cpu_s() - before_s) * 1e6 / count

    before = node.rss_bytes()
    async with AsyncClient(f"http://127.0.0.1:{node.port}") as client:
        with phase("create"):
            async with client.jobs.fan_out("parents") as parent:
                await parent.add_many(NewJob("children", number) for number in range(count))
        with phase("claim and complete"):
            await work_off(client, count)
        grown_mib = (node.rss_peak_bytes() - before) / 2**20
        with phase("list"):
            listed = sum([1 async for _ in client.jobs.iterate(parent=parent.job_id, status="SUCCEEDED")])
        (claimed,) = await client.claim("parents", wait_s=30)
        if claimed.children is None or not claimed.children.succeeded == listed == count:
            raise BenchmarkFailed(f"the parent of {count} children has {claimed.children}, and lists {listed}")
        async with client.jobs.fan_out("parents") as parent:
            await parent.add_many(NewJob("children", number) for number in range(count))
        with phase("cancel"):
            job = await client.jobs.cancel(parent.job_id)
            while job.children is not None and job.children.unfinished:
                await asyncio.sleep(0.05)
                job = await client.jobs.get(parent.job_id)
    return costs, grown_mib


async def measure_ordinary_jobs(node: Node, count: int) -> float:
    """Return the node's growth in MiB once `count` ordinary jobs have run."""
    before = node.rss_bytes()
    async with AsyncClient(f"http://127.0.0.1:{node.port}") as client:
        for start in range(0, count, BATCH_ITEMS_MAX):
            await client.jobs.create_many(NewJob("children", number) for number in range(start, min(start + BATCH_ITEMS_MAX, count)))
        await work_off(client, count)
    return (node.rss_peak_bytes() - before) / 2**20


def main() -> int:
    parser = argparse.ArgumentParser(description="CPU time and memory per child, in fan-outs of different sizes.")
    parser.add_argument("--sizes", type=int, nargs="+", default=(10_000, 100_000), help="children per parent (10000 100000)")
    parser.add_argument("--check", action="store_true", help="exit 1 where a bound is broken")
    arguments = parser.parse_args()
    figures: list[Figure] = []
    smallest: dict[str, float] = {}
    for count in sorted(arguments.sizes):
        with running_node() as node:
            costs, grown_mib = run_loop(measure_children(node, count))
        with running_node() as node:
            ordinary_mib = run_loop(measure_ordinary_jobs(node, count))
        for name, cost in costs.items():
            figures.append(Figure(f"{count:,} children: {name}", cost, "CPU µs each", smallest[name] * CPU_RATIO_MAX if smallest else None))
        note = f"{ordinary_mib:.0f} MiB for as many ordinary jobs"
        figures.append(Figure(f"{count:,} children: peak memory added", grown_mib, "MiB", ordinary_mib + EXTRA_MIB_MAX, note))
        smallest = smallest or costs
    return report("the cost of a child", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
