"""Nine nodes in three zones: `python -m benchmarks.scenarios.zones [--parts founded grown] [--check]`.

The nodes are real processes, and each zone is a network namespace, so this needs root. Each part starts a cluster of its own:

`founded`   All nine start at once. Once the replicas are spread, each zone in turn drops every packet, under load.
`grown`     The three nodes of one zone start, and the six others are added.
`upgraded`  All nine start on the previous release, which knows no zones, and are restarted one at a time with `node.zone`.
`planner`   No processes: the CPU time of one planning pass for 32 nodes and 128 groups, with and without zones.

Neighbours by name share a zone, which is the worst case for the initial placement. `--seed` shuffles them.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import Figure, report, temporary_directory
from benchmarks.harness.sites import events, steady_load, tell
from tests.harness.regions import SiteCluster, open_sites
from tests.harness.releases import release_tree
from tests.support.placement_table import PlacementTable
from wheelsched.model.formats import NEWEST_FORMAT

NAMES: Final = tuple(f"n{number}" for number in range(1, 10))
LED_AGAIN_S_MAX: Final = 5.0
SPREAD_S_MAX: Final = 600.0
WAITING_JOBS: Final = 500
PLAN_RATIO_MAX: Final = 5.0


@contextmanager
def three_zones(arguments: argparse.Namespace) -> Iterator[SiteCluster]:
    names = random.Random(arguments.seed).sample(NAMES, 9) if arguments.seed else NAMES
    sites = {"a": names[:3], "b": names[3:6], "c": names[6:]}
    with temporary_directory() as folder, open_sites(folder, sites, group_count=arguments.groups) as cluster:
        for name, node in cluster.nodes.items():
            node.settings["node.zone"] = cluster.site_of[name]
        yield cluster


def wait_spread(cluster: SiteCluster, part: str) -> list[Figure]:
    """Wait until the cluster has stopped moving replicas, and judge their places by where the processes really run."""
    began_s = time.monotonic()
    cluster.wait("the newest format", lambda: (cluster.ask(NAMES[0], "/v1/cluster") or {}).get("format") == NEWEST_FORMAT, pause_s=0.25)
    groups = cluster.wait_settled(NAMES[0], SPREAD_S_MAX)["groups"]
    zones = {one["group"]: [cluster.site_of[each["node"]] for each in one["replicas"] if each["role"] == "voter"] for one in groups}
    meta = zones.pop("meta")
    crowded = sum(sorted(voters) != ["a", "b", "c"] for voters in zones.values())
    return [
        Figure(f"{part}: groups without one voter in each zone", crowded, "groups", 0, f"of {len(zones)}"),
        Figure(f"{part}: most meta voters in one zone", max(map(meta.count, meta)), "voters", 2, f"of {len(meta)}"),
        Figure(f"{part}: time to spread", time.monotonic() - began_s, "s"),
    ]


def create_waiting(cluster: SiteCluster, name: str) -> None:
    cluster.post(name, "/v1/jobs:batch", {"jobs": [{"queue": "waiting", "delay_s": 86_400}] * WAITING_JOBS})


def count_lost(cluster: SiteCluster, part: str) -> Figure:
    cluster.wait("the queue can be read", lambda: cluster.ask(NAMES[0], "/v1/queues/waiting"))
    found = sum(cluster.ask(NAMES[0], "/v1/queues/waiting")["depth"]["SCHEDULED"].values())
    return Figure(f"{part}: waiting jobs lost", WAITING_JOBS - found, "jobs", 0, f"of {WAITING_JOBS}")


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


def founded(arguments: argparse.Namespace) -> list[Figure]:
    async def lose_each(cluster: SiteCluster) -> list[Figure]:
        async with steady_load(cluster, NAMES, "load", arguments.rate) as load:
            await asyncio.sleep(3)
            figures = [await asyncio.to_thread(lose_zone, cluster, zone, arguments.outage_s) for zone in cluster.sites]
        return figures + load.figures("zones lost")

    with three_zones(arguments) as cluster:
        cluster.found(NAMES)
        return wait_spread(cluster, "founded") + run_loop(lose_each(cluster))


def grown(arguments: argparse.Namespace) -> list[Figure]:
    with three_zones(arguments) as cluster:
        first = cluster.sites["a"]
        cluster.found(first)
        create_waiting(cluster, first[0])
        cluster.wait("a warning about the single zone", lambda: "warning: " in cluster.command(first[0], "cluster", "status").stdout)
        cluster.join([name for name in NAMES if name not in first], through=first[0])
        return [*wait_spread(cluster, "grown"), count_lost(cluster, "grown")]


def upgraded(arguments: argparse.Namespace) -> list[Figure]:
    with three_zones(arguments) as cluster:
        for node in cluster.nodes.values():
            node.release = release_tree("9f19729")  # the last release without zones
            del node.settings["node.zone"]
        cluster.found(NAMES)
        before = cluster.wait_settled(NAMES[0])
        create_waiting(cluster, NAMES[0])
        for name, node in cluster.nodes.items():
            node.terminate()
            node.release, node.settings["node.zone"] = None, cluster.site_of[name]
            cluster.start_nodes([name])
            cluster.wait_ready([name])
        figures = [*wait_spread(cluster, "upgraded"), count_lost(cluster, "upgraded")]
        gone = fields_of(before) - fields_of(cluster.wait_settled(NAMES[0]))
        return [*figures, Figure("upgraded: fields that /v1/cluster lost", len(gone), "fields", 0, ", ".join(sorted(gone)))]


def fields_of(found: dict[str, Any]) -> set[str]:
    group = found["groups"][0]
    parts = {"": found, "nodes.": found["nodes"][0], "groups.": group, "groups.replicas.": group["replicas"][0]}
    return {prefix + name for prefix, part in parts.items() for name in part}


def planner(_arguments: argparse.Namespace) -> list[Figure]:
    def pass_ms(places: list[str]) -> float:
        table = PlacementTable(places, group_count=128)
        table.settle()
        began_s = time.process_time()
        for _ in range(50):
            table.plan()
        return (time.process_time() - began_s) * 1_000 / 50

    plain_ms = pass_ms([""] * 32)
    shapes = {"equal zones": [f"{'abc'[node % 3]}/{node % 9}" for node in range(32)], "unequal zones": list("a" * 20 + "b" * 8 + "c" * 4)}
    figures = [Figure("planner: one pass without zones", plain_ms, "ms")]
    for name, places in shapes.items():
        took_ms = pass_ms(places)
        figures.append(Figure(f"planner: one pass with {name}", took_ms / plain_ms, "times that", PLAN_RATIO_MAX, f"{took_ms:.1f} ms"))
    return figures


PARTS: Final[dict[str, Callable[[argparse.Namespace], list[Figure]]]] = {
    part.__name__: part for part in (founded, grown, upgraded, planner)
}


def main() -> int:
    parser = argparse.ArgumentParser(description="Nine nodes in three zones.")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="which parts to run (all)")
    parser.add_argument("--groups", type=int, default=32, help="Raft groups (32)")
    parser.add_argument("--rate", type=float, default=50.0, help="jobs a second while zones are lost (50)")
    parser.add_argument("--outage-s", type=float, default=10.0, help="how long each zone is cut off (10)")
    parser.add_argument("--seed", type=int, default=0, help="shuffle the nodes over the zones, unless it is 0 (0)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    figures: list[Figure] = []
    for part in arguments.parts:
        tell(part)
        figures += PARTS[part](arguments)
    return report(f"nine nodes in three zones, {arguments.groups} groups", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
