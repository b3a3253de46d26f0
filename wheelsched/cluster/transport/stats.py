"""The statistics that the transport reports about itself and about each peer."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from wheelsched.cluster.transport.clock_offsets import ClockOffsets
from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.peer import PeerTransportState


@dataclass(frozen=True, slots=True)
class PeerStatistics:
    """The connection state and traffic counters for one peer. Counters start when this process starts.

    `connected`: this node's outbound connection to the peer is established.
    `accepted`: the peer's connection to this node is established.
    """

    node: int
    name: str
    connected: bool
    accepted: bool
    connects: int
    queued_messages: int
    queued_bytes: int
    requests_waiting: int
    sent_bytes: int
    received_bytes: int
    sent_messages: int
    received_messages: int
    dropped_messages: int
    round_trip_ms: int | None
    clock_offset_ms: int | None
    last_refusal: str
    settings_differ: tuple[str, ...]
    sustained_round_trip_ms: int = 0
    uses_tls: bool = False  # the connections in both directions are established and encrypted


@dataclass(frozen=True, slots=True)
class TransportStatistics:
    """A snapshot of the transport's state: its peers, its clock offset, its error counters and its snapshot transfers."""

    port: int
    peers: tuple[PeerStatistics, ...]
    majority_offset_ms: int | None
    is_clock_off: bool
    frames_refused: int
    frames_unknown: int
    greetings_refused: int
    messages_unsound: int
    snapshots_sending: int
    snapshots_receiving: int


def peer_statistics(
    peer: PeerTransportState, connections: Sequence[PeerConnection], offsets: ClockOffsets, wall_ms: int, mono_ms: int
) -> PeerStatistics:
    """Return the statistics of a peer, adding the traffic of its open connections to that of its closed ones."""
    return PeerStatistics(
        node=peer.node,
        name=peer.address.name,
        connected=peer.connection is not None,
        accepted=peer.accepted is not None,
        connects=peer.connects,
        queued_messages=peer.queued_messages,
        queued_bytes=peer.queued_bytes,
        requests_waiting=len(peer.pending_requests),
        sent_bytes=peer.ended_sent_bytes + sum(connection.sent_bytes for connection in connections),
        received_bytes=peer.ended_received_bytes + sum(connection.received_bytes for connection in connections),
        sent_messages=peer.sent_messages,
        received_messages=peer.received_messages,
        dropped_messages=peer.dropped_messages,
        round_trip_ms=offsets.round_trip_ms(peer.node),
        sustained_round_trip_ms=offsets.sustained_round_trip_ms(peer.node),
        clock_offset_ms=offsets.offset_ms(peer.node, wall_ms=wall_ms, mono_ms=mono_ms),
        last_refusal=peer.last_refusal,
        settings_differ=peer.settings_differ,
        uses_tls=all(each is not None and each.extra("ssl_object") is not None for each in (peer.connection, peer.accepted)),
    )
