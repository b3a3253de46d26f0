"""Forced promotions of real processes: `python -m benchmarks.scenarios.promotion [--rounds 20] [--waiting 1000] [--check]`.

Three active and three standby nodes run 80 ms apart. Each region is a network namespace, so this needs root. The parts are:

`failover`  In each round the active side is killed under load, and `wheelsched cluster promote --force` is run. The old machines then
            rejoin empty as standby nodes, and are promoted in the next round. In the first round they come back with their data before
            that: each must stop at its first contact, and stay stopped once the link is cut again.
`lag`       With `cluster.standby_lag_max_s`, only the link is cut. The old side must have stopped before the new side starts.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from itertools import count
from typing import Final

from benchmarks.harness.client import run_loop
from benchmarks.harness.common import BenchmarkFailed, Figure, percentile, report, temporary_directory
from tests.harness.regions import ACTIVE, STANDBY, SiteCluster, open_regions
from wheelsched.client import Completion, NewJob, RetryPolicy
from wheelsched.core.errors import WheelschedError
from wheelsched.core.ids import group_of, parse_job_id

RESUME_S_MAX: Final = 10.0
STOP_S_MAX: Final = 5.0
LAG_MAX_S: Final = 10
LOAD_S: Final = 2.0
LEASE_S: Final = 2.0
JOBS_A_CALL, CALL_EVERY_S = 10, 0.1
WAIT_S_MAX: Final = 120.0
SETTLE_S_MAX: Final = 1_800.0
RETRY: Final = RetryPolicy(max_attempts=20, initial_backoff_s=0.1, max_backoff_s=0.1)


@dataclass(frozen=True, slots=True)
class SeenClaim:
    """A job that the worker received, at the Unix time `at_s`."""

    at_s: float
    group: int
    fencing_token: int
    is_early: bool


@dataclass(slots=True)
class SideLoad:
    """What a producer and a worker that use one side's nodes have seen.

    `acknowledged`, `created`: by job id, the Unix times of the response and of the log entry. A batch's response waits for all its groups.
    """

    acknowledged: dict[str, float] = field(default_factory=dict)
    created: dict[str, float] = field(default_factory=dict)
    claims: list[SeenClaim] = field(default_factory=list)
    is_producing: bool = True

    def resumed_s(self, group_count: int) -> float | None:
        """Return when the last group handed out its first job, or None if one has not yet."""
        first_s = {claim.group: claim.at_s for claim in reversed(self.claims)}
        return max(first_s.values()) if len(first_s) == group_count else None


@asynccontextmanager
async def side_load(cluster: SiteCluster, names: Sequence[str], queue: str) -> AsyncIterator[SideLoad]:
    """Create and run jobs at these nodes while the block runs. Requests that fail are not repeated."""
    load = SideLoad()

    async def produce() -> None:
        numbers = count()
        while load.is_producing:
            # Keys of our own spread the jobs over all groups.
            keys = [f"{queue}-{names[0]}-{next(numbers)}" for _ in range(JOBS_A_CALL)]
            jobs = [NewJob(queue, idempotency_key=key, delay_s=index % 2, retry=RETRY) for index, key in enumerate(keys)]
            for job in await client.jobs.create_many(jobs, return_errors=True):
                if not isinstance(job, WheelschedError):
                    load.acknowledged[job.job_id], load.created[job.job_id] = time.time(), job.created_at.timestamp()
            await asyncio.sleep(CALL_EVERY_S)

    async def work() -> None:
        while True:
            try:
                jobs = await client.claim(queue, jobs_max=100, lease_s=LEASE_S, wait_s=1)
            except WheelschedError:
                await asyncio.sleep(CALL_EVERY_S)
                continue
            now_s = time.time()
            load.claims += [
                SeenClaim(now_s, group(cluster, job.job_id), job.fencing_token, now_s < job.fire_at.timestamp()) for job in jobs
            ]
            await client.complete_many([Completion(job.lease_token, "succeeded") for job in jobs])

    async with cluster.client(names, retries=0, timeout_s=3) as client, asyncio.TaskGroup() as tasks:
        running = [tasks.create_task(produce()), tasks.create_task(work())]
        yield load
        for task in running:
            task.cancel()


def group(cluster: SiteCluster, job_id: str) -> int:
    return group_of(parse_job_id(job_id), cluster.group_count)


async def until(what: str, holds: Callable[[], object]) -> None:
    give_up_s = time.monotonic() + WAIT_S_MAX
    while not holds():
        if time.monotonic() > give_up_s:
            raise BenchmarkFailed(f"not within {WAIT_S_MAX:g} s: {what}")
        await asyncio.sleep(0.05)


async def promote(cluster: SiteCluster, name: str) -> dict[str, float]:
    """Run the command, and return each group's `complete_until` as a Unix time."""
    done = await asyncio.to_thread(cluster.command, name, "cluster", "promote", "--force", "--json")
    if done.returncode:
        raise BenchmarkFailed(f"the promotion failed: {done.stdout}{done.stderr}\n{cluster.log_tails()}")
    return {one["group"]: datetime.fromisoformat(one["complete_until"]).timestamp() for one in json.loads(done.stdout)["groups"]}


