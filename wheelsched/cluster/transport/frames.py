"""The wire format between nodes: length-prefixed frames whose bodies are msgpack arrays.

    length (4)  kind (1)  flags (1)  version (2)  crc (4)  body

All header fields are big-endian. `length` is the size of the body, and may not exceed `BODY_BYTES_MAX`. `crc` is zlib's CRC-32 of the eight
bytes before it and of the body, so every part of a frame is checked.

Fields are only ever appended to a body, and with a default. A node therefore ignores the fields that a later release adds, and uses
defaults for those that an earlier release lacks. Nothing is ever unpickled. This module does no I/O.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Annotated, Final, TypeVar

import msgspec
from zlib_ng.zlib_ng import crc32

from wheelsched.raft import AnyMessage

# An API batch may be 32 MiB, but it is split by group before it is forwarded. The largest Raft message is 1 MiB or one entry.
BODY_BYTES_MAX: Final = 8 * 1024 * 1024
CHUNK_BYTES_MAX: Final = 1024 * 1024
# A lower frame size limit applies until the peer has authenticated itself.
HELLO_BYTES_MAX: Final = 256 * 1024

MAGIC: Final = "wheelsched"

_HEAD = struct.Struct(">IBBH")
_CRC = struct.Struct(">I")
HEADER_BYTES: Final = _HEAD.size + _CRC.size

assert CHUNK_BYTES_MAX < BODY_BYTES_MAX


class FrameKind(IntEnum):
    """The type of a frame. A number must never be reused for a different type."""

    HELLO = 1
    WELCOME = 2
    CONFIRM = 3
    REFUSAL = 4
    RAFT = 5
    REQUEST = 6
    RESPONSE = 7
    CANCEL = 8
    PING = 9
    PONG = 10
    CHUNK = 11
    CHUNK_ACK = 12
    ABANDON = 13


class FrameError(Exception):
    """The peer sent bytes that violate the protocol, so the connection must be closed."""


# Strings from an unauthenticated peer appear in logs and in `/v1/cluster`, so their length is limited. Node names have at most 128
# characters.
Short = Annotated[str, msgspec.Meta(max_length=200)]


class PeerFrameBody(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The base class of all frame bodies except the Raft batch, which is a plain list of (group, message) pairs."""


