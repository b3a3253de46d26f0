"""How the nodes of a cluster ask each other: a name, arguments and a result, each typed, in msgpack.

A request that concerns one job or schedule goes to its leader as the HTTP request that it is (`api/forwarding.py`). Typed
calls are for what
is gathered from several nodes: who answers one registers it with `LeaderRouter.serve`.
"""

from __future__ import annotations

from typing import Any, Final, Generic, TypeVar

import msgspec

from wheelsched.cluster.routing.paging import ANSWER_BYTES_MAX
from wheelsched.core.errors import InvalidRequest, OutcomeUnknown
from wheelsched.core.limits import CLAIM_JOBS_MAX, PAYLOAD_BYTES_DEFAULT
from wheelsched.model.rows import ClaimedJob

Result = TypeVar("Result")

# Text that is no UTF-8, arrays in arrays in arrays.
_UNREADABLE: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class Rpc(Generic[Result]):
    """One kind of call. `is_safe`: repeating it does no harm, so that an unknown outcome is asked for again."""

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
        """Raises `OutcomeUnknown` where it cannot be read: what ends a call is not to end the node that made it."""
        try:
            return self._result.decode(body)
        except _UNREADABLE as error:
            raise OutcomeUnknown(
                f"the response to {self.name} cannot be decoded; check that all nodes run the same release: {error}"
            ) from None


encode: Final = msgspec.msgpack.Encoder().encode

# What a job adds to its payload: its state, labels and options.
JOB_BYTES: Final = 8 * 1024

# A hundred jobs with the largest payload there is by default, and far fewer with the largest one allowed.
assert CLAIM_JOBS_MAX * (PAYLOAD_BYTES_DEFAULT + JOB_BYTES) <= ANSWER_BYTES_MAX


def split_to_fit(jobs: list[ClaimedJob]) -> tuple[list[ClaimedJob], list[ClaimedJob]]:
    """The first jobs, as many as one message holds, and the rest."""
    size = 0
    for position, job in enumerate(jobs):
        size += JOB_BYTES + len(job.payload) + len(job.spec.target)
        if size > ANSWER_BYTES_MAX and position:
            return jobs[:position], jobs[position:]
    return jobs, []
