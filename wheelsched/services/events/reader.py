"""Reads the event feed.

Each group is read at its leader, which has applied every acknowledged change. A group without a leader is skipped.
"""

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
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX
from wheelsched.model import events, keys
from wheelsched.model.commands import SetFeedId
from wheelsched.model.events import EVENTS, POSITION, TRIMMED, EventFilter, Position, key_of
from wheelsched.services.events.cloudevents import FeedEvent, events_in
from wheelsched.store import Store

T = TypeVar("T")

# These limit one read to 2 or 3 ms: the events found and rendered, and the events scanned. A row costs as much as four events.
SLICE_EVENTS: Final = 200
_SCANNED_MAX, _ROW_COST = 1_500, 4
# As a position's event number, this means that reading has not begun, so no events can have been missed.
UNBEGUN: Final = -1
BEGIN_AGAIN: Final = "start again with from=now, list jobs to find what you missed, then continue from the new cursor"
# A leader that does not respond within this time is assumed to be failing over.
_RPC_TIMEOUT_MS: Final = 2_000
# How long to wait for a group without a leader. In a healthy cluster that is only a brief leadership transfer.
_HAND_OVER_S: Final = 0.2
# An upper bound on the clock skew between nodes.
_SKEW_MS: Final = 1_000


class EventFeedPage(msgspec.Struct, array_like=True):
    """The result of one read of the event feed.

    `events` is sorted oldest first. `reached` has, for each group that was read, the position from which to continue.
    `has_more` is true if more events can be read immediately.
    """

    events: list[FeedEvent]
    reached: dict[int, Position]
    has_more: bool = False


READ: Final[Rpc[EventFeedPage]] = Rpc("feed_read", tuple[str, dict[int, Position], EventFilter, int], EventFeedPage)
HEADS: Final[Rpc[dict[int, Position]]] = Rpc("feed_heads", tuple[list[int]], dict[int, Position])


