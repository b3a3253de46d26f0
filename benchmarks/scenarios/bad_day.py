"""A small tenant beside a sick node or a heavy neighbour: `python -m benchmarks.scenarios.bad_day [CASE ...] [--commit COMMIT] [--check]`.

The small tenant creates 40 precise jobs a second, each due a second later. Half are for workers, and half are callbacks. In a cluster, it
never connects to the node that the faults hit. The goal is that 99% of its jobs start within a second, or 0.25 s beside a neighbour.
Beside `schedules`, its workers' jobs are runs of schedules too.
For a machine's fault, the count begins ten seconds after the fault. For a neighbour, it lasts until the neighbour's work is done.

A case is NAME, NAME:SIZE, `machines` or `neighbours`. Each gets new nodes. All need a C compiler, and those that drop packets also need
root and nftables.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import math
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.client import meanwhile, now_ms, run_loop, sleep_until
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, percentile, report
from benchmarks.harness.machine_faults import SICK_NODE, MachineFaults, prepare_faults
from benchmarks.harness.neighbours import Neighbour, running_neighbour
from benchmarks.harness.served import served_cluster
from benchmarks.harness.tenant_load import PRECISE, SETTINGS, TenantLoad, open_load
from benchmarks.scenarios.many_tenants import tree_of
from tests.harness.cluster_process import ClusterProcesses

SMALL: Final = 0  # the tenant's number
JOBS_PER_S: Final = 40
WORKERS: Final = 8
WARM_UP_S: Final = 2
ON_TIME_MS: Final = 1_000
NEIGHBOUR_P99_MS_MAX: Final = 250
# A job that has not started this long after the last create counts as starting then.
LAST_START_S_MAX: Final = 4


class Case(NamedTuple):
    name: str
    size: int = 0

    def __str__(self) -> str:
        return f"{self.name}:{self.size}" if self.size else self.name


MACHINES: Final = (
    Case("crash"),
    Case("pauses", 800),
    Case("throttled", 5),
    Case("slow_disk", 150),
    Case("slow_disk", 600),
    Case("slow_disks", 100),
    Case("packet_loss", 5),
    Case("packet_loss", 20),
    Case("no_egress"),
    Case("frozen_sender"),
)
NEIGHBOURS: Final = (
    Case("precise_burst", 100_000),
    Case("callback_burst", 20_000),
    Case("schedules", 20_000),
    Case("hung_hosts", 200),
    Case("deadlines", 100_000),
    Case("open_parents", 60_000),
    Case("lost_workers", 50_000),
    Case("bulk_import", 8),
    Case("big_payloads", 8),
    Case("dashboards", 16),
    Case("empty_polls", 200),
    Case("delete_tenant", 100_000),
)
CASES: Final = (Case("calm"), *MACHINES, *NEIGHBOURS)


class SmallTenant:
    """Creates jobs at a steady rate, whether or not earlier requests have returned, and reports how late they start."""

    def __init__(self, load: TenantLoad, requests: asyncio.TaskGroup, *, has_schedules: bool) -> None:
        self._has_schedules = has_schedules
        self._load = load
        self._requests = requests
        self._created_count = 0

    async def produce(self, seconds: float, *, and_until: Callable[[], bool] = lambda: True) -> dict[int, float]:
        """Create jobs for at least `seconds`, and return their due times by their numbers."""
        began_ms, due_ms = now_ms(), dict[int, float]()
        while len(due_ms) < seconds * JOBS_PER_S or not and_until():
            await sleep_until(began_ms + len(due_ms) * 1000 / JOBS_PER_S)
            is_callback, at_ms = len(due_ms) % 2 == 1, now_ms() + 1_000
            is_schedule = self._has_schedules and not is_callback
            at_ms = math.ceil(at_ms / 1000 + 1) * 1000 if is_schedule else at_ms
            job = self._load.job(SMALL, PRECISE, at_ms, is_callback=is_callback, queue="hooks" if is_callback else "q")
            due_ms[job["payload"]["number"]] = at_ms
            self._requests.create_task(self._schedule(job) if is_schedule else self._create(job))
        self._created_count += len(due_ms)
        return due_ms

    async def _create(self, job: dict[str, Any]) -> None:
        key = job.pop("idempotency_key")
        await self._load.must("POST", "/v1/jobs", SMALL, job, headers=f"Idempotency-Key: {key}\r\n")

    async def _schedule(self, job: dict[str, Any]) -> None:
        name, at = job.pop("idempotency_key"), job.pop("run_at")
        schedule = {"every_s": 3_600, "start_at": at, "anchor_at": at, "overlap": "forbid", "job_template": job}
        await self._load.must("PUT", f"/v1/schedules/{name}", SMALL, schedule)

    async def figures(self, case: Case, due_ms: dict[int, float], *, p99_ms_max: float | None = None) -> list[Figure]:
        """Wait for the last jobs to start, and return the figures of those in `due_ms`."""
        with suppress(BenchmarkFailed):
            await self._load.wait_started(self._created_count, LAST_START_S_MAX)
        started_ms = {number: at_ms for (number, _), at_ms in self._load.started_at_ms.items()}
        late_ms = [started_ms.get(number, now_ms()) - at_ms for number, at_ms in due_ms.items()]
        late_percent = 100 * sum(ms > ON_TIME_MS for ms in late_ms) / len(late_ms)
        on_time = f"{100 - late_percent:.1f}% of {len(late_ms):,} on time; {len(due_ms.keys() - started_ms)} not started"
        kinds = f"workers {percentile(late_ms[::2], 0.99):,.0f}, callbacks {percentile(late_ms[1::2], 0.99):,.0f}"
        return [
            Figure(f"{case}: late jobs", late_percent, "%", 1, on_time),
            Figure(f"{case}: p99", percentile(late_ms, 0.99), "ms", p99_ms_max, f"{kinds}; median {percentile(late_ms, 0.5):,.0f}"),
        ]


async def spread_leaders(cluster: ClusterProcesses, load: TenantLoad) -> None:
    """Give each node its share of the leaderships now, which a new cluster would take minutes to do."""
    groups = (await load.must("GET", "/v1/cluster", None, None))["groups"]
    counts = dict.fromkeys(cluster.names, 0)
    for group in groups:
        leader = min((replica["node"] for replica in group["replicas"] if replica["role"] == "voter"), key=counts.__getitem__)
        counts[leader] += 1
        if leader != group["leader"]:
            await load.must("POST", f"/v1/cluster/groups/{group['group']}:transfer", None, {"to": leader})


async def measure(cluster: ClusterProcesses, case: Case, arguments: argparse.Namespace) -> list[Figure]:
    healthy = [name for name in cluster.names if name != SICK_NODE]
    async with open_load(cluster, 2, nodes=healthy) as load, asyncio.TaskGroup() as requests:
        if healthy:
            await spread_leaders(cluster, load)
        faults = MachineFaults(cluster, await load.add_receiver(SMALL, 0.05))
        tenant = SmallTenant(load, requests, has_schedules=case.name == "schedules")
        for _ in range(WORKERS):
            load.add_worker(SMALL)
        await load.wait_started(len(await tenant.produce(WARM_UP_S)))

        async def aftermath() -> Figure:
            trouble = sorted({found["code"] for found in (await load.must("GET", "/v1/overview", SMALL, None))["trouble"]})
            led = await asyncio.to_thread(cluster.led_by, SICK_NODE)
            return Figure(f"{case}: {SICK_NODE} then leads", len(led), "groups", note=f"trouble: {', '.join(trouble) or 'none'}")

        if hasattr(faults, case.name):
            async with meanwhile(getattr(faults, case.name)(case.size)):
                await tenant.produce(0 if case.name == "calm" else arguments.settle_s)
                return [*await tenant.figures(case, await tenant.produce(arguments.seconds)), await aftermath()]
        async with running_neighbour(*case, cluster.http_ports.values(), seconds=arguments.seconds, slack=arguments.slack) as work:
            due_ms = await tenant.produce(arguments.seconds, and_until=work.done)
            own_work = Figure(f"{case}: the neighbour took", work.result().seconds, "s", note=work.result().what)
            return [*await tenant.figures(case, due_ms, p99_ms_max=NEIGHBOUR_P99_MS_MAX), own_work, await aftermath()]


def run_case(case: Case, tree: Path, arguments: argparse.Namespace) -> int:
    """Measure one case on new nodes, print its figures, and return the exit code."""

    def prepare(cluster: ClusterProcesses) -> None:
        prepare_faults(cluster)
        for node in cluster.nodes.values():
            node.has_own_session = False  # or the neighbour's low priority might have no effect

    with served_cluster(arguments.nodes, tree, balanced=False, settings=SETTINGS, prepare=prepare) as cluster:
        try:
            figures = run_loop(measure(cluster, case, arguments))
        finally:
            if arguments.logs:
                print(cluster.log_tails(), file=sys.stderr)
    return report(f"{case}, {arguments.nodes} node(s), {arguments.commit or 'working tree'}", figures, check=arguments.check)


def parse_cases(text: str) -> list[Case]:
    if text in ("machines", "neighbours"):
        return list(MACHINES if text == "machines" else NEIGHBOURS)
    name, _, size = text.partition(":")
    known = [case for case in CASES if case.name == name]
    if not known or (size and not (size.isdecimal() and int(size))):
        raise argparse.ArgumentTypeError(f"{text!r} is not a known case with a positive size; --help lists the cases")
    return [Case(name, int(size))] if size else known


def main() -> int:
    listing = "\n".join(f"  {case!s:<23}{getattr(Neighbour if case in NEIGHBOURS else MachineFaults, case.name).__doc__}" for case in CASES)
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"cases:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "cases", nargs="*", type=parse_cases, default=[MACHINES, NEIGHBOURS], metavar="CASE", help="all but calm by default"
    )
    parser.add_argument("--nodes", type=int, default=3, help="the size of the cluster (3)")
    parser.add_argument("--seconds", type=float, default=10.0, help="measure each case for at least this long (10)")
    parser.add_argument("--settle-s", type=float, default=10.0, help="begin to count this long after a machine's fault (10)")
    parser.add_argument("--slack", type=float, default=1.0, help="multiply the time that a neighbour has to create its jobs (1)")
    parser.add_argument("--commit", help="run the nodes of this commit or built checkout instead of the working tree")
    parser.add_argument("--logs", action="store_true", help="print each node's last warnings")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    arguments = parser.parse_args()
    tree = tree_of(arguments.commit) if arguments.commit else ROOT
    return max(run_case(case, tree, arguments) for case in itertools.chain(*arguments.cases))


if __name__ == "__main__":
    sys.exit(main())
