"""`client.broadcasts`: publish short-lived messages to every subscriber of a channel, and poll for them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Literal

import msgspec

from wheelsched.client.calls import Calls, paging
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.core.limits import BATCH_ITEMS_MAX, BROADCAST_REQUEST_BYTES_MAX


class Broadcast(msgspec.Struct, frozen=True, kw_only=True):
    """A message from a channel. `payload_raw` has the JSON exactly as it was published."""

    channel: str
    payload_raw: msgspec.Raw = msgspec.field(name="payload")

    @property
    def payload(self) -> Any:
        """The message's payload. It is decoded on each access."""
        return decode_json(bytes(self.payload_raw))


class BroadcastPage(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a poll.

    Attributes:
        messages: The messages, in the order published.
        next_cursor: The `cursor` for the next poll.
        missed: Whether messages after the poll's cursor may have been lost, because they expired, were displaced or a leader changed.
    """

    messages: tuple[Broadcast, ...]
    next_cursor: str
    missed: bool


class Broadcasts:
    """Publish and receive broadcasts, which are kept in memory for up to two minutes. Available as `client.broadcasts`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def publish(self, channel: str, payload: Any) -> None:
        """Publish one message.

        Args:
            channel: The channel's name. A channel needs no declaration.
            payload: Any JSON value of up to 1 MiB.
        """
        await self.publish_many([(channel, payload)])

    async def publish_many(self, messages: Iterable[tuple[str, Any]]) -> None:
        """Publish messages in order, in requests of up to 1,000 messages or 4 MiB. A rejected request publishes none of its messages.

        Args:
            messages: Pairs of a channel's name and a JSON value.
        """
        items = [b'{"channel":%b,"payload":%b}' % (encode_json(channel), encode_json(payload)) for channel, payload in messages]
        for batch in _batches(items):
            await self._calls.transport.call("POST", "/v1/broadcasts", body=b'{"messages":[%b]}' % b",".join(batch), **self._calls.once())

    async def poll(
        self,
        channels: str | Sequence[str],
        *,
        cursor: str | None = None,
        from_: Literal["oldest", "now"] = "oldest",
        wait_s: Seconds = 0,
        limit: int | None = None,
    ) -> BroadcastPage:
        """Return the next messages of one or more channels.

        Args:
            channels: A channel's name, or up to 100 names.
            cursor: The `next_cursor` of the previous poll. It works on any node and with any channels.
            from_: Without a cursor, start at the oldest message that is still kept, or now.
            wait_s: How long to wait if there are no messages yet.
            limit: The maximum number of messages.
        """
        wait_s = seconds(wait_s)
        query = [("channel", name) for name in ((channels,) if isinstance(channels, str) else channels)]
        query += [*paging(limit, cursor), ("wait_s", str(wait_s))]
        if cursor is None:
            query.append(("from", from_))
        timeout_s = self._calls.transport.timeout_s + wait_s
        return await self._calls.ask("GET", "/v1/broadcasts", BroadcastPage, query=query, timeout_s=timeout_s)


def _batches(items: Sequence[bytes]) -> Iterator[list[bytes]]:
    """Split encoded messages into requests within the limits. An oversized message gets a request of its own, which the server rejects."""
    batch: list[bytes] = []
    size = envelope = len(b'{"messages":[]}')
    for item in items:
        if batch and (len(batch) == BATCH_ITEMS_MAX or size + len(item) > BROADCAST_REQUEST_BYTES_MAX):
            yield batch
            batch, size = [], envelope
        batch.append(item)
        size += len(item) + 1
    if batch:
        yield batch