class EventFeedReader:
    """Reads a tenant's event feed, either from the leaders of all groups or from this node's own rows.

    Each group has its own feed. A read starts from one position per group, which is a (time, event number) pair.
    """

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
        """Return the feed's random id, creating it on first use. It differs between clusters, and changes after a restore."""
        while (found := self._store.get(keys.META, events.FEED_ID_KEY)) is None:
            await self._leaders.propose([(keys.META_GROUP, SetFeedId(secrets.token_bytes(8)))])
            await self._leaders.catch_up()
        return found

    async def heads(self) -> list[Position]:
        """Return the position after the newest event of each group, indexed by group."""
        known: dict[int, Position] = {}
        for pause_s in (_HAND_OVER_S, 0):
            for heads in await self.ask_leaders(HEADS, lambda groups: (groups,)):
                known = heads | known
            if len(known) == len(self._groups):
                break
            await asyncio.sleep(pause_s)
        return [known.get(group) or self._guess_head(group) for group in self._groups]

    def _guess_head(self, group: int) -> Position:
        at_ms, replica = self._clock.wall_ms() - _SKEW_MS, self._replicas.replicas.get(group)
        return at_ms if replica is None else events.feed_time_at(replica.state, at_ms), 0

    async def read(self, tenant: str, positions: Mapping[int, Position], wanted: EventFilter, limit: int) -> EventFeedPage:
        """Return a tenant's next events that match `wanted`, starting after each group's position in `positions`.

        At most `limit` events are returned, and never more than `SLICE_EVENTS`.
        Raise `CursorExpired` if events after a position have already been deleted, and `Unavailable` if no leader is reachable.
        """
        limit, loop = min(limit, SLICE_EVENTS), asyncio.get_running_loop()
        until_s, has_waited = loop.time() + PATIENCE_S, False
        while True:
            parts = await self.ask_leaders(READ, lambda groups: (tenant, {group: positions[group] for group in groups}, wanted, limit))
            found = _merged(parts, limit, self._merge_key())
            if found.has_more or len(found.reached) == len(self._groups) or (found.reached and has_waited):
                return found
            if loop.time() >= until_s:
                raise Unavailable("this node cannot reach the leader of any group; try another node, or retry in a second", retry_after_s=1)
            await asyncio.sleep(_HAND_OVER_S)
            has_waited = True

    async def ask_leaders(self, call: Rpc[T], arguments: Callable[[list[int]], tuple[Any, ...]]) -> list[T]:
        """Send an RPC to every leader, as `LeaderRouter.ask_all` does, but skip those that do not respond promptly."""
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

    async def _read_led(self, tenant: str, positions: Mapping[int, Position], wanted: EventFilter, limit: int) -> EventFeedPage:
        led = {group: self._checked(group, tenant, after) for group, after in positions.items() if self._replicas.leads(group)}
        return self.read_here(tenant, led, wanted, limit)

    def _checked(self, group: int, tenant: str, after: Position) -> Position:
        if after == self._replicas.feed_head(group):
            return after
        trimmed = self.trimmed(group, tenant)
        if after[1] == UNBEGUN:
            return max((events.feed_time_at(self._replicas.group_state(group), after[0]), 0), trimmed)
        if after < trimmed:
            until = format_instant(self.time_of(group, trimmed))
            raise CursorExpired(f"events after this cursor, up to {until}, have expired (feed.keep_s); {BEGIN_AGAIN}")
        return after

    def time_of(self, group: int, position: Position) -> int:
        """Return the time from which an event's age counts. A wrong clock may have given it a later date."""
        return events.true_date_ms(self._replicas.group_state(group), position[0])

    def oldest_ms(self, group: int, tenant: str, after: Position) -> int | None:
        """Return the time of the tenant's first event after a position, or None if there is none."""
        return next((self.time_of(group, (row[0], row[2])) for row in self.rows(group, tenant, after)), None)

    def _merge_key(self) -> Callable[[int], int]:
        """Return the sort key of a feed time among those of other groups. A date in the future must not hold back its group's events."""
        latest_ms = self._clock.wall_ms() + CLOCK_STEP_BACK_MS_MAX
        return lambda feed_time: 0 if (at_ms := events.date_ms(feed_time)) > latest_ms else at_ms

    def trimmed(self, group: int, tenant: str) -> Position:
        """Return the position of the tenant's newest deleted event in a group, or (0, 0) if none was deleted."""
        row = self._store.get(keys.META, key_of(group, TRIMMED, tenant))
        return (0, 0) if row is None else events.position_in(row)

    def read_here(self, tenant: str, positions: Mapping[int, Position], wanted: EventFilter, limit: int) -> EventFeedPage:
        """Read up to `limit` matching events from this node's rows, starting after each group's position in `positions`.

        The caller must check with `trimmed` that no event after those positions has been deleted. This method never awaits, so no event can
        be deleted during the read.
        """
        found, budget = EventFeedPage([], dict(positions)), _SCANNED_MAX
        key, rows = self._merge_key(), (self.rows(group, tenant, after) for group, after in positions.items())
        for at_ms, group, number, data in heapq.merge(*rows, key=lambda row: (key(row[0]), row[1])):
            if len(found.events) >= limit or budget <= 0:
                found.has_more = True
                break
            row = events.decode(data)
            budget -= _ROW_COST + len(row.states)
            found.events += events_in(row, group, (at_ms, number), positions[group], wanted)
            found.reached[group] = (at_ms, number)
        else:
            found.reached = {group: max(after, self._replicas.feed_head(group)) for group, after in positions.items()}
        return _merged([found], limit, key)

    def rows(self, group: int, tenant: str, after: Position) -> Iterator[tuple[int, int, int, bytes]]:
        """Yield the tenant's stored feed rows in a group that have events after the position `after`, oldest first.

        Each item is (time, group, number of the row's last event, encoded row).
        """
        if after[1] == self._replicas.feed_head(group)[1]:
            return
        prefix = key_of(group, EVENTS, tenant)
        last, count = prefix + POSITION.pack(*after), 1  # start small: a read needs few rows from most groups
        while rows := self._store.scan(keys.META, last + b"\0", keys.prefix_end(prefix), count):
            for key, data in rows:
                at_ms, number = events.position_in(key)
                yield at_ms, group, number, data
            if len(rows) < count:
                return
            last, count = rows[-1][0], min(4 * count, 16)


def _merged(parts: Sequence[EventFeedPage], limit: int, key: Callable[[int], int]) -> EventFeedPage:
    """Merge the results of several reads of the event feed, keeping only the oldest `limit` events.

    If some of a group's events are dropped, that group's position is moved back so that the next read returns them.
    """
    # Each part is in order already. Sorting by time would mix up the events from before and after a rewind.
    ordered = list(heapq.merge(*(part.events for part in parts), key=lambda event: (key(event.at_ms), event.group)))
    reached = {group: position for part in parts for group, position in part.reached.items()}
    for event in reversed(ordered[limit:]):
        reached[event.group] = event.position_before
    return EventFeedPage(ordered[:limit], reached, len(ordered) > limit or any(part.has_more for part in parts))
