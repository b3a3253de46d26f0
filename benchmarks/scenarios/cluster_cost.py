"""The CPU time of three nodes, beside replicated PostgreSQL: `python -m benchmarks.scenarios.cluster_cost [--baseline PATH] [--check]`.

Each round starts new servers, and measures them idle, at 20 jobs a second and saturated. The jobs are those of `stream`: single creates
that are due two seconds later, mostly callbacks. The systems run the first two loads at the same time, so that a change in the machine's
speed affects all alike. They take turns at saturation, while the others idle. Figures and ratios are medians of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

from benchmarks.baselines.postgres import binaries
from benchmarks.baselines.replicated_postgres import open_row_load, replicated_postgres
from benchmarks.harness.client import now_ms, run_loop
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, process_cpu_s, report
from benchmarks.harness.served import served_cluster
from benchmarks.harness.tenant_load import SETTINGS, TenantLoad, open_load
from benchmarks.peers.systems import BASELINE, OURS, python_of
from benchmarks.scenarios.peers import checkout, positive
from benchmarks.scenarios.stream import DELAY_MS, LATE_MS, add_consumers, run_step, saturating
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.core.ids import GROUP_COUNT_DEFAULT

PEER: Final = "PostgreSQL"
LOW_RATE: Final = 20
SETTLE_S: Final = 2.0
SPREAD_TRIES_MAX: Final = 200
IDLE, LOW, FULL = "idle CPU", f"CPU per job at {LOW_RATE} a second", "CPU per job at saturation"
LATENESS, RATE = f"lateness p99 at {LOW_RATE} a second", "saturated rate"
UNITS: Final = {IDLE: "% of a core", LOW: "ms", FULL: "ms", LATENESS: "ms", RATE: "jobs/s"}
# The highest acceptable ratio to release 0.10.0, and the aim.
GOALS: Final = {IDLE: (0.5, 0.3), LOW: (0.88, 0.65), FULL: (1.0, 0.7)}

Results = dict[str, dict[str, float]]  # one round's values, by system and figure


class RunningSystem(NamedTuple):
    name: str
    pids: Sequence[int]
    load: TenantLoad

    def cpu_s(self) -> float:
        return sum(map(family_cpu_s, self.pids))


def family_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and all its descendants, including those that have ended."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    total_s = process_cpu_s(pid) + (int(fields[13]) + int(fields[14])) / os.sysconf("SC_CLK_TCK")
    for path in Path(f"/proc/{pid}/task").glob("*/children"):
        children = []
        with suppress(OSError):  # The thread has ended.
            children = path.read_text().split()
        for child in children:
            with suppress(OSError):  # So has the child.
                total_s += family_cpu_s(int(child))
    return total_s


def use_system_clock(cluster: ClusterProcesses) -> None:
    """Drop the tests' adjustable clock, which reads a file ten times a second."""
    for node in cluster.nodes.values():
        del node.settings["clock.offset_file"]


async def spread_leaders(cluster: ClusterProcesses, load: TenantLoad) -> None:
    """Give each node its share of the groups, which the cluster would do by itself only after a minute."""
    wanted = {group: cluster.names[group % len(cluster.names)] for group in range(cluster.group_count)}
    for _ in range(SPREAD_TRIES_MAX):
        leaders = await asyncio.to_thread(cluster.leaders)
        misplaced = [group for group, name in wanted.items() if leaders.get(group) != name]
        if not misplaced:
            return
        for group in misplaced:
            await load.request("POST", f"/v1/cluster/groups/{group}:transfer", None, {"to": wanted[group]})
        await asyncio.sleep(0.2)
    raise BenchmarkFailed(f"the leaders of groups {misplaced} did not move")


async def measure_idle(system: RunningSystem, seconds: float) -> dict[str, float]:
    await asyncio.sleep(SETTLE_S)
    before_s, began_ms = system.cpu_s(), now_ms()
    await asyncio.sleep(seconds)
    return {IDLE: 100 * (system.cpu_s() - before_s) * 1000 / (now_ms() - began_ms)}


async def measure_low(system: RunningSystem, tenants: int, seconds: float, *, after_s: float) -> dict[str, float]:
    """`after_s` shifts the arrivals, which are otherwise the same for every system, so that they do not compete for the cores."""
    await asyncio.sleep(after_s)
    step = await run_step(system.cpu_s, system.load, tenants, LOW_RATE, seconds)
    if step.rejected:
        raise BenchmarkFailed(f"{system.name} rejected creates at {LOW_RATE} a second: {dict(system.load.rejected)}")
    return {LOW: step.cores * 1000 / LOW_RATE, LATENESS: step.late_p99_ms}


