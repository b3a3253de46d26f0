"""The faults. Each calls `scenario.begin`, disturbs the cluster once, and returns when the disturbance has ended."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final
from unittest.mock import patch

from tests.sim.quiet.scenario import Scenario
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.frames import FrameKind
from wheelsched.core.errors import InvalidRequest
from wheelsched.model.keys import META_GROUP
from wheelsched.node import Node
from wheelsched.raft import TimeoutNow

_LEADER_LEASE_S: Final = RaftReplicaSettings().lease_ms / 1000
_ELECTION_S: Final = RaftReplicaSettings().election_ms / 1000
# This outlasts the demand, the connections and the settings of a paused node.
_LONG_PAUSE_S: Final = 4.5


def _some_nodes(scenario: Scenario) -> list[str]:
    names = sorted(scenario.cluster.nodes)
    return sorted(scenario.rng.sample(names, scenario.rng.randint(1, len(names))))


async def pause(scenario: Scenario) -> None:
    """Stop any set of nodes, as SIGSTOP does."""
    cluster, rng = scenario.cluster, scenario.rng
    (around_s,) = rng.choices((_LEADER_LEASE_S, _ELECTION_S, 2 * _ELECTION_S, _LONG_PAUSE_S), (8, 6, 5, 1))
    pause_s, names = around_s * rng.uniform(0.7, 1.3), _some_nodes(scenario)
    await scenario.begin(pause_s)
    scenario.note(f"{names} are paused")
    for name in names:
        cluster.loop.pause(cluster.number[name])
    await asyncio.sleep(pause_s)
    for name in names:
        cluster.loop.resume(cluster.number[name])


async def reelection(scenario: Scenario) -> None:
    """Have the leaders of some groups step down and win the next election, as after a failed transfer."""
    cluster, rng = scenario.cluster, scenario.rng
    groups = rng.sample(cluster.groups, rng.randint(1, len(cluster.groups)))

    async def campaign(node: Node) -> None:
        for group in filter(node.replicas.leads, groups):
            scenario.note(f"{cluster.name_of_running()} campaigns again in group {group}")
            replica = node.replicas.replicas[group]
            replica.raft.step_down()
            replica.raft.step(TimeoutNow(group, node.replicas.node_id, node.replicas.node_id, replica.raft.term))
            node.replicas.review(group)
            node.replicas._touch(replica)

    await scenario.begin(0.1)
    for name in sorted(cluster.nodes):
        await cluster.run_on(name, campaign)


async def one_message(scenario: Scenario, *, is_lost: bool) -> None:
    """Lose or delay one request, response or frame of Raft messages, among those that the work causes."""
    rng, write = scenario.rng, PeerConnection.write
    chosen_kind = rng.choice((FrameKind.REQUEST, FrameKind.REQUEST, FrameKind.RESPONSE, FrameKind.RESPONSE, FrameKind.RAFT))
    chosen_number, numbers = int(rng.expovariate(1 / 3)), count()
    delay_s = 0 if is_lost else rng.choice((0.05, 0.3, 0.6, 1.1, 2.3))
    is_chosen = asyncio.Event()

    def faulty_write(connection: PeerConnection, kind: FrameKind, body: bytes) -> None:
        if kind is not chosen_kind or next(numbers) != chosen_number:
            write(connection, kind, body)
            return
        scenario.note(f"{scenario.cluster.name_of_running()} does not send the {kind.name} frame {body[:40]!r}")
        is_chosen.set()
        if not is_lost:
            scenario.cluster.loop.call_later(delay_s, write, connection, kind, body)

    await scenario.begin(0.02, at_once=rng.random() < 0.6)
    with patch.object(PeerConnection, "write", faulty_write):
        await is_chosen.wait()
    await asyncio.sleep(delay_s)


async def restart(scenario: Scenario) -> None:
    """Restart one node after SIGTERM, or any set of nodes after a power cut."""
    cluster, rng = scenario.cluster, scenario.rng
    names, down_s = _some_nodes(scenario), rng.choice((0, 0.2, 0.8))
    await scenario.begin(down_s + 0.5)
    if rng.random() < 0.4:
        names = [rng.choice(names)]
        scenario.note(f"{names[0]} is terminated")
        await cluster.run_on(names[0], _terminate)
        await cluster.until(lambda: names[0] in cluster.ended, "a_node_stops")
    scenario.note(f"{names} are down")
    await cluster.kill(*names)
    await asyncio.sleep(down_s)
    await cluster.start(*names)


async def _terminate(node: Node) -> None:
    node.drain()
    node.stop()


async def snapshot(scenario: Scenario) -> None:
    """Let a node learn of the feature's settings and jobs only from snapshots, and then hand it the groups in which it votes."""
    cluster = scenario.cluster
    name = scenario.rng.choice(sorted(cluster.nodes.keys() - {scenario.producer_node}))
    behind = cluster.nodes[name].replicas
    others = [node.replicas for node in cluster.nodes.values() if node.replicas is not behind]
    await cluster.run_on(name, lambda node: node.replicas.hand_over())
    with patch.object(behind, "on_messages", lambda *_: None):
        await scenario.begin(0.5)
        for replicas in others:
            for group, replica in replicas.replicas.items():
                if (index := min(replica.state.applied_index, replica.raft.log.durable)) >= replicas.status(group).first_index:
                    replicas._compactor._drop_entries(replica, index)
    applied_before = behind.applied_index(META_GROUP)
    await cluster.until(lambda: behind.status(META_GROUP).first_index > applied_before + 1, "a_snapshot_is_installed")
    scenario.note(f"{name} has installed a snapshot")

    async def hand_back(node: Node) -> None:
        for group in filter(node.replicas.leads, cluster.groups):
            with suppress(InvalidRequest):  # it is not a voter
                node.replicas.transfer(group, behind.node_id)

    for other in sorted(cluster.nodes.keys() - {name}):
        await cluster.run_on(other, hand_back)


async def membership(scenario: Scenario) -> None:
    """Add, drain or remove a node. The cluster goes on moving replicas by itself after the request."""
    cluster, rng = scenario.cluster, scenario.rng
    name = rng.choice(cluster.founders)
    change = rng.choice(("add", "drain", "remove")) if len(cluster.founders) > 3 else "add"
    await scenario.begin(2)
    if change == "add":
        scenario.note("a node is added")
        await cluster.add(cluster.names[-1], at=name, standby=False)
    elif change == "drain":
        scenario.note(f"{name} is drained")
        await scenario.call("POST", f"/v1/cluster/nodes/{name}:drain")
    else:
        scenario.note(f"{name} is removed")
        await scenario.call("DELETE", f"/v1/cluster/nodes/{name}")
        scenario.spawn(_end_requests_on_exit(scenario, name))


async def _end_requests_on_exit(scenario: Scenario, name: str) -> None:
    await scenario.cluster.until(lambda: name in scenario.cluster.ended, "a_removed_node_exits")
    await scenario.cluster.kill(name)


# Each fault, with its relative frequency.
FAULTS: Final = {
    "pause": (pause, 7),
    "reelection": (reelection, 2),
    "lost-message": (partial(one_message, is_lost=True), 4),
    "late-message": (partial(one_message, is_lost=False), 2),
    "restart": (restart, 2),
    "snapshot": (snapshot, 1),
    "membership": (membership, 1),
}
