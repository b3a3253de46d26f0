"""Handlers for the event feed and for sinks, the webhooks that receive it.

Sink requests run on the leader of the meta group, so they never see a stale sink.
"""

from __future__ import annotations

import asyncio
from typing import Annotated, Final, get_args

import msgspec

from wheelsched.api.codec import credential_detection, cursors, redaction
from wheelsched.api.codec.query_params import bound_of
from wheelsched.api.context.long_polls import TIMER_SLACK_S, wait_for_events
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.cluster.routing.paging import PageByteBudget
from wheelsched.core import limits
from wheelsched.core.errors import CursorExpired, NotFound, QuotaExceeded
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given
from wheelsched.core.schemas.callbacks import StoredCallbackTarget, check_target, decode_target
from wheelsched.core.schemas.enums import EventTypeName
from wheelsched.core.schemas.events import SinkInfo, SinkPage, SinkPut
from wheelsched.core.schemas.problem import Fault, invalid, refusal, refuse
from wheelsched.core.schemas.strict_json import encode, shown
from wheelsched.core.target_secrets import masked_headers, masked_target_url
from wheelsched.model.commands import DropSink, PutSink
from wheelsched.model.events import EventFilter, Position, SinkRow
from wheelsched.node import Node
from wheelsched.services.events.cloudevents import render
from wheelsched.services.events.reader import BEGIN_AGAIN, SLICE_EVENTS, UNBEGUN

# A page ends after this many slices even if it is not full. That bounds a request to scanning about 100,000 events.
_SLICES_MAX: Final = 100
_Position = tuple[Annotated[int, msgspec.Meta(ge=0)], Annotated[int, msgspec.Meta(ge=UNBEGUN)]]
_decode_cursor: Final = msgspec.msgpack.Decoder(tuple[bytes, list[_Position]]).decode


async def read(node: Node, request: Request) -> Response:
    """Return the next page of events, waiting for up to `wait_s` if there are none yet."""
    query, loop = request.query, asyncio.get_running_loop()
    wanted, limit, until_s = _filter(query), cursors.limit_of(query), loop.time() + cursors.wait_s_of(query)
    # The checksum leaves out the cluster name, so that another cluster's cursor is reported as expired rather than invalid.
    codec = cursors.CursorCodec("", "events", request.tenant)
    positions = dict(enumerate(await _start(node, query, codec)))
    while True:
        events, is_cut = await _page(node, request, positions, wanted, limit)
        left_s = until_s - loop.time()
        if events or is_cut or left_s < TIMER_SLACK_S or request.shared.draining:
            break
        await wait_for_events(node.access, request, lambda _: node.feed_watcher.wait(request.tenant, positions, wanted), left_s)
    cursor = codec.cursor(msgspec.msgpack.encode((await node.feed.identity(), list(positions.values()))))
    page = {"events": list(map(msgspec.Raw, events)), "next_cursor": cursor}
    return Response(200, encode(page | {"has_more": True} if is_cut else page))


async def _page(node: Node, request: Request, positions: dict[int, Position], wanted: EventFilter, limit: int) -> tuple[list[bytes], bool]:
    """Read up to `limit` events from the feed, without waiting for new ones.

    Return the rendered events and a flag. The flag is True if the scan used up its work budget before it had filled the page or reached the
    end of the feed.

    `positions` holds the read position in each group's feed. It is advanced, in place, past everything that was scanned.
    """
    events: list[bytes] = []
    for _ in range(_SLICES_MAX):
        # Wait in the fair queue, but hold no slot while waiting for the group leaders.
        await request.shared.work_queue.pass_through(request.tenant, min(limit, SLICE_EVENTS))
        found = await node.feed.read(request.tenant, positions, wanted, limit - len(events))
        node.access.check_valid(request.caller, request.tenant)
        positions.update(found.reached)
        shows_error = redaction.error_visibility(node, request)
        feed_id = await node.feed.identity()
        events += [render(event, node.settings.cluster.name, feed_id, with_error=shows_error(event)) for event in found.events]
        if len(events) == limit or not found.has_more:
            return events, False
    return events, True


