"""Reading the feed. Each group is read at its leader, which has applied whatever was answered; one without a leader is left out."""

from __future__ import annotations

import asyncio
import heapq
import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar

import msgspec

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import PATIENCE_S, LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.clock import Clock
from wheelsched.core.errors import CursorExpired, OutcomeUnknown, Unavailable
from wheelsched.core.instants import format_instant
from wheelsched.model import events, keys
from wheelsched.model.commands import NameFeed
from wheelsched.model.events import EVENTS, POSITION, TRIMMED, EventFilter, Position, key_of
from wheelsched.services.events.cloudevents import FeedEvent, events_in
from wheelsched.store import Store

T = TypeVar("T")

# One read holds the loop for 2 or 3 ms: so many events are found and made JSON, or so many passed over. A row costs as much as four.
SLICE_EVENTS: Final = 200
_SCANNED_MAX, _ROW_COST = 1_500, 4
# As the number of a position: reading has not begun, so nothing can have been lost.
UNBEGUN: Final = -1
BEGIN_AGAIN: Final = "start again with from=now, list jobs to find what you missed, then continue from the new cursor"
# A leader that has not answered by then is being replaced.
_RPC_TIMEOUT_MS: Final = 2_000
# A group without a leader is waited for so long: in a healthy cluster it is only being handed over.
_HAND_OVER_S: Final = 0.2
# More than the clocks of two nodes differ by.
_SKEW_MS: Final = 1_000


class FeedSlice(msgspec.Struct, array_like=True):
    """Events, oldest first, and for each group that was read the position to go on from. `has_more`: at once."""

    events: list[FeedEvent]
    reached: dict[int, Position]
    has_more: bool = False


READ: Final[Rpc[FeedSlice]] = Rpc("feed_read", tuple[str, dict[int, Position], EventFilter, int], FeedSlice)
HEADS: Final[Rpc[dict[int, Position]]] = Rpc("feed_heads", tuple[list[int]], dict[int, Position])


