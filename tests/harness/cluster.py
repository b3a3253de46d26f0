"""A simulated cluster for tests of forwarding, listings, failover and other things that nodes do together.

Call `open_test_cluster` in a test marked `virtual_time`. By default, messages and fsyncs take no time, and nothing fails unless the test
makes it fail. `tests/sim/cluster_sim.py` tests replication itself, and `node.py` is enough for a single node.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from tests.harness.http import call
from tests.harness.node import make_settings
from tests.harness.virtual_cluster import VirtualCluster
from tests.harness.virtual_loop import running_loop
from tests.harness.world import Weather
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.transport.inbound_rpc import check_response
from wheelsched.cron import ZoneData
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.node.node import Node
from wheelsched.raft import RaftConfig

# With this tick, an election takes about 300 ms.
TICK_MS = 20
GROUP_COUNT = 4


class TestCluster(VirtualCluster):
    """See `open_test_cluster`."""

    __test__ = False

    def __init__(
        self,
        count: int,
        *,
        seed: int,
        settings: dict[str, Any],
        read_zones: Callable[[], ZoneData] = ZoneData.of_package,
        latency_ms: int = 0,
    ) -> None:
        weather = Weather(delay_ms=latency_ms, sync_ms=(2 * latency_ms,) * count, clock_rates=(1.0,) * count, noticed_ms=0)
        made = make_settings({"cluster": {"group_count": GROUP_COUNT}, **settings})
        super().__init__(
            seed, running_loop(), made, RaftReplicaSettings(tick_ms=TICK_MS, raft=RaftConfig()), weather, read_zones=read_zones
        )

    def check_response(self, method: str, answer: bytes) -> None:
        """Reject a response that is too large, as the real transport does, so that the caller gets the error."""
        check_response(method, answer)

    def others(self, node_id: int) -> list[int]:
        return [other for other in self.nodes if other != node_id]

    def isolate(self, node_id: int) -> None:
        self.network.isolate(node_id)

    def heal(self) -> None:
        self.network.heal()

    def face(self, node_id: int) -> Node:
        return self.nodes[node_id].face_now

    async def call(self, node_id: int, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """Send an HTTP request to a node, and return the response's JSON or raise its error."""
        return await call(self.face(node_id), method, path, body, **headers)

    def leader(self, tenant: str, schedule: str) -> Node:
        """Return the node that leads a schedule's group."""
        face = next(node.face for node in self.nodes.values() if node.face is not None)
        leader = self.leader_of(face.dispatcher.group_of_schedule(tenant, schedule))
        assert leader is not None
        return self.face(leader)

    def leader_of(self, group: int) -> int | None:
        """Return the id of the group's leader, or None. If a deposed leader has not noticed yet, the one with the higher term wins."""
        led = [
            (node.face.replicas.term_of(group), node_id)
            for node_id, node in self.nodes.items()
            if node.face is not None and group in node.face.dispatcher.led
        ]
        return max(led)[1] if led else None

    async def wait_for_format(self, version: int = NEWEST_FORMAT) -> None:
        """Wait until every replica on every running node has switched to this data format."""
        async with asyncio.timeout(30):
            while any(node.face_now.replicas.group_state(group).format < version for node in self.up() for group in self.groups):  # noqa: ASYNC110
                await asyncio.sleep(TICK_MS / 1000)

    async def wait_led(self) -> None:
        """Wait until every group has a leader, and every running node is ready and knows those leaders."""
        async with asyncio.timeout(30):
            while not all(  # noqa: ASYNC110  # the condition spans several nodes
                node.face.readiness().ready and None not in map(node.face.leaders.leader_of, self.groups)
                for node in self.nodes.values()
                if node.face is not None
            ) or any(self.leader_of(group) is None for group in range(min(GROUP_COUNT, self.settings.cluster.group_count))):
                await asyncio.sleep(TICK_MS / 1000)


@asynccontextmanager
async def open_test_cluster(
    count: int = 3, *, seed: int = 0, read_zones: Callable[[], ZoneData] = ZoneData.of_package, latency_ms: int = 0, **settings: Any
) -> AsyncIterator[TestCluster]:
    """Run a cluster during the block, which starts once every group has a leader.

    With `latency_ms`, a message takes up to that long, and an fsync up to twice as long.
    """
    cluster = TestCluster(count, seed=seed, read_zones=read_zones, settings=settings, latency_ms=latency_ms)
    for node in cluster.nodes.values():
        await node.start()
    try:
        await cluster.wait_led()
        yield cluster
    finally:
        failures = list(cluster.loop.failures)
        await cluster.close()
        if failures:  # a node raised these while serving another node, so no caller has seen them
            raise failures[0]
