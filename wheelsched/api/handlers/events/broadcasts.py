"""Handlers for broadcasts: publish messages to channels, and long-poll channels for them."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

import msgspec

from wheelsched.api.codec import credential_detection, cursors, idempotency
from wheelsched.api.codec.query_params import choice_in
from wheelsched.api.context.fair_queue import BYTES_PER_ITEM, ITEMS_MAX
from wheelsched.api.context.long_polls import TIMER_SLACK_S, wait_at_leader
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core import limits
from wheelsched.core.errors import Forbidden, PayloadTooLarge
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.base import check_name
from wheelsched.core.schemas.broadcasts import BroadcastBatch, BroadcastInfo, BroadcastList
from wheelsched.core.schemas.problem import invalid
from wheelsched.node import Node
from wheelsched.runtime.pacer import pace
from wheelsched.services.broadcasts.buffer import NOW, OLDEST, Position
from wheelsched.services.broadcasts.service import SMALL_PAGE_BYTES

_decode_position: Final = msgspec.msgpack.Decoder(Position).decode


async def publish(node: Node, request: Request) -> Response:
    key = idempotency.header_key(request) or f"{node.rng.getrandbits(128):x}"
    batch = strict_json.decode(BroadcastBatch, request.body)
    credential_detection.check(node, request, batch)
    messages = batch.messages
    for index, message in enumerate(messages):
        _check_channel(request, message.channel, f"/messages/{index}/channel")
        if len(message.payload) > limits.BROADCAST_BYTES_MAX:
            detail = f"the message has {len(message.payload):,} bytes, but the limit for a broadcast is {limits.BROADCAST_BYTES_MAX:,}"
            raise PayloadTooLarge(detail, errors=({"pointer": f"/messages/{index}/payload", "detail": detail},))
    await node.broadcasts.publish(request.tenant, [(message.channel, bytes(message.payload)) for message in messages], key)
    return Response(204, b"")


async def poll(node: Node, request: Request) -> Response:
    """Return the next messages of the channels, waiting for up to `wait_s` if there are none yet."""
    tenant, loop = request.tenant, asyncio.get_running_loop()
    channels, limit, until_s = _channels(request), cursors.limit_of(request.query), loop.time() + cursors.wait_s_of(request.query)
    # The checksum leaves out the cluster name, so that a subscriber that moves to another cluster is told that it missed messages.
    codec = cursors.CursorCodec("", "broadcasts", tenant)
    position = _start(request, codec)
    while True:
        await request.shared.work_queue.pass_through(tenant, 1)
        page = await node.broadcasts.read(tenant, channels, position, limit)
        position, left_s = page.position, until_s - loop.time()
        if page.messages or page.missed or left_s < TIMER_SLACK_S or request.shared.draining:
            break
        await wait_at_leader(node.access, request, partial(node.broadcasts.wait, tenant, channels, position), left_s)
    if page.size_bytes > SMALL_PAGE_BYTES:  # hundreds of subscribers may have been woken for it together
        await request.shared.work_queue.pass_through(tenant, min(page.size_bytes // BYTES_PER_ITEM, ITEMS_MAX))
        await pace(tenant)
    node.access.check_valid(request.caller, tenant)
    messages = [BroadcastInfo(channel=channel, payload=msgspec.Raw(payload)) for channel, payload in page.messages]
    return ok(BroadcastList(messages=messages, next_cursor=codec.cursor(msgspec.msgpack.encode(position)) or "", missed=page.missed))


def _channels(request: Request) -> list[str]:
    channels = list(dict.fromkeys(request.query.get("channel", ())))
    if not 1 <= len(channels) <= limits.FILTER_NAMES_MAX:
        raise invalid("?channel", f"the request names {len(channels)} channels; name 1 to {limits.FILTER_NAMES_MAX} with ?channel=")
    for channel in channels:
        _check_channel(request, channel, "?channel")
    return channels


def _check_channel(request: Request, channel: str, pointer: str) -> None:
    """Validate a channel's name. A token that is restricted to some queues may use only the channels that match the same patterns."""
    check_name(channel, pointer, "channel")
    if not request.may_name(channel):
        raise Forbidden(f"the token cannot access channel {channel}; it is restricted to {', '.join(request.caller.queues or ())}")


def _start(request: Request, codec: cursors.CursorCodec) -> Position:
    if "cursor" not in request.query:
        return NOW if choice_in(request, "from", "oldest", "now") == "now" else OLDEST
    if "from" in request.query:
        raise invalid("?from", "from and cursor cannot be combined; send cursor to continue, or from to start over")
    try:
        position: Position = _decode_position(codec.open(request.query["cursor"][0]))
    except msgspec.DecodeError:
        raise invalid("?cursor", "invalid broadcast cursor; send next_cursor from the previous response unchanged") from None
    return position
