"""Handlers for the node itself: health probes, status, metrics, the OpenAPI document and the virtual clock."""

from __future__ import annotations

import asyncio
from itertools import chain
from typing import Final

import msgspec
from msgspec import UnsetType

from wheelsched.api.context.request import OWN_PORT_INSTEAD, Request, Response, ok
from wheelsched.core import instants
from wheelsched.core.errors import NotFound
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.cluster import Alive, ClockAdvance, ClockInfo, Ready
from wheelsched.core.schemas.problem import Fault, invalid, refuse
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node
from wheelsched.node.status import node_status
from wheelsched.runtime.metrics import CONTENT_TYPE

_DOCUMENT_TTL_S: Final = 60.0


async def livez(node: Node, request: Request) -> Response:
    return ok(Alive(status="ok"))


async def readyz(node: Node, request: Request) -> Response:
    found = node.readiness()
    reasons = list(found.reasons)
    is_ready = found.ready
    if request.shared.draining:
        is_ready = False
        reasons.append("the node is shutting down")
    passes = is_ready or (request.query.get("last_resort") == ["true"] and await node.last_resort.applies(reasons))
    return Response(200 if passes else 503, encode(Ready(ready=is_ready, reasons=reasons)))


async def status(node: Node, request: Request) -> Response:
    return Response(200, msgspec.json.encode(node_status(node), enc_hook=str))


async def metrics(node: Node, request: Request) -> Response:
    if own_port := OWN_PORT_INSTEAD.get():
        # Successive scrapes would reach different processes, and their counters would seem to jump up and down.
        raise NotFound(
            f"{node.settings.cluster.processes} processes share this port, and each has its own metrics; scrape each on its own port, "
            f"such as {own_port} for {node.settings.node.id} (`wheelsched cluster status` lists them)"
        )
    await node.problem_metrics.refresh()
    return Response(
        200, await node.metrics.render(chain(request.shared.counters.samples(), request.shared.rejections.samples())), CONTENT_TYPE
    )


async def openapi(node: Node, request: Request) -> Response:
    """Return the document. Building it would stall the event loop, so a thread does that, and concurrent requests share the thread."""
    shared = request.shared
    return Response(200, await shared.cache.get("openapi", _DOCUMENT_TTL_S, lambda: asyncio.to_thread(shared.document)))


async def clock(node: Node, request: Request) -> Response:
    return _now(node.clock.wall_ms())


async def advance(node: Node, request: Request) -> Response:
    model = strict_json.decode(ClockAdvance, request.body)
    now_ms = await node.time_travel.advance(_advance_to_ms(node, model))
    await node.audit.note(request.author, "", "")
    return _now(now_ms)


def require_virtual_clock(node: Node) -> None:
    """Raise `NotFound` unless the node has a virtual clock. The clock routes check this before authentication."""
    if not node.clock_is_virtual:
        raise NotFound("this node uses the real clock; start it with `wheelsched dev --clock virtual` to control time")


def _advance_to_ms(node: Node, model: ClockAdvance) -> int:
    now_ms = node.clock.wall_ms()
    if isinstance(model.by_s, UnsetType) == isinstance(model.to, UnsetType):
        raise invalid("/by_s", "send exactly one of by_s and to")
    faults: list[Fault] = []
    to_ms = now_ms
    if not isinstance(model.to, UnsetType):
        try:
            to_ms = instants.parse_instant(model.to)
        except ValueError as error:
            faults.append({"pointer": "/to", "detail": f"to {strict_json.shown(model.to)} {error}"})
        else:
            if to_ms < now_ms:
                detail = f"to {model.to} is before the current time, {instants.format_instant(now_ms)}; the clock can only move forward"
                faults.append({"pointer": "/to", "detail": detail})
    elif not isinstance(model.by_s, UnsetType):
        to_ms = now_ms + instants.to_ms(min(model.by_s, instants.INSTANT_MS_MAX))
        if to_ms > instants.INSTANT_MS_MAX:
            faults.append({"pointer": "/by_s", "detail": f"by_s {model.by_s!r} would move the clock past the year 9999"})
    if faults:
        raise refuse(faults)
    return to_ms


def _now(ms: int) -> Response:
    return ok(ClockInfo(now=instants.format_instant(ms)))
