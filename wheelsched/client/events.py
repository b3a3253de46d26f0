"""`client.events` and `client.sinks`: what happens to jobs, read or pushed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Final

import msgspec

from wheelsched.client.calls import Calls, given, paging
from wheelsched.client.earlier import CallableEvents
from wheelsched.client.encoding import decode_json, encode_object, format_instant, path_segment
from wheelsched.client.types import Page
from wheelsched.contract.names import EventTypeName

# Less than proxies let a connection be silent.
FOLLOW_WAIT_S: Final = 20.0


class FeedEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A CloudEvent. `type` is whole, as `dev.wheelsched.job.dead`; `subject` is the job's id, of trouble the queue."""

    specversion: str
    id: str
    source: str
    type: str
    subject: str
    time: datetime
    data_raw: msgspec.Raw = msgspec.field(name="data")

    @property
    def data(self) -> Any:
        """A dict, decoded anew each time."""
        return decode_json(bytes(self.data_raw))


class Sink(msgspec.Struct, frozen=True, kw_only=True):
    """`types`, `queues` None: all. `lag_s`: the age of the oldest event that waits. `missed_until`: events up to then were lost to it."""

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


class Events(CallableEvents):
    """`client.events`: the feed page by page. `client.follow` goes on by itself."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def list(
        self,
        *,
        cursor: str | None = None,
        from_: datetime | str | None = None,
        limit: int | None = None,
        wait_s: float = 0,
        types: Sequence[EventTypeName] = (),
        queues: Sequence[str] = (),
    ) -> Page[FeedEvent]:
        """The events after `cursor`, or from `from_` on: "now" or an instant, by default the oldest. There is always a `next_cursor`.

        Raises `CursorExpired` where events after the cursor are no longer kept.
        """
        query = [*paging(limit, cursor), ("wait_s", str(wait_s)), *(("type", kind) for kind in _names(types))]
        query += [("queue", queue) for queue in _names(queues)]
        if from_ is not None:
            query.append(("from", from_ if isinstance(from_, str) else format_instant(from_)))
        page = await self._calls.ask("GET", "/v1/events", _EventPage, query=query, timeout_s=self._calls.transport.timeout_s + wait_s)
        return Page(items=page.events, next_cursor=page.next_cursor)


class Sinks:
    """`client.sinks`: URLs that the feed is pushed to."""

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
        """A new one gets what happens from now on; one that exists goes on where it is. A header may be `{"secret": "NAME"}`."""
        body = given(url=url, types=_names(types) or None, queues=_names(queues) or None, headers=headers, batch_max=batch_max)
        return await self._calls.ask("PUT", _path(name), Sink, body=encode_object(body))

    async def get(self, name: str) -> Sink:
        """Raises `NotFound`."""
        return await self._calls.ask("GET", _path(name), Sink)

    async def list(self, *, limit: int | None = None, cursor: str | None = None) -> Page[Sink]:
        """One page, by name."""
        page = await self._calls.ask("GET", "/v1/sinks", _SinkPage, query=paging(limit, cursor))
        return Page(items=page.sinks, next_cursor=page.next_cursor)

    async def delete(self, name: str) -> None:
        """Raises `NotFound`."""
        await self._calls.transport.call("DELETE", _path(name))


def _names(names: Sequence[str]) -> tuple[str, ...]:
    """One name is not its letters, each of which may name a queue."""
    return (names,) if isinstance(names, str) else tuple(names)


def _path(name: str) -> str:
    return "/v1/sinks/" + path_segment(name)
