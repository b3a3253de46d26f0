"""Jobs that arrive one at a time: `python -m benchmarks.scenarios.stream PART [--against COMMIT] [--check]`.

Single creates with the caller's own keys arrive at random times and at random nodes. Each job is due two seconds later. Nine tenants in
ten have a callback host, and the tenth has a worker.

`counts`    Log entries, messages, fsyncs and requests per job, with and without the beat, in a simulation that ignores the machine's load.
`cores`     The CPU time and lateness of real nodes at each of `--rates`.
`highest`   Raise the rate from the first of `--rates` in steps of 15%, until a create fails or p99 lateness reaches a second.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.harness.client import now_ms, run_loop, sleep_until
from benchmarks.harness.common import ROOT, Figure, percentile, report
from benchmarks.harness.served import built_tree, served_cluster
from benchmarks.harness.tenant_load import PRECISE, SETTINGS, TenantLoad, open_load
from benchmarks.scenarios.many_tenants import CREATES_IN_FLIGHT_MAX, cpu_s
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


class Step(NamedTuple):
    cores: float
    late_p99_ms: float
    create_p99_ms: float
    rejected: int

    @property
    def is_sustained(self) -> bool:
        # A create that takes longer than its job's delay moves the due time, and would hide the lateness.
        return not self.rejected and max(self.late_p99_ms, self.create_p99_ms) < 1_000


async def run_step(cluster: ClusterProcesses, load: TenantLoad, tenants: int, rate: int, seconds: float) -> Step:
    """Send creates at `rate`, whether or not earlier ones have returned, and wait until all their jobs have started."""
    rng, took_ms, earlier = random.Random(rate), list[float](), load.started_count

    async def create(at_ms: float) -> bool:
        tenant = rng.randrange(tenants)
        is_accepted = await load.try_create(tenant, load.job(tenant, PRECISE, at_ms + DELAY_MS, is_callback=tenant % 10 > 0))
        took_ms.append(now_ms() - at_ms)
        return is_accepted

    async def measure_cores() -> float:
        await asyncio.sleep(RAMP_MS / 1000)
        before_s, began_ms = cpu_s(cluster), now_ms()
        await asyncio.sleep(seconds)
        return (cpu_s(cluster) - before_s) * 1000 / (now_ms() - began_ms)

    span_ms, start_ms = RAMP_MS + seconds * 1000, now_ms()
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


def on_real_nodes(arguments: argparse.Namespace, tree: Path) -> list[Figure]:
    is_search, tenants = arguments.part == "highest", arguments.tenants
    rates = arguments.rates or ([1_000] if is_search else [100, 300, 1_000])
    if is_search:
        rates = [round(rates[0] * STEP**number) for number in range(arguments.steps)]

    async def measure(cluster: ClusterProcesses) -> list[Figure]:
        async with open_load(cluster, tenants) as load:
            for tenant in range(tenants):
                if tenant % 10:
                    await load.add_receiver(tenant, 0.05 + 0.25 * tenant / tenants)
                else:
                    load.add_worker(tenant)
            await run_step(cluster, load, tenants, tenants, 0.5)  # creates the queues, signing keys and connections
            figures, best = [], 0
            for rate in rates:
                step = await run_step(cluster, load, tenants, rate, arguments.seconds)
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

    with served_cluster(arguments.nodes, tree, balanced=False, settings=SETTINGS, group_count=arguments.groups) as cluster:
        return run_loop(measure(cluster))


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
    parser.add_argument("part", choices=("counts", "cores", "highest"))
    parser.add_argument("--rates", type=int, nargs="+", help="jobs a second, over all nodes")
    parser.add_argument("--nodes", type=int, default=3, help="at least 3 for counts")
    parser.add_argument("--groups", type=int, default=16, help="by default each node leads about as many as in a large cluster")
    parser.add_argument("--tenants", type=int, default=200)
    parser.add_argument("--seconds", type=float, default=10, help="how long real nodes are measured at each rate")
    parser.add_argument("--steps", type=int, default=20, help="for highest: the most rates to try")
    parser.add_argument("--against", metavar="COMMIT", help="also measure the real nodes of this commit, and print the ratios")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    arguments = parser.parse_args()
    if arguments.part == "counts" and (arguments.nodes < 3 or arguments.against):
        parser.error("counts needs at least 3 nodes, and simulates only the working tree")
    figures = counts(arguments) if arguments.part == "counts" else on_real_nodes(arguments, ROOT)
    if arguments.against:
        report(arguments.against, earlier := on_real_nodes(arguments, built_tree(arguments.against)), check=False)
        values = {figure.name: figure.value for figure in earlier if figure.name == HIGHEST or arguments.part == "cores"}
        figures += [Figure(f"{it.name}, to {arguments.against}", it.value / values[it.name], "x") for it in figures if values.get(it.name)]
    return report(f"{arguments.part}, {arguments.nodes} node(s)", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
