"""A leader is cut off, and only the responses to its last pulses trickle in. They keep it the Raft leader, but must not keep its lease."""

from __future__ import annotations

import asyncio
import dataclasses
import random

from tests.harness.replica_cluster import GROUP, ReplicaCluster
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.world import ensure


async def _run(seed: int) -> None:
    rng = random.Random(seed)
    async with ReplicaCluster(rng.choice((3, 5)), seed=seed) as cluster:
        old, network = cluster.leader, cluster.network
        cluster.weather = dataclasses.replace(cluster.weather, holds_cut=True)
        network.cut_all((other.node_id, old.node_id) for other in cluster.others(old))
        await cluster.advance(rng.randint(220, 280))
        responses, network._held = network._held, []
        cluster.isolate(old)
        for _ in range(8):
            # Each follower's oldest response arrives, and its last one keeps arriving as a duplicate.
            for other in cluster.others(old):
                held = [item for item in responses if item[0] == other.node_id]
                network._post(*held[0])
                if len(held) > 1:
                    responses.remove(held[0])
            await cluster.advance(rng.randint(250, 350))  # this checks `one_live_lease` after every event
        ensure(old.member(GROUP).raft.leadership is not None, "stale_responses_arrive")
        ensure(cluster.leader is not old, "another_node_leads")


def run_seed(seed: int) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(_run(seed))
