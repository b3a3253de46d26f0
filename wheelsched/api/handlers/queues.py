"""Handlers for queues: listing, settings, history, pausing and resuming, and deletion."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from wheelsched.api.codec import cursors, redaction, responses
from wheelsched.api.codec.query_params import choice_in, name_in
from wheelsched.api.codec.settings import QUEUE_SETTINGS, ineffective_queue_settings, merge_settings
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.handlers.diagnostics import history_info, summary_ttl_s
from wheelsched.core.errors import Forbidden, NotFound
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.attempts import CLAIM_QUEUES_MAX
from wheelsched.core.schemas.base import check_name, given, ms_of
from wheelsched.core.schemas.callback_rewrites import check_rewrites, masked_rewrites
from wheelsched.core.schemas.jobs import Retry, check_retry
from wheelsched.core.schemas.problem import Fault, invalid, refuse
from wheelsched.core.schemas.queues import Demand, Queue, QueuePage, QueuePatch, QueuePauseRequest, QueuePut
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.rows import QueueSettings
from wheelsched.model.tenants import Scope
from wheelsched.node import Node
from wheelsched.runtime.pacer import paced
from wheelsched.services.result_types import QueueView


def queue_in_path(request: Request) -> str:
    check_name(request.name, "", "queue")
    return request.name


def _render(node: Node, request: Request, view: QueueView) -> Queue:
    queue = responses.queue(view, node.upgrade.format, is_held=node.dispatcher.on_hold)
    if queue.settings.callback_rewrites and not _sees_rewrites(request):
        queue.settings.callback_rewrites = masked_rewrites(queue.settings.callback_rewrites)
    queue.warnings = list(ineffective_queue_settings(view.settings, has_auth=not node.access.is_open)) or UNSET
    return queue


def _sees_rewrites(request: Request) -> bool:
    return redaction.sees_all(request) and redaction.may_read(request)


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
        rendered: list[Any] = [msgspec.Raw(encode(_render(node, request, view))) async for view in paced(views, request.tenant)]
        return encode(QueuePage(queues=rendered, next_cursor=codec.cursor(None if last is None else last.encode())))

    key = ("queues", request.caller.queues, _sees_rewrites(request), prefix, after, limit)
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
    queue = queue_in_path(request)
    view = await node.queues.view(request.tenant, queue)
    if view is None:
        raise queue_not_found(queue)
    return ok(_render(node, request, view))


async def demand(node: Node, request: Request) -> Response:
    """Count the jobs that an autoscaler should provide workers for. A queue that does not exist yet has none."""
    names = request.query.get("queue", [])
    if not 1 <= len(names) <= CLAIM_QUEUES_MAX:
        raise invalid("?queue", f"name 1 to {CLAIM_QUEUES_MAX} queues, as in ?queue=mail&queue=pdf")
    for name in names:
        check_name(name, "?queue", "queue")
        request.check_queue(name)
    due, running = await node.demand.count(request.tenant, list(dict.fromkeys(names)))
    return ok(Demand(jobs=due + running, due=due, running=running))


def queue_not_found(queue: str) -> NotFound:
    return NotFound(f"queue {queue} not found; a queue is created by its first job, claim or settings update")


async def history(node: Node, request: Request) -> Response:
    queue = queue_in_path(request)
    found = await node.overviews.queue_history(request.tenant, queue)
    if found is None:
        raise queue_not_found(queue)
    return ok(history_info(*found))


async def delete(node: Node, request: Request) -> Response:
    queue = queue_in_path(request)
    _check_moving_callbacks(node, request, queue, QueueSettings())
    await node.queue_deleter.delete(request.tenant, queue, request.author, sees_all_queues=request.caller.queues is None)
    await node.tenants.wait_known()
    return Response(204, b"")


def _check_moving_callbacks(node: Node, request: Request, queue: str, settings: QueueSettings) -> bool:
    """Return whether these settings change the queue's rewrites. If so, raise `Forbidden` unless the caller may read its payloads."""
    is_changed = settings.callback_rewrites != node.queues.settings(request.tenant, queue).callback_rewrites
    if is_changed and not request.caller.scopes & Scope.READ:
        raise Forbidden("changing or removing callback_rewrites sends payloads elsewhere; use a token with the scopes read and operate")
    return is_changed


async def put(node: Node, request: Request) -> Response:
    queue, model = queue_in_path(request), strict_json.decode(QueuePut, request.body)
    settings = checked_settings(model, model)
    moves_callbacks = _check_moving_callbacks(node, request, queue, settings)
    view = await node.queues.put(request.tenant, queue, settings, author=_author(request, model))
    return await _changed(node, request, model, view, moves_callbacks)


async def patch(node: Node, request: Request) -> Response:
    queue, model = queue_in_path(request), strict_json.decode(QueuePatch, request.body)
    moves_callbacks = False

    def change(current: QueueSettings) -> QueueSettings:
        nonlocal moves_callbacks
        settings = checked_settings(merge_settings(QueuePut, QUEUE_SETTINGS.to_info(current, node.upgrade.format), request.body), model)
        moves_callbacks = _check_moving_callbacks(node, request, queue, settings)
        return settings

    view = await node.queues.update(request.tenant, queue, change, author=_author(request, model))
    return await _changed(node, request, model, view, moves_callbacks)


def _author(request: Request, model: QueuePut) -> AuditAuthor:
    """Return the request's author, with the whole body if it has rewrites. The usual truncation could hide a rule from the audit log."""
    if not model.callback_rewrites:
        return request.author
    return replace(request.author, detail=encode(replace(model, callback_rewrites=masked_rewrites(model.callback_rewrites))).decode())


async def _changed(node: Node, request: Request, model: QueuePut, view: QueueView, moves_callbacks: bool) -> Response:
    if moves_callbacks or any(setting.waits and setting.is_used(model) for setting in QUEUE_SETTINGS.settings):
        await node.tenants.wait_known()
    return ok(_render(node, request, view))


def checked_settings(model: QueuePut, request: QueuePut) -> QueueSettings:
    """Return the settings to store, with the strict rate limiter turned on if the rate needs it.

    A queue has the strict limiter if its `rate_burst` is set, where 0 stands for the default size. A rate below one job per second needs
    that limiter even if the request gives no burst: with the ordinary one, a restart could let a job start too early.

    `model` has all settings, and `request` those that the caller named. A value that an earlier release accepted does not block a change to
    another setting.
    """
    faults: list[Fault] = []
    if request.retry:
        check_retry(given(model.retry, Retry()), faults)
    check_rewrites(request.callback_rewrites or [], faults)
    if faults:
        raise refuse(faults)
    settings = QUEUE_SETTINGS.to_row(model)
    if settings.ordered_keys and (limit := settings.max_concurrency_per_key) > 1:
        cause = f"ordered_keys runs one job of a key at a time, but max_concurrency_per_key is {limit:,}; remove one of the two settings"
        raise invalid("/ordered_keys", cause)
    if settings.rate_burst < 0 < settings.rate_per_s < 1:
        return replace(settings, rate_burst=0)
    return settings


async def pause(node: Node, request: Request) -> Response:
    model = strict_json.decode(QueuePauseRequest, request.body)
    return await _pause(node, request, True, given(model.note, ""), ms_of(model.for_s, 0))


async def resume(node: Node, request: Request) -> Response:
    return await _pause(node, request, False)


async def _pause(node: Node, request: Request, paused: bool, note: str = "", for_ms: int = 0) -> Response:
    queue = queue_in_path(request)
    return ok(
        _render(node, request, await node.queues.pause(request.tenant, queue, paused, author=request.author, note=note, for_ms=for_ms))
    )