async def account(
    cluster: SiteCluster, names: Sequence[str], queue: str, old: SideLoad, new: SideLoad, until_s: dict[str, float]
) -> tuple[dict[str, float], int]:
    """Wait until the queue is done. Return when each lost job was created, and how many promised jobs did not succeed."""
    new.is_producing = False
    promised = {job for job, at_s in old.acknowledged.items() if at_s < until_s[str(group(cluster, job))]}
    statuses: dict[str, str] = {}
    give_up_s = time.monotonic() + WAIT_S_MAX
    async with cluster.client(names) as client:
        while time.monotonic() < give_up_s:
            await asyncio.sleep(0.5)
            promised |= new.acknowledged.keys()
            with suppress(WheelschedError):
                statuses = {job.job_id: job.status async for job in client.jobs.iterate(queue=queue)}
                if set(statuses.values()) == {"SUCCEEDED"}:
                    break
    lost = {job: at_s for job, at_s in old.created.items() if job not in statuses}
    return lost, sum(statuses.get(job) != "SUCCEEDED" for job in promised)


def lost_window_s(cluster: SiteCluster, lost_s: dict[str, float]) -> float:
    """Return the longest time between the first and the last lost create of any one group."""
    by_group = [[at_s for job, at_s in lost_s.items() if group(cluster, job) == number] for number in range(cluster.group_count)]
    return max(max(times) - min(times) for times in by_group if times)


def tokens_gone_back(old: SideLoad, new: SideLoad) -> int:
    """Return how many of the new side's fencing tokens are not above all that the old side issued in the same group."""
    highest = {claim.group: claim.fencing_token for claim in sorted(old.claims, key=lambda claim: claim.fencing_token)}
    return sum(claim.fencing_token <= highest.get(claim.group, 0) for claim in new.claims)


def differing_groups(cluster: SiteCluster, names: Sequence[str]) -> int:
    """Wait until these nodes have applied the same entries, and return how many groups' checksums then differ between them."""
    found: list[dict[str, dict[str, int]]] = []

    def are_level() -> bool:
        found[:] = [(cluster.ask(name, "/status") or {}).get("replicas", {}) for name in names]
        return all(found) and all(one[group]["applied"] == copy["applied"] for one in found for group, copy in found[0].items())

    cluster.wait("the copies are level", are_level)
    return sum(any(one[group] != copy for one in found) for group, copy in found[0].items())


async def fill(cluster: SiteCluster, waiting: int) -> None:
    async with cluster.client(ACTIVE) as client:

        async def create(firsts: range) -> None:
            for first in firsts:
                await client.jobs.create_many([NewJob("waiting", delay_s=86_400)] * min(1_000, waiting - first))

        await asyncio.gather(*(create(range(1_000 * lane, waiting, 4_000)) for lane in range(4)))


