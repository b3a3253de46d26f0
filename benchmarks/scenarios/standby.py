"""Three active and three standby nodes, 80 ms apart: `python -m benchmarks.scenarios.standby [--parts latency outage] [--check]`.

The nodes are real processes, and each region is a network namespace, so this needs root. Each part starts a cluster of its own:

`latency`   The latency of creates and claims with three nodes alone, with standby nodes, and with those cut off; and the standby's lag.
`outage`    The link is down for `--outage-s` under load. The standby nodes must then catch up from the log, without a snapshot.
`planned`   Two planned promotions under load, with a worker that has all six addresses.
`failback`  The active side is killed and the standby side promoted by force. Under load, the old machines then return empty as standby
            nodes, and take over again in a planned promotion.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, percentile, report, temporary_directory
from benchmarks.harness.sites import events, steady_load, tell
from tests.harness.regions import ACTIVE, REGIONS, ROUND_TRIP_S, STANDBY, SiteCluster, open_regions, open_sites
from wheelsched.client import Completion

EVERYONE: Final = (*ACTIVE, *STANDBY)
# The standby nodes compete for this machine's cores. A request that waited for them would take a whole round trip longer.
LATENCY_RATIO_MAX: Final = 1.5
LAG_S_MAX: Final = 1.0
PAUSE_S: Final = 0.02
SETTLE_S_MAX: Final = 600.0


def lag_s(cluster: SiteCluster) -> float:
    return max(cluster.metric(name, "standby_lag_seconds") for name in ACTIVE)


async def measure(cluster: SiteCluster, count: int) -> tuple[dict[str, list[float]], float]:
    """Create, claim and complete jobs one at a time. Return the milliseconds of each create and claim, and the highest lag seen."""
    took_ms: dict[str, list[float]] = {"create": [], "claim": []}
    lag_max_s = 0.0
    async with cluster.client(ACTIVE[:1]) as client:
        for number in range(count):
            began_s = time.perf_counter()
            await client.jobs.create("latency", number)
            created_s = time.perf_counter()
            jobs = await client.claim("latency", wait_s=10)
            took_ms["create"].append((created_s - began_s) * 1_000)
            took_ms["claim"].append((time.perf_counter() - created_s) * 1_000)
            await client.complete_many([Completion(job.lease_token, "succeeded") for job in jobs])
            if number % 20 == 0:
                lag_max_s = max(lag_max_s, await asyncio.to_thread(lag_s, cluster))
            await asyncio.sleep(PAUSE_S)
    return took_ms, lag_max_s


def latency(arguments: argparse.Namespace) -> list[Figure]:
    with temporary_directory() as folder, open_sites(folder, REGIONS, round_trip_s=ROUND_TRIP_S, group_count=arguments.groups) as cluster:
        cluster.found(ACTIVE)
        run_loop(measure(cluster, 20))  # warm up
        alone, _ = run_loop(measure(cluster, arguments.jobs))
        cluster.join(STANDBY, through=ACTIVE[0], standby=True)
        cluster.wait_settled(ACTIVE[0], SETTLE_S_MAX)
        linked, lag_max_s = run_loop(measure(cluster, arguments.jobs))
        cluster.cut("west")
        cut_off, _ = run_loop(measure(cluster, arguments.jobs))
    figures = []
    for call, base_ms in alone.items():
        figures.append(
            Figure(f"{call}, three nodes alone, p50", percentile(base_ms, 0.5), "ms", None, f"p99 {percentile(base_ms, 0.99):.1f} ms")
        )
        for name, took_ms in (("with standby nodes", linked[call]), ("standby nodes cut off", cut_off[call])):
            ratio = percentile(took_ms, 0.5) / percentile(base_ms, 0.5)
            note = f"p50 {percentile(took_ms, 0.5):.1f} ms, p99 {percentile(took_ms, 0.99):.1f} ms"
            figures.append(Figure(f"{call}, {name}, p50", ratio, "times that", LATENCY_RATIO_MAX, note))
    return [*figures, Figure("highest standby lag", lag_max_s, "s", LAG_S_MAX)]


def outage(arguments: argparse.Namespace) -> list[Figure]:
    async def run(cluster: SiteCluster) -> list[Figure]:
        async with steady_load(cluster, ACTIVE, "load", arguments.rate) as load:
            await asyncio.sleep(3)
            cut_at_s, before = time.time(), commits(cluster)
            cluster.cut("west")
            await asyncio.sleep(arguments.outage_s)
            behind_s, after = lag_s(cluster), commits(cluster)
            cluster.heal()
            healed_s = time.monotonic()
            await asyncio.to_thread(
                cluster.wait, "the standby has caught up", lambda: lag_s(cluster) < LAG_S_MAX, SETTLE_S_MAX, pause_s=0.5
            )
            took_s = time.monotonic() - healed_s
        snapshots = len(list(events(cluster, STANDBY, "snapshot_installed", since_s=cut_at_s)))
        missed = max(now - then for now, then in zip(after, before, strict=True))
        return [
            Figure(
                "outage: lag reported at its end", behind_s, "s", None, f"after {arguments.outage_s:g} s; up to {missed:,} entries a group"
            ),
            Figure("outage: time to catch up", took_s, "s"),
            Figure("outage: snapshots", snapshots, "snapshots", 0),
            *load.figures("outage"),
        ]

    with temporary_directory() as folder, open_regions(folder, group_count=arguments.groups) as cluster:
        return run_loop(run(cluster))


def commits(cluster: SiteCluster) -> list[int]:
    return [group["commit"] for group in cluster.ask(ACTIVE[0], "/v1/cluster", 30)["groups"]]


def promote(cluster: SiteCluster, names: Sequence[str], *options: str) -> float:
    """Promote these standby nodes with the operator's command, and return the seconds until they have every vote."""
    tell(f"promoting {', '.join(names)} {' '.join(options)}")
    began_s = time.monotonic()
    done = cluster.command(names[0], "cluster", "promote", "--watch", *options)
    if done.returncode:
        raise BenchmarkFailed(f"the promotion failed: {done.stdout}{done.stderr}")
    took_s = time.monotonic() - began_s
    groups = cluster.wait_settled(names[0], SETTLE_S_MAX)["groups"]
    voters = {replica["node"] for group in groups for replica in group["replicas"] if replica["role"] == "voter"}
    if voters != set(names):
        raise BenchmarkFailed(f"after the promotion of {names}, the voters are {sorted(voters)}")
    return took_s