async def _start(node: Node, query: cursors.Query, codec: cursors.CursorCodec) -> list[Position]:
    """Return the position in each group's feed at which to start reading, from `cursor` or `from`."""
    group_count = node.settings.cluster.group_count
    if "cursor" not in query:
        if query.get("from") == ["now"]:
            return await node.feed.heads()
        return [(max(bound_of(query, "from", 0), 0), UNBEGUN)] * group_count
    if "from" in query:
        raise invalid("?from", "from and cursor cannot be combined; send cursor to continue, or from to start over")
    try:
        identity, positions = _decode_cursor(codec.open(query["cursor"][0]))
    except msgspec.DecodeError:
        raise invalid("?cursor", "invalid event cursor; send next_cursor from the previous response unchanged") from None
    if identity != await node.feed.identity() or len(positions) != group_count:
        raise CursorExpired(f"the cursor comes from another cluster or from before a restore; {BEGIN_AGAIN}")
    return positions


def _filter(query: cursors.Query) -> EventFilter:
    types, queues = (tuple(dict.fromkeys(query.get(name, ()))) for name in ("type", "queue"))
    for kind in types:
        if kind not in get_args(EventTypeName):
            raise invalid("?type", f"unknown type {shown(kind)}; expected one of {', '.join(get_args(EventTypeName))}")
    if len(queues) > limits.FILTER_NAMES_MAX:
        raise invalid(
            "?queue",
            f"the filter has {len(queues)} queues, but the limit is {limits.FILTER_NAMES_MAX}; read all events and filter on "
            "data.queue instead",
        )
    for queue in queues:
        check_name(queue, "?queue", "queue")
    return EventFilter(types, queues)


async def put_sink(node: Node, request: Request) -> Response:
    name, model = _sink_name(request), strict_json.decode(SinkPut, request.body)
    credential_detection.check(node, request, model)
    target = StoredCallbackTarget(model.url, headers=dict(sorted(given(model.headers, {}).items())))
    faults: list[Fault] = []
    check_target(target, faults, "")
    if faults:
        raise refuse(faults)
    wanted = EventFilter(tuple(model.types or ()), tuple(model.queues or ()))
    for index, queue in enumerate(wanted.queues):
        check_name(queue, f"/queues/{index}", "queue")
    sink = SinkRow(strict_json.encode(target), wanted, given(model.batch_max, limits.PAGE_DEFAULT), await node.feed.heads())
    reply = await node.leaders.propose_meta(PutSink(request.tenant, name, sink, request.author))
    if reply.refusal:
        raise QuotaExceeded(reply.detail, quota="sinks", retry_after_s=60)
    (info,) = await _render_sinks(node, request, {name: sink})
    return Response(201 if reply.count else 200, strict_json.encode(info))


async def get_sink(node: Node, request: Request) -> Response:
    name = _sink_name(request)
    sink = node.sinks.of(request.tenant).get(name)
    if sink is None:
        raise NotFound(f"sink {name} not found")
    (info,) = await _render_sinks(node, request, {name: sink})
    return ok(info)


async def delete_sink(node: Node, request: Request) -> Response:
    reply = await node.leaders.propose_meta(DropSink(request.tenant, _sink_name(request), request.author))
    if reply.refusal:
        raise refusal(reply)
    return Response(204, b"")


async def list_sinks(node: Node, request: Request) -> Response:
    limit, budget = cursors.limit_of(request.query), PageByteBudget()
    codec = cursors.CursorCodec(node.settings.cluster.name, "sinks", request.tenant)
    after = cursors.position_of(request.query, codec) or b""
    sinks = node.sinks.of(request.tenant)
    names = sorted(name for name in sinks if name.encode() > after)
    page = await _render_sinks(node, request, {name: sinks[name] for name in names[:limit] if budget.takes(sinks[name])})
    return ok(SinkPage(sinks=page, next_cursor=codec.cursor(page[-1].name.encode() if len(page) < len(names) else None)))


def _sink_name(request: Request) -> str:
    check_name(request.name, "", "sink")
    return request.name


async def _render_sinks(node: Node, request: Request, sinks: dict[str, SinkRow]) -> list[SinkInfo]:
    infos, sees_all = [], redaction.sees_all(request)
    for name, health in (await node.sinks.health(request.tenant, list(sinks))).items():
        sink, now_ms = sinks[name], node.clock.wall_ms()
        target = decode_target(sink.target)
        infos.append(
            SinkInfo(
                name=name,
                url=target.url if sees_all else masked_target_url(target.url),
                types=list(sink.wanted.types) or None,
                queues=list(sink.wanted.queues) or None,
                headers=target.headers if sees_all else masked_headers(target.headers),
                batch_max=sink.batch_max,
                lag_s=max(now_ms - (health.oldest_waiting_ms or now_ms), 0) / 1000,
                last_error=health.error or None,
                missed_until=format_instant(health.missed_until_ms) if health.missed_until_ms else None,
            )
        )
    return infos