def wait_caught_up(cluster: SiteCluster, name: str) -> None:
    def is_level() -> bool:
        groups = cluster.wait_settled(name, SETTLE_S_MAX)["groups"]
        return all(replica["lag"] is not None and replica["lag"] < 10 for one in groups for replica in one["replicas"])

    cluster.wait("the standby nodes have caught up", is_level, SETTLE_S_MAX, pause_s=0.25)


@dataclass(slots=True)
class Totals:
    """The results of all rounds of `failover`."""

    resumed_s: list[float] = field(default_factory=list)
    lost_windows_s: list[float] = field(default_factory=list)
    acknowledged: int = 0
    lost: int = 0
    broken_promises: int = 0
    early: int = 0
    tokens_back: int = 0
    differing: int = 0


async def lose_side(cluster: SiteCluster, old_names: Sequence[str], new_names: Sequence[str], queue: str, totals: Totals) -> None:
    async with side_load(cluster, old_names, queue) as old:
        await until("the old side runs jobs", lambda: old.resumed_s(cluster.group_count))
        await asyncio.sleep(LOAD_S)
        killed_s = time.time()
        for name in old_names:
            cluster.nodes[name].kill()
    async with side_load(cluster, new_names, queue) as new:
        began_s = time.time()
        until_s = await promote(cluster, new_names[0])
        await until("the new side runs jobs", lambda: new.resumed_s(cluster.group_count))
        lost_s, broken = await account(cluster, new_names, queue, old, new, until_s)
    totals.resumed_s.append((new.resumed_s(cluster.group_count) or 0) - began_s)
    totals.lost_windows_s.append(killed_s - min(lost_s.values(), default=killed_s))
    totals.acknowledged += len(old.acknowledged) + len(new.acknowledged)
    totals.lost += len(lost_s)
    totals.broken_promises += broken
    totals.early += sum(claim.is_early for claim in (*old.claims, *new.claims))
    totals.tokens_back += tokens_gone_back(old, new)


def return_of_old_side(cluster: SiteCluster) -> list[Figure]:
    """Start the killed active side behind a cut link, let it reach the promoted nodes, and then start it once more out of their reach."""
    nodes = [cluster.nodes[name] for name in ACTIVE]
    cluster.cut("east")
    cluster.start_nodes(ACTIVE)
    cluster.wait_ready(ACTIVE)
    cluster.heal()
    ended_s: dict[str, float] = {}
    give_up_s = time.monotonic() + WAIT_S_MAX
    while len(ended_s) < len(nodes) and time.monotonic() < give_up_s:
        ended_s = {name: time.time() for name in ACTIVE if not cluster.nodes[name].is_alive} | ended_s
        time.sleep(0.02)
    took_s = []
    for name in ACTIVE:
        # The promoted nodes log the first connection that they reject.
        lines = [json.loads(line) for other in STANDBY for line in cluster.nodes[other].log().splitlines() if '"peer_refused"' in line]
        contacts = [line["timestamp"] for line in lines if line["peer"] == name and "promoted without" in line["reason"]]
        if not contacts or name not in ended_s:
            raise BenchmarkFailed(f"{name} did not stop:\n{cluster.log_tails()}")
        took_s.append(ended_s[name] - datetime.fromisoformat(min(contacts)).timestamp())
    cluster.cut("east")
    for node in nodes:
        node.kill()
        node.spawn()
    running = sum(node.exit_code(WAIT_S_MAX) == 0 or "promoted without" not in node.log_tail(3) for node in nodes)
    for node in nodes:
        node.kill()
    cluster.heal()
    return [
        Figure("an old node stops after its first contact, max", max(took_s), "s", STOP_S_MAX),
        Figure("old nodes that start again behind a cut link", running, "nodes", 0),
    ]


