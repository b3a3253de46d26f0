"""The statistics that the transport reports about itself and about each peer."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class PeerStatistics:
    """`connected`: ours to it; `accepted`: its to us. Bytes and messages count from the start of this process."""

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


@dataclass(frozen=True, slots=True)
class TransportStatistics:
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
