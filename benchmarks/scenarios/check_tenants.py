"""A check of many tenants: `python -m benchmarks.scenarios.check_tenants [--tenants 100 1000] [--check]`.

`check --all-tenants` runs with `--overdue` off and on, three times: while the tenants have no queues, once each has three empty ones, and
once one of those has a job that is not overdue yet. The node counts the requests, and the time is that of the whole command.
"""

from __future__ import annotations

import argparse
import asyncio
import re
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from benchmarks.harness.client import Connection, connections, run_loop, send
from benchmarks.harness.common import BenchmarkFailed, Figure, report, temporary_directory
from benchmarks.scenarios.check import start_nodes, time_check

Request = tuple[str, str, object]

QUEUES: Final = ("mail", "reports", "shop")
# The requests that lead to each stage. `{}` stands for the tenant.
STAGES: Final[dict[str, list[Request]]] = {
    "no queues": [("PUT", "/v1/tenants/{}", {})],
    "empty queues": [("PUT", f"/v1/queues/{queue}", {"late_after_s": 3_600}) for queue in QUEUES],
    "a waiting job": [("POST", "/v1/jobs", {"queue": "shop"})],
}
# A busy machine can cause these.
_IGNORED: Final = ("--ignore=disk-slow", "--ignore=dispatch-late")


async def send_for_each(url: str, tenant_count: int, requests: list[Request]) -> None:
    async def work(line: Connection, tenants: Iterator[str]) -> None:
        for tenant in tenants:
            for method, path, body in requests:
                await send(line, method, path.format(tenant), body, "default" if "{}" in path else tenant)

    tenants = (f"tenant-{number}" for number in range(tenant_count))
    async with connections(int(url.rpartition(":")[2]), 16) as lines:
        await asyncio.gather(*(work(line, tenants) for line in lines))


def count_requests(url: str) -> int:
    """Return how many requests the node's API has served."""
    with urllib.request.urlopen(f"{url}/metrics", timeout=60) as response:
        counts = re.findall(r'^wheelsched_http_requests_total\{.*path="/v1/.*\} (\S+)$', response.read().decode(), re.MULTILINE)
    if not counts:
        raise BenchmarkFailed("/metrics counts no requests")
    return round(sum(map(float, counts)))


def measure(folder: Path, tenant_count: int) -> Iterator[Figure]:
    extra = {}
    with ExitStack() as stack:
        url = start_nodes(folder, 1, stack)
        for stage, requests in STAGES.items():
            run_loop(send_for_each(url, tenant_count, requests))
            counts = []
            for way, options in (("without", ("--overdue", "0")), ("with", ("--overdue", "1h"))):
                before = count_requests(url)
                elapsed_s = time_check(url, 0, "--all-tenants", *_IGNORED, *options)
                counts.append(count_requests(url) - before)
                yield Figure(f"{tenant_count:,} tenants, {stage}: requests {way} --overdue", counts[-1], "requests")
                yield Figure(f"{tenant_count:,} tenants, {stage}: time {way} --overdue", elapsed_s, "s")
            extra[stage] = counts[1] - counts[0]
    for_empty_queues = extra["empty queues"] - extra["no queues"]
    yield Figure(f"{tenant_count:,} tenants: extra requests for empty queues", for_empty_queues, "requests", 0)


def main() -> int:
    parser = argparse.ArgumentParser(description="What tenants and --overdue cost wheelsched check.")
    parser.add_argument("--tenants", type=int, nargs="+", default=[100, 1_000], help="the numbers of tenants (100 and 1,000)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    with temporary_directory() as folder:
        figures = [figure for count in given.tenants for figure in measure(folder / str(count), count)]
    return report("checking all tenants", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
