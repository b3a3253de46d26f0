"""What a transport is built from: its callbacks, its timeouts and limits, and its TLS contexts."""

from __future__ import annotations

import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from wheelsched.cluster.transport.frames import Hello
from wheelsched.raft import AnyMessage

OnRaft = Callable[[int, Sequence[tuple[int, AnyMessage]]], None]
OnRequest = Callable[[int, str, bytes], Awaitable[bytes]]
OnChunk = Callable[[int, int, int, int, bytes, bool], Awaitable[bool]]


async def _admit_all(_hello: Hello) -> str | None:
    return None


def _ignore(*_arguments: object) -> None:
    pass


@dataclass(frozen=True, slots=True)
class Handlers:
    """Who takes what comes in. What they raise, refusals of `on_request` apart, stops the node: it is broken.

    `on_raft(sender, batch)`: (group, message) pairs of one frame, in the order sent; checked: each entry is what its proposer made.
    `on_request(sender, method, body)`: the answer's body; a `WheelschedError` reaches the caller as it is. Cancelled when the caller
    has gone or its time is over. `on_snapshot_chunk(sender, group, snapshot_id, sequence, data, last)`: see `IncomingSnapshots`.
    `on_snapshot_lost(sender, group, snapshot_id)`: no more of it will come. `on_unreachable(node)`: messages to it were lost.
    `on_not_connected(node, reason)`: an attempt to connect failed, each time; the bootstrap wants to know who refuses it and why.
    `admit(hello)`: called on both sides before anything else is exchanged; why not, or None. The place to make a peer's incarnation
    durable and to refuse another one.
    """

    on_raft: OnRaft
    on_request: OnRequest
    on_snapshot_chunk: OnChunk
    on_snapshot_lost: Callable[[int, int, int], None] = _ignore
    on_unreachable: Callable[[int], None] = _ignore
    on_not_connected: Callable[[int, str], None] = _ignore
    admit: Callable[[Hello], Awaitable[str | None]] = _admit_all


@dataclass(frozen=True, slots=True)
class TransportOptions:
    """Times in milliseconds. A peer that is silent for `silence_ms` is taken for gone: ten pings, and longer than the slowest write of
    `HIGH_WATER_BYTES` on a link that is fit for this."""

    snapshot_bytes_per_s: int = 50 * 1024 * 1024
    snapshots_out_max: int = 2
    snapshots_in_max: int = 2
    ping_ms: int = 500
    silence_ms: int = 5_000
    connect_ms: int = 3_000
    handshake_ms: int = 5_000
    backoff_ms_min: int = 50
    backoff_ms_max: int = 2_000
    sweep_ms: int = 50
    handshakes_max: int = 64
    requests_max: int = 10_000  # of one peer, under way here


@dataclass(frozen=True, slots=True)
class Tls:
    """Contexts for calling and for listening, both with our certificate and the cluster's authority."""

    caller: ssl.SSLContext
    listener: ssl.SSLContext
