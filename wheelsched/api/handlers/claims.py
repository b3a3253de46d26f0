"""Handlers for claims. A worker claims jobs to run, and may complete its previous jobs in the same request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple, cast

from msgspec import UNSET

from wheelsched.api.codec import fast_path
from wheelsched.api.context.fair_queue import RequestCategory
from wheelsched.api.context.request import Request, Response
from wheelsched.api.handlers import attempts
from wheelsched.api.handlers.attempts import End
from wheelsched.cluster.routing.paging import ANSWER_BYTES_MAX
from wheelsched.cluster.routing.reachability import NodeServingStatus
from wheelsched.core.errors import OutcomeUnknown, PayloadTooLarge, Unauthenticated, Unavailable, WheelschedError
from wheelsched.core.ids import group_of
from wheelsched.core.limits import CLAIM_JOBS_MAX, REQUEST_BYTES_MAX
from wheelsched.core.schemas.attempts import ClaimMany, ClaimRequest
from wheelsched.core.schemas.base import check_name, given, ms_of
from wheelsched.model.commands import Reply
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.states import Outcome
from wheelsched.node import Node
from wheelsched.scheduler.remote.forwarded_claims import (
    ForwardedClaimRequest,
    ForwardedClaimResponse,
    ParsedCompletion,
    RemotelyClaimedJobs,
    encode_states,
)

_NO_JOBS: Final = b'{"jobs":[]}'
_SUCCEEDED: Final = int(Outcome.SUCCEEDED)
# The least time that a claim with completions waits under a cluster-wide concurrency limit. The slot that it freed may first have to move
# to the node that has the next job, which takes a few round trips.
_SLOT_TRANSFER_MS: Final = 100
# A larger claim is not forwarded as a whole. Its completions take the general path, which splits them to fit between nodes.
_FORWARDED_BYTES_MAX: Final = 1024 * 1024

Claim = Callable[..., Awaitable[list[ClaimedJob]]]  # `AttemptService.claim` with every argument bound except `wait_ms`
Results = Sequence[Reply | WheelschedError]  # one for each completion of a claim


class _Completed(NamedTuple):
    """The rendered results of a claim's completions. `made_nothing_due` is always False on a single node, which has no use for it."""

    results_json: bytes
    made_nothing_due: bool


async def claim_queue(node: Node, request: Request) -> Response:
    check_name(request.name, "", "queue")
    model, ends = await attempts.read_ends(node, request.body, ClaimRequest)
    return await _claim(node, request, (request.name,), model, ends)


async def claim_queues(node: Node, request: Request) -> Response:
    model, ends = await attempts.read_ends(node, request.body, ClaimMany)
    for index, queue in enumerate(model.queues):
        check_name(queue, f"/queues/{index}", "queue")
        request.check_queue(queue)
    # A queue that is listed twice keeps its first position in the order of preference.
    return await _claim(node, request, tuple(dict.fromkeys(model.queues)), model, ends)


async def _claim(node: Node, request: Request, queues: Sequence[str], model: ClaimRequest, ends: list[End]) -> Response:
    """Apply the request's completions, then claim jobs, waiting for up to `wait_s` if none is ready."""
    if not ends and len(request.body) > REQUEST_BYTES_MAX:
        raise PayloadTooLarge(
            f"the body has {len(request.body)} bytes, but the limit is {REQUEST_BYTES_MAX} for a claim without completions"
        )
    reach = node.leaders.reach
    if reach.connectivity is NodeServingStatus.BEHIND:
        raise _cut_off(node)
    wait_ms, jobs_max, worker = ms_of(model.wait_s, 0), given(model.max, 1), given(model.worker, "")
    if model.worker is not UNSET:
        check_name(worker, "/worker", "worker")
        node.workers.note_claim(request.tenant, worker, queues)
    tenant, lease_ms = request.tenant, ms_of(model.lease_s, None)
    claim: Claim = partial(node.claim, tenant, queues, jobs_max=jobs_max, lease_ms=lease_ms, worker=worker)
    jobs: list[ClaimedJob] = []
    completed: _Completed | None = None
    # Hold a fair-queue slot while taking jobs that are ready, but not while waiting for more.
    work_queue, size = request.shared.work_queue, max(jobs_max, len(ends))
    slot = work_queue.try_take(tenant, size)
    if slot is None and ends:
        # Completions must not wait behind other work, so they use their own lane (`context/fair_queue.py`).
        with await request.shared.lanes[RequestCategory.COMPLETIONS].take(tenant, len(ends)):
            node.access.check_valid(request.caller, tenant)
            completed, size = await _complete(node, tenant, ends, request.request_id), jobs_max
    with slot or await work_queue.take(tenant, size):
        node.access.check_valid(request.caller, tenant)  # the token may have been revoked during the wait
        if completed is not None or model.completions is UNSET:
            pass  # there are no completions left to apply
        elif (peer := _peer_that_leads(node, request, ends)) is not None:
            parsed = cast(list[ParsedCompletion], ends)
            wanted = ForwardedClaimRequest(tenant, queues, jobs_max, lease_ms, worker, parsed, request.request_id)
            if isinstance(forwarded := await _forward(node, request, peer, wanted), Response):
                return forwarded
            completed = forwarded
        elif ends and _are_independent(node, tenant, queues, jobs_max, ends):
            jobs, completed = await _claim_while_completing(node, claim, _complete(node, tenant, ends, request.request_id))
        else:
            completed = await _complete(node, tenant, ends, request.request_id)
        if not jobs and not wait_ms and ends and completed is not None and completed.made_nothing_due:
            # A busy worker reports like this after every job and then long-polls, so asking every node for jobs here would be wasted.
            claim = partial(claim, trusts_hints=True)
        if not jobs and any(queue.ready_count and queue.may_take() for queue in node.queues.claimed_from(tenant, queues)):
            with suppress(Unavailable):  # the claim is tried again below
                jobs = await claim(wait_ms=0)
    if ends and not jobs and any(queue.shares_a_cap for queue in node.queues.claimed_from(request.tenant, queues)):
        wait_ms = max(wait_ms, _SLOT_TRANSFER_MS)
    try:
        # An isolated node may still lead some groups, so it hands out the jobs that are ready. If it finds none, it returns 503, because
        # other nodes may have some.
        jobs = jobs or await (_poll(node, request, claim, wait_ms) if wait_ms and not reach.is_cut_off else claim(wait_ms=0))
        if not jobs and reach.is_cut_off:
            raise _cut_off(node)
    except Unavailable:
        if not ends:
            raise  # if there were completions, a 503 would wrongly imply that they were not accepted
    body = fast_path.claimed_json(jobs) if jobs else _NO_JOBS
    return Response(200, body if completed is None else _joined(body, completed.results_json), claimed_jobs=jobs or None)


