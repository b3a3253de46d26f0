"""Handlers for queues: listing, settings, history, pausing and resuming, deletion, and dead letters."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from typing import Any, Final

import msgspec
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from wheelsched.api.codec import cursors, redaction, responses
from wheelsched.api.codec.idempotency import fingerprint, header_key
from wheelsched.api.codec.query_params import choice_in, name_in
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.context.retry_safety import after_change
from wheelsched.api.handlers.diagnostics import history_info, summary_ttl_s
from wheelsched.api.handlers.jobs import page_of
from wheelsched.cluster.routing.paging import in_slices
from wheelsched.core import ids
from wheelsched.core.errors import NotFound
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given, ms_of
from wheelsched.core.schemas.jobs import Retry
from wheelsched.core.schemas.problem import invalid, refusal
from wheelsched.core.schemas.queues import (
    DeadRedrive,
    DeadSelection,
    Discarded,
    PauseRequest,
    Queue,
    QueuePage,
    QueuePut,
    Redriven,
    Weights,
)
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import DiscardJob, PutIdempotentBulkResponse, Redrive
from wheelsched.model.rows import QueueSettings, RetryDefault
from wheelsched.model.states import Status
from wheelsched.node import Node
from wheelsched.services.result_types import JobFilter, JobRecord, QueueView

_DEAD: Final = frozenset({Status.DEAD})
# Dead letters are read and proposed in slices of this size. Each slice costs one wait for the disk, and the work can be cancelled between
# slices.
_SLICE: Final = 500
# The number of queues to render before yielding to the event loop. They take about a millisecond.
_VIEWS_AT_ONCE: Final = 25
_FORMAT_1_RATE_MIN: Final = 0.001


def _queue(request: Request) -> str:
    check_name(request.name, "", "queue")
    return request.name


def _render(node: Node, view: QueueView) -> Queue:
    """Render a queue for a response.

    Until the cluster has switched to data format 2, unused settings of that format are omitted. A client may send the settings back to an
    older node, which would reject them.
    """
    queue = responses.queue(view)
    if node.upgrade.format < 2 and view.settings.max_concurrency_per_key < 0 and view.settings.rate_burst <= 0:
        queue.settings.max_concurrency_per_key = queue.settings.rate_burst = UNSET
    return queue


async def list_queues(node: Node, request: Request) -> Response:
    tenant, limit = request.tenant, cursors.limit_of(request.query)
    prefix, order = name_in(request, "prefix"), choice_in(request, "order", "name", "trouble")
    codec = cursors.CursorCodec(node.settings.cluster.name, "queues", f"{tenant} {prefix} {order}")
    after = (cursors.position_of(request.query, codec) or b"").decode()

    async def make() -> bytes:
        if order == "name" and request.caller.queues is None:
            views, last = await node.queues.page(tenant, prefix=prefix, after=after, limit=limit)
        else:
            sort_keys = [sort_key for sort_key in await _sort_keys(node, request, prefix, order) if sort_key > after]
            views = await node.queues.views(tenant, [sort_key.rpartition(" ")[2] for sort_key in sort_keys[:limit]])
            last = sort_keys[limit - 1] if len(sort_keys) > limit else None
        rendered: list[Any] = [msgspec.Raw(encode(_render(node, view))) async for some in in_slices(views, _VIEWS_AT_ONCE) for view in some]
        return encode(QueuePage(queues=rendered, next_cursor=codec.cursor(None if last is None else last.encode())))

    key = ("queues", request.caller.queues, prefix, after, limit)
    return Response(200, await make()) if order == "name" else await redaction.cached(node, request, key, summary_ttl_s(node, tenant), make)


async def _sort_keys(node: Node, request: Request, prefix: str, order: str) -> list[str]:
    """Return the sort keys, in order, for a listing of the queues whose names start with `prefix`.

    If `order` is "name", a queue's key is its name. Otherwise the key is a rank followed by the name, so that queues with problems come
    first.

    Queues that the caller may not access are left out. A key becomes part of the page cursor, from which the caller could read the name.
    """
    names = list(filter(request.may_name, await node.queues.names(request.tenant, prefix=prefix)))
    if order == "name":
        return names
    worst = {trouble.queue: trouble for trouble in reversed(await node.queues.trouble(request.tenant))}
    return sorted(["%d %020d %s" % worst[name].rank() if name in worst else f"well {name}" for name in names])  # noqa: UP031


async def get(node: Node, request: Request) -> Response:
    queue = _queue(request)
    view = await node.queues.view(request.tenant, queue)
    if view is None:
        raise _missing(queue)
    return ok(_render(node, view))


def _missing(queue: str) -> NotFound:
    return NotFound(f"queue {queue} not found; a queue is created by its first job, claim or settings update")


async def history(node: Node, request: Request) -> Response:
    queue = _queue(request)
    found = await node.overviews.queue_history(request.tenant, queue)
    if found is None:
        raise _missing(queue)
    return ok(history_info(*found))


async def delete(node: Node, request: Request) -> Response:
    queue = _queue(request)
    node.upgrade.require(2, "deleting a queue")
    await node.queue_deleter.delete(request.tenant, queue, request.author)
    await node.tenants.wait_known()
    return Response(204, b"")


async def put(node: Node, request: Request) -> Response:
    queue = _queue(request)
    settings = checked_settings(node, strict_json.decode(QueuePut, request.body))
    view = await node.queues.put(request.tenant, queue, settings, author=request.author)
    if settings.private or settings.max_concurrency_per_key >= 0 or settings.retry is not None:
        await node.tenants.wait_known()
    return ok(_render(node, view))


def checked_settings(node: Node, model: QueuePut) -> QueueSettings:
    """Return the settings to store. Raise `Unavailable` if the cluster's format cannot store them yet."""
    settings = _with_burst(node, _settings(model), given(model.rate_burst, 0))
    if settings.max_concurrency_per_key >= 0:
        node.upgrade.require(2, "max_concurrency_per_key")
    if settings.retry is not None:
        node.upgrade.require(2, "a default retry policy")
    return settings


