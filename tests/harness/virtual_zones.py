"""A cluster of any size in three availability zones on a `VirtualLoop`, which counts all traffic between its nodes.

As in `virtual_regions.py`, the nodes are real except for their disks, clocks and sockets. Here they also use the production Raft timing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import pytest
from msgspec.structs import replace

from tests.harness.virtual_loop import OWNER
from tests.harness.virtual_regions import VirtualRegions
from tests.harness.world import ensure
from wheelsched.cluster.replication import proposal_queue
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.cluster.transport import Transport, peer
from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.frames import FrameKind, encode_frame
from wheelsched.core.settings import Settings
from wheelsched.model.commands import EntryPayload, encode_entry
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.keys import META_GROUP
from wheelsched.node import build
from wheelsched.raft import AnyMessage, without_pulses

ZONES: Final = ("a", "b", "c")
_HEADER_BYTES: Final = len(encode_frame(FrameKind.PING, b"", 1))


@dataclass
class Traffic:
    """What the nodes have sent. A message is one Raft message, RPC request, RPC response, ping or pong, even if several share a packet.

    `by_kind`: messages by Raft message type or RPC method. An RPC counts twice, for its request and its response.
    `by_node`: messages by the number of the node that sent them.
    `entries`: log entries committed in all groups, each counted once.
    `commands`: the commands that leaders have put into log entries, by type.
    """

    by_kind: Counter[str] = field(default_factory=Counter)
    by_node: Counter[int] = field(default_factory=Counter)
    sent_bytes: int = 0
    entries: int = 0
    seconds: float = 0.0
    commands: Counter[str] = field(default_factory=Counter)

    @property
    def messages(self) -> int:
        return self.by_node.total()

    def since(self, before: Traffic) -> Traffic:
        return Traffic(
            self.by_kind - before.by_kind,
            self.by_node - before.by_node,
            self.sent_bytes - before.sent_bytes,
            self.entries - before.entries,
            self.seconds - before.seconds,
            self.commands - before.commands,
        )


class VirtualZones(VirtualRegions):
    """See `open_zones`. The nodes in `held_back` offer only the previous data format, as they would before an upgrade."""

    def __init__(self, patch: pytest.MonkeyPatch, node_count: int, group_count: int, seed: int) -> None:
        self.names = [f"n{number:02}" for number in range(1, node_count + 1)]
        super().__init__(patch, self.names, seed=seed, group_count=group_count, replication_factor=3, lag_max_s=0)
        self.founders = self.names
        self.groups = (*range(group_count), META_GROUP)
        self.held_back: set[str] = set()
        self.replace_after_s = 0
        self._traffic = Traffic()
        patch.setattr(build, "RaftReplicaSettings", RaftReplicaSettings)
        self._count_messages(patch)

    def zone_of(self, name: str) -> str:
        return ZONES[(self.number[name] - 1) % len(ZONES)]

    def settings(self, name: str) -> Settings:
        settings = super().settings(name)
        format_max = NEWEST_FORMAT - 1 if name in self.held_back else 0
        cluster = replace(settings.cluster, format_max=format_max, replace_after_s=self.replace_after_s)
        return replace(settings, cluster=cluster, node=replace(settings.node, zone=self.zone_of(name)))

    def _delay_s(self, sender: int, receiver: int) -> float:
        return 0.0001 if (sender - receiver) % len(ZONES) == 0 else 0.0005

    def _count_messages(self, patch: pytest.MonkeyPatch) -> None:
        traffic = self._traffic
        write, request, encode_raft_batch = PeerConnection.write, Transport.request, peer.encode_raft_batch

        def counted_write(connection: PeerConnection, kind: FrameKind, body: bytes) -> None:
            traffic.sent_bytes += _HEADER_BYTES + len(body)
            if kind is not FrameKind.RAFT:
                traffic.by_node[OWNER.get()] += 1
                if kind not in (FrameKind.REQUEST, FrameKind.RESPONSE):
                    traffic.by_kind[kind.name.lower()] += 1
            write(connection, kind, body)

        def counted_request(transport: Transport, node: int, method: str, body: bytes, timeout_ms: int) -> Any:
            if transport.is_connected(node):
                traffic.by_kind[method] += 2
            return request(transport, node, method, body, timeout_ms)

        def counted_batch(pairs: Sequence[tuple[int, AnyMessage]]) -> bytes:
            # A pulse counts as its heartbeats, because its work still grows with them.
            kinds = [type(part).__name__ for _, message in pairs for part in without_pulses(message)]
            traffic.by_node[OWNER.get()] += len(kinds)
            traffic.by_kind.update(kinds)
            return encode_raft_batch(pairs)

        def counted_entry(entry: EntryPayload, *buffer: bytearray) -> bytes:
            traffic.commands.update(type(command).__name__ for command in entry.commands)
            return encode_entry(entry, *buffer)  # Earlier releases pass no buffer.

        patch.setattr(proposal_queue, "encode_entry", counted_entry)
        patch.setattr(PeerConnection, "write", counted_write)
        patch.setattr(Transport, "request", counted_request)
        patch.setattr(peer, "encode_raft_batch", counted_batch)

    def traffic(self) -> Traffic:
        """Return the totals since the cluster was founded."""
        entries = sum(max(node.replicas.applied_index(group) for node in self.nodes.values()) for group in self.groups)
        sent = self._traffic
        return Traffic(sent.by_kind.copy(), sent.by_node.copy(), sent.sent_bytes, entries, self.loop.time(), sent.commands.copy())

    def formats(self) -> set[int]:
        """Return the data formats of the groups, as their leaders see them. 0 stands for a group without a leader."""
        replicas = [node.replicas for node in self.nodes.values()]
        return {max((each.group_state(group).format for each in replicas if each.leads(group)), default=0) for group in self.groups}

    async def upgrade(self, name: str) -> None:
        """Stop a node as SIGTERM does, start it without its format limit, and wait until it is ready."""
        self.held_back.discard(name)
        self.nodes[name].stop()
        await self.until(lambda: name in self.ended, "a_node_stops")
        await self.start(name)
        await self.until(lambda: not self.nodes[name].leaders.reach.reason(), "a_node_becomes_ready")

    async def wait_settled(self) -> None:
        """Wait until all groups have leaders and the format that the nodes allow, and no replica is left to move to another zone."""
        await self.until(lambda: self.formats() == {NEWEST_FORMAT - 1 if self.held_back else NEWEST_FORMAT}, "groups_are_led")
        cluster = await self.settle(self.names[0], lambda info: all(node["zone"] for node in info["nodes"]))
        zone_of = {node["id"]: node["zone"] for node in cluster["nodes"]}
        for group in cluster["groups"]:
            zones = {zone_of[replica["node"]] for replica in group["replicas"] if replica["role"] == "voter"}
            ensure(zones == set(ZONES), "a_voter_in_every_zone", group=group)


@asynccontextmanager
async def open_zones(
    node_count: int, group_count: int, *, seed: int = 0, held_back: bool = False, replace_after_s: int = 0
) -> AsyncIterator[VirtualZones]:
    """Run a settled cluster of the nodes n01, n02… in the zones a, b, c, a… With `held_back`, it stays at the previous data format."""
    with pytest.MonkeyPatch.context() as patch:
        cluster = VirtualZones(patch, node_count, group_count, seed)
        cluster.replace_after_s = replace_after_s
        cluster.held_back.update(cluster.names if held_back else ())
        try:
            await cluster.start(*cluster.names)
            await cluster.wait_settled()
            yield cluster
            cluster.check_failures()
        finally:
            with suppress(Exception):
                await cluster.kill(*cluster.names)
            cluster.loop.failures.clear()
            cluster.loop.set_task_factory(None)
