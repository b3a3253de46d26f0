"""Forced promotions under load and faults, with the real node code in two simulated regions.

One history is: load on the active side, perhaps with a node being added; the active side is lost; the standby nodes are promoted while a
fault strikes; the old side and any node that was left out come back. The invariants are:

- `one_leader_per_term`, over both sides and all eras.
- `applied_is_kept`: the promoted nodes agree on every entry that any of them has ever durably applied.
- `rows_agree`: in the end, all copies of a group have the same rows. The nodes also compare checksums every 8 entries.
- `acknowledged_is_kept`: every job that was acknowledged before `complete_until`, or by the new side, succeeds.
- `the_seal_is_durable` on every node that was promoted.
- `never_early` and `token_grows`.
- `excluded_nodes_stop`: the old side and the nodes that were left out stop at their first contact.

Run more histories than the tests do with `python -m tests.sim.promotion_sim --seed S --seeds N`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final

import pytest

from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.virtual_regions import VirtualRegions, open_regions
from tests.harness.world import ensure
from tests.sim.seed_options import add_seed_options
from wheelsched.cluster.promotion.participant import APPEND, SEAL, PromotionParticipant
from wheelsched.cluster.replication.apply_queue import ApplyQueue
from wheelsched.cluster.replication.replica import Replica
from wheelsched.cluster.routing.rpc import Rpc, RpcServer
from wheelsched.core.errors import NotFound, OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.core.instants import parse_instant
from wheelsched.model import keys
from wheelsched.raft import Entry, Raft
from wheelsched.runtime.logs import setup_logs
from wheelsched.store.raftlog import stored_groups

# The moments at which a node can be killed: as a request of the promotion arrives, once it is written but not synced, and once it is done.
STEPS: Final = (*(f"{request} {moment}" for request in ("seal", "data", "meta") for moment in ("asked", "written", "done")), "elected")
OLD_SIDE: Final = ("n1", "n2", "n3")
RETRY: Final = {"max_attempts": 20, "initial_backoff_s": 0.1, "max_backoff_s": 0.1}
FAILED: Final = (WheelschedError, Down, Gone)


@dataclass(frozen=True)
class History:
    """What happens in one run.

    `kill_at`: the step at which `victim` is killed. It is restarted, unless it `stays_down`; the second run then leaves it out.
    `left_out`: a standby node that is down from the start, and comes back after the promotion.
    `rivals`: two nodes receive the command at about the same time.
    `adding`: a node that is being added when the active side is lost, so that members change and snapshots are under way.
    `cuts_link`: the active side lives on out of reach, instead of being killed.
    """

    seed: int
    kill_at: str = ""
    victim: str = ""
    stays_down: bool = False
    left_out: str = ""
    rivals: bool = False
    adding: str = ""
    cuts_link: bool = False

    @classmethod
    def draw(cls, seed: int) -> History:
        rng = random.Random(f"history {seed}")
        victim, other = rng.sample(("s1", "s2", "s3"), 2)
        absence = rng.choice(("", "", "stays down", "left out"))
        return cls(
            seed,
            kill_at=rng.choice(STEPS),
            victim=victim,
            stays_down=absence == "stays down",
            left_out=other if absence == "left out" else "",
            rivals=rng.random() < 0.5,
            adding=rng.choice(("", "s4", "n4")),
            cuts_link=rng.random() < 0.3,
        )


@dataclass
class Load:
    """A producer and a worker that use the nodes in `targets`, and what they have seen. Times are the simulation's wall clock."""

    regions: VirtualRegions
    targets: Sequence[str]
    acknowledged: dict[str, int] = field(default_factory=dict)  # job id -> when
    claims: list[tuple[int, str, int]] = field(default_factory=list)  # when, job id, fencing token
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def start(self) -> Load:
        self._tasks = [asyncio.create_task(self._produce()), asyncio.create_task(self._work())]
        return self

    def stop_producing(self) -> None:
        self._tasks[0].cancel()

    def stop(self) -> None:
        for task in self._tasks:
            if task.done() and not task.cancelled():
                task.result()
            task.cancel()

    async def _call(self, path: str, body: Any) -> Any:
        up = [name for name in self.targets if name in self.regions.nodes]
        return await self.regions.call(self.regions.rng.choice(up or self.targets), "POST", path, body)

    async def _produce(self) -> None:
        while True:
            with suppress(*FAILED):
                job = await self._call("/v1/jobs", {"queue": "q", "delay_s": self.regions.rng.choice((0, 0, 0.5, 1)), "retry": RETRY})
                self.acknowledged[job["job_id"]] = self.regions.clock.wall_ms()
            await asyncio.sleep(self.regions.rng.uniform(0.05, 0.2))

    async def _work(self) -> None:
        while True:
            with suppress(*FAILED):
                jobs = (await self._call("/v1/queues/q:claim", {"max": 20, "lease_s": 1}))["jobs"]
                now_ms = self.regions.clock.wall_ms()
                for job in jobs:
                    ensure(parse_instant(job["fire_at"]) <= now_ms, "never_early", job=job)
                    self.claims.append((now_ms, job["job_id"], job["fencing_token"]))
                for job in jobs:
                    await self._call(f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded"})
            await asyncio.sleep(0.25)


class LogWatcher:
    """Watches every election and every applied entry, and kills a node at a chosen step of the promotion."""

    def __init__(self, regions: VirtualRegions, patch: pytest.MonkeyPatch) -> None:
        self._regions = regions
        self._leaders: dict[tuple[int, int], int] = {}
        self._applied: dict[str, dict[tuple[int, int], int]] = {name: {} for name in regions.number}  # (group, index) -> checksum
        self._request: dict[str, str] = {}  # the request that each node is handling
        self.kill_at, self.victim, self.has_killed = "", "", False
        lead, add, call, sync = Raft._lead, ApplyQueue.add, RpcServer.call, PromotionParticipant._make_durable

        def leading(raft: Raft) -> None:
            first = self._leaders.setdefault((raft.config.group, raft.term), raft.node_id)
            ensure(first == raft.node_id, "one_leader_per_term", group=raft.config.group, term=raft.term)
            lead(raft)
            if regions.name_of_running().startswith("s"):
                regions.loop.call_later(regions.rng.uniform(0, 0.01), self._reach, "elected")

        def applying(queue: ApplyQueue, replica: Replica, entry: Entry) -> None:
            first = self._applied[regions.name_of_running()].setdefault((replica.group, entry.index), entry.crc)
            ensure(first == entry.crc, "applied_is_kept", group=replica.group, index=entry.index)
            add(queue, replica, entry)

        async def answering(server: RpcServer, sender: int, rpc: Rpc[Any], arguments: tuple[Any, ...]) -> Any:
            if rpc not in (SEAL, APPEND):
                return await call(server, sender, rpc, arguments)
            request = "seal"
            if rpc is APPEND:
                request = "meta" if arguments[0].groups[0][0].group == keys.META_GROUP else "data"
            self._request[regions.name_of_running()] = request
            await self._pass(f"{request} asked")
            response = await call(server, sender, rpc, arguments)
            await self._pass(f"{request} done")
            return response

        async def syncing(participant: PromotionParticipant) -> None:
            await self._pass(f"{self._request.get(regions.name_of_running())} written")
            await sync(participant)

        patch.setattr(Raft, "_lead", leading)
        patch.setattr(ApplyQueue, "add", applying)
        patch.setattr(RpcServer, "call", answering)
        patch.setattr(PromotionParticipant, "_make_durable", syncing)

    async def _pass(self, step: str) -> None:
        # Every node is sealed, so wait for the victim's own turn. Only the chosen nodes append.
        if not step.startswith("seal") or self._regions.name_of_running() == self.victim:
            self._reach(step)
        await asyncio.sleep(0)

    def _reach(self, step: str) -> None:
        if step == self.kill_at and not self.has_killed:
            self.has_killed = True
            self._regions.kill_now(self.victim)
            self.forget_unsynced(self.victim)

    def forget_unsynced(self, name: str) -> None:
        """Forget the entries that a killed node had applied only in memory."""
        stored = stored_groups(self._regions.disks[name])
        self._applied[name] = {key: crc for key, crc in self._applied[name].items() if key[1] <= stored[key[0]].applied_index}

    def check_applied(self, names: Sequence[str]) -> None:
        agreed: dict[tuple[int, int], int] = {}
        for name in names:
            for key, crc in self._applied[name].items():
                ensure(agreed.setdefault(key, crc) == crc, "applied_is_kept", node=name, group=key[0], index=key[1])


async def promote(regions: VirtualRegions, at: str, **options: Any) -> Any:
    return await regions.call(at, "POST", "/v1/cluster:promote", {"force": True, **options})


async def run_history(history: History) -> Counter[str]:
    """Play a history, raise `ClusterBroken` if an invariant fails, and return counts of what was under way at the promotion."""
    spare = [history.adding] if history.adding else []
    async with open_regions(seed=history.seed, spare=spare) as regions:
        with pytest.MonkeyPatch.context() as patch:
            watcher = LogWatcher(regions, patch)
            old = Load(regions, OLD_SIDE).start()
            new = Load(regions, ("s1", "s2", "s3"))
            try:
                seen = await _lose_active_side(regions, history, watcher)
                new.start()
                outcome = await _promote_despite_faults(regions, history, watcher)
                if outcome is None:
                    return seen + Counter(refused=1)
                await _check_outcome(regions, watcher, outcome, old, new)
            finally:
                old.stop()
                new.stop()
    return seen + Counter(promoted=1)


async def _lose_active_side(regions: VirtualRegions, history: History, watcher: LogWatcher) -> Counter[str]:
    """Let the standby copies fall behind by different amounts, and then take the active side away."""
    rng = regions.rng
    old_side = [name for name in regions.number if name.startswith("n")]
    standby = [name for name in regions.number if name.startswith("s")]
    # One standby node misses so much that it needs snapshots, which may be arriving when the end comes.
    absent = rng.choice(standby[:3])
    await regions.kill(absent)
    watcher.forget_unsynced(absent)
    await asyncio.sleep(2)
    regions.launch(absent)
    if history.adding:
        await regions.add(history.adding, at="n1", standby=history.adding.startswith("s"))
        # Only a snapshot to the other region takes long enough to wait for.
        is_near = history.adding.startswith("n")
        await regions.until(lambda: any(_changes(regions, "n1")) and (is_near or _snapshots(regions)), "an_added_node_gets_replicas")
    else:
        await asyncio.sleep(rng.uniform(0, 1.5))
    seen = Counter(_changes(regions, "n1")) + Counter(snapshot=_snapshots(regions))
    for name in rng.sample(standby, len(standby)):
        regions.cut([name], old_side)
        await asyncio.sleep(rng.uniform(0, 0.15))
    if not history.cuts_link:
        await regions.kill(*old_side)
    if history.left_out:
        await regions.kill(history.left_out)
    return seen


def _snapshots(regions: VirtualRegions) -> int:
    return sum(len(node.replicas._snapshots._sending) for node in regions.nodes.values())


def _changes(regions: VirtualRegions, name: str) -> Iterator[str]:
    membership = regions.nodes[name].membership
    assert membership is not None
    return ("member change" for row in membership.table.groups.values() if row.change is not None and row.group != keys.META_GROUP)


async def _promote_despite_faults(regions: VirtualRegions, history: History, watcher: LogWatcher) -> Any:
    """Do what an operator would until the promotion succeeds, and return its response. Return None if it lacks a majority of copies."""
    rng, without = regions.rng, [history.left_out] if history.left_out else []
    await regions.until(lambda: all(name in regions.nodes for name in ("s1", "s2", "s3") if name not in without), "nodes_start")
    watcher.kill_at, watcher.victim = history.kill_at, history.victim
    outcomes: list[Any] = []
    refusals: list[str] = []

    async def run(name: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        try:
            outcomes.append(await promote(regions, name, without=without))
        except (Unavailable, OutcomeUnknown, Down, Gone):
            pass
        except WheelschedError as error:
            refusals.append(error.detail)

    is_handled = False
    for _ in range(6):
        outcomes.clear()
        refusals.clear()
        up = [name for name in regions.nodes if name.startswith("s") and name not in without]
        runs = asyncio.gather(*(run(name, rng.uniform(0, 0.03)) for name in rng.sample(up, 2 if history.rivals and len(up) > 1 else 1)))
        await regions.until(lambda runs=runs: runs.done() or (watcher.has_killed and not is_handled), "a_promotion_ends")  # noqa: B023
        if outcomes and history.kill_at:
            await regions.until(lambda: watcher.has_killed, "the_step_is_reached")
        if watcher.has_killed and not is_handled:
            is_handled = True
            await regions.wait_dead(history.victim)
            if not history.stays_down:
                await regions.start(history.victim)
            await runs
            if history.stays_down:
                without.append(history.victim)
            continue
        await runs
        if outcomes:
            ensure(all(outcome == outcomes[0] for outcome in outcomes), "rival_promotions_agree", outcomes=outcomes)
            return outcomes[0]
        if any("needs a majority" in refusal for refusal in refusals):
            ensure(history.adding == "s4" and without, "a_safe_promotion_is_accepted", refusals=refusals)
            return None
        if "s4" in regions.number and "s4" not in without and any("--without s4" in refusal for refusal in refusals):
            without.append("s4")  # it had not finished joining
    ensure(False, "a_promotion_succeeds", refusals=refusals)


async def _check_outcome(regions: VirtualRegions, watcher: LogWatcher, outcome: Any, old: Load, new: Load) -> None:
    # Everything that was down or out of reach comes back. A node that had not finished joining never finds a cluster to join.
    regions.links.heal()
    for name in regions.number:
        if name not in regions.nodes and not regions.is_launched(name):
            regions.launch(name)
    seals = [seal for name in ("s1", "s2", "s3") if (seal := regions.identity(name).seal) is not None]
    members = [name for name in regions.number if all(regions.identity(name).raft_id in seal.nodes for seal in seals)]
    ensure(all(regions.identity(name).seal for name in members) and members, "the_seal_is_durable")
    excluded = [name for name in regions.number if name not in members and not regions.identity(name).is_blank]
    await regions.until(lambda: all(name in regions.nodes for name in members), "nodes_start")
    await regions.until(
        lambda: all("promoted without" in regions.ended.get(name, "") for name in excluded), "excluded_nodes_stop", within_s=8
    )
    old.stop()
    cluster = await regions.settle(members[0])
    ensure(sorted(node["id"] for node in cluster["nodes"]) == members, "only_promoted_nodes_remain", cluster=cluster)
    await regions.until(lambda: len(new.acknowledged) >= 5, "the_new_side_takes_writes")
    new.stop_producing()
    watcher.check_applied(members)
    await check_jobs(regions, members[0], outcome, old, new)
    new.stop()
    await regions.until(lambda: _rows_agree(regions, members), "rows_agree", within_s=10)


async def check_jobs(regions: VirtualRegions, at: str, outcome: Any, old: Load, new: Load) -> list[str]:
    """Check the promises about jobs and fencing tokens, and return the acknowledged jobs that were lost."""
    group_count = regions.nodes[at].group_count
    until_ms = {group["group"]: parse_instant(group["complete_until"]) for group in outcome["groups"]}
    lost = []
    for job, at_ms in (old.acknowledged | new.acknowledged).items():
        until_s = regions.loop.time() + 30
        while (status := await _status(regions, at, job)) not in ("SUCCEEDED", None):
            ensure(regions.loop.time() < until_s, "kept_jobs_succeed", job=job, status=status)
            await asyncio.sleep(0.2)
        if status is None:
            may_be_lost = job in old.acknowledged and at_ms >= until_ms[str(group_of(parse_job_id(job), group_count))]
            ensure(may_be_lost, "acknowledged_is_kept", job=job, at_ms=at_ms, until_ms=until_ms)
            lost.append(job)
    ensure(max(token for *_, token in old.claims) < min(token for *_, token in new.claims), "token_grows")
    return lost


async def _status(regions: VirtualRegions, at: str, job: str) -> str | None:
    try:
        return str((await regions.call(at, "GET", f"/v1/jobs/{job}"))["status"])
    except NotFound:
        return None
    except Unavailable:
        return "unknown"


def _rows_agree(regions: VirtualRegions, names: Sequence[str]) -> bool:
    for group in (*range(regions.nodes[names[0]].group_count), keys.META_GROUP):
        prefix, copies = keys.group_prefix(group), []
        for node in map(regions.nodes.__getitem__, names):
            if node.replicas.leader_of(group) is not None and node.replicas.node_id in node.replicas.configuration(group).members():
                rows = [node.store.scan(family, prefix, keys.prefix_end(prefix), 1 << 30) for family in keys.STATE_FAMILIES]
                copies.append((node.replicas.group_state(group), rows))
        if len(copies) < min(len(names), 3) or any(copy != copies[0] for copy in copies):
            return False
    return True


def main(first_seed: int, count: int) -> None:
    setup_logs(level=os.environ.get("LOG_LEVEL", "error"), format="json")
    totals: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + count):
        history = History.draw(seed)
        try:
            with asyncio.Runner(loop_factory=VirtualLoop) as runner:
                totals += runner.run(run_history(history))
        except Exception as error:
            totals["failed"] += 1
            print(f"{history}: {error!r}"[:2_000], flush=True)
    print(dict(totals))
    sys.exit(bool(totals["failed"]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Simulate forced promotions.")
    add_seed_options(parser)
    options = parser.parse_args()
    main(options.seed, options.seeds)
