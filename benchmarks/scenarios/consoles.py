"""Ten open consoles on 9,000 queues: `python -m benchmarks.scenarios.consoles [--tenants 3000] [--check]`.

Every queue has a job for later and has been polled, and one tenant in fifty has a backlog without a worker. Another tenant runs precise
jobs, first alone and then beside the consoles. Those send the requests of the cluster's overview and of the Tenants page.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import Iterator
from typing import Any

from benchmarks.harness.client import Connection, connections, get, instant, instant_ms, now_ms, post, run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, Node, percentile, report, running_node

QUEUES = ("mail", "invoices", "reports")
STUCK_EVERY = 50
JOBS_PER_S = 50
POLL_S = 2.0
OVERVIEW = "/v1/overview?all_tenants=true"
PAGES = (
    (OVERVIEW, "/v1/tenants?order=load&limit=3"),
    ("/v1/tenants?order=trouble&limit=50",),
    ("/v1/tenants?order=load&limit=50&search=7",),
)
CPU_PERCENT_MAX = 10.0
# The p99 of lateness may double, or grow to this.
LATENESS_MS_ALLOWED = 25.0


async def send(line: Connection, method: str, path: str, body: object, tenant: str = "default") -> Any:
    request = post(path, json.dumps(body).encode(), has_key=False).removeprefix(b"POST")
    return json.loads(await line.ask(method.encode() + request.replace(b"\r\n", f"\r\nWheelsched-Tenant: {tenant}\r\n".encode(), 1)))


async def add_tenants(line: Connection, numbers: Iterator[int]) -> None:
    for number in numbers:
        tenant = f"tenant-{number}"
        await send(line, "PUT", f"/v1/tenants/{tenant}", {"max_pending": 10_000})
        await send(line, "POST", "/v1/claims", {"queues": QUEUES}, tenant)
        jobs: list[object] = [{"queue": queue, "delay_s": 7_200} for queue in QUEUES]
        if number % STUCK_EVERY == 0:
            await send(line, "PUT", "/v1/queues/mail", {"late_after_s": 1}, tenant)
            jobs += [{"queue": "mail"}] * 20
        await send(line, "POST", "/v1/jobs:batch", {"jobs": jobs}, tenant)


async def keep_console_open(port: int, number: int, count: int, served: list[str]) -> None:
    await asyncio.sleep(POLL_S * number / count)
    async with connections(port, 1) as (line,):
        while True:
            for path in PAGES[number % len(PAGES)]:
                await line.ask(get(path))
                served.append(path)
            await asyncio.sleep(POLL_S)


async def run_jobs(node: Node, seconds: float, console_count: int) -> tuple[float, list[float], int]:
    """Return the node's use of a core in percent, how late a worker received each precise job, and the consoles' response count."""
    served: list[str] = []
    async with connections(node.port, 1) as (line,), asyncio.TaskGroup() as tasks:
        first_ms, count = now_ms() + 1_000, int(seconds * JOBS_PER_S)
        jobs = [{"queue": "precise", "run_at": instant(first_ms + 1_000 * number / JOBS_PER_S)} for number in range(count)]
        for at in range(0, count, 1_000):
            await send(line, "POST", "/v1/jobs:batch", {"jobs": jobs[at : at + 1_000]})
        await asyncio.sleep((first_ms - now_ms()) / 1000)
        consoles = [tasks.create_task(keep_console_open(node.port, number, console_count, served)) for number in range(console_count)]
        began_s, cpu_s, late_ms = time.monotonic(), node.cpu_s(), list[float]()
        while len(late_ms) < count:
            claimed = (await send(line, "POST", "/v1/queues/precise:claim", {"max": 100, "wait_s": 30, "lease_s": 3_600}))["jobs"]
            if not claimed:
                raise BenchmarkFailed(f"only {len(late_ms)} of {count} precise jobs started")
            late_ms += [now_ms() - instant_ms(job["fire_at"]) for job in claimed]
        for console in consoles:
            console.cancel()
        return 100 * (node.cpu_s() - cpu_s) / (time.monotonic() - began_s), late_ms, len(served)


async def measure(node: Node, tenant_count: int, console_count: int, seconds: float) -> list[Figure]:
    async with connections(node.port, 100) as lines:
        numbers = iter(range(tenant_count))
        await asyncio.gather(*(add_tenants(line, numbers) for line in lines))
    alone_percent, alone_ms, _ = await run_jobs(node, seconds, 0)
    beside_percent, beside_ms, served_count = await run_jobs(node, seconds, console_count)
    overview, stuck_count = json.loads(node.get(OVERVIEW)), len(range(0, tenant_count, STUCK_EVERY))
    if overview["trouble_count"] < stuck_count:
        raise BenchmarkFailed(f"the overview has {overview['trouble_count']} problems, although {stuck_count} tenants are stuck")
    alone_p99_ms = percentile(alone_ms, 0.99)
    return [
        Figure("responses to the consoles", served_count, "responses"),
        Figure("CPU without consoles", alone_percent, "% of a core"),
        Figure("CPU that the consoles add", beside_percent - alone_percent, "% of a core", CPU_PERCENT_MAX),
        Figure("lateness without consoles, p99", alone_p99_ms, "ms"),
        Figure("lateness with consoles, p99", percentile(beside_ms, 0.99), "ms", max(2 * alone_p99_ms, LATENESS_MS_ALLOWED)),
        Figure("lateness without consoles, max", max(alone_ms), "ms"),
        Figure("lateness with consoles, max", max(beside_ms), "ms"),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description="What open consoles cost a node with thousands of tenants.")
    parser.add_argument("--tenants", type=int, default=3_000, help="each has three queues (3,000)")
    parser.add_argument("--consoles", type=int, default=10, help="how many are open (10)")
    parser.add_argument("--seconds", type=float, default=20.0, help="the length of each of the two phases (20)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    with running_node() as node:
        figures = run_loop(measure(node, given.tenants, given.consoles, given.seconds))
    return report(f"{given.consoles} consoles, {given.tenants * len(QUEUES):,} queues", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