def _joined(jobs_json: bytes, results_json: bytes) -> bytes:
    """Merge two JSON objects into one."""
    return b",".join((memoryview(jobs_json)[:-1], memoryview(results_json)[1:]))


def _cut_off(node: Node) -> Unavailable:
    return Unavailable(f"{node.leaders.reach.reason()}; claim at another node", retry_after_s=1)


def _peer_that_leads(node: Node, request: Request, ends: list[End]) -> int | None:
    """Return the other node that leads the jobs of all the completions `ends`, or None if the request cannot be forwarded to one node."""
    if node.remote_claims is None or not 0 < len(ends) <= CLAIM_JOBS_MAX or len(request.body) > _FORWARDED_BYTES_MAX:
        return None
    leaders, first = node.leaders, ends[0]
    if type(first) is not tuple or (peer := leaders.leader_of(group_of(first[0], leaders.group_count))) in (None, leaders.own_id):
        return None
    groups = {group_of(end[0], leaders.group_count) if type(end) is tuple else None for end in ends}
    return peer if all(group is not None and leaders.leader_of(group) == peer for group in groups) else None


async def _forward(node: Node, request: Request, peer: int, wanted: ForwardedClaimRequest) -> Response | _Completed:
    """Send a claim and its completions to the peer that leads the completed jobs.

    Return the whole response if the peer has also claimed jobs. Otherwise return the completions' results, and the caller claims elsewhere.
    """
    assert node.remote_claims is not None
    node.queues.claimed_from(wanted.tenant, wanted.queues)  # this can reject a new queue, which must happen before anything is applied
    try:
        response = await node.remote_claims.forward(peer, wanted, node.leaders.request)
    except (Unavailable, OutcomeUnknown) as error:
        # The peer has failed, no longer leads these jobs, or runs a release without this RPC. A completion takes effect only once.
        is_repeat = isinstance(error, OutcomeUnknown)
        return await _complete(node, wanted.tenant, wanted.completions, wanted.request_id, is_repeat=is_repeat)
    if not response.job_count:
        return _Completed(response.results_json, response.made_nothing_due)
    jobs = RemotelyClaimedJobs(response)
    _check_token(node, request, jobs)
    return Response(200, _joined(response.jobs_json, response.results_json), claimed_jobs=jobs)


