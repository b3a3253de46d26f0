"""The state that this node keeps for each peer: its connections, its send queues and its pending requests.

Two kinds of traffic share the connection to a peer, each with its own bounded queue. Raft messages have priority and may be lost: if their
queue is full, the oldest appends are dropped, because Raft resends their entries anyway. If the request queue is full, new requests are
rejected.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from wheelsched.cluster.transport.connection import HIGH_WATER_BYTES, PeerConnection
from wheelsched.cluster.transport.frames import BODY_BYTES_MAX, FrameKind, encode_raft_batch
from wheelsched.raft import AnyMessage, Append, Pulse, PulseResponse

# The limits of the Raft queue for one peer. A fast link sends 32 MiB within seconds. The count bounds a flood of small messages, and is
# what 1,000 groups produce in a quarter of a second.
RAFT_BYTES_MAX: Final = 32 * 1024 * 1024
RAFT_MESSAGES_MAX: Final = 20_000
# Batches of Raft messages are split at about this size, so that other frames can go between them. A single append may be larger.
RAFT_FRAME_BYTES: Final = 1024 * 1024
REQUESTS_BYTES_MAX: Final = 32 * 1024 * 1024
# The limit on pending requests to one peer. It allows for all the long polls that a node may forward to a leader.
REQUESTS_MAX: Final = 10_000
# The estimated encoding overhead of a message and of an entry: array headers and a few integers.
_MESSAGE_BYTES, _ENTRY_BYTES = 48, 32


@dataclass(frozen=True, slots=True)
class PeerAddress:
    """The address on which a node listens for its peers.

    `fallback` is a second (host, port) to try, in case the node has moved. A wrong address is harmless, because the handshake verifies
    which node answers.
    """

    name: str
    host: str
    port: int
    fallback: tuple[str, int] | None = None


@dataclass(frozen=True, slots=True)
class ClusterInvitation:
    """A call from a member of a cluster that expects this node to join as `own_raft_id`. The member is `node`, and listens at `address`."""

    node: int
    address: PeerAddress
    own_raft_id: int


@dataclass(slots=True)
class PendingPeerRpc:
    """A request that is waiting for its response. `frame` holds the encoded request until it is sent, and is empty afterwards."""

    number: int
    method: str
    deadline_mono_ms: int
    future: asyncio.Future[bytes]
    frame: bytes = b""


class PeerTransportState:
    """The connections, send queues and counters for one other node. Use it only from the event loop."""

    def __init__(self, node: int, address: PeerAddress) -> None:
        self.node = node
        self.address = address
        self.advertised: tuple[str, int] | None = None  # the address in the peer's own settings, from its last inbound handshake
        self._misses = 0
        self.is_awaited = False  # it has been added to the cluster, but has not joined yet
        self.connection: PeerConnection | None = None  # the established outbound connection
        self.accepted: PeerConnection | None = None  # the established inbound connection
        self.has_cluster = False  # whether both ends of `connection` have joined the cluster
        self.connected = asyncio.Event()
        self.pending_requests: dict[int, PendingPeerRpc] = {}
        # Counted over all connections.
        self.connects = 0
        self.sent_messages = self.received_messages = self.dropped_messages = 0
        self.ended_sent_bytes = self.ended_received_bytes = 0
        self.first_dial_ms: int | None = None
        self.last_refusal = ""
        self.refusals: dict[tuple[str, int], str] = {}  # the last failure logged for each address, to avoid repeating it
        self.settings_differ: tuple[str, ...] = ()
        self._raft: deque[tuple[int, AnyMessage]] = deque()
        self._raft_bytes = 0
        self._requests: deque[PendingPeerRpc] = deque()
        self._requests_bytes = 0

    # ---- addresses

    def next_address(self) -> tuple[str, int]:
        """Return the (host, port) to dial. Each failed attempt moves on to the peer's next known address."""
        address = self.address
        addresses = dict.fromkeys(
            candidate for candidate in ((address.host, address.port), address.fallback, self.advertised) if candidate is not None
        )
        return tuple(addresses)[self._misses % len(addresses)]

    def on_dial_failed(self) -> None:
        self._misses += 1

    # ---- send queues

    @property
    def queued_messages(self) -> int:
        return len(self._raft)

    @property
    def queued_bytes(self) -> int:
        return self._raft_bytes + self._requests_bytes

    def add_messages(self, messages: Sequence[tuple[int, AnyMessage]]) -> int:
        """Queue Raft messages, and return how many messages were dropped because the queue was full."""
        for pair in messages:
            self._raft.append(pair)
            self._raft_bytes += message_bytes(pair[1])
        if self._raft_bytes <= RAFT_BYTES_MAX and len(self._raft) <= RAFT_MESSAGES_MAX:
            return 0
        return self._drop_oldest()

    def _drop_oldest(self) -> int:
        """Shrink the Raft queue to three quarters of its limits, and return the number of messages dropped.

        Drop the oldest appends first, then the oldest messages of any kind. The spare quarter spreads the cost over many later additions.
        """
        before = len(self._raft)
        for only_appends in (True, False):
            kept: deque[tuple[int, AnyMessage]] = deque()
            while self._raft and not self._has_capacity(len(self._raft) + len(kept)):
                pair = self._raft.popleft()
                if only_appends and not isinstance(pair[1], Append):
                    kept.append(pair)
                else:
                    self._raft_bytes -= message_bytes(pair[1])
            self._raft.extendleft(reversed(kept))
            if self._has_capacity(len(self._raft)):
                break
        return before - len(self._raft)

    def _has_capacity(self, count: int) -> bool:
        return 4 * self._raft_bytes <= 3 * RAFT_BYTES_MAX and 4 * count <= 3 * RAFT_MESSAGES_MAX

    def add_request(self, request: PendingPeerRpc) -> bool:
        """Queue a request. Return False if the queue is full."""
        if len(self.pending_requests) >= REQUESTS_MAX or (
            self._requests and self._requests_bytes + len(request.frame) > REQUESTS_BYTES_MAX
        ):
            return False
        self.pending_requests[request.number] = request
        self._requests.append(request)
        self._requests_bytes += len(request.frame)
        return True

    def drop_messages(self) -> int:
        """Discard the queued Raft messages, which would be stale after a reconnect, and return their number."""
        dropped = len(self._raft)
        self._raft.clear()
        self._raft_bytes = 0
        return dropped

    def drop_requests(self) -> None:
        """Discard the queued requests. `OutboundRpcs.fail_all` notifies their callers."""
        self._requests.clear()
        self._requests_bytes = 0

    # ---- writing to the connection

    def fill(self, connection: PeerConnection) -> int:
        """Move queued frames to the connection until its buffer is full. Return the number of messages dropped as too large.

        Raft messages go before requests, so that an election never waits behind other traffic.
        """
        dropped = 0
        # Fill past the high-water mark, because asyncio calls `resume_writing` only after it has called `pause_writing`.
        while (self._raft or self._requests) and connection.waiting_bytes <= HIGH_WATER_BYTES:
            if self._raft:
                dropped += self._put_messages(connection)
                continue
            request = self._requests.popleft()
            self._requests_bytes -= len(request.frame)
            if not request.future.done():
                frame, request.frame = request.frame, b""
                connection.write(FrameKind.REQUEST, frame)
        return dropped

    def _put_messages(self, connection: PeerConnection) -> int:
        if self._raft_bytes <= RAFT_FRAME_BYTES:
            batch = list(self._raft)
            self._raft.clear()
            self._raft_bytes = 0
        else:
            batch, taken = [], 0
            while self._raft and (not batch or taken + message_bytes(self._raft[0][1]) <= RAFT_FRAME_BYTES):
                pair = self._raft.popleft()
                taken += message_bytes(pair[1])
                batch.append(pair)
            self._raft_bytes -= taken
        body = encode_raft_batch(batch)
        if len(body) > BODY_BYTES_MAX:
            return len(batch)
        self.sent_messages += len(batch)
        connection.write(FrameKind.RAFT, body)
        return 0


def message_bytes(message: AnyMessage) -> int:
    """Estimate the encoded size of a message. The queue's accounting relies on getting the same result each time."""
    if isinstance(message, Append) and message.entries:
        return _MESSAGE_BYTES + sum([len(entry.payload) + _ENTRY_BYTES for entry in message.entries])
    if isinstance(message, Pulse):
        return _MESSAGE_BYTES * len(message.heartbeats)
    if isinstance(message, PulseResponse):
        return _MESSAGE_BYTES * len(message.responses)
    return _MESSAGE_BYTES
