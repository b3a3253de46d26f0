"""Handlers that store the large result of an attempt or of a step as a blob.

One request uploads a blob and gives it to its job, so the blob's reference never leaves the cluster. The result can thus be read only
through its job, under the rules of the job's queue.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Final

import msgspec

from wheelsched.api.codec import credential_detection
from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.handlers import attempts
from wheelsched.core.errors import InvalidRequest, NotFound, PayloadTooLarge, Unavailable, WheelschedError
from wheelsched.core.ids import format_job_id
from wheelsched.core.limits import PAYLOAD_BYTES_MAX, STEP_BLOBS_MAX
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.attempts import CompletionInfo
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import shown
from wheelsched.model.commands import KeepStepBlob, SucceedWithBlob
from wheelsched.model.rows import JobState
from wheelsched.model.states import LEASED, Outcome, Status
from wheelsched.node import Node
from wheelsched.scheduler.running.leases import time_limit_ms
from wheelsched.services.jobs.lease_access import stale_lease
from wheelsched.services.result_types import JobRecord

# A failed upload is final this long before the attempt's end, or in its last quarter if that is shorter. The worker then has time to
# report the success without its result, so that finished work does not run again.
_LAST_TRY_MS: Final = 30_000


async def succeed(node: Node, request: Request) -> Response:
    assert request.pieces is not None
    try:
        return await _succeed(node, request.tenant, attempts.parse_token(request.name), request.pieces)
    except WheelschedError:
        await _discard(request.pieces)
        raise


async def _succeed(node: Node, tenant: str, token: attempts.Token, body: AsyncIterator[bytes]) -> Response:
    head = await _read_beyond(body, PAYLOAD_BYTES_MAX)
    if len(head) <= attempts.row_bytes_max(node, head):
        (reply,) = await node.complete_many([(*token, int(Outcome.SUCCEEDED), b"", _checked_json(head), -1)], tenant=tenant)
        return attempts.completed(reply)
    job = await node.lease_access.job_of(tenant, token)
    if job.status == Status.SUCCEEDED:  # The response to an earlier request was lost.
        await _discard(body)
        return ok(CompletionInfo(job_id=format_job_id(job.job_id), status="SUCCEEDED"))
    if job.status not in LEASED and job.status != Status.DEAD:  # The worker of an acknowledged attempt may report a success late.
        raise stale_lease(job.job_id, job.attempt)
    ref, size = await _store(node, job, _joined(head, body))
    return attempts.completed(await node.propose(SucceedWithBlob(*token, ref, size, tenant)))


async def upload_step(node: Node, request: Request) -> Response:
    assert request.pieces is not None
    try:
        token, number = attempts.parse_token(request.name), _number_in(request)
        job = await node.lease_access.job_of(request.tenant, token)
        if job.status not in LEASED:
            raise stale_lease(job.job_id, job.attempt)
        ref, _ = await _store(node, job, credential_detection.checked_stream(node, request.tenant, request.pieces))
    except WheelschedError:
        await _discard(request.pieces)
        raise
    return attempts.still_running(await node.propose(KeepStepBlob(*token, number, ref, request.tenant)))


async def download_step(node: Node, request: Request) -> Response:
    job_id, attempt, fencing = attempts.parse_token(request.name)
    if errors := await strict_queues.lease_errors(node, request, {0: (job_id, attempt, fencing)}):  # only changes are checked earlier
        raise errors[0]
    record = await node.jobs.read(request.tenant, job_id)
    if record is None or record.state.status not in LEASED or (record.state.attempt, record.state.fencing) != (attempt, fencing):
        raise stale_lease(job_id, attempt)
    return Response(200, b"", payload_ref=step_ref(record, request))


def step_ref(record: JobRecord, request: Request) -> str:
    """Return the reference of the job's blob that the request names."""
    number = _number_in(request)
    for blob in record.spec.attempt_data.step_blobs:
        if blob.number == number:
            return blob.ref
    raise NotFound(f"{format_job_id(record.state.job_id)} has no step whose result is blob {number}")


def _number_in(request: Request) -> int:
    (text,) = request.query.get("blob", ("",))
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(STEP_BLOBS_MAX)) and 1 <= int(text) <= STEP_BLOBS_MAX):
        raise invalid("?blob", f"blob {shown(text)} must be an integer from 1 to {STEP_BLOBS_MAX}")
    return int(text)


async def _store(node: Node, job: JobState, result: AsyncIterator[bytes]) -> tuple[str, int]:
    """Store a result as a blob, and return its reference and size. No quota applies, because the work has been done."""
    limit_ms = time_limit_ms(job)
    last_try_ms = job.started_at_ms + limit_ms - min(_LAST_TRY_MS, limit_ms // 4)
    # The wait counts towards the time that the body has to arrive.
    wait_s = min((last_try_ms - node.clock.wall_ms()) / 1000, node.settings.http.arrive_s / 3)
    try:
        node.check_admission()
        async with node.blobs.turn_for_result(job.tenant, wait_s):
            return await node.blobs.put(job.tenant, result)
    except (Unavailable, InvalidRequest) as error:  # The second means that the body has stalled, which need not happen again.
        if node.clock.wall_ms() < last_try_ms:
            raise Unavailable(error.detail, retry_after_s=error.retry_after_s or 1) from None
        raise PayloadTooLarge(f"the result needs a blob, which could not be stored before the attempt's timeout: {error.detail}") from None


def _checked_json(result: bytes) -> bytes:
    strict_json.check_utf8(result)
    strict_json.check_depth(result, around=1)
    try:
        return bytes(msgspec.json.decode(result, type=msgspec.Raw))
    except msgspec.DecodeError as error:
        raise InvalidRequest(f"the body must be the result as JSON: {error}") from None


async def _read_beyond(body: AsyncIterator[bytes], size: int) -> bytes:
    """Read until the body ends or more than `size` bytes have arrived."""
    head = bytearray()
    while len(head) <= size and (piece := await anext(body, None)) is not None:
        head += piece
    return bytes(head)


async def _joined(head: bytes, rest: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    yield head
    async for piece in rest:
        yield piece


async def _discard(body: AsyncIterator[bytes]) -> None:
    """Read the rest of a body. A client that is still sending might otherwise miss the response, and send everything again."""
    async for _ in body:
        pass
