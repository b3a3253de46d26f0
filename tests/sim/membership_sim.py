"""Simulates the life of a cluster: a seeded sequence adds, removes, replaces, stops, restarts and fills nodes.

    python -m tests.sim.membership_sim FIRST_SEED COUNT

The nodes are real except for their disks, clocks and sockets (`virtual_regions.py`). These invariants are checked between the steps:

- `a_majority_serves`: a group commits writes whenever a majority of its current voters is up.
- `repair_finishes`: no group keeps a dead or departing voter while a usable node could take its place, and no move is left hanging.
- `members_stay_up`: no member that has joined exits by itself.
- `acknowledged_is_kept`: once all members are back, every acknowledged job exists.

To keep a seed cheap, waits of minutes are shortened to seconds, Raft ticks less often, and the nodes dispatch no jobs.
"""

from __future__ import annotations

import asyncio
import os
import random
import sys
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final

import pytest
import structlog
from msgspec import structs
from msgspec.structs import replace

from tests.harness.socket_cluster import all_there
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.virtual_regions import VirtualRegions
from tests.harness.world import SlowStore, ensure
from wheelsched.cli.serve import tune_gc
from wheelsched.cluster.membership import absences, reconciler
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.membership.member_table import MemberTable
from wheelsched.cluster.replication import file_snapshot_sources
from wheelsched.cluster.transport import setup
from wheelsched.core.errors import InvalidRequest, NameTaken, NotFound, OutcomeUnknown, Unavailable
from wheelsched.core.ids import group_of
from wheelsched.core.settings import Settings
from wheelsched.model.cluster import MemberRow
from wheelsched.model.commands import Create
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.node import Node, build, clock_skew_check
from wheelsched.raft import Configuration, RaftConfig
from wheelsched.runtime.logs import setup_logs
from wheelsched.runtime.metrics import Metrics

log = structlog.get_logger()

NAMES: Final = tuple(f"n{number}" for number in range(1, 7))
STEP_COUNT: Final = 8
PATIENCE_S: Final = 60
_NEEDED_TASKS: Final = ("membership", "leaders", "format upgrade")