def failover(arguments: argparse.Namespace) -> list[Figure]:
    totals, figures = Totals(), []
    old_names, new_names = ACTIVE, STANDBY
    with temporary_directory() as folder, open_regions(folder, group_count=arguments.groups) as cluster:
        run_loop(fill(cluster, arguments.waiting))
        for number in range(arguments.rounds):
            if number:
                cluster.join(new_names, through=old_names[0], standby=True)
            wait_caught_up(cluster, old_names[0])
            run_loop(lose_side(cluster, old_names, new_names, f"round-{number}", totals))
            totals.differing += differing_groups(cluster, new_names)
            print(f"round {number + 1}: jobs ran again after {totals.resumed_s[-1]:.1f} s", file=sys.stderr, flush=True)
            if not number:
                figures += return_of_old_side(cluster)
            old_names, new_names = new_names, old_names
        waiting = sum(cluster.ask(old_names[0], "/v1/queues/waiting")["depth"]["SCHEDULED"].values())
    median = f"median {percentile(totals.resumed_s, 0.5):.1f} s of {arguments.rounds} rounds"
    return [
        Figure("from the command until every group runs jobs, max", max(totals.resumed_s), "s", RESUME_S_MAX, median),
        Figure("promised jobs that did not succeed", totals.broken_promises, "jobs", 0, f"of {totals.acknowledged:,} acknowledged"),
        Figure("waiting jobs that are missing", arguments.waiting - waiting, "jobs", 0, f"of {arguments.waiting:,}"),
        Figure("jobs that started early", totals.early, "jobs", 0),
        Figure("fencing tokens that went back", totals.tokens_back, "tokens", 0),
        Figure("groups whose checksums differ", totals.differing, "groups", 0),
        Figure("creates lost before the kill, longest window", max(totals.lost_windows_s), "s", None, f"{totals.lost} jobs in all"),
        *figures,
    ]


def lag(arguments: argparse.Namespace) -> list[Figure]:
    async def run(cluster: SiteCluster) -> list[Figure]:
        async with side_load(cluster, ACTIVE, "lag") as old, side_load(cluster, STANDBY, "lag") as new:
            await until("the old side runs jobs", lambda: old.resumed_s(cluster.group_count))
            await asyncio.sleep(LOAD_S)
            cluster.cut("west")
            until_s = await promote(cluster, STANDBY[0])
            await until("the new side runs jobs", lambda: new.resumed_s(cluster.group_count))
            lost_s, broken = await account(cluster, STANDBY, "lag", old, new, until_s)
        if not lost_s:
            raise BenchmarkFailed("the old side acknowledged nothing after the cut, so the limit was not put to the test")
        return [
            Figure("lag limit: old side's last claim minus new side's first", old.claims[-1].at_s - new.claims[0].at_s, "s", 0),
            Figure(
                "lag limit: creates lost, longest window of a group", lost_window_s(cluster, lost_s), "s", LAG_MAX_S, f"{len(lost_s)} jobs"
            ),
            Figure("lag limit: promised jobs that did not succeed", broken, "jobs", 0),
            Figure("lag limit: fencing tokens that went back", tokens_gone_back(old, new), "tokens", 0),
        ]

    settings = {"cluster.standby_lag_max_s": LAG_MAX_S}
    with temporary_directory() as folder, open_regions(folder, group_count=arguments.groups, settings=settings) as cluster:
        return run_loop(run(cluster))


PARTS: Final = {part.__name__: part for part in (failover, lag)}


def main() -> int:
    parser = argparse.ArgumentParser(description="Forced promotions of three standby nodes, 80 ms from three active ones.")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS), help="which parts to run (all)")
    parser.add_argument("--rounds", type=int, default=20, help="failover: how often the active side is killed (20)")
    parser.add_argument("--waiting", type=int, default=1_000, help="failover: jobs that wait for the next day (1,000)")
    parser.add_argument("--groups", type=int, default=8, help="Raft groups (8)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    if arguments.rounds < 1 or arguments.waiting < 1:
        parser.error("--rounds and --waiting must be at least 1")
    figures = [figure for part in arguments.parts for figure in PARTS[part](arguments)]
    return report(f"forced promotions, {arguments.groups} groups, {arguments.waiting:,} jobs waiting", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
