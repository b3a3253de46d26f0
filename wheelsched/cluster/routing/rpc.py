"""Typed RPCs between the nodes of a cluster. Each has a name, and arguments and a result that are encoded as msgpack.

An HTTP request about one job or schedule is forwarded to its leader unchanged (`api/forwarding.py`). Typed RPCs are for data that is
gathered from several nodes. Register a handler with `LeaderRouter.serve`. A handler for a group's
leader must raise `NotLeader` for groups that this node does not lead.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable
from typing import Any, Final, Generic, TypeVar, cast

import msgspec

from wheelsched.cluster.routing.paging import ANSWER_BYTES_MAX
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown, Unavailable
from wheelsched.core.limits import CLAIM_JOBS_MAX, PAYLOAD_BYTES_DEFAULT
from wheelsched.model.rows import ClaimedJob

Result = TypeVar("Result")

# What decoding raises for malformed data, invalid UTF-8 and arrays that are nested too deeply.
_UNREADABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class Rpc(Generic[Result]):
    """The definition of one RPC: its name and the types of its arguments and result.

    `is_safe`: repeating the RPC is harmless, so it is retried after an unknown outcome.
    """

    def __init__(self, name: str, arguments: Any, result: Any, *, is_safe: bool = False) -> None:
        self.name = name
        self.is_safe = is_safe
        self._arguments = msgspec.msgpack.Decoder(arguments)
        self._result: msgspec.msgpack.Decoder[Result] = msgspec.msgpack.Decoder(result)

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        return encode(arguments)

    def decode(self, body: bytes) -> Any:
        try:
            return self._arguments.decode(body)
        except _UNREADABLE as error:
            raise InvalidRequest(f"the request {self.name} cannot be decoded: {error}") from None

    def encode_result(self, result: Result) -> bytes:
        return encode(result)

    def decode_result(self, body: bytes) -> Result:
        """Decode a response. Raise `OutcomeUnknown` if it is malformed, so that only this RPC fails and not the calling node."""
        try:
            return self._result.decode(body)
        except _UNREADABLE as error:
            raise OutcomeUnknown(
                f"the response to {self.name} cannot be decoded; check that all nodes run the same release: {error}"
            ) from None


class BareRpc(Rpc[Result]):
    """An RPC whose body is its one argument instead of an array of arguments. No argument, and no result, are sent as an empty body.

    Released nodes expect this encoding for bootstrapping, membership and promotion. Use `Rpc` for anything new.
    """

    def __init__(self, name: str, argument: Any, result: Any) -> None:
        super().__init__(name, argument, result)
        self._has_argument, self._has_result = argument is not None, result is not None

    def encode(self, arguments: tuple[Any, ...]) -> bytes:
        return encode(*arguments) if self._has_argument else b""

    def decode(self, body: bytes) -> Any:
        return (super().decode(body),) if self._has_argument else ()

    def encode_result(self, result: Result) -> bytes:
        return encode(result) if self._has_result else b""

    def decode_result(self, body: bytes) -> Result:
        return super().decode_result(body if self._has_result else encode(None))


class RpcServer:
    """A table of RPC handlers. It decodes each request, calls its handler and encodes the result."""

    def __init__(self) -> None:
        self._handlers: dict[str, tuple[Rpc[Any], Callable[..., Any], bool]] = {}

    def __contains__(self, method: str) -> bool:
        return method in self._handlers

    def serve(self, call: Rpc[Result], handler: Callable[..., Awaitable[Result] | Result], *, with_sender: bool = False) -> None:
        """Register `handler(*arguments)` for an RPC. With `with_sender`, the id of the calling node is passed before the arguments.

        The handler may be a plain function, which shows that it changes state without interruption.
        """
        self._handlers[call.name] = call, handler, with_sender

    async def call(self, sender: int, call: Rpc[Result], arguments: tuple[Any, ...]) -> Result:
        """Run an RPC's handler with arguments that need no decoding."""
        _, handler, with_sender = self._handlers[call.name]
        result: Any = handler(sender, *arguments) if with_sender else handler(*arguments)
        return cast("Result", await result if isawaitable(result) else result)

    async def answer(self, sender: int, method: str, body: bytes) -> bytes:
        """Handle an encoded RPC from another node. Raise a `WheelschedError` if it fails or the method is unknown."""
        if method not in self._handlers:
            # This also happens before the API has registered its handlers. The caller retries.
            raise Unavailable(f"the node does not support {method}; it is still starting or runs another release", retry_after_s=1)
        call = self._handlers[method][0]
        return call.encode_result(await self.call(sender, call, call.decode(body)))


encode: Final = msgspec.msgpack.Encoder().encode

# An allowance for everything in a job besides its payload: state, labels and options.
JOB_BYTES: Final = 8 * 1024

# A full claim fits into one response at the default payload limit. With checkpoints or a higher limit, `split_to_fit` divides it.
assert CLAIM_JOBS_MAX * (PAYLOAD_BYTES_DEFAULT + JOB_BYTES) <= ANSWER_BYTES_MAX
_WAIT_BYTES: Final = 32  # a wait's times and framing
_STEP_BLOB_BYTES: Final = 52  # an encoded `StepBlob`


def split_to_fit(jobs: list[ClaimedJob]) -> tuple[list[ClaimedJob], list[ClaimedJob]]:
    """Split the jobs, in order, into those that fit into one RPC response (always at least one) and the rest."""
    size = 0
    for position, job in enumerate(jobs):
        size += JOB_BYTES + len(job.payload) + len(job.spec.target) + len(job.spec.attempt_data.checkpoint)
        for wait in job.spec.attempt_data.waits:
            size += _WAIT_BYTES + len(wait.name.encode()) + len(wait.value)
        size += _STEP_BLOB_BYTES * len(job.spec.attempt_data.step_blobs)
        if size > ANSWER_BYTES_MAX and position:
            return jobs[:position], jobs[position:]
    return jobs, []