class ChangingCluster(VirtualRegions):
    """A cluster with the operations of its operator, and an outside view of who its members are."""

    def __init__(self, patch: pytest.MonkeyPatch, seed: int, *, node_count: int, group_count: int, replace_after_s: int) -> None:
        super().__init__(patch, NAMES, seed=seed, group_count=group_count, replication_factor=3, lag_max_s=0)
        self.founders = list(NAMES[:node_count])
        self.groups = (*range(group_count), META_GROUP)
        self._replace_after_s = replace_after_s
        self.full: set[str] = set()
        self.jobs: list[bytes] = []
        self._table = MemberTable(self._new_disk())
        self._last_applied: dict[int, list[tuple[int, Configuration]]] = {group: [] for group in self.groups}  # by nodes as they stopped
        patch.setattr(file_snapshot_sources, "is_large", lambda _store, group, _bytes: group != META_GROUP)
        patch.setattr(Node, "is_stuck", False)  # the dispatcher does not run
        raft = {"tick_ms": 250, "raft": RaftConfig(election_tick=6)}
        patch.setattr(build, "RaftReplicaSettings", partial(build.RaftReplicaSettings, **raft))
        patch.setattr(build, "_add_monitoring", _drop_unneeded_tasks)
        patch.setattr(setup, "TransportOptions", partial(setup.TransportOptions, sweep_ms=500, ping_ms=2_000, backoff_ms_min=250))
        patch.setattr(structs, "fields", _cached_fields)
        patch.setattr(clock_skew_check, "POLL_MS", 100)
        patch.setattr(absences, "STEADY_MS", 4_000)
        patch.setattr(reconciler, "SILENT_MS", 4_000)
        patch.setattr(reconciler, "OUT_OF_SPACE_MS", 4_000)

    def settings(self, name: str) -> Settings:
        settings, listed = super().settings(name), sorted({*(self.members() or self.founders), name})
        return replace(
            settings, cluster=replace(settings.cluster, nodes=tuple(map(self.address, listed)), replace_after_s=self._replace_after_s)
        )

    def _delay_s(self, sender: int, receiver: int) -> float:
        return 0.001  # equal delays let messages share loop iterations

    def _open_store(self, settings: Settings, metrics: Metrics) -> SlowStore:
        disk = super()._open_store(settings, metrics)
        disk.writable = settings.node.id not in self.full
        disk.spare_bytes = 1 << 28  # as just below the default threshold
        return disk

    # The outside view.

    def table(self) -> MemberTable:
        """Return the newest member table that any node has had."""
        for node in self.nodes.values():
            node.membership.table.refresh()
            if node.membership.table.version > self._table.version:
                self._table = MemberTable(node.store)
        return self._table

    def members(self) -> dict[str, MemberRow]:
        return {row.name: row for row in self.table().live()}

    def up(self) -> dict[int, str]:
        """Return the running members' names by raft id."""
        return {row.raft_id: name for name, row in self.members().items() if self.is_launched(name) and not self._has_old_data(row)}

    def _has_old_data(self, row: MemberRow) -> bool:
        identity = LocalIdentityStore.load(self.disks[row.name])
        return identity is not None and not identity.is_blank and identity.raft_id != row.raft_id

    def _has_joined(self, row: MemberRow) -> bool:
        identity = LocalIdentityStore.load(self.disks[row.name])
        return identity is not None and not identity.is_blank and identity.raft_id == row.raft_id

    def has_missed_a_member(self, names: Collection[str]) -> bool:
        """Return whether one of these stopped nodes shares a group with a voter that it has never heard of."""
        voter_sets = [set(row.voters) for row in self.table().groups.values()]
        known = {self.members()[name].raft_id: MemberTable(self.disks[name]).members for name in names}
        return any(node in voters and voters.difference(ids) for node, ids in known.items() for voters in voter_sets)

    def leader(self, group: int) -> str | None:
        return next((name for name, node in self.nodes.items() if node.replicas.leads(group)), None)

    def has_majority(self, group: int) -> bool:
        """Return whether most of the group's voters are up. If a change is known only to stopped nodes, the earlier voters count too."""
        running, up = [_applied(node, group) for node in self.nodes.values()], self.up()
        newest = [
            max(known, key=lambda each: each[0], default=(0, Configuration()))[1]
            for known in (running, running + self._last_applied[group])
        ]
        return all(_is_majority(up, each.voters) and _is_majority(up, each.outgoing or each.voters) for each in newest)

    # Steps.

    async def _ask(self, method: str, path: str, body: Any = None) -> None:
        """Send an operator's request, which the cluster may reject."""
        if at := self.leader(META_GROUP):
            with suppress(InvalidRequest, NameTaken, NotFound, Unavailable, OutcomeUnknown):
                await self.call(at, method, f"/v1/cluster/{path}", body)

    async def add_node(self, name: str) -> None:
        await self.stop_node(name)
        address = self.address(name)
        await self._ask("POST", "nodes", {"id": name, "http": address.http, "peer": address.peer})
        await self.start_node(name)

    async def remove_node(self, name: str) -> None:
        await self._ask("DELETE", f"nodes/{name}" + ("" if self.is_launched(name) else "?force=true"))

    async def replace_node(self, name: str) -> None:
        await self.stop_node(name)
        await asyncio.sleep(0.1)
        await self._ask("POST", "nodes", {"id": name, "http": self.address(name).http, "peer": self.address(name).peer, "replace": True})
        await self.start_node(name)

    async def stop_node(self, name: str) -> None:
        self.table()
        for group in self.groups if name in self.nodes else ():
            self._last_applied[group].append(_applied(self.nodes[name], group))
        await self.kill(name)
        self.ended.pop(name, None)

    async def start_node(self, name: str) -> None:
        """Start a member, with an empty disk if it succeeds an earlier node of its name."""
        if (row := self.members().get(name)) is not None and row.raft_id not in self.up():
            await self.stop_node(name)
            if self._has_old_data(row):
                self.wipe(name)
                self.full.discard(name)
            self.launch(name)

    async def swap_node(self, name: str) -> None:
        """Stop a node, and start all that were down. They must then catch up without it."""
        await self.stop_node(name)
        for other in self.members():
            if other != name:
                await self.start_node(other)

    async def fill_node(self, name: str) -> None:
        self.full.add(name)
        self.disks[name].writable = False

    async def free_node(self, name: str) -> None:
        self.full.discard(name)
        self.disks[name].writable = True

    # Invariants.

    async def _wait_for_none(self, invariant: str, find: Callable[[], Iterator[object]]) -> None:
        until_s = self.loop.time() + PATIENCE_S
        while found := list(find()):
            self.check_failures()
            ensure(self.loop.time() < until_s, invariant, found=found, up=sorted(self.nodes), full=self.full, ended=self.ended)
            await asyncio.sleep(0.25)

    async def check_service(self) -> None:
        until_s = self.loop.time() + PATIENCE_S
        for group in self.groups:
            while not await self._commits(group) and (self.has_majority(group) or self._is_starting()):
                self.check_failures()
                ensure(self.loop.time() < until_s, "a_majority_serves", group=group, up=sorted(self.nodes), ended=self.ended)
                await asyncio.sleep(0.25)
        exited = [name for name, row in self.members().items() if name in self.ended and not row.leaves and self._has_joined(row)]
        ensure(not exited, "members_stay_up", ended=self.ended)

    def _is_starting(self) -> bool:
        return any(self.is_launched(name) and name not in self.nodes and self._has_joined(row) for name, row in self.members().items())

    async def _commits(self, group: int) -> bool:
        """Return whether the group accepts a job. For the meta group, a leader lease shows that an entry was committed."""
        if (name := self.leader(group)) is None or group == META_GROUP:
            return name is not None
        node = self.nodes[name]
        job = next(job for job in iter(node.new_job_id, None) if group_of(job, node.group_count) == group)
        command = Create(job, "default", "q", 1, -1, 86_400_000, 0, 0, encode_spec(JobSpec()), b"1")
        with suppress(Unavailable, OutcomeUnknown):
            if not (await self.run_on(name, lambda node: node.propose(command))).refusal:
                self.jobs.append(job)
                return True
        return False

    async def check_repair(self) -> None:
        await self._wait_for_none("repair_finishes", self._unrepaired)

    def _unrepaired(self) -> Iterator[object]:
        if not self.has_majority(META_GROUP):
            return
        # A replacement exits if it reaches only members that missed the command. A service manager starts it again.
        for name in self.members():
            if name in self.ended and not self.members()[name].leaves and self.identity(name).is_blank:
                self.launch(name)
        table, up = self.table(), self.up()
        staying = {node for node in up if not table.members[node].leaves}
        usable = {node for node in staying if up[node] not in self.full}
        yield from (f"{up[node]} has not joined" for node in staying if up[node] not in self.nodes)
        if not self._replace_after_s:
            staying = {row.raft_id for row in table.live() if not row.leaves}
        for group, row in table.groups.items():
            is_short = len(staying.intersection(row.voters)) < 3
            if group == META_GROUP:  # a departing node leaves this group last
                is_short = any(node not in staying and (self._is_lost(node) or table.held(node) == [group]) for node in row.voters)
            if (row.change or (is_short and usable.difference(row.voters))) and self.has_majority(group):
                change = row.change and [node and table.name_of(node) for node in (row.change.enter, row.change.leave)]
                yield group, list(map(table.name_of, row.voters)), change

    def _is_lost(self, node: int) -> bool:
        return self._table.members[node].is_gone or (self._replace_after_s > 0 and node not in self.up())

    async def check_jobs(self) -> None:
        """Start all members, and look for every acknowledged job."""
        until_s = self.loop.time() + PATIENCE_S
        while True:
            for name in self.members():
                await self.start_node(name)
            await self.check_service()
            await self.check_repair()
            if at := self.leader(META_GROUP):
                with suppress(Unavailable, OutcomeUnknown):
                    ensure(await self.run_on(at, lambda node: all_there(node, self.jobs)), "acknowledged_is_kept")
                    return
            ensure(self.loop.time() < until_s, "acknowledged_is_kept", leaders=list(map(self.leader, self.groups)))
            await asyncio.sleep(0.25)

    async def close(self) -> None:
        self.loop.failures.clear()
        with suppress(Exception):
            await self.kill(*NAMES)
        self.loop.failures.clear()
        self.loop.set_task_factory(None)


