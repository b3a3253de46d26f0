"""The network layer between the nodes of a cluster.

`Transport` carries Raft messages, RPCs and snapshots between nodes, which it addresses by raft id, and measures their clock offsets. It
implements the `RaftMessageSender` protocol of `cluster/replication/peer_outbox.py`. It knows nothing about jobs or the contents of a group,
and passes whatever arrives to the callbacks in `TransportCallbacks`.

Guarantees:

- No traffic is accepted before the handshake has shown that both nodes have the same cluster, the same group and partition counts and a
  common protocol version, and, if configured, a valid certificate or the shared secret.
- A frame is delivered only if its checksum matches and every field has the right type. The first invalid frame closes the connection.
- A request ends with a response, with `PeerNotConnected` or `PeerBusy` (it was not executed), or with `OutcomeUnknown`. It overruns its
  deadline by at most one sweep interval.
- Each snapshot chunk is delivered once, in order, and is acknowledged only after the handler has processed it.
- Every queue is bounded. When one is full, Raft messages are dropped and counted, requests are rejected, and snapshots wait.

Design:

- Each node dials its own connection to each peer, because a shared connection would hide a partition in one direction. A response returns
  on the connection that carried its request.
- Each snapshot has a separate connection, so that heartbeats never queue behind bulk data.
- Frame bodies are msgpack arrays whose fields are only ever appended, so a node can talk to the previous release and the next.

Read `transport.py` first. The other modules are:

- `options.py`, `setup.py`, `stats.py`, `errors.py`: what a transport is built from, and what it reports and raises.
- `frames.py`, `connection.py`, `connection_state.py`: the wire format, and a single connection.
- `dialer.py`, `listener.py`, `handshake.py`, `handshake_exchange.py`: opening connections and authenticating the peer.
- `peer.py`, `outbound_rpc.py`, `inbound_rpc.py`: the send queues for each peer, and both ends of an RPC.
- `snapshot_stream.py`, `clock_offsets.py`: both ends of a snapshot transfer, and clock measurement.
"""

from wheelsched.cluster.transport.clock_offsets import ClockOffsets
from wheelsched.cluster.transport.errors import PeerBusy, PeerNotConnected
from wheelsched.cluster.transport.handshake import HandshakeIdentity
from wheelsched.cluster.transport.options import PeerTlsContexts, TransportCallbacks, TransportOptions
from wheelsched.cluster.transport.peer import PeerAddress
from wheelsched.cluster.transport.setup import follow_tls, make_transport
from wheelsched.cluster.transport.stats import PeerStatistics, TransportStatistics
from wheelsched.cluster.transport.transport import Transport

__all__ = [
    "ClockOffsets",
    "HandshakeIdentity",
    "PeerAddress",
    "PeerBusy",
    "PeerNotConnected",
    "PeerStatistics",
    "PeerTlsContexts",
    "Transport",
    "TransportCallbacks",
    "TransportOptions",
    "TransportStatistics",
    "follow_tls",
    "make_transport",
]
