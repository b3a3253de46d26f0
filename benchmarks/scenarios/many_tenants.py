"""Thousands of tenants: `python -m benchmarks.scenarios.many_tenants PART [--nodes 1 3] [--commit COMMIT] [--check]`.

`burst`     1,500 precise and 18,500 flexible jobs are due in the same second. Compare their lateness and cost for 1,000 tenants with the
            same burst for one tenant, and with the precise jobs alone. The main kind is `https`, with one host name for each tenant
            and cold connections; `callbacks` use plain HTTP. With `--beside`, compare only the main burst with another version's.
            The kinds `gunicorn-http` and `gunicorn-https` send all callbacks to one synchronous server.
`idle`      Compare the CPU time of idle nodes with 9,000 queues, each with a waiting worker, with that for 10 queues.
`target`    One node's share of the target load: 3,000 tenants, 300,000 schedules, and nine HTTPS callbacks for each worker's job. Once a
            minute, 20,000 of the schedules are due at once. Find the highest rate of steady creates with precise p99 under a second.
            Each step reports the crowd of precise runs, and the single and flexible jobs of the next 20 seconds, which are the flood.
            With `--beside`, compare only the first step with another version's.

Each measurement starts new nodes. `--scale 0.1` tries a part at a tenth of its size.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple, TypeVar

from benchmarks.harness.client import instant, instant_ms, now_ms, run_loop, sleep_until
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, percentile, process_cpu_s, report, temporary_directory
from benchmarks.harness.https_hosts import HttpsHosts
from benchmarks.harness.served import built_tree, served_cluster
from benchmarks.harness.tenant_load import FLEXIBLE, PRECISE, RECEIVER_DELAY_S, SETTINGS, TenantLoad, for_each, open_load
from tests.harness.cluster_process import ClusterProcesses

T = TypeVar("T")

PARTS: Final = ("burst", "idle", "target")
KINDS: Final = ("https", "workers", "callbacks")
GUNICORN_KINDS: Final = ("gunicorn-http", "gunicorn-https")
NAMED_KINDS: Final = ("https", *GUNICORN_KINDS)  # their hosts have names
PRECISE_JOBS, BURST_JOBS = 1_500, 20_000
TARGET_RATES: Final = (50, 100, 200, 400, 800, 1_600, 3_200)
PERIOD_MS: Final = 60_000
# Creates begin this long before a crowd, and continue through the flood of flexible runs that follows it.
LEAD_MS, FLOOD_MS = 5_000, 20_000
DAY_MS: Final = 86_400_000
# More creates than this are never in flight. A producer that reaches the limit counts its job as rejected.
CREATES_IN_FLIGHT_MAX: Final = 4_000


@dataclass(frozen=True)
class Setup:
    nodes: int
    tree: Path
    scale: float
    hosts: HttpsHosts | None = None
    idle_s: float | None = None
    slack: float = 1.0
    is_precise_only: bool = False

    def scaled(self, count: int) -> int:
        return max(round(count * self.scale), 1)

    def run(self, tenant_count: int, measure: Callable[[ClusterProcesses, TenantLoad], Awaitable[T]]) -> T:
        async def with_load(cluster: ClusterProcesses) -> T:
            async with open_load(cluster, tenant_count) as load:
                return await measure(cluster, load)

        prepare = (lambda _: None) if self.hosts is None else self.hosts.trust
        with served_cluster(self.nodes, self.tree, balanced=False, settings=SETTINGS, prepare=prepare) as cluster:
            return run_loop(with_load(cluster))


def server_pids(cluster: ClusterProcesses) -> list[int]:
    """Return the process ids of all nodes and of their executors."""
    nodes = [node.pid for node in cluster.nodes.values()]
    executors: list[int] = []
    for thread in (thread for pid in nodes for thread in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(OSError):  # The thread has ended.
            executors += map(int, (thread / "children").read_text().split())
    return nodes + executors


def cpu_s(cluster: ClusterProcesses) -> float:
    return sum(map(process_cpu_s, server_pids(cluster)))


def total_rss_mib(cluster: ClusterProcesses) -> float:
    return sum(int(Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in server_pids(cluster)) / 256


def largest_rss_mib(cluster: ClusterProcesses) -> float:
    return max(int(Path(f"/proc/{node.pid}/statm").read_text().split()[1]) for node in cluster.nodes.values()) / 256


async def create_steadily(load: TenantLoad, rate: float, seconds: float, create: Callable[[], Awaitable[bool]]) -> int:
    """Send single creates at a fixed rate, whether or not earlier ones have returned. Return how many were accepted."""
    start_ms, in_flight, sent = now_ms(), set[asyncio.Future[bool]](), []
    for number in range(round(rate * seconds)):
        if (at_ms := start_ms + number * 1000 / rate) > now_ms():
            await sleep_until(at_ms)
        if len(in_flight) >= CREATES_IN_FLIGHT_MAX:
            load.rejected["create not sent"] += 1
            continue
        sent.append(task := asyncio.ensure_future(create()))
        in_flight.add(task)
        task.add_done_callback(in_flight.discard)
    return sum(await asyncio.gather(*sent))


class BurstResult(NamedTuple):
    p99_ms: float  # of the precise jobs
    cpu_us: float  # per job
    rss_mib: float
    connection_count: int
    retried_count: int


async def measure_burst(cluster: ClusterProcesses, load: TenantLoad, *, setup: Setup, tenants: int, jobs: int, kind: str) -> BurstResult:
    precise_count, earlier_count, is_callback = setup.scaled(PRECISE_JOBS), load.started_count, kind != "workers"
    if kind == "https":
        assert setup.hosts is not None
        await load.add_https_receivers(range(tenants), setup.hosts, setup.idle_s)
    elif kind in GUNICORN_KINDS:
        assert setup.hosts is not None
        await load.add_gunicorn(range(tenants), setup.hosts, kind.removeprefix("gunicorn-"))
    elif is_callback and not earlier_count:
        await for_each(range(tenants), load.add_receiver)
    # The CPU time includes the work that the nodes do ahead.
    quiet_ms, ahead_ms = (12_000, 12_000) if kind in NAMED_KINDS else (3_000, 500)
    due_ms = (
        math.ceil(now_ms() / 1000 + 4 + setup.slack * setup.nodes * (0.15 * jobs + tenants * (2 + jobs / 5_000)) / 1000) * 1000 + quiet_ms
    )

    async def create(batch: tuple[int, range]) -> None:
        tenant, numbers = batch
        items = [load.job(tenant, PRECISE if n < precise_count else FLEXIBLE, due_ms, is_callback=is_callback) for n in numbers]
        await load.must("POST", "/v1/jobs:batch", tenant, {"jobs": items})

    of_tenant = [range(tenant, jobs, tenants) for tenant in range(tenants)]
    await for_each(
        [(n.start, n[first : first + 500]) for n in of_tenant for first in range(0, len(n), 500)], create, 16 if tenants > 1 else 4
    )
    if now_ms() > due_ms - quiet_ms:
        raise BenchmarkFailed("creating the jobs took too long; use an idle machine, or raise --slack")
    for number in range(0 if is_callback else max(tenants, 8)):
        load.add_worker(number % tenants, after_s=random.random() * (due_ms - now_ms() - 1_500) / 1000)
    await sleep_until(due_ms - ahead_ms)
    before_s = cpu_s(cluster)
    await load.wait_started(precise_count, kind=PRECISE)
    if not setup.is_precise_only:
        await load.wait_started(earlier_count + jobs, timeout_s=600)  # a synchronous server takes minutes
    await asyncio.sleep(RECEIVER_DELAY_S + 0.4)  # the last completions count too
    late_ms = load.take_lateness()[PRECISE]
    if min(late_ms) < 0:
        raise BenchmarkFailed(f"a job started {-min(late_ms):.1f} ms early")
    if setup.is_precise_only:
        return BurstResult(percentile(late_ms, 0.99), 0, 0, 0, load.retried_count)
    cpu_us = (cpu_s(cluster) - before_s) * 1e6 / jobs
    return BurstResult(percentile(late_ms, 0.99), cpu_us, total_rss_mib(cluster), load.connection_count, load.retried_count)


def compared(name: str, unit: str, values: Sequence[float]) -> list[Figure]:
    """Return the medians of two versions whose runs alternate in `values`, and their ratio."""
    own, other = (
        Figure(label, median(runs), unit, note=" ".join(f"{value:.0f}" for value in runs))
        for label, runs in ((name, values[::2]), (f"{name}, the other version", values[1::2]))
    )
    return [own, other, Figure(f"{name}, ratio", own.value / other.value, "x")] if other.value else [own, other]


def burst_beside(setup: Setup, kinds: list[str], rounds: int, other: Path) -> list[Figure]:
    """Run the burst of many tenants on this version and on the one in `other` by turns, and compare the medians."""
    tenants, figures = setup.scaled(1_000), []
    for kind in kinds:
        measure = partial(measure_burst, setup=setup, tenants=tenants, jobs=setup.scaled(BURST_JOBS), kind=kind)
        results = [replace(setup, tree=tree).run(tenants, measure) for tree in (setup.tree, other) * rounds]
        rows = (("precise p99", "ms"), ("CPU per job", "us"), ("memory of nodes and executors", "MiB"), ("connections opened", ""))
        *columns, retried = zip(*results, strict=True)
        figures.append(Figure(f"{kind}: callbacks that lost an attempt", sum(retried[::2]), "", 0, f"{sum(retried[1::2])} in the other"))
        for (name, unit), values in zip(rows, columns, strict=True):
            if any(values):
                figures += compared(f"{kind}: {name}", unit, values)
    return figures


def burst(setup: Setup, kinds: list[str], rounds: int) -> list[Figure]:
    precise_count, tenants, measure = setup.scaled(PRECISE_JOBS), setup.scaled(1_000), partial(measure_burst, setup=setup)

    async def measure_known_host(cluster: ClusterProcesses, load: TenantLoad) -> float:
        """Return precise p99 of one tenant's callbacks to a host that has already handled as many."""
        await measure(cluster, load, tenants=1, jobs=precise_count, kind="callbacks")
        return (await measure(cluster, load, tenants=1, jobs=setup.scaled(BURST_JOBS), kind="callbacks")).p99_ms

    figures, cpu_of_one = [], {}
    for kind in kinds:
        *taken, (one_ms, cpu_of_one[kind], *_) = (
            setup.run(count, partial(measure, tenants=count, jobs=jobs, kind=kind))
            for count, jobs in (*((tenants, precise_count), (tenants, setup.scaled(BURST_JOBS))) * rounds, (1, setup.scaled(BURST_JOBS)))
        )
        alone, many = [result.p99_ms for result in taken[::2]], [result.p99_ms for result in taken[1::2]]
        alone_ms, many_ms, many_us = median(alone), median(many), median(result.cpu_us for result in taken[1::2])
        figures += [
            Figure(f"{kind}: precise p99, one tenant", one_ms, "ms"),
            Figure(f"{kind}: precise p99, {tenants:,} tenants", many_ms, "ms", note=" ".join(f"{ms:.0f}" for ms in many)),
            Figure(f"{kind}: the same without the flexible jobs", alone_ms, "ms", note=" ".join(f"{ms:.0f}" for ms in alone)),
            Figure(f"{kind}: precise p99 with them, to that without", many_ms / alone_ms, "x", 1.25),
            Figure(f"{kind}: CPU per job, one tenant", cpu_of_one[kind], "us"),
            Figure(f"{kind}: CPU per job, {tenants:,} tenants", many_us, "us"),
            Figure(f"{kind}: CPU per job, many tenants to one", many_us / cpu_of_one[kind], "x", 1.5),
        ]
    if "callbacks" in kinds:
        figures.append(Figure("callbacks: precise p99, one tenant with a known host", setup.run(1, measure_known_host), "ms"))
    if {"callbacks", "workers"} <= cpu_of_one.keys():
        ratio = cpu_of_one["callbacks"] / cpu_of_one["workers"]
        figures.append(Figure("CPU per callback, to that per worker's job", ratio, "x", 3 if setup.nodes == 1 else None))
    return figures


