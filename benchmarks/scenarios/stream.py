"""Jobs that arrive one at a time: `python -m benchmarks.scenarios.stream PART [--against COMMIT] [--check]`.

Single creates with the caller's own keys arrive at random times and at random nodes. Each job is due two seconds later. Nine tenants in
ten have a callback host, and the tenth has a worker. Real nodes are aged: they use TLS and tokens, and each load first runs for two
retention periods, so that jobs, keys and events expire as fast as they arrive.

`counts`    Log entries, messages, fsyncs and requests per job, with and without the beat, in a simulation that ignores the machine's load.
`cores`     The CPU time and lateness of real nodes at each of `--rates`.
`highest`   Raise the rate from the first of `--rates` in steps of 15%, until a create fails or p99 lateness reaches a second.
`saturated` The rate, CPU time and memory with callers that pause only while jobs are a second late.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import subprocess
import sys
from bisect import bisect
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import combinations
from pathlib import Path
from statistics import mean, median
from typing import Final, NamedTuple

from benchmarks.harness.aged import aged_cluster
from benchmarks.harness.client import now_ms, run_loop, sleep_until
from benchmarks.harness.common import ROOT, Figure, percentile, report
from benchmarks.harness.served import served_cluster
from benchmarks.harness.tenant_load import PRECISE, SETTINGS, Credentials, TenantLoad, for_each, open_load
from benchmarks.scenarios.many_tenants import CREATES_IN_FLIGHT_MAX, cpu_s, largest_rss_mib, tree_of
from benchmarks.scenarios.peers import positive
from tests.harness.calling import on_virtual_loop
from tests.harness.cluster_process import ClusterProcesses
from tests.sim.stream_sim import GOALS, RATE, count_stream
from wheelsched.core.settings import SchedulerSettings
from wheelsched.runtime.logs import setup_logs

DELAY_MS: Final = 2_000
# After this long, jobs start and finish as fast as they arrive.
RAMP_MS: Final = DELAY_MS + 700
STEP: Final = 1.15
HIGHEST: Final = "highest sustained rate"
LATE_MS: Final = 1_000
MEMORY_SAMPLES: Final = 30
MEMORY_GROWTH_MAX: Final = 1.1


class Build(NamedTuple):
    name: str
    tree: Path
    python: str = sys.executable


class Step(NamedTuple):
    cores: float
    late_p99_ms: float
    create_p99_ms: float
    rejected: int

    @property
    def is_sustained(self) -> bool:
        # A create that takes longer than its job's delay moves the due time, and would hide the lateness.
        return not self.rejected and max(self.late_p99_ms, self.create_p99_ms) < LATE_MS


async def try_create(load: TenantLoad, tenant: int, at_ms: float) -> bool:
    return await load.try_create(tenant, load.job(tenant, PRECISE, at_ms + DELAY_MS, is_callback=tenant % 10 > 0))


async def add_consumers(load: TenantLoad, tenants: int, *, has_workers: bool = True) -> None:
    """Give every tenth tenant a worker, and the others a callback host. Without `has_workers`, all get a callback host."""
    for tenant in range(tenants):
        if tenant % 10 or not has_workers:
            await load.add_receiver(tenant, 0.05 + 0.25 * tenant / tenants)
        else:
            load.add_worker(tenant)


async def run_step(
    read_cpu_s: Callable[[], float], load: TenantLoad, tenants: int, rate: int, seconds: float, ramp_ms: int = RAMP_MS
) -> Step:
    """Send creates at `rate`, whether or not earlier ones have returned, and wait until all their jobs have started."""
    rng, took_ms, earlier = random.Random(rate), list[float](), load.started_count

    async def create(at_ms: float) -> bool:
        is_accepted = await try_create(load, rng.randrange(tenants), at_ms)
        took_ms.append(now_ms() - at_ms)
        return is_accepted

    async def measure_cores() -> float:
        await asyncio.sleep(ramp_ms / 1000)
        before_s, began_ms = read_cpu_s(), now_ms()
        await asyncio.sleep(seconds)
        return (read_cpu_s() - before_s) * 1000 / (now_ms() - began_ms)

    span_ms, start_ms = ramp_ms + seconds * 1000, now_ms()
    arrivals = sorted(start_ms + rng.random() * span_ms for _ in range(round(rate * span_ms / 1000)))
    cores, sent = asyncio.create_task(measure_cores()), list[asyncio.Task[bool]]()
    for at_ms in arrivals:
        if at_ms > now_ms():
            await sleep_until(at_ms)
        if len(sent) - len(took_ms) < CREATES_IN_FLIGHT_MAX:
            sent.append(asyncio.create_task(create(at_ms)))
    accepted = sum(await asyncio.gather(*sent))
    await load.wait_started(earlier + accepted)
    return Step(await cores, percentile(load.take_lateness()[PRECISE], 0.99), percentile(took_ms, 0.99), len(arrivals) - accepted)


async def at_rates(arguments: argparse.Namespace, cluster: ClusterProcesses, load: TenantLoad, ramp_ms: int) -> list[Figure]:
    is_search = arguments.part == "highest"
    rates = arguments.rates or ([1_000] if is_search else [100, 300, 1_000])
    if is_search:
        rates = [round(rates[0] * STEP**number) for number in range(arguments.steps)]
    figures, best = [], 0
    for rate in rates:
        step = await run_step(partial(cpu_s, cluster), load, arguments.tenants, rate, arguments.seconds, ramp_ms)
        note = f"create p99 {step.create_p99_ms:,.0f} ms, {step.rejected:,} rejected"
        figures += [
            Figure(f"CPU at {rate:,} a second", step.cores, "cores", note=f"{step.cores * 1000 / rate:.2f} ms per job"),
            Figure(f"lateness p99 at {rate:,} a second", step.late_p99_ms, "ms", note=note),
        ]
        if is_search and not step.is_sustained:
            break
        best = rate
    note = "the last step was sustained too" if best == rates[-1] else ""
    return [*figures, Figure(HIGHEST, best, "jobs/s", note=note)] if is_search else figures


@asynccontextmanager
async def saturating(load: TenantLoad, tenants: int, caller_count: int) -> AsyncIterator[None]:
    """Create jobs as fast as they start for as long as the block lasts. Then wait until all of them have started."""
    rng, accepted_at_ms, earlier, is_over = random.Random(1), list[float](), load.started_count, False

    async def call() -> None:
        while not is_over:
            is_behind = bisect(accepted_at_ms, now_ms() - DELAY_MS - LATE_MS) > load.started_count - earlier
            if not is_behind and await try_create(load, rng.randrange(tenants), now_ms()):
                accepted_at_ms.append(now_ms())
            else:
                await asyncio.sleep(0.1)

    async with asyncio.TaskGroup() as callers:
        for _ in range(caller_count):
            callers.create_task(call())
        yield
        is_over = True
    await load.wait_started(earlier + len(accepted_at_ms))


async def saturated(arguments: argparse.Namespace, cluster: ClusterProcesses, load: TenantLoad, ramp_ms: int) -> list[Figure]:
    """Create jobs as fast as the cluster starts them, and count the starts."""
    async with saturating(load, arguments.tenants, arguments.callers):
        await asyncio.sleep(ramp_ms / 1000)
        purged_before, run_before = await count_purged(load, arguments.tenants)
        before_s, began_ms, started, memory_mib = cpu_s(cluster), now_ms(), load.started_count, []
        for _ in range(MEMORY_SAMPLES):
            await asyncio.sleep(arguments.seconds / MEMORY_SAMPLES)
            memory_mib.append(largest_rss_mib(cluster))
        used_s, took_ms, count = cpu_s(cluster) - before_s, now_ms() - began_ms, load.started_count - started
        purged, run = await count_purged(load, arguments.tenants)
    third = MEMORY_SAMPLES // 3
    middle_mib, last_mib = mean(memory_mib[third:-third]), mean(memory_mib[-third:])
    growth_max = MEMORY_GROWTH_MAX if arguments.seconds >= 1_800 else None  # a shorter run is still filling RocksDB's caches
    return [
        Figure("saturated rate", count * 1000 / took_ms, "jobs/s", note=f"{load.rejected.total():,} requests rejected"),
        Figure("CPU per job", used_s * 1000 / max(count, 1), "ms"),
        Figure("purged for each job that ran", (purged - purged_before) / max(run - run_before, 1), "jobs"),
        Figure("memory of the largest node", last_mib, "MiB"),
        Figure("memory growth", last_mib / middle_mib, "x", growth_max, "the last third of the run, to the middle third"),
    ]


async def count_purged(load: TenantLoad, tenants: int) -> tuple[int, int]:
    """Return how many jobs have been purged, and how many have started. A build that falls behind with purging would just seem fast."""
    counts = []

    async def count(tenant: int) -> None:
        for queue in (await load.must("GET", "/v1/queues", tenant, None))["queues"]:
            counts.extend(sum(queue["depth"].get(status, {}).values()) for status in ("RUNNING", "SUCCEEDED"))

    before = load.started_count
    await for_each(range(tenants), count)
    started = (before + load.started_count) // 2
    return started - sum(counts), started


async def purged_share(load: TenantLoad, tenants: int) -> Figure:
    purged, started = await count_purged(load, tenants)
    return Figure("jobs purged", 100 * purged / started, "%")


def on_real_nodes(arguments: argparse.Namespace, build: Build) -> list[Figure]:
    tenants, nodes, groups = arguments.tenants, arguments.nodes, arguments.groups
    part = saturated if arguments.part == "saturated" else at_rates

    async def measure(cluster: ClusterProcesses, ramp_ms: int, credentials: Credentials | None = None) -> list[Figure]:
        async with open_load(cluster, tenants, credentials=credentials) as load:
            await add_consumers(load, tenants)
            await run_step(partial(cpu_s, cluster), load, tenants, tenants, 0.5)  # creates the queues, signing keys and connections
            return [*await part(arguments, cluster, load, ramp_ms), await purged_share(load, tenants)]

    if arguments.new:
        with served_cluster(nodes, build.tree, balanced=False, settings=SETTINGS, group_count=groups, python=build.python) as cluster:
            return run_loop(measure(cluster, RAMP_MS))
    with aged_cluster(nodes, build.tree, build.python, group_count=groups, retention_s=arguments.retention_s) as (cluster, credentials):
        return run_loop(measure(cluster, RAMP_MS + 2_000 * arguments.retention_s, credentials))


def compare(arguments: argparse.Namespace, builds: list[Build]) -> list[Figure]:
    """Measure the builds in turns. Return the last one's medians, and each one's ratios to the earlier ones."""
    runs: dict[Build, list[dict[str, Figure]]] = {build: [] for build in builds}
    for number in range(1, arguments.rounds + 1):
        for build in builds:
            figures = on_real_nodes(arguments, build)
            if arguments.rounds == len(builds) == 1:
                return figures
            report(f"round {number}, {build.name}", figures, check=False)
            runs[build].append({figure.name: figure for figure in figures})

    def median_of(build: Build, name: str) -> float:
        return median(run[name].value for run in runs[build])

    last = builds[-1]
    names = [HIGHEST] if arguments.part == "highest" else list(runs[last][0])
    figures = [replace(runs[last][0][name], value=median_of(last, name), note=f"the median of {last.name}") for name in names]
    for earlier, later in combinations(builds, 2):
        for name in names:
            if base := median_of(earlier, name):
                figures.append(Figure(f"{name}, {later.name} to {earlier.name}", median_of(later, name) / base, "x"))
    return figures


def compiled_python(name: str) -> str:
    """Return an interpreter's path. Reject one that lacks the working tree's compiled modules, because a comparison would be unfair."""
    path = Path(shutil.which(name) or name).absolute()
    check = "from wheelsched._native import missing_modules; raise SystemExit(len(missing_modules()))"
    if not shutil.which(path) or subprocess.call([path, "-c", check], cwd=ROOT):
        raise argparse.ArgumentTypeError(f"{name} cannot load the compiled modules; run `make VENV=FOLDER PYTHON3=PYTHON setup`")
    return str(path)


def counts(arguments: argparse.Namespace) -> list[Figure]:
    setup_logs(level="error", format="text")
    figures = []
    for rate in arguments.rates or [RATE]:
        plain, on_beat = (
            on_virtual_loop(count_stream(arguments.nodes, arguments.groups, arguments.tenants, rate, beat_ms=beat_ms))
            for beat_ms in (0, SchedulerSettings().beat_ms)
        )
        for name, value in on_beat.items():
            goal = GOALS.get(name) if rate == RATE else None
            figures.append(Figure(f"{rate:,} a second: {name}", value, "", goal, note=f"{plain[name]:.2f} without the beat"))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("counts", "cores", "highest", "saturated"))
    parser.add_argument("--rates", type=int, nargs="+", help="jobs a second, over all nodes")
    parser.add_argument("--nodes", type=int, default=3, help="at least 3 for counts")
    parser.add_argument("--groups", type=int, default=16, help="by default each node leads about as many as in a large cluster")
    parser.add_argument("--tenants", type=int, default=200)
    parser.add_argument("--seconds", type=float, help="how long each load is measured (one retention period, or 10 with --new)")
    parser.add_argument("--retention-s", type=positive, default=120, help="stands for the hour between a queue's purges too (120)")
    parser.add_argument("--new", action="store_true", help="measure new nodes, without expiry, TLS or tokens")
    parser.add_argument("--callers", type=positive, default=256, help="for saturated: the most creates in flight (256)")
    parser.add_argument("--rounds", type=positive, default=1, help="report the median of this many runs on real nodes")
    parser.add_argument("--python", type=compiled_python, help="also measure the working tree on this interpreter, and print the ratios")
    parser.add_argument("--steps", type=int, default=20, help="for highest: the most rates to try")
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit or built checkout, and print the ratios")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    arguments = parser.parse_args()
    if arguments.part == "counts" and (arguments.nodes < 3 or arguments.against or arguments.python):
        parser.error("counts needs at least 3 nodes, and simulates only the working tree")
    if arguments.seconds is None:
        arguments.seconds = 10 if arguments.new else arguments.retention_s
    builds = [Build("the working tree", ROOT)]
    if arguments.against:
        builds.insert(0, Build(arguments.against, tree_of(arguments.against)))
    if arguments.python:
        builds.append(Build("the other Python", ROOT, arguments.python))
    figures = counts(arguments) if arguments.part == "counts" else compare(arguments, builds)
    return report(f"{arguments.part}, {arguments.nodes} node(s)", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
