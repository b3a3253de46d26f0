"""Claims: what a worker calls to get work, and to say in the same call how the last ended."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from msgspec import UNSET

from wheelsched.api.codec import fast_path
from wheelsched.api.context.fair_queue import RequestLane
from wheelsched.api.context.request import Request, Response
from wheelsched.api.handlers import attempts
from wheelsched.api.handlers.attempts import End
from wheelsched.cluster.routing.reachability import Connectivity
from wheelsched.core.errors import PayloadTooLarge, Unauthenticated, Unavailable, WheelschedError
from wheelsched.core.limits import REQUEST_BYTES_MAX
from wheelsched.core.schemas.attempts import ClaimMany, ClaimRequest
from wheelsched.core.schemas.base import check_name, given, ms_of
from wheelsched.model.rows import ClaimedJob
from wheelsched.model.states import Outcome
from wheelsched.node import Node

_NO_JOBS: Final = b'{"jobs":[]}'
_SUCCEEDED: Final = int(Outcome.SUCCEEDED)
# The place that a claim's own end freed under a cap may have to go to the node that has the next job: a few round trips.
_SLOT_TRANSFER_MS: Final = 100

Claim = Callable[..., Awaitable[list[ClaimedJob]]]  # `Attempts.claim`, with all but `wait_ms`


async def claim_queue(node: Node, request: Request) -> Response:
    check_name(request.name, "", "queue")
    model, ends = await attempts.read_ends(node, request.body, ClaimRequest)
    return await _claim(node, request, (request.name,), model, ends)


async def claim_queues(node: Node, request: Request) -> Response:
    model, ends = await attempts.read_ends(node, request.body, ClaimMany)
    for index, queue in enumerate(model.queues):
        check_name(queue, f"/queues/{index}", "queue")
        request.check_queue(queue)
    # Named twice is preferred where it stands first.
    return await _claim(node, request, tuple(dict.fromkeys(model.queues)), model, ends)


async def _claim(node: Node, request: Request, queues: Sequence[str], model: ClaimRequest, ends: list[End]) -> Response:
    if not ends and len(request.body) > REQUEST_BYTES_MAX:
        raise PayloadTooLarge(
            f"the body has {len(request.body)} bytes, but the limit is {REQUEST_BYTES_MAX} for a claim without completions"
        )
    reach = node.leaders.reach
    if reach.connectivity is Connectivity.BEHIND:
        raise _cut_off(node)
    wait_ms, jobs_max, worker = ms_of(model.wait_s, 0), given(model.max, 1), given(model.worker, "")
    if model.worker is not UNSET:
        check_name(worker, "/worker", "worker")
        node.workers.note_claim(request.tenant, worker, queues)
    claim = partial(node.claim, request.tenant, queues, jobs_max=jobs_max, lease_ms=ms_of(model.lease_s, None), worker=worker)
    jobs: list[ClaimedJob] = []
    results = b""
    # It takes what is ready in its turn, and does not keep others from theirs while it waits for work.
    work_queue, size = request.shared.work_queue, max(jobs_max, len(ends))
    slot = work_queue.try_take(request.tenant, size)
    if slot is None and ends:
        # Completions never wait behind other work (turns.py).
        with await request.shared.lanes[RequestLane.COMPLETIONS].take(request.tenant, len(ends)):
            node.access.check_valid(request.caller, request.tenant)
            results, size = await _complete(node, request, ends), jobs_max
    with slot or await work_queue.take(request.tenant, size):
        node.access.check_valid(request.caller, request.tenant)  # its turn may have been long in coming
        if ends and not results and _are_independent(node, request.tenant, queues, jobs_max, ends):
            jobs, results = await _claim_while_completing(node, claim, _complete(node, request, ends))
        elif model.completions is not UNSET and not results:
            results = await _complete(node, request, ends)
        if not jobs and any(queue.ready_count and queue.may_take() for queue in node.queues.claimed_from(request.tenant, queues)):
            with suppress(Unavailable):  # asked again below
                jobs = await claim(wait_ms=0)
    if ends and not jobs and any(queue.shares_a_cap for queue in node.queues.claimed_from(request.tenant, queues)):
        wait_ms = max(wait_ms, _SLOT_TRANSFER_MS)
    try:
        # An isolated node may be the only one left to lead some groups, so it hands out what is ready. It cannot know that nothing is.
        jobs = jobs or await (_poll(node, request, claim, wait_ms) if wait_ms and not reach.is_cut_off else claim(wait_ms=0))
        if not jobs and reach.is_cut_off:
            raise _cut_off(node)
    except Unavailable:
        if not ends:
            raise  # with them, 503 would say that nothing was accepted
    body = fast_path.claimed_json(jobs) if jobs else _NO_JOBS
    return Response(200, b",".join((memoryview(body)[:-1], memoryview(results)[1:])) if results else body, claimed_jobs=jobs or None)


def _cut_off(node: Node) -> Unavailable:
    return Unavailable(f"{node.leaders.reach.reason()}; claim at another node", retry_after_s=1)


async def _complete(node: Node, request: Request, ends: list[End]) -> bytes:
    """What cannot be ended now is told item by item, and does not take the claim's jobs with it."""
    try:
        return await attempts.complete_all(node, request, ends)
    except WheelschedError as error:
        return attempts.ended_json([end if isinstance(end, WheelschedError) else error for end in ends], request.request_id)


def _are_independent(node: Node, tenant: str, queues: Sequence[str], jobs_max: int, ends: list[End]) -> bool:
    """Whether the claim gets the same jobs before these ends as after them: enough are ready here, no cap holds any back, and no end
    makes one due, as that of a failure, of a schedule's run or of a flow's task may."""
    ready = 0
    for queue in node.queues.claimed_from(tenant, queues):
        if queue.may_take() < jobs_max:
            return False
        ready += queue.ready_count
    if ready < jobs_max:
        return False
    lease_of = node.dispatcher.leases.get
    for end in ends:
        if type(end) is not tuple or end[3] != _SUCCEEDED or (lease := lease_of(end[0])) is None or lease.state.run is not None:
            return False
    return True


async def _claim_while_completing(node: Node, claim: Claim, completing: Coroutine[None, None, bytes]) -> tuple[list[ClaimedJob], bytes]:
    """Both share an fsync, so a busy worker waits for the disk once a job."""
    results = asyncio.Task(completing)
    jobs: list[ClaimedJob] = []
    try:
        with suppress(Unavailable):
            jobs = await claim(wait_ms=0)
        return jobs, await results
    except BaseException:
        results.cancel()  # what it has proposed stays
        node.give_back(jobs)
        raise


async def _poll(node: Node, request: Request, claim: Claim, wait_ms: int) -> list[ClaimedJob]:
    """Wait for work, but neither past the end of this node (`SharedState.end_polls` lets every waiting call answer
    empty-handed at once) nor past
    that of the caller's token."""
    polls = node.access.polls
    jobs: list[ClaimedJob] = []
    try:
        async with asyncio.timeout(None) as scope:
            polls[scope] = request.caller
            if request.shared.draining:
                # Began after the others were ended.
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
