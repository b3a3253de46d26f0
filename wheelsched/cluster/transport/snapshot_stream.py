"""Transfers snapshots as numbered, checksummed chunks, with a sliding window, a rate limit and resumption after a reconnect.

The sender keeps the unacknowledged chunks, at most `WINDOW` of them, and resends them after a reconnect. The receiver skips those it
already has, so it only needs to remember a sequence number. A receiver that has lost that state rejects the transfer, and the snapshot is
sent again from the start.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, Final

import structlog

from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.frames import (
    CHUNK_BYTES_MAX,
    AbortSnapshotFrame,
    ChunkAck,
    FrameError,
    FrameKind,
    SnapshotChunkFrame,
    SnapshotChunkResult,
    chunk_crc,
    decode_body,
    encode_body,
)
from wheelsched.model.keys import META_GROUP
from wheelsched.runtime.bandwidth import BandwidthLimit

log = structlog.get_logger(__name__)

# The unacknowledged chunks allowed per snapshot. With 1 MiB chunks and a 1 ms round trip this permits 4 GiB/s, so the throttle sets the
# speed, not the window.
WINDOW: Final = 4
# The sender keeps its RocksDB snapshot this long after the last acknowledgement, so that a restarting receiver can continue.
SENDER_TIMEOUT_MS: Final = 600_000
# The receiver keeps a partial snapshot this long after the sender disconnects. A reconnect takes only seconds, and the partial snapshot may
# block another one.
RECEIVER_TIMEOUT_MS: Final = 60_000

OnChunk = Callable[[int, int, int, int, bytes, bool], Awaitable[bool]]
Dial = Callable[[int], Awaitable[PeerConnection | None]]


class OutgoingSnapshot:
    """The sending side of one snapshot transfer.

    `result`: resolves to whether the peer installed the snapshot. Cancelling it abandons the transfer.
    `dial(attempt)`: connects to the peer and returns the connection, or None on failure. `attempt` counts from 0, and determines how long
        it backs off first.
    """

    def __init__(
        self,
        node: int,
        group: int,
        snapshot_id: int,
        chunks: AsyncIterator[bytes],
        *,
        stream: int,
        dial: Dial,
        throttle: BandwidthLimit,
        slots: asyncio.Semaphore,
        mono_ms: Callable[[], int],
        result: asyncio.Future[bool],
    ) -> None:
        self.node, self.group, self.snapshot_id = node, group, snapshot_id
        self.stream = stream
        self.result = result
        self._chunks = chunks
        self._dial = dial
        self._throttle = throttle
        self._slots = slots
        self._mono_ms = mono_ms
        self._unacked: deque[SnapshotChunkFrame] = deque()
        self._sequence = 0
        self._attempt = 0  # connection attempts since the last acknowledgement
        self._is_read = False  # `chunks` is exhausted
        self._verdict: bool | None = None
        self._is_waiting = True  # still waiting for a slot, so the timeouts do not apply yet
        # The times of the last acknowledgement and of the last check that found the connection open.
        self._progress_mono_ms = self._open_mono_ms = mono_ms()
        self._wake = asyncio.Event()
        self._connection: PeerConnection | None = None
        result.add_done_callback(lambda _: self._wake.set())

    async def run(self) -> None:
        """Send until the transfer succeeds or fails, then resolve `result`. An exception from `chunks` is set on `result`."""
        try:
            async with self._slots:
                self._is_waiting = False
                self._progress_mono_ms = self._open_mono_ms = self._mono_ms()
                while self._verdict is None and not self.result.done():
                    connection = await self._dial(self._attempt)
                    self._attempt += 1
                    if connection is not None:
                        await self._send_on(connection)
            self._resolve(bool(self._verdict))
        except Exception as error:
            self._abandon()
            if not self.result.done():
                self.result.set_exception(error)
        finally:
            self._abandon()
            self._resolve(False)
            if close := getattr(self._chunks, "aclose", None):
                await close()

    def on_ack(self, ack: ChunkAck) -> None:
        if ack.stream != self.stream:
            return
        self._progress_mono_ms = self._mono_ms()
        self._attempt = 0
        match ack.verdict:
            case SnapshotChunkResult.WRITTEN:
                while self._unacked and self._unacked[0].sequence <= ack.sequence:
                    self._unacked.popleft()
            case SnapshotChunkResult.INSTALLED:
                self._unacked.clear()
                self._verdict = True
            case SnapshotChunkResult.REFUSED:
                log.warning(
                    "snapshot_refused",
                    node=self.node,
                    group=self.group,
                    snapshot_id=self.snapshot_id,
                    sequence=ack.sequence,
                    reason=ack.reason,
                )
                self._verdict = False
        self._wake.set()

    def on_end(self) -> None:
        """Wake the sender because its connection has closed."""
        self._wake.set()

    def sweep(self, now_mono_ms: int) -> None:
        """Fail the transfer if it has stalled.

        It has stalled if no chunk was acknowledged for too long, or if the peer has been disconnected for so long that it has discarded the
        chunks it received. A stalled transfer is costly: the group's log cannot be compacted, and other snapshots wait for their turn.
        """
        if self._is_waiting or self._verdict is not None:
            return
        if self._connection is not None and self._connection.is_open:
            self._open_mono_ms = now_mono_ms
        if now_mono_ms - self._progress_mono_ms > SENDER_TIMEOUT_MS or now_mono_ms - self._open_mono_ms > RECEIVER_TIMEOUT_MS:
            log.warning("snapshot_given_up", node=self.node, group=self.group, snapshot_id=self.snapshot_id)
            self._verdict = False
            self._wake.set()

    async def _send_on(self, connection: PeerConnection) -> None:
        """Send chunks on one connection until it closes or the transfer is over."""
        self._connection = connection
        sent = -1  # highest sequence sent on this connection
        while connection.is_open and self._verdict is None and not self.result.done():
            self._wake.clear()
            chunk = next((chunk for chunk in self._unacked if chunk.sequence > sent), None)
            if chunk is None and len(self._unacked) < WINDOW and not self._is_read:
                chunk = await self._read()
            if chunk is None:
                await self._wake.wait()
                continue
            await self._throttle.take(len(chunk.data))
            sent = chunk.sequence
            connection.write(FrameKind.CHUNK, encode_body(chunk))

    async def _read(self) -> SnapshotChunkFrame:
        data = await anext(self._chunks, None)
        if data is not None and not 0 < len(data) <= CHUNK_BYTES_MAX:
            raise ValueError(f"a snapshot chunk has {len(data):,} bytes; allowed: 1 to {CHUNK_BYTES_MAX:,}")
        self._is_read = data is None
        data = data or b""
        crc = chunk_crc(self.group, self.snapshot_id, self._sequence, data)
        chunk = SnapshotChunkFrame(self.group, self.snapshot_id, self.stream, self._sequence, self._is_read, crc, data)
        self._sequence += 1
        self._unacked.append(chunk)
        return chunk

    def _abandon(self) -> None:
        """Close the connection. If the transfer has no result yet, first tell the receiver that it is abandoned."""
        connection, self._connection = self._connection, None
        if connection is not None and connection.is_open:
            if self._verdict is None:
                connection.write(FrameKind.ABANDON, encode_body(AbortSnapshotFrame(self.group, self.stream)))
            connection.close("the snapshot is done")

    def _resolve(self, installed: bool) -> None:
        if not self.result.done():
            self.result.set_result(installed)


class _IncomingTransfer:
    """The state of a snapshot that one sender is transferring for one group."""

    __slots__ = (
        "chunks",
        "connection",
        "expected",
        "group",
        "handled",
        "heard_at_mono_ms",
        "sender",
        "snapshot_id",
        "stream",
        "task",
        "verdict",
    )

    def __init__(self, sender: int, first: SnapshotChunkFrame, connection: PeerConnection) -> None:
        self.sender, self.group, self.snapshot_id, self.stream = sender, first.group, first.snapshot_id, first.stream
        self.connection = connection
        self.expected = 0  # sequence number of the next chunk
        self.handled = -1  # highest sequence that is written
        self.verdict = SnapshotChunkResult.WRITTEN
        self.heard_at_mono_ms = 0
        self.chunks: asyncio.Queue[SnapshotChunkFrame] = asyncio.Queue(WINDOW)
        self.task: asyncio.Task[None] | None = None


class SnapshotStreamReceiver:
    """The receiving side of all snapshot transfers. At most `slots` are written at once, and as many of the meta group. The rest wait.

    `on_chunk(sender, group, snapshot_id, sequence, data, last)`: writes a chunk and returns whether the transfer may continue. For the last
        chunk, which is empty, it returns whether the snapshot was installed. It is never called twice for a chunk.
    `on_lost(sender, group, snapshot_id)`: reports that the rest of a snapshot will not arrive.
    """

    def __init__(
        self,
        on_chunk: OnChunk,
        on_lost: Callable[[int, int, int], None],
        *,
        slots: int,
        mono_ms: Callable[[], int],
        start: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]],
    ) -> None:
        self._on_chunk = on_chunk
        self._on_lost = on_lost
        self._slots, self._meta_slots = asyncio.Semaphore(slots), asyncio.Semaphore(slots)
        self._mono_ms = mono_ms
        self._start = start
        self._incoming: dict[tuple[int, int], _IncomingTransfer] = {}

    @property
    def active_count(self) -> int:
        return sum(incoming.verdict is SnapshotChunkResult.WRITTEN for incoming in self._incoming.values())

    def on_frame(self, connection: PeerConnection, sender: int, kind: int, body: memoryview) -> None:
        """Handle a `CHUNK` or `ABANDON` frame. Raise `FrameError` if it violates the protocol."""
        if kind == FrameKind.CHUNK:
            self._take(connection, sender, decode_body(FrameKind.CHUNK, body, SnapshotChunkFrame))
        else:
            abandon = decode_body(FrameKind.ABANDON, body, AbortSnapshotFrame)
            incoming = self._incoming.get((sender, abandon.group))
            if incoming is not None and incoming.stream == abandon.stream:
                self._forget(incoming, "the sender abandoned the snapshot")

    def sweep(self, now_mono_ms: int) -> None:
        """Discard the transfers whose sender has not reconnected in time."""
        for incoming in list(self._incoming.values()):
            if incoming.connection.is_open:
                incoming.heard_at_mono_ms = now_mono_ms
            elif now_mono_ms - incoming.heard_at_mono_ms > RECEIVER_TIMEOUT_MS:
                self._forget(incoming, "the sender did not reconnect")

    def forget_sender(self, sender: int) -> None:
        """Discard the transfers from a node that is no longer a peer. They would keep other nodes' snapshots waiting for a slot."""
        for key, incoming in list(self._incoming.items()):
            if key[0] == sender:
                self._forget(incoming, "the sender is no longer a peer")

    def _take(self, connection: PeerConnection, sender: int, chunk: SnapshotChunkFrame) -> None:
        key = (sender, chunk.group)
        incoming = self._incoming.get(key)
        if incoming is None or incoming.stream != chunk.stream:
            if chunk.sequence:
                # The earlier chunks were received before this process restarted, or belong to a transfer that was discarded.
                self._respond(connection, chunk, SnapshotChunkResult.REFUSED, "the earlier chunks are missing; send the snapshot again")
                return
            if incoming is not None:
                self._forget(incoming, f"it was replaced by snapshot {chunk.snapshot_id}")
            incoming = self._incoming[key] = _IncomingTransfer(sender, chunk, connection)
            incoming.task = self._start(self._install(incoming), f"snapshot {chunk.snapshot_id} of group {chunk.group}")
        incoming.connection, incoming.heard_at_mono_ms = connection, self._mono_ms()
        if chunk.sequence < incoming.expected or incoming.verdict is not SnapshotChunkResult.WRITTEN:
            # The chunk was resent after a reconnect, so its acknowledgement may have been lost.
            if incoming.handled >= 0:
                self._acknowledge(incoming)
            return
        if chunk.sequence > incoming.expected:
            raise FrameError(f"expected snapshot chunk {incoming.expected}, but received {chunk.sequence}")
        if chunk.crc != chunk_crc(chunk.group, chunk.snapshot_id, chunk.sequence, chunk.data):
            self._respond(
                connection,
                chunk,
                SnapshotChunkResult.REFUSED,
                f"chunk {chunk.sequence} does not match its checksum; send the snapshot again",
            )
            self._forget(incoming, "a chunk does not match its checksum")
            return
        try:
            incoming.chunks.put_nowait(chunk)
        except asyncio.QueueFull:
            raise FrameError(f"the sender has more than {WINDOW} unacknowledged snapshot chunks") from None
        incoming.expected += 1

    async def _install(self, incoming: _IncomingTransfer) -> None:
        async with self._meta_slots if incoming.group == META_GROUP else self._slots:
            while incoming.verdict is SnapshotChunkResult.WRITTEN:
                chunk = await incoming.chunks.get()
                good = await self._on_chunk(incoming.sender, incoming.group, incoming.snapshot_id, chunk.sequence, chunk.data, chunk.last)
                incoming.handled = chunk.sequence
                if not good:
                    incoming.verdict = SnapshotChunkResult.REFUSED
                elif chunk.last:
                    incoming.verdict = SnapshotChunkResult.INSTALLED
                self._acknowledge(incoming)
        # Keep the entry with its verdict, in case the sender reconnects because it missed the acknowledgement.
        incoming.task = None

    def _acknowledge(self, incoming: _IncomingTransfer) -> None:
        reason = "the receiver rejected the snapshot; see its log for the reason" if incoming.verdict is SnapshotChunkResult.REFUSED else ""
        ack = ChunkAck(incoming.group, incoming.stream, incoming.handled, incoming.verdict, reason)
        incoming.connection.write(FrameKind.CHUNK_ACK, encode_body(ack))

    @staticmethod
    def _respond(connection: PeerConnection, chunk: SnapshotChunkFrame, verdict: SnapshotChunkResult, reason: str) -> None:
        connection.write(FrameKind.CHUNK_ACK, encode_body(ChunkAck(chunk.group, chunk.stream, chunk.sequence, verdict, reason)))

    def _forget(self, incoming: _IncomingTransfer, why: str) -> None:
        self._incoming.pop((incoming.sender, incoming.group), None)
        if incoming.task is not None and not incoming.task.done():
            incoming.task.cancel()
            log.info("snapshot_lost", node=incoming.sender, group=incoming.group, snapshot_id=incoming.snapshot_id, reason=why)
            self._on_lost(incoming.sender, incoming.group, incoming.snapshot_id)
