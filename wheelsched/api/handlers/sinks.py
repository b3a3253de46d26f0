"""Sinks over HTTP. Answered where the meta group is led, so that none is ever stale."""

from __future__ import annotations

from wheelsched.api.codec import credentials, cursors
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.cluster.routing.paging import PageBudget
from wheelsched.core import limits
from wheelsched.core.errors import NotFound, QuotaExceeded
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name, given
from wheelsched.core.schemas.callbacks import StoredTarget, check_target, decode_target
from wheelsched.core.schemas.events import SinkInfo, SinkPage, SinkPut
from wheelsched.core.schemas.problem import Fault, refusal, refuse
from wheelsched.model.commands import DropSink, PutSink
from wheelsched.model.events import EventFilter, SinkRow
from wheelsched.node import Node


async def put(node: Node, request: Request) -> Response:
    name, model = _name(request), strict_json.decode(SinkPut, request.body)
    credentials.check(node, request, model)
    target = StoredTarget(model.url, headers=dict(sorted(given(model.headers, {}).items())))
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
    (info,) = await _infos(node, request.tenant, {name: sink})
    return Response(201 if reply.count else 200, strict_json.encode(info))


async def get(node: Node, request: Request) -> Response:
    name = _name(request)
    sink = node.sinks.of(request.tenant).get(name)
    if sink is None:
        raise NotFound(f"sink {name} not found")
    (info,) = await _infos(node, request.tenant, {name: sink})
    return ok(info)


async def delete(node: Node, request: Request) -> Response:
    reply = await node.leaders.propose_meta(DropSink(request.tenant, _name(request), request.author))
    if reply.refusal:
        raise refusal(reply)
    return Response(204, b"")


async def list_sinks(node: Node, request: Request) -> Response:
    limit, room = cursors.limit_of(request.query), PageBudget()
    seal = cursors.CursorCodec(node.settings.cluster.name, "sinks", request.tenant)
    after = cursors.position_of(request.query, seal) or b""
    sinks = node.sinks.of(request.tenant)
    names = sorted(name for name in sinks if name.encode() > after)
    page = await _infos(node, request.tenant, {name: sinks[name] for name in names[:limit] if room.takes(sinks[name])})
    return ok(SinkPage(sinks=page, next_cursor=seal.cursor(page[-1].name.encode() if len(page) < len(names) else None)))


def _name(request: Request) -> str:
    check_name(request.name, "", "sink")
    return request.name


async def _infos(node: Node, tenant: str, sinks: dict[str, SinkRow]) -> list[SinkInfo]:
    infos = []
    for name, health in (await node.sinks.health(tenant, list(sinks))).items():
        sink, now_ms = sinks[name], node.clock.wall_ms()
        target = decode_target(sink.target)
        infos.append(
            SinkInfo(
                name=name,
                url=target.url,
                types=list(sink.wanted.types) or None,
                queues=list(sink.wanted.queues) or None,
                headers=target.headers,
                batch_max=sink.batch_max,
                lag_s=max(now_ms - (health.oldest_waiting_ms or now_ms), 0) / 1000,
                last_error=health.error or None,
                missed_until=format_instant(health.missed_until_ms) if health.missed_until_ms else None,
            )
        )
    return infos
