"""Compares `cluster status --may-stop` with what happens, on the membership simulation's cluster of three to seven nodes.

    python -m tests.sim.may_stop_sim --seed S --seeds N

Each seed adds one or two faults, waits for `NOTICE_S`, asks a random node which nodes may stop, and stops one of those. It checks:

- `a_healthy_cluster_approves`: before the faults, any node may stop.
- `the_faulty_node_may_stop`: if there is only one fault, the node that has it may stop, or one end of a faulty link.
- `writes_continue`: every group in which the stopped node voted still commits writes.

Unlike in `membership_sim.py`, elections and leader leases have their real lengths, because those decide what is too slow.
"""

from __future__ import annotations

import argparse
import asyncio
import random
from contextlib import suppress
from functools import partial

import pytest

from tests.harness.virtual_cluster import Down, Gone
from tests.harness.virtual_loop import OWNER, LoopClock
from tests.harness.world import ensure
from tests.sim import membership_sim
from tests.sim.membership_sim import NAMES, ChangingCluster
from tests.sim.seed_options import add_seed_options
from wheelsched.cli.cluster.stop_blockers import stop_blockers
from wheelsched.cluster.transport import setup
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.model.commands import PauseQueue
from wheelsched.model.keys import META_GROUP
from wheelsched.node import build, health_checks
from wheelsched.raft import RaftConfig

NOTICE_S = 6
RECOVERY_S = 15
LINK_FAULTS = ("cut_link", "block_dialing", "delay_link")
NODE_FAULTS = ("crash", "freeze", "throttle", "isolate", "delay_network", "slow_disk", "fill_disk", "damage", "shift_clock", "shut_down")
FAULTS = (*LINK_FAULTS, *NODE_FAULTS, "fall_behind")


class FaultyCluster(ChangingCluster):
    """Has a method for each of the `FAULTS`."""

    def __init__(self, patch, seed, node_count, group_count=2):
        super().__init__(patch, seed, node_count=node_count, group_count=group_count, replace_after_s=0)
        self._clocks = {name: LoopClock() for name in NAMES}
        self._delays_s, self._blocked, self._background = {}, set(), []
        self.doomed = set()  # nodes that may exit at any moment
        self.frozen = set()
        patch.setattr(build, "open_real_clock", lambda settings: self._clocks[settings.node.id])
        patch.setattr(build, "RaftReplicaSettings", partial(build.RaftReplicaSettings, tick_ms=50, raft=RaftConfig()))
        patch.setattr(setup, "TransportOptions", partial(setup.TransportOptions, ping_ms=500))
        patch.setattr(build, "LISTEN_FIRST_MS", 0)
        patch.setattr(health_checks, "HEALTH_CHECK_INTERVAL_S", 0.25)
        patch.setattr(membership_sim, "_NEEDED_TASKS", (*membership_sim._NEEDED_TASKS, "fitness", "vitals"))
        patch.setattr(self.loop, "create_connection", self._connect)

    async def _connect(self, factory, host=None, port=None, **options):
        if (OWNER.get(), self.loop.ports.check(port).context[OWNER]) in self._blocked:
            raise ConnectionRefusedError
        return await self.links._connect(factory, host, port, **options)

    def _delay_s(self, sender, receiver):
        return self._delays_s.get((sender, receiver), 0)

    def in_background(self, coroutine):
        self._background.append(asyncio.create_task(coroutine))

    # Faults.

    async def cut_link(self, name, peer):
        self.cut([name], [peer])

    async def block_dialing(self, name, peer):
        """Reject the connections that one node opens to another, as a firewall on one side does."""
        pair = self.number[name], self.number[peer]
        self._blocked.add(pair)
        for end in self.links._ends:
            if (end.node, end.other.node) == pair:
                end.close()

    async def delay_link(self, name, *peers):
        delay_s = self.rng.choice((0.1, 0.25, 0.35, 0.45, 0.7, 2))
        self._delays_s.update({(self.number[name], self.number[peer]): delay_s for peer in peers})

    async def delay_network(self, name):
        await self.delay_link(name, *NAMES)

    async def isolate(self, name):
        self.cut([name], NAMES)

    async def crash(self, name):
        self.frozen.discard(name)
        self.loop.resume(self.number[name])
        await self.stop_node(name)

    async def freeze(self, name):
        self.frozen.add(name)
        self.loop.pause(self.number[name])

    async def throttle(self, name):
        async def keep_pausing(pause_s):
            while name in self.nodes:
                self.loop.pause(self.number[name])
                await asyncio.sleep(pause_s)
                self.loop.resume(self.number[name])
                await asyncio.sleep(0.01)

        self.loop.create_task(self.nodes[name].lag.run(), context=self._context(name))  # the other nodes' loops are never late
        self.in_background(keep_pausing(self.rng.choice((0.09, 0.18, 0.4, 0.9))))

    async def slow_disk(self, name):
        self.disks[name].extra_delay_ms = self.rng.choice((100, 350, 700, 1_200, 3_000, 12_000))

    async def fill_disk(self, name):
        await self.fill_node(name)

    async def damage(self, name):
        self.nodes[name].checker.damage = "a block has a wrong checksum"
        self.doomed.add(name)

    async def shift_clock(self, name, by_ms=0):
        self._clocks[name].stepped_ms = by_ms or self.rng.choice((-60_000, -600, 600, 60_000))

    async def shut_down(self, name):
        self.nodes[name].drain()
        self.doomed.add(name)

    async def fall_behind(self, name):
        """Restart a node that then waits for a snapshot."""
        self.copy_delay_s = 300
        await self.stop_node(name)
        for _ in range(40):
            if not await self.accepts_write(0):
                break
        await self.start_node(name)

    # Observations.

    async def status(self, at):
        with suppress(Unavailable, Down):
            return await self.call(at, "GET", "/v1/cluster")

    async def approved(self, at):
        status = await self.status(at)
        return [name for name in self.founders if status and not stop_blockers(status, [name])]

    async def wait_approved(self, names, at, invariant, quantifier=all):
        until_s = self.loop.time() + RECOVERY_S
        while True:
            approved = await self.approved(at)
            if quantifier(name in approved for name in names):
                return approved
            if self.loop.time() > until_s:
                ensure(False, invariant, at=at, blockers=stop_blockers(await self.status(at), names[:1]))
            await asyncio.sleep(0.25)

    async def _commits(self, group):
        with suppress(Unavailable, OutcomeUnknown, Down, Gone):
            if group == META_GROUP and (name := self.leader(group)):
                await self.run_on(name, lambda node: node.leaders.propose_meta(PauseQueue("default", "paused", True)))
                return True
            return await super()._commits(group)
        return False

    async def accepts_write(self, group):
        until_s = self.loop.time() + RECOVERY_S
        while not await self._commits(group) and self.loop.time() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        return self.loop.time() < until_s

    async def close(self):
        for task in self._background:
            task.cancel()
        for number in self.number.values():
            self.loop.resume(number)
        await super().close()