class FeedReader:
    def __init__(self, store: Store, replicas: MultiRaft, leaders: LeaderRouter, clock: Clock) -> None:
        self._store = store
        self._replicas = replicas
        self._leaders = leaders
        self._clock = clock
        self._groups = range(leaders.group_count)
        leaders.serve(READ, self._read_led)
        leaders.serve(HEADS, self._heads_led)

    # All groups.

    async def identity(self) -> bytes:
        """What tells this feed from that of another cluster, and from the one before a restore; drawn for the first reader."""
        while (found := self._store.get(keys.META, events.FEED_ID_KEY)) is None:
            await self._leaders.propose([(keys.META_GROUP, NameFeed(secrets.token_bytes(8)))])
            await self._leaders.catch_up()
        return found

    async def heads(self) -> list[Position]:
        """By group, the position behind all that has happened."""
        known: dict[int, Position] = {}
        for pause_s in (_HAND_OVER_S, 0):
            for heads in await self.ask_leaders(HEADS, lambda groups: (groups,)):
                known = heads | known
            if len(known) == len(self._groups):
                break
            await asyncio.sleep(pause_s)
        return [known.get(group, (self._clock.wall_ms() - _SKEW_MS, 0)) for group in self._groups]

    async def read(self, tenant: str, positions: Mapping[int, Position], wanted: EventFilter, limit: int) -> FeedSlice:
        """The next events, at most `limit` and `SLICE_EVENTS`. Raises `CursorExpired`; `Unavailable` where no group is led at all."""
        limit, loop = min(limit, SLICE_EVENTS), asyncio.get_running_loop()
        until_s, has_waited = loop.time() + PATIENCE_S, False
        while True:
            parts = await self.ask_leaders(READ, lambda groups: (tenant, {group: positions[group] for group in groups}, wanted, limit))
            found = _merged(parts, limit)
            if found.has_more or len(found.reached) == len(self._groups) or (found.reached and has_waited):
                return found
            if loop.time() >= until_s:
                raise Unavailable("this node cannot reach the leader of any group; try another node, or retry in a second", retry_after_s=1)
            await asyncio.sleep(_HAND_OVER_S)
            has_waited = True

    async def ask_leaders(self, call: Rpc[T], arguments: Callable[[list[int]], tuple[Any, ...]]) -> list[T]:
        """As `LeaderRouter.ask_all`, but of those that answer now."""
        by_leader: dict[int, list[int]] = {}
        for group in self._groups:
            if (leader := self._leaders.leader_of(group)) is not None:
                by_leader.setdefault(leader, []).append(group)
        responses: list[T] = []

        async def ask(node: int) -> None:
            with suppress(Unavailable, OutcomeUnknown):
                responses.append(await self._leaders.ask_node(node, call, *arguments(by_leader[node]), timeout_ms=_RPC_TIMEOUT_MS))

        await asyncio.gather(*map(ask, by_leader))
        return responses

    # The groups that are led here.

    async def _heads_led(self, groups: Sequence[int]) -> dict[int, Position]:
        return {group: self._replicas.feed_head(group) for group in groups if self._replicas.leads(group)}

    async def _read_led(self, tenant: str, positions: Mapping[int, Position], wanted: EventFilter, limit: int) -> FeedSlice:
        led = {group: self._checked(group, tenant, after) for group, after in positions.items() if self._replicas.leads(group)}
        return self.read_here(tenant, led, wanted, limit)

    def _checked(self, group: int, tenant: str, after: Position) -> Position:
        if after == self._replicas.feed_head(group):
            return after
        trimmed = self.trimmed(group, tenant)
        if after[1] == UNBEGUN:
            return max((after[0], 0), trimmed)
        if after < trimmed:
            raise CursorExpired(f"events after this cursor, up to {format_instant(trimmed[0])}, have expired (feed.keep_s); {BEGIN_AGAIN}")
        return after

    def trimmed(self, group: int, tenant: str) -> Position:
        """Of the last event that is kept no longer."""
        row = self._store.get(keys.META, key_of(group, TRIMMED, tenant))
        return (0, 0) if row is None else events.position_in(row)

    def read_here(self, tenant: str, positions: Mapping[int, Position], wanted: EventFilter, limit: int) -> FeedSlice:
        """From positions that are not below `trimmed`. It does not wait, so nothing is trimmed meanwhile."""
        found, budget = FeedSlice([], dict(positions)), _SCANNED_MAX
        for at_ms, group, number, data in heapq.merge(*(self.rows(group, tenant, after) for group, after in positions.items())):
            if len(found.events) >= limit or budget <= 0:
                found.has_more = True
                break
            row = events.decode(data)
            budget -= _ROW_COST + len(row.states)
            found.events += events_in(row, group, (at_ms, number), positions[group], wanted)
            found.reached[group] = (at_ms, number)
        else:
            found.reached = {group: max(after, self._replicas.feed_head(group)) for group, after in positions.items()}
        return _merged([found], limit)

    def rows(self, group: int, tenant: str, after: Position) -> Iterator[tuple[int, int, int, bytes]]:
        """(time, group, number, row) of the rows that end behind a position."""
        if after[1] == self._replicas.feed_head(group)[1]:
            return
        prefix = key_of(group, EVENTS, tenant)
        last, count = prefix + POSITION.pack(*after), 1  # of most groups a slice needs few
        while rows := self._store.scan(keys.META, last + b"\0", keys.prefix_end(prefix), count):
            for key, data in rows:
                at_ms, number = events.position_in(key)
                yield at_ms, group, number, data
            if len(rows) < count:
                return
            last, count = rows[-1][0], min(4 * count, 16)


def _merged(parts: Sequence[FeedSlice], limit: int) -> FeedSlice:
    """The oldest `limit` events; a group goes on before the first of its own that was left out."""
    ordered = sorted((event for part in parts for event in part.events), key=lambda event: (event.at_ms, event.group, event.number))
    reached = {group: position for part in parts for group, position in part.reached.items()}
    for event in reversed(ordered[limit:]):
        reached[event.group] = event.position_before
    return FeedSlice(ordered[:limit], reached, len(ordered) > limit or any(part.has_more for part in parts))
