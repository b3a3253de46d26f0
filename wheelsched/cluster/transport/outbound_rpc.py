"""The requests that this node sends to its peers: queueing, deadlines, cancellation and matching of responses."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Iterator, Mapping

from wheelsched.cluster.transport.errors import PeerBusy, PeerNotConnected
from wheelsched.cluster.transport.frames import CancelFrame, FrameKind, RequestFrame, ResponseFrame, RpcResponseStatus, encode_body
from wheelsched.cluster.transport.inbound_rpc import check_request, error_of
from wheelsched.cluster.transport.peer import PeerTransportState, PendingPeerRpc
from wheelsched.core.clock import Clock
from wheelsched.core.errors import OutcomeUnknown


class OutboundRpcs:
    """Tracks each request to a peer until it gets a response, times out, is cancelled or loses its connection."""

    def __init__(self, peers: Mapping[int, PeerTransportState], numbers: Iterator[int], clock: Clock) -> None:
        self._peers = peers
        self._numbers = numbers
        self._clock = clock
        self._deadlines: list[tuple[int, int, int]] = []  # (monotonic ms, node, number of the request)

    async def request(self, node: int, method: str, body: bytes, timeout_ms: int) -> bytes:
        """Send a request and return the body of its response. `Transport.request` lists the errors."""
        peer = self._peers.get(node)
        if peer is None:
            raise PeerNotConnected(f"there is no node with raft id {node} in this cluster", retry_after_s=1)
        if peer.connection is None:
            why = f" ({peer.last_refusal})" if peer.last_refusal else ""
            raise PeerNotConnected(f"{peer.address.name} is not connected{why}", retry_after_s=1)
        check_request(method, body, peer.address.name)
        number, deadline = next(self._numbers), self._clock.mono_ms() + timeout_ms
        future: asyncio.Future[bytes] = asyncio.get_running_loop().create_future()
        request = PendingPeerRpc(number, method, deadline, future, encode_body(RequestFrame(number, method, timeout_ms, body)))
        if not peer.add_request(request):
            raise PeerBusy(f"too much data is queued for {peer.address.name}; retry in a second", retry_after_s=1)
        heapq.heappush(self._deadlines, (deadline, node, number))
        peer.connection.wake()
        try:
            return await future
        except asyncio.CancelledError:
            self._cancel(peer, request)
            raise
        finally:
            peer.pending_requests.pop(number, None)
            del future, request  # they would form a cycle with an error's traceback, and keep `body` in memory

    def on_response(self, peer: PeerTransportState, response: ResponseFrame) -> None:
        """Complete the request that a response belongs to."""
        request = peer.pending_requests.get(response.number)
        if request is None or request.future.done():
            return  # the request has already timed out or been cancelled
        if response.status is RpcResponseStatus.OK:
            request.future.set_result(response.body)
        else:
            request.future.set_exception(error_of(response, peer.address.name))

    def fail_all(self, peer: PeerTransportState, because: str) -> None:
        """Fail all pending requests to a peer: unsent ones with `PeerNotConnected`, and sent ones with `OutcomeUnknown`."""
        for request in list(peer.pending_requests.values()):
            if request.future.done():
                continue
            if request.frame:
                request.future.set_exception(PeerNotConnected(f"{peer.address.name} is not connected: {because}", retry_after_s=1))
            else:
                request.future.set_exception(
                    OutcomeUnknown(
                        f"{peer.address.name} did not respond to {request.method}: {because}; retry with the same idempotency key"
                    )
                )
        peer.drop_requests()

    def sweep(self, now_mono_ms: int) -> None:
        """Fail the requests whose deadline has passed."""
        while self._deadlines and self._deadlines[0][0] <= now_mono_ms:
            _, node, number = heapq.heappop(self._deadlines)
            peer = self._peers.get(node)
            request = peer.pending_requests.get(number) if peer is not None else None
            if peer is None or request is None or request.future.done():
                continue
            if request.frame:
                request.future.set_exception(
                    PeerNotConnected(f"{request.method} could not be sent to {peer.address.name} in time", retry_after_s=1)
                )
            else:
                self._cancel(peer, request)
                request.future.set_exception(
                    OutcomeUnknown(f"{peer.address.name} did not respond to {request.method} in time; retry with the same idempotency key")
                )

    def _cancel(self, peer: PeerTransportState, request: PendingPeerRpc) -> None:
        """Tell the peer to cancel a request that was already sent, so that it does not claim jobs for a caller that has gone."""
        if not request.frame and peer.connection is not None:
            peer.connection.write(FrameKind.CANCEL, encode_body(CancelFrame(request.number)))
