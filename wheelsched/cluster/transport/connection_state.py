"""The transport's state for one connection."""

from __future__ import annotations

from dataclasses import dataclass, field

from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.frames import HandshakeHello
from wheelsched.cluster.transport.inbound_rpc import InboundRpcs
from wheelsched.cluster.transport.peer import PeerTransportState
from wheelsched.cluster.transport.snapshot_stream import OutgoingSnapshot


@dataclass(slots=True)
class PeerConnectionState:
    """A connection together with the transport's state for it: its direction, its peer and the work in progress on it."""

    connection: PeerConnection
    is_caller: bool
    peer: PeerTransportState | None = None
    hello: HandshakeHello | None = None  # received from the other side
    bulk: OutgoingSnapshot | None = None
    inbound_rpcs: InboundRpcs | None = None  # the peer's requests that this node is handling
    pings: dict[int, int] = field(default_factory=dict)  # ping number -> monotonic send time
    ping_due_mono_ms: int = 0
    address: str = ""  # the remote host of an accepted connection

    @property
    def peer_name(self) -> str:
        """The name of the node at the other end, or "unknown" if it has not said who it is."""
        if self.peer is not None:
            return self.peer.address.name
        return self.hello.name if self.hello is not None else "unknown"
