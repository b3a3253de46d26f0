"""Handlers for queues: listing, settings, history, pausing and resuming, and deletion."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from wheelsched.api.codec import cursors, redaction, responses
from wheelsched.api.codec.query_params import choice_in, name_in
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.handlers.diagnostics import history_info, summary_ttl_s
from wheelsched.cluster.routing.paging import in_slices
from wheelsched.core.errors import NotFound
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given, ms_of
from wheelsched.core.schemas.jobs import Retry
from wheelsched.core.schemas.queues import PauseRequest, Queue, QueuePage, QueuePut, Weights
from wheelsched.core.schemas.strict_json import encode
from wheelsched.model.rows import QueueSettings, RetryDefault
from wheelsched.node import Node
from wheelsched.services.result_types import QueueView

# The number of queues to render before yielding to the event loop. They take about a millisecond.
_VIEWS_AT_ONCE: Final = 25
_FORMAT_1_RATE_MIN: Final = 0.001


def queue_in_path(request: Request) -> str:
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
    queue = queue_in_path(request)
    view = await node.queues.view(request.tenant, queue)
    if view is None:
        raise queue_not_found(queue)
    return ok(_render(node, view))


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
    node.upgrade.require(2, "deleting a queue")
    await node.queue_deleter.delete(request.tenant, queue, request.author)
    await node.tenants.wait_known()
    return Response(204, b"")


async def put(node: Node, request: Request) -> Response:
    queue = queue_in_path(request)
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
    queue = queue_in_path(request)
    return ok(_render(node, await node.queues.pause(request.tenant, queue, paused, author=request.author, note=note)))
