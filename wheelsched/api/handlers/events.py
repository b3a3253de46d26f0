"""The event feed over HTTP."""

from __future__ import annotations

import asyncio
from typing import Annotated, Final, get_args

import msgspec

from wheelsched.api.codec import cursors, redaction
from wheelsched.api.context.request import Request, Response
from wheelsched.api.handlers import jobs
from wheelsched.core import limits
from wheelsched.core.errors import CursorExpired
from wheelsched.core.schemas.base import check_name
from wheelsched.core.schemas.enums import EventTypeName
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import encode, shown
from wheelsched.model.events import EventFilter, Position
from wheelsched.node import Node
from wheelsched.services.events.cloudevents import render
from wheelsched.services.events.reader import BEGIN_AGAIN, SLICE_EVENTS, UNBEGUN

# A reader that waits looks again, less and less often. Nothing has to tell it, so writers pay nothing for it.
_LOOK_S_FIRST, _LOOK_S_MAX = 0.05, 0.4
# A page ends after so many slices, full or not: some 100,000 events that its filter passed over.
_SLICES_MAX: Final = 100
_Position = tuple[Annotated[int, msgspec.Meta(ge=0)], Annotated[int, msgspec.Meta(ge=UNBEGUN)]]
_decode_cursor: Final = msgspec.msgpack.Decoder(tuple[bytes, list[_Position]]).decode


async def read(node: Node, request: Request) -> Response:
    query, loop = request.query, asyncio.get_running_loop()
    wanted, limit, until_s = _filter(query), cursors.limit_of(query), loop.time() + cursors.wait_s_of(query)
    # Not by the cluster's name: another one's cursor is expired, and no mistake.
    seal = cursors.CursorCodec("", "events", request.tenant)
    positions = dict(enumerate(await _start(node, query, seal)))
    pause_s = _LOOK_S_FIRST
    while True:
        events, is_cut = await _page(node, request, positions, wanted, limit)
        left_s = round(until_s - loop.time(), 3)  # a sleep for less than the loop can tell takes no time, and this would spin
        if events or is_cut or left_s <= 0 or request.front.draining:
            break
        await asyncio.sleep(min(pause_s, left_s))
        pause_s = min(2 * pause_s, _LOOK_S_MAX)
    cursor = seal.cursor(msgspec.msgpack.encode((await node.feed.identity(), list(positions.values()))))
    page = {"events": list(map(msgspec.Raw, events)), "next_cursor": cursor}
    return Response(200, encode(page | {"has_more": True} if is_cut else page))


async def _page(node: Node, request: Request, positions: dict[int, Position], wanted: EventFilter, limit: int) -> tuple[list[bytes], bool]:
    """The events there are now, and whether the search was broken off; `positions` are moved behind them."""
    events: list[bytes] = []
    for _ in range(_SLICES_MAX):
        # In its tenant's turn, which it does not hold while leaders are waited for.
        await request.front.turns.pass_through(request.tenant, min(limit, SLICE_EVENTS))
        found = await node.feed.read(request.tenant, positions, wanted, limit - len(events))
        node.access.check_valid(request.caller, request.tenant)
        positions.update(found.reached)
        shows_error = redaction.errors_shown(node, request)
        events += [render(event, node.settings.cluster.name, with_error=shows_error(event)) for event in found.events]
        if len(events) == limit or not found.has_more:
            return events, False
    return events, True


async def _start(node: Node, query: cursors.Query, seal: cursors.CursorCodec) -> list[Position]:
    group_count = node.settings.cluster.group_count
    if "cursor" not in query:
        if query.get("from") == ["now"]:
            return await node.feed.heads()
        return [(max(jobs.bound_of(query, "from", 0), 0), UNBEGUN)] * group_count
    if "from" in query:
        raise invalid("?from", "from and cursor cannot be combined; send cursor to continue, or from to start over")
    try:
        identity, positions = _decode_cursor(seal.open(query["cursor"][0]))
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
