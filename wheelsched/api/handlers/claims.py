"""Handlers for claims. A worker claims jobs to run, and may complete its previous jobs in the same request."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import UNSET

from wheelsched.api.codec import fast_path
from wheelsched.api.context.fair_queue import RequestCategory
from wheelsched.api.context.request import Request, Response
from wheelsched.api.handlers import attempts
from wheelsched.api.handlers.attempts import End
from wheelsched.cluster.routing.reachability import NodeServingStatus
from wheelsched.core.errors import PayloadTooLarge, Unauthenticated, Unavailable, WheelschedError
from wheelsched.core.limits import REQUEST_BYTES_MAX
from wheelsched.core.schemas.attempts import ClaimMany, ClaimRequest
from wheelsched.core.schemas.base import check_name, given, ms_of
from wheelsched.model.commands import Reply
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.states import Outcome
from wheelsched.node import Node

_NO_JOBS: Final = b'{"jobs":[]}'
_SUCCEEDED: Final = int(Outcome.SUCCEEDED)
# The least time that a claim with completions waits under a cluster-wide concurrency limit. The slot that it freed may first have to move
# to the node that has the next job, which takes a few round trips.
_SLOT_TRANSFER_MS: Final = 100

Claim = Callable[..., Awaitable[list[ClaimedJob]]]  # `AttemptService.claim` with every argument bound except `wait_ms`
Results = Sequence[Reply | WheelschedError]  # one for each completion of a claim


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
    claim: Claim = partial(node.claim, request.tenant, queues, jobs_max=jobs_max, lease_ms=ms_of(model.lease_s, None), worker=worker)
    jobs: list[ClaimedJob] = []
    results: Results | None = None
    # Hold a fair-queue slot while taking jobs that are ready, but not while waiting for more.
    work_queue, size = request.shared.work_queue, max(jobs_max, len(ends))
    slot = work_queue.try_take(request.tenant, size)
    if slot is None and ends:
        # Completions must not wait behind other work, so they use their own lane (`context/fair_queue.py`).
        with await request.shared.lanes[RequestCategory.COMPLETIONS].take(request.tenant, len(ends)):
            node.access.check_valid(request.caller, request.tenant)
            results, size = await _complete(node, request, ends), jobs_max
    with slot or await work_queue.take(request.tenant, size):
        node.access.check_valid(request.caller, request.tenant)  # the token may have been revoked during the wait
        if ends and results is None and _are_independent(node, request.tenant, queues, jobs_max, ends):
            jobs, results = await _claim_while_completing(node, claim, _complete(node, request, ends))
        elif model.completions is not UNSET and results is None:
            results = await _complete(node, request, ends)
        if not jobs and results and not wait_ms and node.remote_claims is not None and _made_nothing_due(ends, results):
            # A busy worker reports like this after every job and then long-polls, so asking every node for jobs here would be wasted.
            claim = partial(claim, trusts_hints=True)
        if not jobs and any(queue.ready_count and queue.may_take() for queue in node.queues.claimed_from(request.tenant, queues)):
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
    if results is not None:
        body = b",".join((memoryview(body)[:-1], memoryview(attempts.ended_json(results, request.request_id))[1:]))
    return Response(200, body, claimed_jobs=jobs or None)


def _cut_off(node: Node) -> Unavailable:
    return Unavailable(f"{node.leaders.reach.reason()}; claim at another node", retry_after_s=1)


async def _complete(node: Node, request: Request, ends: list[End]) -> Results:
    """Apply the completions that a worker sent along with its claim request, and return a result for each.

    An error is returned in the items' results instead of being raised, so that the claim can still proceed.
    """
    try:
        return await attempts.complete_all(node, request, ends)
    except WheelschedError as error:
        return [end if isinstance(end, WheelschedError) else error for end in ends]


def _made_nothing_due(ends: list[End], results: Results) -> bool:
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


def _are_independent(node: Node, tenant: str, queues: Sequence[str], jobs_max: int, ends: list[End]) -> bool:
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


def _are_plain_successes(node: Node, ends: list[End]) -> bool:
    """Return True if this node can tell, before applying the completions `ends`, that they will make no other job due.

    Each must report a success, for a job that is leased on this node and belongs to no schedule or flow.
    """
    lease_of = node.dispatcher.leases.get
    for end in ends:
        if type(end) is not tuple or end[3] != _SUCCEEDED or (lease := lease_of(end[0])) is None or lease.state.run is not None:
            return False
    return True


async def _claim_while_completing(node: Node, claim: Claim, completing: Coroutine[None, None, Results]) -> tuple[list[ClaimedJob], Results]:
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
    try:
        node.access.check_valid(request.caller)
    except Unauthenticated:
        node.give_back(jobs)
        raise
    return jobs