def _with_burst(node: Node, settings: QueueSettings, burst: int) -> QueueSettings:
    """Return `settings` with the strict rate limiter turned on if the queue needs it, and otherwise unchanged.

    The strict limiter is turned on by setting `rate_burst`, here to `burst`. A `burst` of 0 stands for the default size. A queue needs this
    limiter in two cases:

    - The request gives a burst.
    - The rate is below one job per second. With the ordinary limiter, a restart could then let a job start too early.

    The strict limiter requires data format 2. On an older format, raise `Unavailable` if a burst is given or the rate is below
    `_FORMAT_1_RATE_MIN`. Any other rate keeps the ordinary limiter there.
    """
    if burst or 0 < settings.rate_per_s < _FORMAT_1_RATE_MIN:
        node.upgrade.require(2, "rate_burst" if burst else f"a rate_per_s below {_FORMAT_1_RATE_MIN}")
    is_strict = burst or (0 < settings.rate_per_s < 1 and node.upgrade.format >= 2)
    return replace(settings, rate_burst=burst) if is_strict else settings


def _settings(model: QueuePut) -> QueueSettings:
    """Convert a request body to queue settings, using the default for each omitted field."""
    usual = QueueSettings()
    weights = given(model.weights, Weights())
    critical, default, bulk = usual.weights
    return QueueSettings(
        max_concurrency=given(model.max_concurrency, usual.max_concurrency),
        max_concurrency_per_key=given(model.max_concurrency_per_key, usual.max_concurrency_per_key),
        rate_per_s=given(model.rate_per_s, usual.rate_per_s),
        lease_ms=ms_of(model.lease_s, usual.lease_ms),
        retention_ms=ms_of(model.retention_s, usual.retention_ms),
        weights=(given(weights.critical, critical), given(weights.default, default), given(weights.bulk, bulk)),
        late_after_ms=ms_of(model.late_after_s, usual.late_after_ms),
        private=given(model.private, False),
        retry=_retry(given(model.retry, Retry())),
    )


