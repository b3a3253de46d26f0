"""Handlers that list, redrive and discard a queue's dead letters."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from typing import Final

import msgspec
from msgspec import UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import cursors, redaction
from wheelsched.api.codec.idempotency import fingerprint, header_key
from wheelsched.api.codec.job_keys import redrive_in_order
from wheelsched.api.codec.selection import bulk_order
from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request, Response
from wheelsched.api.context.retry_safety import after_change
from wheelsched.api.handlers.jobs import page_of
from wheelsched.api.handlers.queues import queue_in_path, queue_not_found
from wheelsched.cluster.routing.list_order import ListProposer
from wheelsched.core import ids
from wheelsched.core.error_line import whole_error_text
from wheelsched.core.errors import OutcomeUnknown
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.core.partial_sort import partially_sorted
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import given, ms_of
from wheelsched.core.schemas.problem import invalid, refusal
from wheelsched.core.schemas.queues import DeadRedrive, DeadSelection, Discarded, Redriven
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import DiscardJob, PutIdempotentBulkResponse, Redrive
from wheelsched.model.states import Status
from wheelsched.node import Node
from wheelsched.runtime.pacer import paced_writes
from wheelsched.services.linked_jobs import JobChange
from wheelsched.services.result_types import JobFilter

_DEAD: Final = frozenset({Status.DEAD})
# Dead letters are read and proposed in slices of this size. Each slice costs one wait for the disk, and the work can be cancelled between
# slices.
_SLICE: Final = 500


async def list_dead_letters(node: Node, request: Request) -> Response:
    wanted = JobFilter(request.tenant, queue_in_path(request), _DEAD)
    limit = cursors.limit_of(request.query)
    codec = cursors.CursorCodec(node.settings.cluster.name, "dead-letters", wanted)
    position = cursors.position_of(request.query, codec)
    found = await node.jobs.page(wanted, cursor=position, limit=limit)
    if not found.jobs and position is None and await node.queues.view(request.tenant, wanted.queue) is None:
        raise queue_not_found(wanted.queue)
    return await page_of(node, request, found, codec)


async def redrive(node: Node, request: Request) -> Response:
    queue = queue_in_path(request)
    model = strict_json.decode(DeadRedrive, request.body)
    spread_ms = ms_of(model.spread_s, 0)

    author = AuditAuthor(request.actor)

    def command(job_id: bytes, dedup_id: int) -> Redrive:
        delay_ms = ids.spread_hash(job_id) % spread_ms if spread_ms else 0
        return redrive_in_order(node, Redrive(job_id, request.tenant, delay_ms, author, queue, dedup_id=dedup_id), queue, spread_ms)

    return await _change_selected(node, request, queue, model, command, lambda count: Redriven(redriven=count))


async def discard(node: Node, request: Request) -> Response:
    queue = queue_in_path(request)
    model = strict_json.decode(DeadSelection, request.body)

    def command(job_id: bytes, dedup_id: int) -> DiscardJob:
        return DiscardJob(job_id, request.tenant, queue=queue)

    return await _change_selected(node, request, queue, model, command, lambda count: Discarded(discarded=count))


async def _change_selected(
    node: Node,
    request: Request,
    queue: str,
    model: DeadSelection,
    command: Callable[[bytes, int], Redrive | DiscardJob],
    make_result: Callable[[int], msgspec.Struct],
) -> Response:
    """Redrive or discard the dead letters that the request selects, and respond with the number of jobs changed.

    `command(job_id, dedup_id)` builds the command for one job, and `make_result(count)` builds the response body.

    If the request has an `Idempotency-Key`, repeating it returns the original response. If the original request was interrupted, the repeat
    continues its work, on the jobs that were already dead when the original began.
    """
    _check_selection(model)
    key = header_key(request)
    dedup_id, until_ms = 0, 2**62
    record_command = PutIdempotentBulkResponse(ids.keyed_call_id(request.tenant, request.path, key), request.tenant, queue, b"")
    if key and await node.queues.view(request.tenant, queue) is None:
        key = ""  # there is nothing to do, and a response stored for an unknown queue would never be purged
    if key:
        record_command = replace(record_command, fingerprint=fingerprint(request.body))
        reply = await node.propose(record_command)
        if reply.refusal:
            raise refusal(reply)
        if reply.detail:
            return Response(200, reply.detail.encode(), headers=(b"Idempotent-Replayed: true\r\n",))
        assert reply.state is not None
        # A key can be reused after it expires, so the deduplication id also depends on when the request began.
        dedup_id = (int.from_bytes(record_command.job_id[:7], "big") ^ reply.state.created_at_ms) + 1
        if reply.replayed:
            until_ms = reply.state.created_at_ms
    count = 0
    is_noted = False
    proposer = ListProposer(node.propose_many)
    with ExitStack() as stack:
        async for selected in _ordered_slices(node, request, queue, model, until_ms):
            if not is_noted:
                is_noted = True
                await node.audit.note(request.author, request.tenant, queue)
            async with paced_writes(request.tenant):
                replies = await proposer.propose([command(job_id, dedup_id) for job_id in selected])
            changed = sum(not reply.refusal for reply in replies)
            if changed and not count:
                stack.enter_context(after_change("some dead letters were changed"))
            count += changed
        if proposer.is_holding_back:
            raise OutcomeUnknown("some dead letters could not be redriven, so later ones of their keys were held back; repeat the request")
        body = encode(make_result(count))
        if key:
            await node.propose(replace(record_command, answer=body))
    return Response(200, body)


def _check_selection(model: DeadSelection) -> None:
    by_ids, by_all = not isinstance(model.job_ids, UnsetType), not isinstance(model.all, UnsetType)
    if by_ids == by_all:
        raise invalid("/job_ids", 'send exactly one of job_ids and "all": true')
    for name in ("error_contains", "limit"):
        if by_ids and not isinstance(getattr(model, name), UnsetType):
            raise invalid(f"/{name}", f'{name} applies only with "all": true; remove it when you send job_ids')


async def _ordered_slices(node: Node, request: Request, queue: str, model: DeadSelection, until_ms: int) -> AsyncIterator[list[bytes]]:
    """Yield the selected ids in slices, so that a redrive keeps the order of each ordered key."""
    async for job_ids in _selected_ids(node, request, queue, model, until_ms):
        if isinstance(model, DeadRedrive) and (places := await bulk_order.key_places(node, request, job_ids)):
            ordered = partially_sorted(job_ids, {job_id: place.sort_key for job_id, place in places.items()})
            async for some in bulk_order.slices(ordered, places, BATCH_ITEMS_MAX):
                yield some
        else:
            yield job_ids


async def _selected_ids(node: Node, request: Request, queue: str, model: DeadSelection, until_ms: int) -> AsyncIterator[list[bytes]]:
    """Yield the ids of the selected dead letters in slices. With `all`, include only jobs that died by `until_ms`."""
    if not isinstance(model.job_ids, UnsetType):
        # The state machine checks that each job is dead and belongs to this queue.
        named = list(dict.fromkeys(job_id for name in model.job_ids if (job_id := ids.parse_job_id(name)) is not None))
        yield await _allowed(node, request, named)
        return
    left = given(model.limit, 2**62)
    text = given(model.error_contains, "")
    # Exclude jobs that fire after this point. Otherwise a job that fails at once would be redriven for ever.
    wanted = JobFilter(request.tenant, queue, _DEAD, to_ms=node.clock.wall_ms() + 1)
    position: bytes | None = None
    while left > 0:
        found = await node.jobs.page(wanted, cursor=position, limit=_SLICE)
        fitting = [
            record
            for record in found.jobs
            if record.state.finished_at_ms <= until_ms
            and (not text or (not redaction.hides(node, request, queue, record.spec) and text in whole_error_text(record.error)))
        ]
        selected = (await _allowed(node, request, [record.state.job_id for record in fitting]))[:left]
        left -= len(selected)
        if selected:
            yield selected
        if found.cursor is None:
            return
        position = found.cursor


async def _allowed(node: Node, request: Request, job_ids: list[bytes]) -> list[bytes]:
    """Leave out the dead letters that `auth.strict_queues` forbids the caller to change."""
    forbidden = await strict_queues.job_errors(node, request, job_ids, JobChange.RERUN)
    return [job_id for job_id in job_ids if job_id not in forbidden]
