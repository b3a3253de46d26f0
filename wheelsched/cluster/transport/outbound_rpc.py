"""The requests that this node sends to its peers: queueing, deadlines, cancellation and matching of responses."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterator, Mapping

from wheelsched.cluster.transport.errors import Busy, NotConnected
from wheelsched.cluster.transport.frames import CancelFrame, FrameKind, RequestFrame, ResponseFrame, ResponseStatus, encode_body
from wheelsched.cluster.transport.inbound_rpc import check_request, problem_of
from wheelsched.cluster.transport.peer import Peer, PendingCall
from wheelsched.core.clock import Clock
from wheelsched.core.errors import OutcomeUnknown


class OutboundRpcs:
    """Tracks each request to a peer until it gets a response, times out, is cancelled or loses its connection."""

    def __init__(self, peers: Mapping[int, Peer], numbers: Iterator[int], clock: Clock) -> None:
        self._peers = peers
        self._numbers = numbers
        self._clock = clock
        self._deadlines: list[tuple[int, int, int]] = []  # (monotonic ms, node, number of the request)

    async def request(self, node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        """Send a request and return the body of its response. `Transport.request` lists the errors."""
        peer = self._peers.get(node)
        if peer is None:
            raise NotConnected(f"there is no node with raft id {node} in this cluster", retry_after_s=1)
        if peer.wire is None:
            why = f" ({peer.last_refusal})" if peer.last_refusal else ""
            raise NotConnected(f"{peer.address.name} is not connected{why}", retry_after_s=1)
        check_request(method, body, peer.address.name)
        number, deadline = next(self._numbers), self._clock.mono_ms() + timeout_ms
        answer: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        call = PendingCall(number, method, deadline, answer, encode_body(RequestFrame(number, method, timeout_ms, body)))
        if not peer.add_request(call):
            raise Busy(f"too much data is queued for {peer.address.name}; retry in a second", retry_after_s=1)
        heapq.heappush(self._deadlines, (deadline, node, number))
        peer.wire.wake()
        try:
            return await answer
        except asyncio.CancelledError:
            self._cancel(peer, call)
            raise
        finally:
            peer.calls.pop(number, None)

    def on_response(self, peer: Peer, response: ResponseFrame) -> None:
        call = peer.calls.get(response.number)
        if call is None or call.answer.done():
            return  # it comes too late
        if response.status is ResponseStatus.OK:
            call.answer.set_result(response.body)
        else:
            call.answer.set_exception(problem_of(response, peer.address.name))

    def fail_all(self, peer: Peer, because: str) -> None:
        for call in list(peer.calls.values()):
            if call.answer.done():
                continue
            if call.frame:
                call.answer.set_exception(NotConnected(f"{peer.address.name} is not connected: {because}", retry_after_s=1))
            else:
                call.answer.set_exception(
                    OutcomeUnknown(f"{peer.address.name} did not respond to {call.method}: {because}; retry with the same idempotency key")
                )
        peer.drop_requests()

    def sweep(self, now_mono_ms: int) -> None:
        while self._deadlines and self._deadlines[0][0] <= now_mono_ms:
            _, node, number = heapq.heappop(self._deadlines)
            peer = self._peers.get(node)
            call = peer.calls.get(number) if peer is not None else None
            if peer is None or call is None or call.answer.done():
                continue
            if call.frame:
                call.answer.set_exception(NotConnected(f"{call.method} could not be sent to {peer.address.name} in time", retry_after_s=1))
            else:
                self._cancel(peer, call)
                call.answer.set_exception(
                    OutcomeUnknown(f"{peer.address.name} did not respond to {call.method} in time; retry with the same idempotency key")
                )

    def _cancel(self, peer: Peer, call: PendingCall) -> None:
        """Nobody waits any more: a claim must not be made for a caller that has gone."""
        if not call.frame and peer.wire is not None:
            peer.wire.write(FrameKind.CANCEL, encode_body(CancelFrame(call.number)))
