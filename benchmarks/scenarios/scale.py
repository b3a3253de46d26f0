"""What a large cluster sends, beside three nodes: `python -m benchmarks.scenarios.scale [--nodes 32] [--groups 128] [--check]`.

The real node code runs in the simulator, in three zones, so every figure is a count or virtual time. Each node has one producer and one
worker with the same rates at both sizes (`tests/sim/scale_sim.py`). The run fails if an acknowledged job is lost. The parts are:

`load`     An idle second, single jobs, batches, a burst of jobs that are due at one instant, and then the loss of a zone.
`upgrade`  Under load, every node in turn is restarted without its `cluster.format_max`, and the cluster then switches to the newest format.
`tenants`  Only with `--only tenants`. `--queues` tenants have one queue each, with a worker or callbacks, and some with limits. An idle
           second, single jobs, and three jobs for each tenant at one instant. Three nodes get their proportional share of the tenants.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import sys
from collections import Counter
from typing import Final

import structlog

from benchmarks.harness.common import Figure, percentile, report
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.virtual_zones import open_zones
from tests.sim.scale_sim import Load, Phase, TenantLoad, lose_zone, upgrade_all

DEFAULT_PARTS: Final = ("load", "upgrade")
SMALL_NODES, SMALL_GROUPS = 3, 32
GROWTH_MAX: Final = 2.0
# Jobs a second for each node. At 32 nodes, the rate of the batches is a billion jobs a day.
SINGLE_RATE, BATCH_RATE, LOST_ZONE_RATE, UPGRADE_RATE = 40, 360, 5, 1
BATCH_SIZE: Final = 100
BURST_JOBS_PER_NODE: Final = 500
BURST_JOBS_PER_TENANT: Final = 3  # more than a queue's concurrency limit


async def run_load(nodes: int, groups: int, arguments: argparse.Namespace) -> dict[str, Phase]:
    async with open_zones(nodes, groups, seed=arguments.seed) as cluster, Load(cluster, seed=arguments.seed) as load:
        await load.start(cluster.names[:: arguments.worker_every])
        return {
            "idle": await load.idle(1),
            "single jobs": await load.steady(rate=SINGLE_RATE, size=1, seconds=arguments.seconds),
            "batches": await load.steady(rate=BATCH_RATE, size=BATCH_SIZE, seconds=arguments.seconds),
            "burst": await load.burst(BURST_JOBS_PER_NODE),
            "lost zone": await load.during(lose_zone(cluster, "a", seconds=4), rate=LOST_ZONE_RATE),
        }


async def run_upgrade(nodes: int, groups: int, arguments: argparse.Namespace) -> dict[str, Phase]:
    async with open_zones(nodes, groups, seed=arguments.seed, held_back=True) as cluster, Load(cluster, seed=arguments.seed) as load:
        await load.start(cluster.names[:: arguments.worker_every])
        return {"rolling upgrade": await load.during(upgrade_all(cluster), rate=UPGRADE_RATE)}


async def run_tenants(nodes: int, groups: int, arguments: argparse.Namespace) -> dict[str, Phase]:
    count = max(1, arguments.queues * nodes // arguments.nodes)
    async with open_zones(nodes, groups, seed=arguments.seed) as cluster, TenantLoad(cluster, count, seed=arguments.seed) as load:
        await load.start(cluster.names[:: arguments.worker_every])
        return {
            "idle tenants": await load.idle(1),
            "tenants' single jobs": await load.steady(rate=SINGLE_RATE, size=1, seconds=arguments.seconds),
            "tenants' burst": await load.top_of_hour(BURST_JOBS_PER_TENANT),
        }


PARTS: Final = {"load": run_load, "upgrade": run_upgrade, "tenants": run_tenants}


def simulate(nodes: int, groups: int, arguments: argparse.Namespace) -> dict[str, Phase]:
    phases: dict[str, Phase] = {}
    for part in arguments.only or DEFAULT_PARTS:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            phases |= runner.run(PARTS[part](nodes, groups, arguments))
    return phases


def _commonest(counts: Counter[str], per: float) -> str:
    return ", ".join(f"{kind} {count / per:.3g}" for kind, count in counts.most_common(7))


def describe(name: str, phase: Phase, nodes: int) -> list[Figure]:
    """Return the figures of one phase at one size."""
    traffic, jobs, name = phase.traffic, phase.jobs, f"{name}, {nodes} nodes"
    node_s = nodes * traffic.seconds
    busiest = max(traffic.by_node.values()) / traffic.seconds
    figures = [
        Figure(f"{name}: messages per node", traffic.messages / node_s, "1/s", note=f"the busiest sends {busiest:,.0f}"),
        Figure(f"{name}: bytes per node", traffic.sent_bytes / node_s / 1000, "kB/s"),
        Figure(f"{name}: entries per node", traffic.entries / node_s, "1/s", note="" if jobs else _commonest(traffic.by_kind, node_s)),
    ]
    if jobs:
        late = f"median {percentile(phase.lateness_ms, 0.5):,.0f}, maximum {phase.lateness_ms[-1]:,}"
        figures += [
            Figure(f"{name}: jobs acknowledged and completed", jobs, "jobs", note=f"in {traffic.seconds:.1f} s"),
            Figure(f"{name}: entries per job", traffic.entries / jobs, ""),
            Figure(f"{name}: commands per job", traffic.commands.total() / jobs, "", note=_commonest(traffic.commands, jobs)),
            Figure(f"{name}: messages per job", traffic.messages / jobs, "", note=_commonest(traffic.by_kind, jobs)),
            Figure(f"{name}: bytes per job", traffic.sent_bytes / jobs, "bytes"),
            Figure(f"{name}: p99 lateness", percentile(phase.lateness_ms, 0.99), "ms", note=late),
        ]
    return figures


def compare(name: str, small: dict[str, Phase], large: dict[str, Phase]) -> list[Figure]:
    """Return how much the messages per job grow, both in all and without those that an idle cluster sends anyway.

    The second figure has no bound, because it includes a step: three nodes each hold every group, so they hardly forward anything.
    """
    in_all = [phases[name].traffic.messages / phases[name].jobs for phases in (small, large)]
    figures = [Figure(f"{name}: growth of messages per job", in_all[1] / in_all[0], "x", GROWTH_MAX)]
    if name in ("single jobs", "batches", "burst"):
        added = [phases[name].added_messages_per_job(phases["idle"]) for phases in (small, large)]
        note = f"{added[0]:.2f} and {added[1]:.2f}"
        figures.append(Figure(f"{name}: growth without idle messages", added[1] / added[0], "x", note=note))
    return figures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=32, choices=range(3, 100), metavar="N", help="nodes of the large cluster, 3 to 99")
    parser.add_argument("--groups", type=int, default=128, choices=[2**power for power in range(11)], help="groups of the large cluster")
    parser.add_argument("--queues", type=int, default=3_000, help="tenants of the large cluster in the part `tenants`")
    parser.add_argument("--seconds", type=int, default=1, choices=range(1, 601), metavar="S", help="virtual seconds of each steady load")
    parser.add_argument("--worker-every", type=int, default=1, choices=(1, 2, 3), help="give only every second or third node a worker")
    parser.add_argument("--only", action="append", choices=PARTS, help="run only this part")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--check", action="store_true", help="exit with 1 if messages per job more than double")
    arguments = parser.parse_args()
    if not 1 <= arguments.queues <= 100_000:
        parser.error("--queues must be between 1 and 100,000")
    gc.set_threshold(200_000)  # all nodes share one heap, which makes each collection slow
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    small, large = simulate(SMALL_NODES, SMALL_GROUPS, arguments), simulate(arguments.nodes, arguments.groups, arguments)
    figures: list[Figure] = []
    for name, phase in small.items():
        figures += describe(name, phase, SMALL_NODES) + describe(name, large[name], arguments.nodes)
        figures += compare(name, small, large) if phase.jobs else []
    return report(f"{arguments.nodes} simulated nodes beside {SMALL_NODES}", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