async def measure_full(system: RunningSystem, given: argparse.Namespace) -> dict[str, float]:
    load = system.load
    async with saturating(load, given.tenants, given.callers):
        await asyncio.sleep((DELAY_MS + 2 * LATE_MS) / 1000)
        before_s, began_ms, started = system.cpu_s(), now_ms(), load.started_count
        await asyncio.sleep(given.seconds)
        await load.wait_started(started + 1)
        used_s, took_ms, count = system.cpu_s() - before_s, now_ms() - began_ms, load.started_count - started
    return {FULL: used_s * 1000 / count, RATE: count * 1000 / took_ms}


async def measure(clusters: Mapping[str, ClusterProcesses], url: str, pids: list[int], given: argparse.Namespace, number: int) -> Results:
    async with AsyncExitStack() as stack:
        systems = []
        for name, cluster in clusters.items():
            load = await stack.enter_async_context(open_load(cluster, given.tenants))
            await spread_leaders(cluster, load)
            systems.append(RunningSystem(name, [node.pid for node in cluster.nodes.values()], load))
        systems.append(RunningSystem(PEER, pids, await stack.enter_async_context(open_row_load(url))))
        idle = await asyncio.gather(*(measure_idle(system, given.seconds) for system in systems))
        for system in systems:
            await add_consumers(system.load, given.tenants, has_workers=system.name != PEER)
        # This creates the queues, signing keys and connections.
        await asyncio.gather(*(run_step(system.cpu_s, system.load, given.tenants, given.tenants, 0) for system in systems))
        low = await asyncio.gather(
            *(measure_low(system, given.tenants, 1.5 * given.seconds, after_s=0.3 * place) for place, system in enumerate(systems))
        )
        results = {system.name: idle[place] | low[place] for place, system in enumerate(systems)}
        for place in range(len(systems)):
            system = systems[(number + place) % len(systems)]  # each round begins with another one
            results[system.name] |= await measure_full(system, given)
        return results


def run_round(trees: Mapping[str, Path], given: argparse.Namespace, number: int) -> Results:
    with ExitStack() as stack:
        clusters = {
            name: stack.enter_context(
                served_cluster(
                    3, tree, balanced=False, group_count=given.groups, settings=SETTINGS, prepare=use_system_clock, python=python_of(tree)
                )
            )
            for name, tree in list(trees.items())[:: -1 if number % 2 else 1]  # the one that starts first costs a few per cent more
        }
        url, pids = stack.enter_context(replicated_postgres())
        os.sync()  # the measured fsyncs must not wait for the writes that set up the servers
        return run_loop(measure(clusters, url, pids, given, number))


def summarise(rounds: Sequence[Results]) -> list[Figure]:
    def range_of(values: Sequence[float]) -> str:
        return f"{min(values):,.2f} to {max(values):,.2f}"

    figures = []
    for name, unit in UNITS.items():
        for system in rounds[0]:
            values = [results[system][name] for results in rounds]
            figures.append(Figure(f"{system}: {name}", median(values), unit, note=range_of(values)))
    for other in (system for system in rounds[0] if system != OURS):
        for name, (bound, aim) in GOALS.items():
            ratios = [results[OURS][name] / results[other][name] for results in rounds]
            if other == BASELINE:
                figures.append(Figure(f"{name}, to {other}", median(ratios), "x", bound, f"{range_of(ratios)}; the aim is {aim}"))
            else:
                figures.append(Figure(f"{name}, to {other}", median(ratios), "x", note=range_of(ratios)))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--baseline", type=checkout, metavar="PATH", help="also measure this checkout; the bounds assume release 0.10.0")
    parser.add_argument("--rounds", type=positive, default=3, help="how often to measure each system (3)")
    parser.add_argument("--seconds", type=positive, default=8, help="how long each load is measured; the low rate gets half more (8)")
    parser.add_argument("--tenants", type=positive, default=200, help="nine in ten have a callback host, and the tenth a worker (200)")
    parser.add_argument("--callers", type=positive, default=128, help="the most creates in flight at saturation (128)")
    parser.add_argument("--groups", type=int, choices=(4, 8, 16, 32, 64), default=GROUP_COUNT_DEFAULT, help="of each cluster (%(default)s)")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a ratio to the baseline is above its bound")
    given = parser.parse_args()
    if given.check and given.baseline is None:
        parser.error("--check needs --baseline")
    if binaries() is None:
        parser.error("this comparison needs the PostgreSQL server programs (on Debian: apt-get install postgresql)")
    trees = {OURS: ROOT} | ({} if given.baseline is None else {BASELINE: given.baseline})
    rounds = []
    for number in range(given.rounds):
        began_ms = now_ms()
        rounds.append(run_round(trees, given, number))
        for system, values in rounds[-1].items():
            print(f"round {number + 1}, {system}:", ", ".join(f"{name} {value:,.2f}" for name, value in values.items()), file=sys.stderr)
        print(f"round {number + 1} took {(now_ms() - began_ms) / 1000:.0f} s", file=sys.stderr)
    return report("the cost of three nodes", summarise(rounds), check=given.check)


if __name__ == "__main__":
    sys.exit(main())