def idle(setup: Setup) -> list[Figure]:
    async def measure(cluster: ClusterProcesses, load: TenantLoad, *, queues: list[tuple[int, str]]) -> tuple[float, float]:
        """Return the cores that each node uses, and the memory of the largest."""

        async def fill(place: tuple[int, str]) -> None:
            jobs = [load.job(place[0], PRECISE, now_ms() + DAY_MS, queue=place[1]) for _ in range(8)]
            await load.must("POST", "/v1/jobs:batch", place[0], {"jobs": jobs})

        await for_each(queues, fill, 8)
        for tenant, queue in queues:
            load.add_worker(tenant, queue, after_s=random.random() * 5)
        await asyncio.sleep(10)
        before_s = cpu_s(cluster)
        await asyncio.sleep(15)
        return (cpu_s(cluster) - before_s) / 15 / setup.nodes, largest_rss_mib(cluster)

    many = setup.scaled(9_000)
    (few_cores, few_mib), (many_cores, many_mib) = (
        setup.run(min(count, 3_000), partial(measure, queues=[(number % 3_000, f"q{number}") for number in range(count)]))
        for count in (10, many)
    )
    return [
        Figure("idle CPU of a node, 10 queues", few_cores * 100, "% of a core"),
        Figure(f"idle CPU of a node, {many:,} queues", many_cores * 100, "% of a core"),
        Figure("idle CPU, many queues to few", many_cores / few_cores, "x", 2),
        Figure("memory, 10 queues", few_mib, "MiB"),
        Figure(f"memory, {many:,} queues", many_mib, "MiB"),
    ]


