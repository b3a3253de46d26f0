"""Nine nodes in three zones: `python -m benchmarks.scenarios.zones [--groups 32] [--check]`.

The nodes are real processes, and each zone is a network namespace, so this needs root. All nine start at once. Once the replicas are
spread, each zone in turn drops every packet, under load.

Neighbours by name share a zone, which is the worst case for the initial placement. `--seed` shuffles them.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import Figure, report, temporary_directory
from benchmarks.harness.sites import events, steady_load, tell
from tests.harness.regions import SiteCluster, open_sites
from wheelsched.model.formats import NEWEST_FORMAT

NAMES: Final = tuple(f"n{number}" for number in range(1, 10))
LED_AGAIN_S_MAX: Final = 5.0
SPREAD_S_MAX: Final = 600.0


@contextmanager
def three_zones(arguments: argparse.Namespace) -> Iterator[SiteCluster]:
    names = random.Random(arguments.seed).sample(NAMES, 9) if arguments.seed else NAMES
    sites = {"a": names[:3], "b": names[3:6], "c": names[6:]}
    with temporary_directory() as folder, open_sites(folder, sites, group_count=arguments.groups) as cluster:
        for name, node in cluster.nodes.items():
            node.settings["node.zone"] = cluster.site_of[name]
        yield cluster


def wait_spread(cluster: SiteCluster) -> list[Figure]:
    """Wait until the cluster has stopped moving replicas, and judge their places by where the processes really run."""
    began_s = time.monotonic()
    cluster.wait("the newest format", lambda: (cluster.ask(NAMES[0], "/v1/cluster") or {}).get("format") == NEWEST_FORMAT, pause_s=0.25)
    groups = cluster.wait_settled(NAMES[0], SPREAD_S_MAX)["groups"]
    zones = {one["group"]: [cluster.site_of[each["node"]] for each in one["replicas"] if each["role"] == "voter"] for one in groups}
    meta = zones.pop("meta")
    crowded = sum(sorted(voters) != ["a", "b", "c"] for voters in zones.values())
    return [
        Figure("groups without one voter in each zone", crowded, "groups", 0, f"of {len(zones)}"),
        Figure("most meta voters in one zone", max(map(meta.count, meta)), "voters", 2, f"of {len(meta)}"),
        Figure("time to spread", time.monotonic() - began_s, "s"),
    ]


def lose_zone(cluster: SiteCluster, zone: str, seconds: float) -> Figure:
    """Cut a zone off for a while, and return how long the last of the groups that it led was without a leader."""
    tell(f"zone {zone} is cut off")
    others = [name for name in NAMES if cluster.site_of[name] != zone]
    groups = cluster.wait_settled(others[0])["groups"]
    led = {65_535 if one["group"] == "meta" else int(one["group"]) for one in groups if cluster.site_of[one["leader"]] == zone}
    cut_at_s = time.time()
    cluster.cut(zone, from_callers=True)
    time.sleep(seconds)
    took_s = dict.fromkeys(led, float("inf"))
    for event in events(cluster, others, "leads", since_s=cut_at_s):
        if event["group"] in led:
            took_s[event["group"]] = min(took_s[event["group"]], event["at_s"] - cut_at_s)
    cluster.heal()
    cluster.wait_ready()
    return Figure(
        f"zone {zone} lost: every group led again after", max(took_s.values(), default=0), "s", LED_AGAIN_S_MAX, f"it led {len(led)}"
    )


def measure(arguments: argparse.Namespace) -> list[Figure]:
    async def lose_each(cluster: SiteCluster) -> list[Figure]:
        async with steady_load(cluster, NAMES, "load", arguments.rate) as load:
            await asyncio.sleep(3)
            figures = [await asyncio.to_thread(lose_zone, cluster, zone, arguments.outage_s) for zone in cluster.sites]
        return figures + load.figures("zones lost")

    with three_zones(arguments) as cluster:
        cluster.found(NAMES)
        return wait_spread(cluster) + run_loop(lose_each(cluster))


def main() -> int:
    parser = argparse.ArgumentParser(description="Nine nodes in three zones.")
    parser.add_argument("--groups", type=int, default=32, help="Raft groups (32)")
    parser.add_argument("--rate", type=float, default=50.0, help="jobs a second while zones are lost (50)")
    parser.add_argument("--outage-s", type=float, default=10.0, help="how long each zone is cut off (10)")
    parser.add_argument("--seed", type=int, default=0, help="shuffle the nodes over the zones, unless it is 0 (0)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    return report(f"nine nodes in three zones, {arguments.groups} groups", measure(arguments), check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