def _retry(model: Retry) -> RetryDefault | None:
    values = given(model.max_attempts, -1), ms_of(model.initial_backoff_s, -1), ms_of(model.max_backoff_s, -1)
    return values if max(values) >= 0 else None


async def pause(node: Node, request: Request) -> Response:
    return await _pause(node, request, True, given(strict_json.decode(PauseRequest, request.body).note, ""))


async def resume(node: Node, request: Request) -> Response:
    return await _pause(node, request, False)


async def _pause(node: Node, request: Request, paused: bool, note: str = "") -> Response:
    queue = _queue(request)
    return ok(_render(node, await node.queues.pause(request.tenant, queue, paused, author=request.author, note=note)))


# --- dead letters ---------------------------------------------------------------------------------------------------------------


async def dead_letters(node: Node, request: Request) -> Response:
    wanted = JobFilter(request.tenant, _queue(request), _DEAD)
    limit = cursors.limit_of(request.query)
    codec = cursors.CursorCodec(node.settings.cluster.name, "dead-letters", wanted)
    position = cursors.position_of(request.query, codec)
    found = await node.jobs.page(wanted, cursor=position, limit=limit)
    if not found.jobs and position is None and await node.queues.view(request.tenant, wanted.queue) is None:
        raise _missing(wanted.queue)
    return await page_of(node, request, found, codec)


async def redrive(node: Node, request: Request) -> Response:
    queue = _queue(request)
    model = strict_json.decode(DeadRedrive, request.body)
    spread_ms = ms_of(model.spread_s, 0)

    author = AuditAuthor(request.actor)

    def command(job_id: bytes, dedup_id: int) -> Redrive:
        delay_ms = ids.spread_hash(job_id) % spread_ms if spread_ms else 0
        return Redrive(job_id, request.tenant, delay_ms, author, queue, dedup_id=dedup_id)

    return await _change_selected(node, request, queue, model, command, lambda count: Redriven(redriven=count))


async def discard(node: Node, request: Request) -> Response:
    queue = _queue(request)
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
    with ExitStack() as stack:
        async for selected in _selected_ids(node, request, queue, model, until_ms):
            if not is_noted:
                is_noted = True
                await node.audit.note(request.author, request.tenant, queue)
            replies = await node.propose_many([command(job_id, dedup_id) for job_id in selected])
            changed = sum(not reply.refusal for reply in replies)
            if changed and not count:
                stack.enter_context(after_change("some dead letters were changed"))
            count += changed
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


async def _selected_ids(node: Node, request: Request, queue: str, model: DeadSelection, until_ms: int) -> AsyncIterator[list[bytes]]:
    """Yield the ids of the selected dead letters in slices. With `all`, include only jobs that died by `until_ms`."""
    if not isinstance(model.job_ids, UnsetType):
        # The state machine checks that each job is dead and belongs to this queue.
        yield list(dict.fromkeys(job_id for name in model.job_ids if (job_id := ids.parse_job_id(name)) is not None))
        return
    left = given(model.limit, 2**62)
    text = given(model.error_contains, "")
    # Exclude jobs that fire after this point. Otherwise a job that fails at once would be redriven for ever.
    wanted = JobFilter(request.tenant, queue, _DEAD, to_ms=node.clock.wall_ms() + 1)
    position: bytes | None = None
    while left > 0:
        found = await node.jobs.page(wanted, cursor=position, limit=_SLICE)
        fitting = [record for record in found.jobs if record.state.finished_at_ms <= until_ms and (not text or text in _error_text(record))]
        selected = [record.state.job_id for record in fitting[:left]]
        left -= len(selected)
        if selected:
            yield selected
        if found.cursor is None:
            return
        position = found.cursor


def _error_text(record: JobRecord) -> str:
    """Return the string that `error_contains` searches: the error itself if it is a string, or else its JSON."""
    if not record.error:
        return ""
    try:
        value = msgspec.json.decode(record.error)
    except msgspec.DecodeError:
        value = None
    # Encode an object again, so that escapes in the stored JSON cannot hide a match.
    return value if isinstance(value, str) else record.error.decode() if value is None else encode(value).decode()