_fields_of_class = cache(structs.fields)


def _cached_fields(value: Any) -> tuple[structs.FieldInfo, ...]:
    """Return a struct's fields from a cache, because listing the settings is half the cost of starting a node."""
    return _fields_of_class(value if isinstance(value, type) else type(value))


def _drop_unneeded_tasks(node: Node) -> None:
    node.background_tasks = {name: node.background_tasks[name] for name in _NEEDED_TASKS}


def _applied(node: Node, group: int) -> tuple[int, Configuration]:
    return node.replicas.applied_index(group), node.replicas.configuration(group)


def _is_majority(up: Collection[int], voters: Collection[int]) -> bool:
    return 2 * sum(node in up for node in voters) > len(voters)


def _draw_step(cluster: ChangingCluster, rng: random.Random) -> tuple[str, str]:
    members, up = list(cluster.members()), list(cluster.up().values())
    down = [name for name in members if name not in up]
    choices = [
        ("add", 3 if len(members) < 5 else 1, [name for name in NAMES if name not in members]),
        ("remove", 3, members if len(members) > 3 else []),
        ("replace", 2, members),
        ("stop", 1 if down else 5, up),
        ("start", 1 if cluster.has_majority(META_GROUP) else 10, down),
        ("swap", 12 if cluster.has_missed_a_member(down) else 1, up if down else []),
        ("fill", 1, up),
        ("free", 1, sorted(cluster.full)),
    ]
    step, _, names = rng.choices(choices, [weight * bool(names) for _, weight, names in choices])[0]
    return step, rng.choice(names)


