"""Runs only the transport, identity and bootstrap of nodes, for tests of how a cluster is founded and joined."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Sequence
from typing import Any

from wheelsched.cluster.membership.bootstrap import BootstrapHandler, bootstrap
from wheelsched.cluster.membership.identity import LocalIdentityStore
from wheelsched.cluster.routing.rpc import RpcServer
from wheelsched.cluster.transport import PeerAddress, Transport, TransportCallbacks, TransportOptions
from wheelsched.cluster.transport.handshake import HandshakeIdentity
from wheelsched.core.settings import ClusterSettings, NodeAddress, NodeSettings, Settings, raft_ids
from wheelsched.model.cluster import MemberRow
from wheelsched.runtime.clock import RealClock
from wheelsched.store.memory import MemoryStore

QUICK = TransportOptions(backoff_ms_min=1, backoff_ms_max=4, sweep_ms=5, ping_ms=20)


NAMES = ("n1", "n2", "n3")


def settings_of(name: str, names: Sequence[str] = NAMES, **cluster: Any) -> Settings:
    nodes = tuple(NodeAddress(id=each, http=f"127.0.0.1:80{each[1:]}", peer=f"127.0.0.1:70{each[1:]}") for each in names)
    return Settings(cluster=ClusterSettings(nodes=nodes, group_count=4, **cluster), node=NodeSettings(id=name))


class FakeTable:
    """A fake member table in which one member, `name`, is waiting to be bound to a data directory."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.bound = b""
        self.members: list[MemberRow] = []

    def awaits(self, name: str, _raft_id: int, incarnation: bytes) -> bool:
        return name == self.name and self.bound in (b"", incarnation)

    async def bind(self, name: str, raft_id: int, incarnation: bytes) -> str:
        if not self.awaits(name, raft_id, incarnation):
            return f"{name} was bound to another data directory"
        self.bound = incarnation
        return ""

    def rows(self) -> list[MemberRow]:
        return self.members


class MeetingNode:
    """A node that loads its identity and bootstraps, and does nothing else. To restart it, pass its `store` to a new instance."""

    def __init__(self, name: str, store: MemoryStore | None = None, names: Sequence[str] = NAMES, *, life: int = 1, **cluster: Any) -> None:
        self.name = name
        self.settings = settings_of(name, names, **cluster)
        self.store = store or MemoryStore()
        self.identity = LocalIdentityStore.open(self.store, self.settings, random.Random(f"{name} {life}"))
        self.answers = BootstrapHandler(self.identity, self.settings)
        self.rpcs = RpcServer()
        self.answers.register(self.rpcs)
        self.transport = Transport(
            HandshakeIdentity(
                cluster_name="wheelsched",
                name=name,
                raft_id=self.identity.raft_id,
                incarnation=self.identity.incarnation,
                group_count=4,
                partition_count=1024,
                cluster_id=self.identity.cluster_id,
            ),
            ("127.0.0.1", 0),
            {},
            TransportCallbacks(
                on_raft=lambda *_: None, on_request=self.rpcs.answer, on_snapshot_chunk=self._no_chunks, admit=self.identity.admit
            ),
            clock=RealClock(),
            rng=random.Random(f"transport {name} {life}"),
            options=QUICK,
        )

    async def _no_chunks(self, *_: object) -> bool:
        return False

    def bootstrap(self, **arguments: Any) -> asyncio.Task[None]:
        arguments = {"patience_ms": 0, **arguments}
        return asyncio.create_task(bootstrap(self.identity, self.settings, self.transport, RealClock(), **arguments))

    def meets(self, nodes: Sequence[MeetingNode], ids: dict[str, int]) -> None:
        ports = {node.name: node.transport.port for node in nodes}
        # Nothing listens on port 1, so it stands for a node that is down.
        others = {raft_id: PeerAddress(name, "127.0.0.1", ports.get(name, 1)) for name, raft_id in ids.items() if name != self.name}
        self.transport.set_peers(others)


@contextlib.asynccontextmanager
async def network(*nodes: MeetingNode, names: Sequence[str] = NAMES) -> AsyncIterator[None]:
    """Run the nodes' transports during the block, after telling each where the others listen."""
    async with asyncio.timeout(30):
        ids = raft_ids(names)
        for node in nodes:
            await node.transport.listen()
        for node in nodes:
            node.meets(nodes, ids)
        tasks = [asyncio.create_task(node.transport.run()) for node in nodes]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def founded(*names: str) -> list[MeetingNode]:
    """Found a cluster, stop it, and return its nodes. Their stores hold the cluster's identity."""
    nodes = [MeetingNode(name) for name in names or NAMES]
    async with network(*nodes):
        await asyncio.gather(*(node.bootstrap() for node in nodes))
    return nodes