class HandshakeHello(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """The first frame in each direction (`HELLO`, then `WELCOME`): the sender's identity and the values that must match.

    `cluster_id`: empty until the node has joined a cluster.
    `expects`: the raft id of the node that the sender believes it is talking to.
    `incarnation`: a random id of the data directory. A different one under the same name means that the node lost its data.
    `settings`: the (key, value) pairs of the cluster-wide settings, in the order of the settings tree.
    `bulk`: the connection is for a snapshot.
    `proof`: proves knowledge of the shared secret. Only `WELCOME` has it.
    `era`: the number of the latest forced promotion (a failover to the standby nodes) that the sender took part in or joined after, or 0.
    `table_version`: the version of the sender's member table if that lists the sender as a member, or else 0.
    """

    magic: Short
    protocol_min: int
    protocol_max: int
    cluster_name: Short
    cluster_id: bytes
    name: Short
    raft_id: int
    expects: int
    incarnation: bytes
    release: Short
    nonce: bytes
    group_count: int
    partition_count: int
    settings_hash: bytes
    settings: tuple[tuple[str, str], ...]
    bulk: bool = False
    proof: bytes = b""
    era: int = 0
    table_version: int = 0


class HandshakeConfirm(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """Completes the handshake. The dialing node's frame proves that it knows the shared secret, and the listener's is empty."""

    proof: bytes = b""


class HandshakeRefusal(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """Tells the peer why its handshake was rejected, just before the connection closes.

    `raft_id`: with the code "other-raft-id", the id that the cluster has recorded for the rejected peer's name.
    `era`: with the code "removed", the number of the forced promotion (a failover to the standby nodes) that excluded the peer, if any.
    """

    code: Short
    reason: Annotated[str, msgspec.Meta(max_length=4_000)]
    raft_id: int = 0
    era: int = 0


class RequestFrame(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """An RPC request. `timeout_ms` is the caller's remaining time, because an absolute deadline would need synchronized clocks."""

    number: int
    method: str
    timeout_ms: int
    body: bytes


class RpcResponseStatus(IntEnum):
    """The outcome of an RPC."""

    OK = 0
    ERROR = 1  # the handler raised an error; `body` is an encoded `RpcErrorBody`
    REFUSED = 2  # the request was not executed; `body` is an encoded `RpcErrorBody`


class ResponseFrame(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """The response to the request with the same `number`."""

    number: int
    status: RpcResponseStatus
    body: bytes


class RpcErrorBody(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """The wire form of a `WheelschedError`."""

    code: str
    detail: str
    retry_after_s: float | None = None
    errors: tuple[dict[str, str], ...] = ()
    quota: str = ""


class CancelFrame(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """Cancels a request whose caller no longer waits for the response."""

    number: int


class Ping(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """A keepalive that also measures the clock offset. `sent_at_ms` is the sender's wall time (t0 in NTP)."""

    number: int
    sent_at_ms: int


class Pong(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """The reply to a `Ping`. It echoes the ping, and adds the responder's wall times at receipt and reply (t1 and t2 in NTP)."""

    number: int
    sent_at_ms: int
    received_at_ms: int
    answered_at_ms: int


class SnapshotChunkFrame(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """One chunk of a snapshot. The transport does not interpret `data`.

    `stream`: a random id of this transfer, needed because a restarted sender may reuse snapshot ids.
    `sequence`: counts from 0.
    `last`: marks the final chunk, which is empty.
    `crc`: computed when the chunk is created and verified before delivery. Unlike the frame's checksum, it also covers the time that the
        chunk is kept for resending.
    """

    group: int
    snapshot_id: int
    stream: int
    sequence: int
    last: bool
    crc: int
    data: bytes


class SnapshotChunkResult(IntEnum):
    """The receiver's result for a snapshot chunk."""

    WRITTEN = 0  # this chunk and all earlier ones are written
    INSTALLED = 1  # the whole snapshot is installed
    REFUSED = 2  # the transfer failed; a retry must start from the first chunk


class ChunkAck(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """Acknowledges the chunks of a transfer up to `sequence`, or rejects the transfer."""

    group: int
    stream: int
    sequence: int
    verdict: SnapshotChunkResult
    reason: str = ""


class AbortSnapshotFrame(PeerFrameBody, frozen=True, array_like=True, gc=False):
    """Tells the receiver that the sender will not finish a snapshot."""

    group: int
    stream: int


_BODIES: Final[dict[FrameKind, type[PeerFrameBody]]] = {
    FrameKind.HELLO: HandshakeHello,
    FrameKind.WELCOME: HandshakeHello,
    FrameKind.CONFIRM: HandshakeConfirm,
    FrameKind.REFUSAL: HandshakeRefusal,
    FrameKind.REQUEST: RequestFrame,
    FrameKind.RESPONSE: ResponseFrame,
    FrameKind.CANCEL: CancelFrame,
    FrameKind.PING: Ping,
    FrameKind.PONG: Pong,
    FrameKind.CHUNK: SnapshotChunkFrame,
    FrameKind.CHUNK_ACK: ChunkAck,
    FrameKind.ABANDON: AbortSnapshotFrame,
}
_DECODERS: Final = {kind: msgspec.msgpack.Decoder(body) for kind, body in _BODIES.items()}
_RAFT: Final = msgspec.msgpack.Decoder(list[tuple[int, AnyMessage]])
_PROBLEM: Final = msgspec.msgpack.Decoder(RpcErrorBody)
_ENCODER: Final = msgspec.msgpack.Encoder()
# Deeply nested arrays in an ignored field take only a few bytes per level and raise `RecursionError`.
_UNREADABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)

B = TypeVar("B", bound=PeerFrameBody)


def chunk_crc(group: int, snapshot_id: int, sequence: int, data: bytes) -> int:
    return crc32(data, crc32(b"%d %d %d" % (group, snapshot_id, sequence)))


def encode_frame(kind: int, body: bytes, version: int) -> bytes:
    """Return a frame with its header. Raise `ValueError` if the body is too large; callers must split or reject it earlier."""
    if len(body) > BODY_BYTES_MAX:
        raise ValueError(f"a frame has {len(body):,} bytes, but the limit is {BODY_BYTES_MAX:,}")
    head = _HEAD.pack(len(body), kind, 0, version)
    return b"".join((head, _CRC.pack(crc32(body, crc32(head))), body))


def encode_body(body: PeerFrameBody) -> bytes:
    return _ENCODER.encode(body)


def encode(kind: FrameKind, body: PeerFrameBody, version: int) -> bytes:
    return encode_frame(kind, _ENCODER.encode(body), version)


def encode_raft_batch(pairs: Sequence[tuple[int, AnyMessage]]) -> bytes:
    """Encode (group, message) pairs as the body of a `RAFT` frame."""
    return _ENCODER.encode(pairs)


def decode_raft_batch(body: bytes | memoryview) -> list[tuple[int, AnyMessage]]:
    """Decode the body of a `RAFT` frame. Raise `FrameError` if it is malformed."""
    try:
        return _RAFT.decode(body)
    except _UNREADABLE as error:
        raise FrameError(f"a batch of messages cannot be read: {error}") from error


def decode_body(kind: FrameKind, body: bytes | memoryview, expected: type[B]) -> B:
    """Decode the body of a frame of the given kind. Raise `FrameError` if it is malformed."""
    try:
        decoded = _DECODERS[kind].decode(body)
    except _UNREADABLE as error:
        raise FrameError(f"a {kind.name.lower()} cannot be read: {error}") from error
    assert isinstance(decoded, expected), (kind, expected)
    return decoded


def decode_problem(body: bytes) -> RpcErrorBody:
    """Decode the body of an error response. Raise `FrameError` if it is malformed."""
    try:
        return _PROBLEM.decode(body)
    except _UNREADABLE as error:
        raise FrameError(f"an error response cannot be read: {error}") from error


class FrameReader:
    """Splits a byte stream into frames, regardless of how the bytes are divided between reads.

    `bytes_max` limits the size of a body. A connection starts with a low limit and raises it after the handshake. After a `FrameError`, the
    frame boundaries are lost and the reader must not be used again.
    """

    __slots__ = ("_buffer", "_needed", "bytes_max")

    def __init__(self, bytes_max: int = BODY_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self._buffer = bytearray()
        # Do not parse again until the buffer has this many bytes, because an 8 MiB frame arrives in about a hundred reads.
        self._needed = HEADER_BYTES

    def feed(self, data: bytes) -> Iterator[tuple[int, int, memoryview]]:
        """Add received bytes and yield (kind, version, body) for each complete frame, in linear time.

        Exhaust the iterator before calling `feed` again.
        """
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        view, start, end = memoryview(data), 0, len(data)
        while end - start >= HEADER_BYTES:
            length, kind, flags, version = _HEAD.unpack_from(view, start)
            if length > self.bytes_max:
                raise FrameError(f"a frame declares {length:,} bytes, but the limit is {self.bytes_max:,}")
            body_start = start + HEADER_BYTES
            if end - body_start < length:
                break
            body = view[body_start : body_start + length]
            (crc,) = _CRC.unpack_from(view, start + _HEAD.size)
            if crc != crc32(body, crc32(view[start : start + _HEAD.size])):
                raise FrameError(f"a frame of {length:,} bytes does not match its checksum")
            if flags:
                raise FrameError(f"a frame has unknown flags {flags:#04x}")
            start = body_start + length
            yield kind, version, body
        self._buffer += view[start:]
        self._needed = HEADER_BYTES
        if len(self._buffer) >= HEADER_BYTES:
            self._needed += _HEAD.unpack_from(self._buffer)[0]