def planned(arguments: argparse.Namespace) -> list[Figure]:
    async def run(cluster: SiteCluster) -> list[Figure]:
        figures = []
        async with steady_load(cluster, EVERYONE, "load", arguments.promotion_rate) as load:
            for era, names in enumerate((STANDBY, ACTIVE), 1):
                figures.append(Figure(f"planned: promotion {era}", await asyncio.to_thread(promote, cluster, names), "s"))
                await asyncio.sleep(1)
                ran = len(load.runs)
                await asyncio.sleep(5)
                figures.append(
                    Figure(
                        f"planned: worker idle after promotion {era}", len(load.runs) == ran, "", 0, f"{len(load.runs) - ran} jobs in 5 s"
                    )
                )
        return figures + load.figures("planned")

    with temporary_directory() as folder, open_regions(folder, group_count=arguments.groups) as cluster:
        return run_loop(run(cluster))


def failback(arguments: argparse.Namespace) -> list[Figure]:
    def return_as_standby(cluster: SiteCluster) -> float:
        began_s = time.monotonic()
        cluster.join(ACTIVE, through=STANDBY[0], standby=True)
        cluster.wait_settled(STANDBY[0], SETTLE_S_MAX)
        return time.monotonic() - began_s

    async def run(cluster: SiteCluster) -> list[Figure]:
        async with steady_load(cluster, EVERYONE, "load", arguments.promotion_rate) as load:
            figures = [Figure("failback: the old machines are level after", await asyncio.to_thread(return_as_standby, cluster), "s")]
            figures.append(Figure("failback: planned promotion", await asyncio.to_thread(promote, cluster, ACTIVE), "s"))
            await asyncio.sleep(3)
        return figures + load.figures("failback")

    with temporary_directory() as folder, open_regions(folder, group_count=arguments.groups) as cluster:
        for name in ACTIVE:
            cluster.nodes[name].kill()
        promote(cluster, STANDBY, "--force")
        return run_loop(run(cluster))


PARTS: Final[dict[str, Callable[[argparse.Namespace], list[Figure]]]] = {
    part.__name__: part for part in (latency, outage, planned, failback)
}


def main() -> int:
    parser = argparse.ArgumentParser(description="Three active and three standby nodes, 80 ms apart.")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="which parts to run (all)")
    parser.add_argument("--groups", type=int, default=8, help="Raft groups (8)")
    parser.add_argument("--jobs", type=int, default=400, help="latency: jobs in each of the three settings (400)")
    parser.add_argument("--outage-s", type=float, default=600.0, help="outage: how long the link is down (600)")
    parser.add_argument("--rate", type=float, default=200.0, help="outage: jobs a second (200)")
    parser.add_argument("--promotion-rate", type=float, default=50.0, help="planned and failback: jobs a second (50)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    figures: list[Figure] = []
    for part in arguments.parts:
        tell(part)
        figures += PARTS[part](arguments)
    return report(f"standby nodes 80 ms away, {arguments.groups} groups", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
