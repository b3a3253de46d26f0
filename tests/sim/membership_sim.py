"""Simulates the life of a cluster: a seeded sequence adds, removes, replaces, drains, stops, restarts and fills nodes.

    python -m tests.sim.membership_sim --seed S --seeds N

The nodes are real except for their disks, clocks and sockets (`virtual_regions.py`). These invariants are checked between the steps:

- `a_majority_serves`: a group commits writes whenever a majority of its current voters is up.
- `repair_finishes`: no group keeps a dead or departing voter while a usable node could take its place, and no move is left hanging.
- `members_stay_up`: no member that has joined exits by itself.
- `acknowledged_is_kept`: once all members are back, every acknowledged job exists.
- `members_hold_the_meta_group`: every member that is up and staying gets a place in the meta group.

After each step, a token is revoked and a queue is paused. One more invariant is checked throughout:

- `changes_are_obeyed`: every node obeys such a change or responds with 503, from `PROMISE_S` after it, or from the node's start if that is
  later than the change. Time during which the meta group has no leader does not count.

Seeds from `FIRST_WIDE_SEED` have three to seven nodes, drain them, and copy data groups slowly. Lower seeds keep their known steps.

To keep a seed cheap, waits of minutes are shortened to seconds, Raft ticks less often, and the nodes dispatch no jobs.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from contextlib import aclosing, suppress
from functools import cache, partial
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

import pytest
import structlog
from msgspec import structs
from msgspec.structs import replace

from tests.harness.http import call
from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.virtual_regions import VirtualRegions
from tests.harness.world import SlowStore, ensure
from tests.sim.seed_options import add_seed_options
from wheelsched.cli.processes.serve import tune_gc
from wheelsched.cluster.membership import absences, reconciler
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.membership.member_table import MemberTable
from wheelsched.cluster.replication import file_snapshot_sources
from wheelsched.cluster.transport import Transport, setup, snapshot_stream
from wheelsched.core.errors import InvalidRequest, NameTaken, NotFound, OutcomeUnknown, Unauthenticated, Unavailable
from wheelsched.core.ids import format_job_id, group_of
from wheelsched.core.settings import AuthSettings, Settings
from wheelsched.model.cluster import MemberRow, MemberState
from wheelsched.model.commands import Create, PauseQueue
from wheelsched.model.keys import META_GROUP
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.node import Node, build, clock_skew_check
from wheelsched.raft import Configuration, RaftConfig
from wheelsched.runtime import file_watcher
from wheelsched.runtime.logs import setup_logs
from wheelsched.runtime.metrics import Metrics
from wheelsched.services.tenants import auth

log = structlog.get_logger()

NAMES: Final = tuple(f"n{number}" for number in range(1, 8))
FIRST_WIDE_SEED: Final = 10_000
PROMISE_S: Final = 10
ADMIN_TOKEN: Final = "wst_" + 43 * "a"
STEP_COUNT: Final = 8
PATIENCE_S: Final = 60
_NEEDED_TASKS: Final = ("membership", "leaders", "format upgrade")


class Change(NamedTuple):
    """A token that was revoked and a queue that was paused, and when both had been acknowledged."""

    token: str
    queue: str
    at_s: float


class ChangingCluster(VirtualRegions):
    """A cluster with the operations of its operator, and an outside view of who its members are."""

    def __init__(self, patch: pytest.MonkeyPatch, seed: int, *, node_count: int, group_count: int, replace_after_s: int) -> None:
        super().__init__(patch, NAMES, seed=seed, group_count=group_count, replication_factor=3, lag_max_s=0)
        self.founders = list(NAMES[:node_count])
        self.groups = (*range(group_count), META_GROUP)
        self._replace_after_s = replace_after_s
        self.full: set[str] = set()
        self.jobs: list[bytes] = []
        self.copy_delay_s = 0.0  # how long each snapshot of a data group holds its slots
        self.changes: list[Change] = []
        self._tokens: list[dict[str, str]] = []
        self._launched_s: dict[str, float] = {}
        self._watching: asyncio.Task[None] | None = None
        patch.setattr(auth, "Path", lambda _path: SimpleNamespace(read_bytes=ADMIN_TOKEN.encode))
        patch.setattr(file_watcher, "_content", lambda _path: None)
        send = Transport.send_snapshot
        patch.setattr(
            Transport, "send_snapshot", lambda own, to, group, number, chunks: send(own, to, group, number, self._delayed(group, chunks))
        )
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
        patch.setattr(snapshot_stream, "RECEIVER_TIMEOUT_MS", 4_000)
        patch.setattr(reconciler, "OUT_OF_SPACE_MS", 4_000)

    def settings(self, name: str) -> Settings:
        settings, listed = super().settings(name), sorted({*(self.members() or self.founders), name})
        settings = replace(settings, auth=AuthSettings(mode="token", admin_token_file="admin-token"))
        return replace(
            settings, cluster=replace(settings.cluster, nodes=tuple(map(self.address, listed)), replace_after_s=self._replace_after_s)
        )

    def launch(self, name: str) -> None:
        self._launched_s[name] = self.loop.time()
        super().launch(name)

    async def call(self, name: str, method: str, path: str, body: Any = None, token: str = ADMIN_TOKEN, **headers: str) -> Any:
        return await super().call(name, method, path, body, Authorization=f"Bearer {token}", **headers)

    async def _delayed(self, group: int, chunks: Any) -> AsyncIterator[bytes]:
        until_s = self.loop.time() + self.copy_delay_s
        async with aclosing(chunks):
            async for chunk in chunks:
                yield chunk
                while group != META_GROUP and self.copy_delay_s and self.loop.time() < until_s:  # noqa: ASYNC110
                    await asyncio.sleep(0.5)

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

    async def drain_node(self, name: str) -> None:
        await self._ask("POST", f"nodes/{name}:drain")

    async def retire_node(self, name: str) -> None:
        """Drain a node, and keep it down until it counts as dead."""
        await self.drain_node(name)
        await self.stop_node(name)
        await asyncio.sleep(self._replace_after_s + 1)

    async def issue_tokens(self, count: int) -> None:
        """Give all nodes the tokens that `change_settings` revokes."""
        body = {"name": "reader", "scopes": ["read"]}
        self._tokens += await asyncio.gather(*(self.call("n1", "POST", "/v1/tokens", body) for _ in range(count)))
        await self.run_on("n1", lambda node: node.tenants.wait_known())

    async def change_settings(self) -> None:
        if at := self.leader(META_GROUP):
            token, queue = self._tokens.pop(), f"paused-{len(self._tokens)}"
            with suppress(Unavailable, OutcomeUnknown, NotFound, Down, Gone):
                await self.call(at, "DELETE", f"/v1/tokens/{token['token_id']}")
                # The route would also wait for the queue's depth in every group.
                await self.run_on(at, lambda node: node.leaders.propose_meta(PauseQueue("default", queue, True)))
                self.changes.append(Change(token["token"], queue, self.loop.time()))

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

    def watch_changes(self) -> None:
        """Check `changes_are_obeyed` from now on. `check_failures` raises a violation."""
        self._watching = asyncio.create_task(self._watch_changes())

    async def _watch_changes(self) -> None:
        leaderless_s = self.loop.time()
        obeyed: dict[str, tuple[Change, float]] = {}  # by node, with the time of its launch
        while True:
            await asyncio.sleep(0.1)
            if self.leader(META_GROUP) is None:
                leaderless_s = self.loop.time()
            for name in list(self.nodes):
                launched_s = self._launched_s[name]
                due_s = max(self.loop.time() - PROMISE_S, launched_s)
                due = [change for change in self.changes if max(change.at_s, leaderless_s) <= due_s]
                if due and obeyed.get(name) != (due[-1], launched_s) and name in self.up().values():
                    try:
                        # A request that waits at a closed gate may outlast the leader, so it is repeated instead.
                        with suppress(TimeoutError):
                            if await self.obeys(name, due[-1], wait_s=0.01):
                                obeyed[name] = due[-1], launched_s
                    except AssertionError as error:
                        self.loop.failures.append(error)
                        return

    async def obeys(self, name: str, change: Change, *, wait_s: float = PATIENCE_S) -> bool:
        """Return True if a node obeys a change, and False if it does not serve. Fail if it serves without obeying."""

        async def check(node: Node) -> None:
            is_serving = node.readiness().ready or node.dispatcher.claims.is_open
            is_paused = node.queues.settings("default", change.queue).paused
            ensure(is_paused or not is_serving, "changes_are_obeyed", node=name, ignores="a pause")
            with suppress(InvalidRequest, NotFound):
                async with asyncio.timeout(wait_s):
                    await call(node, "GET", "/v1/jobs/none", Authorization=f"Bearer {change.token}")
            ensure(False, "changes_are_obeyed", node=name, ignores="a revocation")

        try:
            await self.run_on(name, check)
        except Unauthenticated:
            return True
        except (Unavailable, OutcomeUnknown, Down, Gone):
            pass
        return False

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
        await self._wait_for_none("members_hold_the_meta_group", self._outside_the_meta_group)

    def _outside_the_meta_group(self) -> Iterator[str]:
        if self.has_majority(META_GROUP):
            table = self.table()
            yield from (name for node, name in self.up().items() if not table.members[node].leaves and META_GROUP not in table.held(node))

    def _unrepaired(self) -> Iterator[object]:
        if not self.has_majority(META_GROUP):
            return
        # A replacement exits if it reaches only members that missed the command. A service manager starts it again.
        for name in self.members():
            if name in self.ended and not self.members()[name].leaves and self.identity(name).is_blank:
                self.launch(name)
        table, up = self.table(), self.up()
        staying = {node for node in up if not table.members[node].leaves}
        usable = {node for node in staying if up[node] not in self.full and table.members[node].state != MemberState.DRAINING}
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
                    ensure(await self._has_all_jobs(at), "acknowledged_is_kept")
                    return
            ensure(self.loop.time() < until_s, "acknowledged_is_kept", leaders=list(map(self.leader, self.groups)))
            await asyncio.sleep(0.25)

    async def _has_all_jobs(self, name: str) -> bool:
        try:
            for job in self.jobs:
                await self.call(name, "GET", f"/v1/jobs/{format_job_id(job)}")
        except NotFound:
            return False
        return True

    async def close(self) -> None:
        if self._watching is not None:
            self._watching.cancel()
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


def _draw_step(cluster: ChangingCluster, rng: random.Random, *, is_wide: bool) -> tuple[str, str]:
    members, up = list(cluster.members()), list(cluster.up().values())
    down = [name for name in members if name not in up]
    possible = NAMES if is_wide else NAMES[:6]
    choices = [
        ("add", 3 if len(members) < 5 else 1, [name for name in possible if name not in members]),
        ("remove", 3, members if len(members) > 3 else []),
        ("replace", 2, members),
        ("stop", 1 if down else 5, up),
        ("start", 1 if cluster.has_majority(META_GROUP) else 10, down),
        ("swap", 12 if cluster.has_missed_a_member(down) else 1, up if down else []),
        ("fill", 1, up),
        ("free", 1, sorted(cluster.full)),
    ]
    if is_wide:
        choices += [("drain", 1, up), ("retire", 2, [] if down else up)]
    step, _, names = rng.choices(choices, [weight * bool(names) for _, weight, names in choices])[0]
    return step, rng.choice(names)


async def run_life(seed: int) -> list[tuple[str, str]]:
    """Run one seed, and return its steps. Raise an `AssertionError` that names the invariant if one fails."""
    rng, steps = random.Random(seed), []
    is_wide = seed >= FIRST_WIDE_SEED
    node_count = rng.choice((3, 3, 3, 4, 4, 4, 5, 6, 7) if is_wide else (3, 3, 3, 4, 5))
    with pytest.MonkeyPatch.context() as patch:
        cluster = ChangingCluster(
            patch, seed, node_count=node_count, group_count=rng.choice((1, 2, 2, 6)), replace_after_s=rng.choice((0, 4))
        )
        try:
            await cluster.start(*cluster.founders)
            await cluster.settle("n1")
            await cluster.check_service()
            await cluster.issue_tokens(STEP_COUNT)
            cluster.watch_changes()
            cluster.copy_delay_s = rng.choice((0, 0, 2)) if is_wide else 0
            for _ in range(STEP_COUNT):
                step, name = _draw_step(cluster, rng, is_wide=is_wide)
                steps.append((step, name))
                log.info("simulation_step", step=step, node=name, at_s=cluster.loop.time())
                await getattr(cluster, f"{step}_node")(name)
                await asyncio.sleep(rng.uniform(0, 1))
                await cluster.check_service()
                await cluster.change_settings()
                if rng.random() < 0.4:  # otherwise the next step interrupts the repair
                    await cluster.check_repair()
            await cluster.check_jobs()
            cluster.check_failures()
        except Exception as error:
            error.add_note(f"after {', '.join(map(' '.join, steps))}; replay: LOG_LEVEL=info python -m tests.sim membership --seed {seed}")
            raise
        finally:
            await cluster.close()
    return steps


def main(first_seed: int, count: int, run_seed: Callable[[int], Any] = run_life) -> None:
    setup_logs(level=os.environ.get("LOG_LEVEL", "error"), format="json")
    tune_gc()
    totals: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + count):
        try:
            with asyncio.Runner(loop_factory=VirtualLoop) as runner:
                totals.update(step for step, _ in runner.run(run_seed(seed)))
            totals["passed"] += 1
        except Exception as error:
            totals["failed"] += 1
            print(f"seed {seed}: {error!r}"[:1_000], *getattr(error, "__notes__", ()), flush=True)
        if (seed + 1) % 25 == 0:
            print(f"up to seed {seed}: {totals['passed']} passed, {totals['failed']} failed", flush=True)
    print(dict(totals))
    sys.exit(bool(totals["failed"]))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Simulate changes of a cluster's members.")
    add_seed_options(parser)
    options = parser.parse_args()
    main(options.seed, options.seeds)
