"""The messages with which a node forwards a worker's completions, and its next claim, to the node that leads the completed jobs.

A busy worker completes its last jobs and claims more in one request. If both go to the same peer, one RPC serves them, and they share a log
entry and an fsync there. The peer also renders the JSON, so the worker's node decodes nothing per job.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Final, overload

import msgspec

from wheelsched.cluster.routing.rpc import Rpc, encode
from wheelsched.model.rows import ClaimedJob, JobSpec, JobState
from wheelsched.scheduler.remote.offers import ReadyJobsSummary

# (job id, attempt, fencing token, outcome, error, result, retry delay in ms)
ParsedCompletion = tuple[bytes, int, int, int, bytes, bytes, int]

_decode_states: Final = msgspec.msgpack.Decoder(list[JobState]).decode


class ForwardedClaimRequest(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A claim with its completions, already validated and authorised. If `jobs_max` is 0, the peer only applies the completions."""

    tenant: str
    queues: Sequence[str]
    jobs_max: int
    lease_ms: int | None
    worker: str
    completions: list[ParsedCompletion]
    request_id: str


class ForwardedClaimResponse(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The two halves of the worker's HTTP response, and what the worker's node must know about them.

    `made_nothing_due`: no completion can have made another job due.
    `newest_fire_at_ms`: the latest due time among the claimed jobs, or -1 if there are none.
    `states`: the claimed jobs' states, from `encode_states`.
    `hints`: what the peer still has ready in each of the request's queues.
    """

    results_json: bytes
    jobs_json: bytes
    made_nothing_due: bool
    job_count: int
    newest_fire_at_ms: int
    states: bytes
    hints: list[ReadyJobsSummary]


COMPLETE_AND_CLAIM: Final[Rpc[ForwardedClaimResponse]] = Rpc("complete_and_claim", tuple[ForwardedClaimRequest], ForwardedClaimResponse)


def encode_states(jobs: Sequence[ClaimedJob]) -> bytes:
    return encode([job.state for job in jobs])


class RemotelyClaimedJobs(Sequence[ClaimedJob]):
    """The jobs in a `ForwardedClaimResponse`, without their options and payloads.

    They are needed only to release them if the worker hangs up, so they are decoded on first use.
    """

    def __init__(self, response: ForwardedClaimResponse) -> None:
        self._count, self._states = response.job_count, response.states

    @cached_property
    def _jobs(self) -> list[ClaimedJob]:
        return [ClaimedJob(state, JobSpec(), b"") for state in _decode_states(self._states)]

    def __len__(self) -> int:
        return self._count

    @overload
    def __getitem__(self, index: int) -> ClaimedJob: ...

    @overload
    def __getitem__(self, index: slice) -> Sequence[ClaimedJob]: ...

    def __getitem__(self, index: int | slice) -> ClaimedJob | Sequence[ClaimedJob]:
        return self._jobs[index]