async def run_life(seed: int) -> list[tuple[str, str]]:
    """Run one seed, and return its steps. Raise an `AssertionError` that names the invariant if one fails."""
    rng, steps = random.Random(seed), []
    with pytest.MonkeyPatch.context() as patch:
        cluster = ChangingCluster(
            patch, seed, node_count=rng.choice((3, 3, 3, 4, 5)), group_count=rng.choice((1, 2, 2, 6)), replace_after_s=rng.choice((0, 4))
        )
        try:
            await cluster.start(*cluster.founders)
            await cluster.settle("n1")
            await cluster.check_service()
            for _ in range(STEP_COUNT):
                step, name = _draw_step(cluster, rng)
                steps.append((step, name))
                log.info("simulation_step", step=step, node=name, at_s=cluster.loop.time())
                await getattr(cluster, f"{step}_node")(name)
                await asyncio.sleep(rng.uniform(0, 1))
                await cluster.check_service()
                if rng.random() < 0.4:  # otherwise the next step interrupts the repair
                    await cluster.check_repair()
            await cluster.check_jobs()
            cluster.check_failures()
        except Exception as error:
            error.add_note(f"after {', '.join(map(' '.join, steps))}; replay: LOG_LEVEL=info python -m tests.sim.membership_sim {seed} 1")
            raise
        finally:
            await cluster.close()
    return steps


def main(first_seed: int, count: int) -> None:
    setup_logs(level=os.environ.get("LOG_LEVEL", "error"), format="json")
    tune_gc()
    totals: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + count):
        try:
            with asyncio.Runner(loop_factory=VirtualLoop) as runner:
                totals.update(step for step, _ in runner.run(run_life(seed)))
            totals["passed"] += 1
        except Exception as error:
            totals["failed"] += 1
            print(f"seed {seed}: {error!r}"[:1_000], *getattr(error, "__notes__", ()), flush=True)
        if (seed + 1) % 25 == 0:
            print(f"up to seed {seed}: {totals['passed']} passed, {totals['failed']} failed", flush=True)
    print(dict(totals))
    sys.exit(bool(totals["failed"]))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:3]))