def crowd_and_flood(load: TenantLoad, run_kinds: dict[int, str], top_ms: int) -> list[Figure]:
    """Describe the starts that followed the instant `top_ms`. `run_kinds` has the kind of each schedule's job, by its number."""
    crowd_ms, single_ms, flexible_count = [], [], 0
    for (number, fire_at), at_ms in load.started_at_ms.items():
        if (due_ms := instant_ms(fire_at)) < top_ms or due_ms >= top_ms + FLOOD_MS:
            continue
        if number not in run_kinds:
            single_ms.append(at_ms - due_ms)
        elif run_kinds[number] == PRECISE:
            crowd_ms.append(at_ms - due_ms)
        else:
            flexible_count += at_ms < top_ms + FLOOD_MS
    if min(crowd_ms) < 0:
        raise BenchmarkFailed(f"a run started {-min(crowd_ms):.1f} ms early")
    return [
        Figure("the crowd's first start", min(crowd_ms), "ms"),
        Figure("the crowd's median start", median(crowd_ms), "ms"),
        Figure("the crowd's p99", percentile(crowd_ms, 0.99), "ms"),
        Figure("single jobs' p99 during the flood", percentile(single_ms, 0.99), "ms"),
        Figure("flexible rate", flexible_count * 1000 / FLOOD_MS, "jobs/s"),
    ]