async def serve_forwarded(node: Node, wanted: ForwardedClaimRequest) -> ForwardedClaimResponse:
    """Apply the completions that another node has forwarded, and claim jobs that are ready here for its worker, without waiting."""
    remote, tenant, ends = node.remote_claims, wanted.tenant, wanted.completions
    assert remote is not None
    node.leaders.require(*{group_of(end[0], node.leaders.group_count) for end in ends})

    def claim(wait_ms: int) -> Awaitable[list[ClaimedJob]]:
        return remote.claim_now(tenant, wanted.queues, wanted.jobs_max, wanted.lease_ms, wanted.worker)

    jobs: list[ClaimedJob] = []
    if wanted.jobs_max and _are_independent(node, tenant, wanted.queues, wanted.jobs_max, ends):
        jobs, completed = await _claim_while_completing(node, claim, _complete(node, tenant, ends, wanted.request_id))
    else:
        completed = await _complete(node, tenant, ends, wanted.request_id)
        with suppress(Unavailable):
            jobs = await claim(0) if wanted.jobs_max else []
    # With escapes, the JSON can be larger than `claim_now` has allowed for.
    while len(jobs_json := fast_path.claimed_json(jobs) if jobs else _NO_JOBS) > ANSWER_BYTES_MAX and len(jobs) > 1:
        node.give_back(jobs[len(jobs) // 2 :])
        jobs = jobs[: len(jobs) // 2]
    return ForwardedClaimResponse(
        results_json=completed.results_json,
        jobs_json=jobs_json,
        made_nothing_due=completed.made_nothing_due,
        job_count=len(jobs),
        newest_fire_at_ms=max([job.state.fire_at_ms for job in jobs], default=-1),
        states=encode_states(jobs),
        hints=remote.offers.summaries(tenant, wanted.queues),
    )


async def _complete(node: Node, tenant: str, ends: Sequence[End], request_id: str, *, is_repeat: bool = False) -> _Completed:
    """Apply the completions that a worker sent along with its claim request, and render a result for each.

    An error goes into the items' results instead of being raised, so that the claim can still proceed. `is_repeat` means that an earlier
    try may have applied them, so no result may say that nothing was accepted.
    """
    results: Results
    try:
        results = await attempts.complete_all(node, tenant, ends)
    except WheelschedError as error:
        results = [end if isinstance(end, WheelschedError) else error for end in ends]
    if is_repeat:
        unknown = OutcomeUnknown("no node responded in time; the completion may still have taken effect")
        results = [unknown if _code_of(result) == Unavailable.code else result for result in results]
    return _Completed(attempts.ended_json(results, request_id), node.remote_claims is not None and _made_nothing_due(ends, results))


def _code_of(result: Reply | WheelschedError) -> str:
    return result.refusal if isinstance(result, Reply) else result.code


def _made_nothing_due(ends: Sequence[End], results: Results) -> bool:
    """Return True if applying the completions `ends` cannot have made another job due. `results` holds the reply to each.

    This requires that every completion was accepted as a success, and that none of the jobs belongs to a schedule or a flow. Only the
    replies are consulted, so it does not matter which node leads the jobs' groups.
    """
    for end, result in zip(ends, results, strict=True):
        if type(end) is not tuple or end[3] != _SUCCEEDED or not isinstance(result, Reply):
            return False
        if result.refusal or result.state is None or result.state.run is not None:
            return False
    return True


def _are_independent(node: Node, tenant: str, queues: Sequence[str], jobs_max: int, ends: Sequence[End]) -> bool:
    """Return whether a claim can run concurrently with the completions `ends`, because they cannot affect which jobs it gets.

    All of these must hold:

    - At least `jobs_max` jobs are ready on this node.
    - The limits of each queue allow that many jobs to be claimed.
    - No completion can make another job due. A failed attempt can, and so can the end of a schedule's run or of a flow's task.
    """
    ready = 0
    for queue in node.queues.claimed_from(tenant, queues):
        if queue.may_take() < jobs_max:
            return False
        ready += queue.ready_count
    return ready >= jobs_max and _are_plain_successes(node, ends)


def _are_plain_successes(node: Node, ends: Sequence[End]) -> bool:
    """Return True if this node can tell, before applying the completions `ends`, that they will make no other job due.

    Each must report a success, for a job that is leased on this node and belongs to no schedule or flow.
    """
    lease_of = node.dispatcher.leases.get
    for end in ends:
        if type(end) is not tuple or end[3] != _SUCCEEDED or (lease := lease_of(end[0])) is None or lease.state.run is not None:
            return False
    return True


async def _claim_while_completing(
    node: Node, claim: Claim, completing: Coroutine[None, None, _Completed]
) -> tuple[list[ClaimedJob], _Completed]:
    """Run the claim and the completions concurrently. They share an fsync, so a busy worker waits for the disk only once per job."""
    results = asyncio.Task(completing)
    jobs: list[ClaimedJob] = []
    try:
        with suppress(Unavailable):
            jobs = await claim(wait_ms=0)
        return jobs, await results
    except BaseException:
        results.cancel()  # completions that are already proposed still take effect
        node.give_back(jobs)
        raise


async def _poll(node: Node, request: Request, claim: Claim, wait_ms: int) -> list[ClaimedJob]:
    """Wait up to `wait_ms` for jobs. The wait ends early if the node shuts down or the caller's token becomes invalid."""
    polls = node.access.polls
    jobs: list[ClaimedJob] = []
    try:
        async with asyncio.timeout(None) as scope:
            polls[scope] = request.caller
            if request.shared.draining:
                # This poll began after `end_polls`, so nothing else would end it.
                wait_ms = 0
            jobs = await claim(wait_ms=wait_ms)
    except TimeoutError:
        if not scope.expired():
            raise
    finally:
        polls.pop(scope, None)
    _check_token(node, request, jobs)
    return jobs


def _check_token(node: Node, request: Request, jobs: Sequence[ClaimedJob]) -> None:
    """Release `jobs` and raise `Unauthenticated` if the caller's token has become invalid while they were being claimed."""
    try:
        node.access.check_valid(request.caller)
    except Unauthenticated:
        node.give_back(jobs)
        raise
