"""`client.events` and `client.sinks`: read the event feed, or have it pushed to a URL."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final

import msgspec

from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.encoding import decode_json, encode_object, format_instant, path_segment
from wheelsched.client.types import Page
from wheelsched.core.errors import NotFound
from wheelsched.core.schemas.enums import EventTypeName

# Less than proxies let a connection be silent.
FOLLOW_WAIT_S: Final = 20.0


class FeedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """An event from the feed, in CloudEvents format.

    Attributes:
        type: The full event type, such as `dev.wheelsched.job.dead`.
        subject: The job's id, or the queue's name if the event is about a queue's problem.
        feedid: Changes when the cluster is restored, which takes job versions back.
    """

    specversion: str
    id: str
    source: str
    type: str
    subject: str
    time: datetime
    feedid: str = ""
    data_raw: msgspec.Raw = msgspec.field(name="data")

    @property
    def data(self) -> Any:
        """The event's data as a dictionary. It is decoded on each access."""
        return decode_json(bytes(self.data_raw))


class Sink(msgspec.Struct, frozen=True, kw_only=True):
    """An event webhook: a URL that the feed is pushed to.

    Attributes:
        types: The event types that it receives, or None for all.
        queues: The queues that it receives events for, or None for all.
        lag_s: The age of the oldest undelivered event.
        missed_until: If set, some events up to this time expired before they could be delivered.
    """

    name: str
    url: str
    types: tuple[str, ...] | None
    queues: tuple[str, ...] | None
    headers: Mapping[str, Any]
    batch_max: int
    lag_s: float
    last_error: str | None
    missed_until: datetime | None


class _EventPage(msgspec.Struct):
    events: tuple[FeedEvent, ...]
    next_cursor: str


class _SinkPage(msgspec.Struct):
    sinks: tuple[Sink, ...]
    next_cursor: str | None


class Events:
    """Read the event feed a page at a time. Available as `client.events`. To read continuously, use `client.follow`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(
        self,
        *,
        cursor: str | None = None,
        from_: datetime | str | None = None,
        limit: int | None = None,
        wait_s: Seconds = 0,
        types: Sequence[EventTypeName] = (),
        queues: Sequence[str] = (),
    ) -> Page[FeedEvent]:
        """Return one page of events. The page always has a `next_cursor`. Raises `CursorExpired` if the events are no longer kept.

        Args:
            cursor: Continue after this position.
            from_: Without a cursor, start at this time or at `"now"`. The default is the oldest event.
            types: Only events of these types.
            queues: Only events from these queues.
            limit: The maximum number of events.
            wait_s: How long to wait if there are no events yet.
        """
        wait_s = seconds(wait_s)
        query = [*paging(limit, cursor), ("wait_s", str(wait_s)), *(("type", kind) for kind in _names(types))]
        query += [("queue", queue) for queue in _names(queues)]
        if from_ is not None:
            query.append(("from", from_ if isinstance(from_, str) else format_instant(from_)))
        page = await self._calls.ask("GET", "/v1/events", _EventPage, query=query, timeout_s=self._calls.transport.timeout_s + wait_s)
        return Page(items=page.events, next_cursor=page.next_cursor)


class Sinks:
    """Manage event webhooks, which push the feed to a URL. Available as `client.sinks`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def put(
        self,
        name: str,
        url: str,
        *,
        types: Sequence[EventTypeName] = (),
        queues: Sequence[str] = (),
        headers: Mapping[str, str | Mapping[str, str]] | None = None,
        batch_max: int | None = None,
    ) -> Sink:
        """Create or replace a sink. A new sink receives events from now on, and an existing one keeps its position in the feed.

        Args:
            name: The sink's name.
            url: The URL to send events to.
            types: Only events of these types.
            queues: Only events from these queues.
            headers: Extra request headers. A value of `{"secret": "NAME"}` refers to a secret configured on the nodes.
            batch_max: The maximum number of events in one request.
        """
        body = given(url=url, types=_names(types) or None, queues=_names(queues) or None, headers=headers, batch_max=batch_max)
        return await self._calls.ask("PUT", _path(name), Sink, body=encode_object(body))

    async def get(self, name: str) -> Sink:
        """Return the sink `name`. Raises `NotFound` if there is no such sink."""
        return await self._calls.ask("GET", _path(name), Sink)

    async def list(self, *, limit: int | None = None, cursor: str | None = None) -> Page[Sink]:
        """Return one page of sinks, ordered by name.

        Args:
            limit: The maximum number of items on the page.
            cursor: The `next_cursor` of the previous page.
        """
        page = await self._calls.ask("GET", "/v1/sinks", _SinkPage, query=paging(limit, cursor))
        return Page(items=page.sinks, next_cursor=page.next_cursor)

    async def delete(self, name: str) -> None:
        """Delete the sink `name`. Raises `NotFound` if there is no such sink."""
        await self._calls.transport.call("DELETE", _path(name), echo=NotFound)


def _names(names: Sequence[str]) -> tuple[str, ...]:
    """One name is not its letters, each of which may name a queue."""
    return (names,) if isinstance(names, str) else tuple(names)


def _path(name: str) -> str:
    return "/v1/sinks/" + path_segment(name)