def target_beside(setup: Setup, measure: Callable[[Setup], list[Figure]], rounds: int, other: Path) -> list[Figure]:
    """Run the target load on this version and on the one in `other` by turns, and compare the medians."""
    runs = [measure(replace(setup, tree=tree)) for tree in (setup.tree, other) * rounds]
    rows = zip(*runs, strict=True)
    return [figure for row in rows for figure in compared(row[0].name, row[0].unit, [each.value for each in row])]


def target(setup: Setup, rates: list[int], schedules: int) -> list[Figure]:
    tenants, schedule_count, due_count = setup.scaled(3_000), setup.scaled(schedules), setup.scaled(BURST_JOBS)
    run_kinds: dict[int, str] = {}

    def is_callback(tenant: int) -> bool:
        return tenant % 10 > 0

    async def measure(cluster: ClusterProcesses, load: TenantLoad) -> list[Figure]:
        assert setup.hosts is not None
        await load.add_https_receivers([*filter(is_callback, range(tenants))], setup.hosts, setup.idle_s)

        async def add_schedules(numbers: range, timing: Callable[[int], dict[str, object]]) -> None:
            async def add(tenant: int) -> None:
                kinds = {number: PRECISE if number < setup.scaled(PRECISE_JOBS) else FLEXIBLE for number in numbers[tenant::tenants]}
                templates = {number: load.template(tenant, kind, is_callback=is_callback(tenant)) for number, kind in kinds.items()}
                run_kinds.update({job["payload"]["number"]: kinds[number] for number, job in templates.items() if number < due_count})
                batch = [{"name": f"s{number}", "job_template": template, **timing(number)} for number, template in templates.items()]
                await load.must("POST", "/v1/schedules:batch", tenant, {"schedules": batch})

            await for_each(range(min(tenants, len(numbers))), add, 8)

        # These are due between two and 24 hours from now.
        await add_schedules(range(due_count, schedule_count), lambda n: {"every_s": 86_400, "anchor_at": instant(later_ms + n * 250)})
        top_ms = math.ceil((now_ms() + (20_000 + 2 * due_count * setup.nodes) * setup.slack) / 1000) * 1000
        await add_schedules(
            range(due_count), lambda _: {"every_s": PERIOD_MS // 1000, "start_at": instant(top_ms), "anchor_at": instant(top_ms)}
        )
        if now_ms() > top_ms - 6_000:
            raise BenchmarkFailed("creating the schedules took too long; use an idle machine, or raise --slack")
        for tenant in range(0, tenants, 10):
            load.add_worker(tenant, after_s=random.random())

        def create() -> Awaitable[bool]:
            tenant = random.randrange(tenants)
            return load.try_create(tenant, load.job(tenant, PRECISE, now_ms() + 1_000, is_callback=is_callback(tenant)))

        figures, best, expected, seconds = [], 0, 0, (LEAD_MS + FLOOD_MS) // 1000
        for rate in rates:
            if now_ms() > top_ms - LEAD_MS:
                break  # the nodes are still busy with the previous step
            await sleep_until(top_ms - LEAD_MS)
            accepted = await create_steadily(load, rate, seconds, create)
            expected += accepted + due_count
            if setup.is_precise_only:
                await load.wait_started(accepted + setup.scaled(PRECISE_JOBS), kind=PRECISE)
            else:
                await load.wait_started(expected)
            details = crowd_and_flood(load, run_kinds, top_ms)
            late_ms, top_ms = load.take_lateness(), top_ms + PERIOD_MS
            p99_ms = percentile(late_ms[PRECISE], 0.99)
            note = (
                f"{rate * seconds - accepted:,} creates rejected; the last flexible job started after {max(late_ms[FLEXIBLE]) / 1000:.1f} s"
            )
            note += "".join(f"; {count:,} x {reason}" for reason, count in load.rejected.items())
            load.rejected.clear()
            figures += [Figure(f"precise p99 at {rate:,} creates a second", p99_ms, "ms", note=note), *details]
            if p99_ms >= 1_000 or accepted < rate * seconds:
                break
            best = rate
        highest = Figure("highest rate with precise p99 under a second", best, "creates/s")
        total = Figure("memory of nodes and executors", total_rss_mib(cluster), "MiB")
        return [*figures, highest, total, Figure("memory of the largest node", largest_rss_mib(cluster), "MiB")]

    later_ms = now_ms() + 7_200_000
    return setup.run(tenants, measure)


def tree_of(version: str) -> Path:
    """Return the source tree of a commit, or the folder itself if `version` is the path of a built checkout."""
    return Path(version).resolve() if Path(version, "wheelsched").is_dir() else built_tree(version)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=PARTS)
    parser.add_argument("--nodes", type=int, nargs="+", default=[1], help="the sizes of cluster to measure")
    parser.add_argument("--kinds", nargs="+", choices=KINDS + GUNICORN_KINDS, default=KINDS, help="for burst")
    parser.add_argument("--rounds", type=int, default=3, help="for burst, or with --beside: report the median of this many runs")
    parser.add_argument("--rates", type=int, nargs="+", default=TARGET_RATES, help="for target: the creates a second to try, a minute each")
    parser.add_argument("--schedules", type=int, default=300_000, help="for target: all schedules, including the 20,000 that are due")
    parser.add_argument("--commit", help="run the nodes of this commit or built checkout instead of the working tree")
    parser.add_argument("--beside", metavar="COMMIT", help="for burst and target: compare with this commit or built checkout")
    parser.add_argument("--precise-only", action="store_true", help="with --beside: end each run once the precise jobs have started")
    parser.add_argument("--idle-s", type=float, help="HTTPS receivers close a connection that has been idle for this long")
    parser.add_argument("--slack", type=float, default=1.0, help="multiply the time allowed for creating the jobs or schedules")
    parser.add_argument("--scale", type=float, default=1.0, help="multiply the numbers of tenants, queues, schedules and jobs")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    arguments = parser.parse_args()
    if arguments.precise_only and not arguments.beside:
        parser.error("--precise-only needs --beside")
    tree = tree_of(arguments.commit) if arguments.commit else ROOT
    bursts = partial(burst, kinds=arguments.kinds, rounds=arguments.rounds)
    targets = partial(target, rates=arguments.rates[:1] if arguments.beside else arguments.rates, schedules=arguments.schedules)
    if arguments.beside:
        targets = partial(target_beside, measure=targets, rounds=arguments.rounds, other=tree_of(arguments.beside))
        bursts = partial(burst_beside, kinds=arguments.kinds, rounds=arguments.rounds, other=tree_of(arguments.beside))
    part = {"burst": bursts, "idle": idle, "target": targets}[arguments.part]
    needs_hosts = arguments.part == "target" or (arguments.part == "burst" and any(kind in NAMED_KINDS for kind in arguments.kinds))
    with temporary_directory() as folder:
        hosts = HttpsHosts(folder) if needs_hosts else None
        options = (arguments.scale, hosts, arguments.idle_s, arguments.slack, arguments.precise_only)
        setups = [Setup(nodes, tree, *options) for nodes in arguments.nodes]
        return max(report(f"{arguments.part}, {setup.nodes} node(s)", part(setup), check=arguments.check) for setup in setups)


if __name__ == "__main__":
    sys.exit(main())
