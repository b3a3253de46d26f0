"""Handles the requests that arrive from a peer, each in its own task, and converts errors to and from their wire form."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Final

import structlog

from wheelsched.cluster.transport.connection import PeerConnection
from wheelsched.cluster.transport.errors import PeerBusy
from wheelsched.cluster.transport.frames import (
    BODY_BYTES_MAX,
    FrameError,
    FrameKind,
    RequestFrame,
    ResponseFrame,
    RpcErrorBody,
    RpcResponseStatus,
    decode_problem,
    encode_body,
)
from wheelsched.core.errors import PayloadTooLarge, QuotaExceeded, WheelschedError
from wheelsched.core.invariants import InvariantBroken
from wheelsched.core.schemas.problem import from_problem
from wheelsched.core.tracebacks import without_frames

log = structlog.get_logger(__name__)

# Leave space in the frame for the method name, the request number and the other envelope fields.
REQUEST_BODY_BYTES_MAX: Final = BODY_BYTES_MAX - 1024
_RESPONSE_BYTES_MAX: Final = BODY_BYTES_MAX - 1024
# The upper bound on the timeout that a caller may ask for. The longest legitimate wait, a claim's long poll, is one minute.
_TIMEOUT_MS_MAX: Final = 10 * 60_000


class InboundRpcs:
    """The requests in progress on one inbound connection. They are all cancelled when the connection closes."""

    def __init__(
        self,
        node: int,
        connection: PeerConnection,
        handler: Callable[[int, str, bytes], Awaitable[bytes]],
        start: Callable[[Coroutine[Any, Any, None], str], asyncio.Task[None]],
        mono_ms: Callable[[], int],
        *,
        count_max: int,
    ) -> None:
        self._node = node
        self._connection = connection
        self._handler = handler
        self._start = start
        self._mono_ms = mono_ms
        self._count_max = count_max
        self._swept_mono_ms = 0
        self._tasks: dict[int, tuple[asyncio.Task[None], int]] = {}  # number -> (task, deadline, monotonic)

    def on_request(self, request: RequestFrame) -> None:
        if request.number in self._tasks:
            raise FrameError(f"request {request.number} was received twice")
        if len(self._tasks) >= self._count_max:
            problem = RpcErrorBody(
                "unavailable", f"{self._count_max:,} requests from one node are already in progress; retry in a second", 1.0
            )
            self._respond(request.number, RpcResponseStatus.REFUSED, encode_body(problem))
            return
        deadline = self._mono_ms() + min(request.timeout_ms, _TIMEOUT_MS_MAX)
        task = self._start(self._serve(request), f"request {request.method}")
        self._tasks[request.number] = task, deadline
        # A `finally` in the task would not do: if the cancel frame arrives in the same socket read, the task never starts.
        task.add_done_callback(lambda _: self._tasks.pop(request.number, None))

    def cancel(self, number: int) -> None:
        if found := self._tasks.get(number):
            found[0].cancel()

    def sweep(self, now_mono_ms: int) -> None:
        """Cancel the requests whose deadline has passed. This scans all requests, so it runs at most once a second.

        A caller that is still alive has already sent a cancel frame, so this only covers callers that could not.
        """
        if now_mono_ms < self._swept_mono_ms + 1_000:
            return
        self._swept_mono_ms = now_mono_ms
        for task, deadline in list(self._tasks.values()):
            if deadline <= now_mono_ms:
                task.cancel()

    def end(self) -> None:
        for task, _ in list(self._tasks.values()):
            task.cancel()

    async def _serve(self, request: RequestFrame) -> None:
        status, body = await self._handle(request)
        self._respond(request.number, status, body)

    async def _handle(self, request: RequestFrame) -> tuple[RpcResponseStatus, bytes]:
        try:
            body = await self._handler(self._node, request.method, request.body)
            check_response(request.method, body)
        except WheelschedError as error:
            without_frames(error)
            errors = tuple(dict(fault) for fault in error.errors)
            quota = error.quota if isinstance(error, QuotaExceeded) else ""
            return RpcResponseStatus.ERROR, encode_body(RpcErrorBody(error.code, error.detail, error.retry_after_s, errors, quota))
        except InvariantBroken:
            raise
        except Exception:
            # As in the HTTP API, an unexpected exception fails only this request, and the details go to the log.
            log.exception("peer_request_failed", method=request.method)
            return RpcResponseStatus.ERROR, encode_body(
                RpcErrorBody(WheelschedError.code, f"{request.method} failed; see that node's log for the reason")
            )
        return RpcResponseStatus.OK, body

    def _respond(self, number: int, status: RpcResponseStatus, body: bytes) -> None:
        self._connection.write(FrameKind.RESPONSE, encode_body(ResponseFrame(number, status, body)))


def check_request(method: str, body: bytes, name: str) -> None:
    """Raise `PayloadTooLarge` if a request to the node called `name` does not fit in one frame."""
    if len(body) + len(method) > REQUEST_BODY_BYTES_MAX:
        raise PayloadTooLarge(f"{method} to {name} has {len(body):,} bytes, but the limit is {REQUEST_BODY_BYTES_MAX:,}; split the request")


def check_response(method: str, body: bytes) -> None:
    """Raise `PayloadTooLarge` if a response does not fit in one frame."""
    if len(body) > _RESPONSE_BYTES_MAX:
        raise PayloadTooLarge(f"the response to {method} has {len(body):,} bytes, but the limit is {_RESPONSE_BYTES_MAX:,}")


def error_of(response: ResponseFrame, name: str) -> WheelschedError:
    """Return the exception that an error response encodes. Raise `FrameError` if it cannot be decoded."""
    problem = decode_problem(response.body)
    if response.status is RpcResponseStatus.REFUSED:
        return PeerBusy(f"{name}: {problem.detail}", retry_after_s=problem.retry_after_s)
    fields = {"code": problem.code, "quota": problem.quota, "detail": problem.detail, "errors": problem.errors}
    return from_problem(fields, retry_after_s=problem.retry_after_s)
