"""Typed RPCs between the nodes of a cluster. Each has a name, and arguments and a result that are encoded as msgpack.

An HTTP request about one job or schedule is forwarded to its leader unchanged (`api/forwarding.py`). Typed RPCs are for data that is
gathered from several nodes. Register a handler with `LeaderRouter.serve`.
"""

from __future__ import annotations

from typing import Any, Final, Generic, TypeVar

import msgspec

from wheelsched.cluster.routing.paging import ANSWER_BYTES_MAX
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown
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
            raise InvalidRequest(f"{self.name}: {error}") from None

    def decode_result(self, body: bytes) -> Result:
        """Decode a response. Raise `OutcomeUnknown` if it is malformed, so that only this RPC fails and not the calling node."""
        try:
            return self._result.decode(body)
        except _UNREADABLE as error:
            raise OutcomeUnknown(
                f"the response to {self.name} cannot be decoded; check that all nodes run the same release: {error}"
            ) from None


encode: Final = msgspec.msgpack.Encoder().encode

# An allowance for everything in a job besides its payload: state, labels and options.
JOB_BYTES: Final = 8 * 1024

# A full claim fits into one response at the default payload limit. With a higher limit, `split_to_fit` divides it.
assert CLAIM_JOBS_MAX * (PAYLOAD_BYTES_DEFAULT + JOB_BYTES) <= ANSWER_BYTES_MAX


def split_to_fit(jobs: list[ClaimedJob]) -> tuple[list[ClaimedJob], list[ClaimedJob]]:
    """Split the jobs, in order, into those that fit into one RPC response (always at least one) and the rest."""
    size = 0
    for position, job in enumerate(jobs):
        size += JOB_BYTES + len(job.payload) + len(job.spec.target)
        if size > ANSWER_BYTES_MAX and position:
            return jobs[:position], jobs[position:]
    return jobs, []