async def _add_faults(cluster, rng, kinds, steps):
    """Give each fault to another node, and return the nodes that are affected."""
    affected = []
    for kind, name in zip(kinds, rng.sample(cluster.founders, len(kinds)), strict=True):
        peers = [rng.choice([peer for peer in cluster.founders if peer != name])] if kind in LINK_FAULTS else []
        steps.append((kind, "-".join((name, *peers))))
        await getattr(cluster, kind)(name, *peers)
        affected += (name, *peers)

    async def write(group):
        await asyncio.sleep(rng.uniform(1, 2))
        await cluster.accepts_write(group)

    for group in cluster.groups:  # a slow disk shows only when it is written to, as it is by canaries
        cluster.in_background(write(group))
    return affected


async def _stop_and_write(cluster, name, *, is_graceful):
    voters = {group: set(map(cluster.table().name_of, row.voters)) for group, row in cluster.table().groups.items()}
    if is_graceful and name in cluster.nodes and name not in cluster.frozen:
        cluster.nodes[name].stop()
        await asyncio.wait([cluster._lives[name]], timeout=3)
    for each in sorted({name, *cluster.doomed}):
        await cluster.crash(each)
    groups = [group for group in cluster.groups if name in voters[group]]
    for pause_s in (0, 1):
        await asyncio.sleep(pause_s)
        accepted = await asyncio.gather(*map(cluster.accepts_write, groups))
        ensure(all(accepted), "writes_continue", accepted=dict(zip(groups, accepted, strict=True)), voters=voters)


async def run_stop(seed):
    """Run one seed, and return its steps. Raise an `AssertionError` that names the invariant if one fails."""
    rng, steps = random.Random(seed), []
    kinds = [FAULTS[seed % len(FAULTS)], *rng.sample(FAULTS, rng.choice((0, 0, 1)))]
    kinds.sort(key="fall_behind".__ne__)  # that one needs a working cluster
    with pytest.MonkeyPatch.context() as patch:
        (node_count,) = rng.choices(range(3, 8), (16, 4, 2, 1, 1))  # small clusters are cheaper, and have less to spare
        cluster = FaultyCluster(patch, seed, node_count, rng.choice((1, 2)) if node_count == 3 else 3)
        try:
            await cluster.start(*cluster.founders)
            await cluster.settle("n1")
            await cluster.wait_approved(cluster.founders, "n1", "a_healthy_cluster_approves")
            affected = await _add_faults(cluster, rng, kinds, steps)
            await asyncio.sleep(NOTICE_S)
            approved = await cluster.approved(rng.choice([name for name in cluster.founders if name not in cluster.frozen]))
            sound = [name for name in cluster.founders if name not in affected]
            if len(kinds) == 1 and set(affected).isdisjoint(approved):
                approved = await cluster.wait_approved(affected, rng.choice(sound), "the_faulty_node_may_stop", any)
            if approved:
                name = rng.choice([each for each in approved if each in sound] or approved)
                steps.append(("stop_sound" if name in sound else "stop_faulty", name))
                await _stop_and_write(cluster, name, is_graceful=rng.random() < 0.5)
            cluster.check_failures()
        except Exception as error:
            error.add_note(f"after {', '.join(map(' '.join, steps))}; replay: LOG_LEVEL=info python -m tests.sim may-stop --seed {seed}")
            raise
        finally:
            await cluster.close()
    return steps


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Stop the nodes that --may-stop approves in faulty clusters.")
    add_seed_options(parser)
    options = parser.parse_args()
    membership_sim.main(options.seed, options.seeds, run_seed=run_stop)
