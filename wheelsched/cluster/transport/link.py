"""The transport's state for one connection."""

from __future__ import annotations

from dataclasses import dataclass, field

from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.frames import Hello
from wheelsched.cluster.transport.inbound_rpc import InboundRpcs
from wheelsched.cluster.transport.peer import Peer
from wheelsched.cluster.transport.snapshot_stream import OutgoingSnapshot


@dataclass(slots=True)
class Link:
    """What the transport knows of a connection, beside the wire itself."""

    connection: PeerConnection
    is_caller: bool
    peer: Peer | None = None
    hello: Hello | None = None  # the other side's
    bulk: OutgoingSnapshot | None = None
    inbound_rpcs: InboundRpcs | None = None  # the peer's requests that are under way here
    pings: dict[int, int] = field(default_factory=dict)  # number -> when sent, monotonic
    ping_due_mono_ms: int = 0
    address: str = ""  # of the other end

    @property
    def peer_name(self) -> str:
        """The name of the node at the other end, or "unknown" if it has not said who it is."""
        if self.peer is not None:
            return self.peer.address.name
        return self.hello.name if self.hello is not None else "unknown"
