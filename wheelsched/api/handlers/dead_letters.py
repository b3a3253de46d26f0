"""Handlers that list, redrive and discard a queue's dead letters. One request works through all pages of a bulk action."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import cursors, redaction
from wheelsched.api.codec.idempotency import fingerprint, header_key
from wheelsched.api.codec.selection.bulk_cursors import FilterPosition, Ledger
from wheelsched.api.context.request import Request, Response
from wheelsched.api.context.retry_safety import after_change
from wheelsched.api.handlers.bulk.actions import checked_filter
from wheelsched.api.handlers.bulk.changes import DISCARD, REDRIVE, BulkAction, JobChanger, Spread, new_ledger
from wheelsched.api.handlers.bulk.pages import FilterPages, IdPages
from wheelsched.api.handlers.jobs import page_of
from wheelsched.api.handlers.queues import queue_in_path, queue_not_found
from wheelsched.core import ids
from wheelsched.core.error_line import whole_error_text
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.limits import BATCH_ITEMS_MAX
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import given, ms_of
from wheelsched.core.schemas.diagnostics import BulkFilter
from wheelsched.core.schemas.problem import invalid, refusal
from wheelsched.core.schemas.queues import DeadRedrive, DeadSelection, Discarded, Redriven
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.commands import PutIdempotentBulkResponse
from wheelsched.model.states import Status
from wheelsched.node import Node
from wheelsched.services.result_types import JobFilter, JobRecord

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
    model = strict_json.decode(DeadRedrive, request.body)
    return await _change_selected(node, request, REDRIVE, model, lambda count: Redriven(redriven=count), ms_of(model.spread_s, 0))


async def discard(node: Node, request: Request) -> Response:
    model = strict_json.decode(DeadSelection, request.body)
    return await _change_selected(node, request, DISCARD, model, lambda count: Discarded(discarded=count))


async def _change_selected(
    node: Node, request: Request, action: BulkAction, model: DeadSelection, make_result: Callable[[int], msgspec.Struct], spread_ms: int = 0
) -> Response:
    """Redrive or discard the dead letters that the request selects, and respond with `make_result(number of jobs changed)`.

    If the request has an `Idempotency-Key`, repeating it returns the original response. If the original request was interrupted, the repeat
    continues its work, on the jobs that were already dead when the original began.
    """
    queue = queue_in_path(request)
    _check_selection(model)
    wanted = checked_filter(request, action, BulkFilter(queue=queue))
    start = FilterPages(node, request, action, wanted).open(model.cursor)[1] if isinstance(model.cursor, str) else None
    key = header_key(request)
    ledger, until_ms = new_ledger(node), None
    record_command = PutIdempotentBulkResponse(ids.keyed_call_id(request.tenant, request.path, key), request.tenant, queue, b"")
    if key and await node.queues.view(request.tenant, queue) is None:
        key = ""  # there is nothing to do, and a response stored for an unknown queue would never be purged
    if key:
        # A repeated command makes a new preview, so the cursor is no part of what the key stands for.
        identity = request.body if start is None else encode(replace(model, cursor=UNSET))
        record_command = replace(record_command, fingerprint=fingerprint(identity))
        reply = await node.propose(record_command)
        if reply.refusal:
            raise refusal(reply)
        if reply.detail:
            return Response(200, reply.detail.encode(), headers=(b"Idempotent-Replayed: true\r\n",))
        assert reply.state is not None
        # A key can be reused after it expires, so the action's number also depends on when the request began.
        began_ms = reply.state.created_at_ms
        ledger = Ledger((int.from_bytes(record_command.job_id[:7], "big") ^ began_ms) + 1, began_ms)
        until_ms = began_ms if reply.replayed else None
    is_repeated = until_ms is not None
    spread = Spread(spread_ms, is_hashed=True)
    changer = JobChanger(node, request, action, ledger, audit_text=lambda _: queue, spread=spread, slice_size=_SLICE)
    pages: FilterPages | IdPages
    try:
        if isinstance(model.job_ids, UnsetType):
            pages = FilterPages(node, request, action, wanted, _condition(node, request, given(model.error_contains, ""), until_ms))
            left = given(model.limit, 2**62) - (await changer.count(None, may_be_repeated=is_repeated))[0].changed
            await _change_all(pages, changer, start or await pages.start(), left)
        else:
            pages = IdPages(node, request, action, model.job_ids, queue)
            await pages.change(changer, await pages.start(), BATCH_ITEMS_MAX)
    except Unavailable as error:
        changer.fail(error)
    if changer.failure is not None:
        if changer.confirmed.changed:
            raise OutcomeUnknown(f"some dead letters were changed, but the request could not be finished: {changer.failure.detail}")
        raise changer.failure
    body = encode(make_result((await changer.count(pages.groups, may_be_repeated=is_repeated))[0].changed))
    if key:
        with after_change("the dead letters were changed"):
            await node.propose(replace(record_command, answer=body))
    return Response(200, body)


def _check_selection(model: DeadSelection) -> None:
    by_ids, by_all = not isinstance(model.job_ids, UnsetType), not isinstance(model.all, UnsetType)
    if by_ids == by_all:
        raise invalid("/job_ids", 'send exactly one of job_ids and "all": true')
    for name in ("error_contains", "limit", "cursor"):
        if by_ids and not isinstance(getattr(model, name), UnsetType):
            raise invalid(f"/{name}", f'{name} applies only with "all": true; remove it when you send job_ids')


def _condition(node: Node, request: Request, text: str, until_ms: int | None) -> Callable[[JobRecord], bool] | None:
    """Return the test for dead letters whose error contains `text` and that died by `until_ms`, or None if all would pass it."""

    def keeps(record: JobRecord) -> bool:
        if until_ms is not None and record.state.finished_at_ms > until_ms:
            return False
        return not text or (not redaction.hides(node, request, record.state.queue, record.spec) and text in whole_error_text(record.error))

    return keeps if text or until_ms is not None else None


async def _change_all(pages: FilterPages, changer: JobChanger, start: FilterPosition, most: int) -> None:
    position: FilterPosition | None = start
    while position is not None and changer.failure is None and (left := most - changer.confirmed.changed) > 0:
        position = await pages.change(changer, position, _SLICE, most=left)
