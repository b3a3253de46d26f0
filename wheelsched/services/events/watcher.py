"""Wakes the requests that wait for events, so that a reader with nothing to read costs nothing.

While any reader waits, one task asks the leaders which tenants have new events. It reads each such tenant's events once for all its
readers, wakes those whose filter matches, and moves the others' positions past what it has read. The leaders' list of tenants is only a
hint: no position moves without a read, so a wrong hint cannot lose an event.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import FILTER_NAMES_MAX
from wheelsched.model.effects import Effect, JobsChanged, QueueTroubleReported
from wheelsched.model.events import EventFilter, Position
from wheelsched.runtime.error_boundary import LogAndSuppressErrors
from wheelsched.runtime.pacer import pace
from wheelsched.services.events.reader import SLICE_EVENTS, EventFeedReader

POLL_S: Final = 0.1
# A leader stops recording which tenants have new events once no node has asked for this long.
_RECORD_S: Final = 5.0
# A tenant's readers are woken after at most this many reads, even if more events remain.
_SLICES_MAX: Final = 20

# Takes an event count for each group. Returns each group's current count and the tenants with later events, or None if they are unknown.
ACTIVE_TENANTS: Final[Rpc[dict[int, tuple[int, list[str] | None]]]] = Rpc(
    "feed_active_tenants", tuple[dict[int, int]], dict[int, tuple[int, list[str] | None]], is_safe=True
)


@dataclass(eq=False, slots=True)
class _WaitingReader:
    wanted: EventFilter
    positions: tuple[Position, ...]  # by group; no event up to these positions is left for this reader
    woken: asyncio.Event = field(default_factory=asyncio.Event)

    def wants_any(self, types_by_queue: Mapping[str, set[str]]) -> bool:
        types, queues = self.wanted.types, self.wanted.queues or types_by_queue
        return any(queue in types_by_queue and (not types or not types_by_queue[queue].isdisjoint(types)) for queue in queues)


@dataclass(slots=True)
class _GroupActivity:
    """For each tenant, the group's event count at its latest event. It covers the events after number `since`."""

    since: int
    asked_at_s: float = 0.0
    latest: dict[str, int] = field(default_factory=dict)


class EventFeedWatcher:
    """Lets requests on this node wait for events, and tells other nodes which tenants have new events in the groups that it leads.

    This class does not limit the number of waiting requests. The API does (`api/context/long_polls.py`).
    """

    def __init__(self, feed: EventFeedReader, replicas: MultiRaft, leaders: LeaderRouter) -> None:
        self._feed = feed
        self._replicas = replicas
        self._readers: dict[str, dict[_WaitingReader, None]] = {}  # by tenant, in order of arrival
        self._has_readers = asyncio.Event()
        self._unread: dict[str, None] = {}  # the tenants that may have events which their readers have not seen
        self._being_read: set[str] = set()
        self._event_counts = dict.fromkeys(range(leaders.group_count), -1)
        self.activity: dict[int, _GroupActivity] = {}  # by group, only while some node has waiting readers
        leaders.serve(ACTIVE_TENANTS, self._active_tenants_here)

    # The node that has the readers.

    async def wait(self, tenant: str, positions: dict[int, Position], wanted: EventFilter) -> None:
        """Wait until there may be an event after `positions` that matches `wanted`.

        `positions` is advanced in place past the events that do not match, even if the wait is cancelled.
        """
        reader = _WaitingReader(wanted, tuple(positions.values()))
        readers = self._readers.setdefault(tenant, {})
        readers[reader] = None
        if any(positions[group][1] < count for group, count in self._event_counts.items()):
            self._unread[tenant] = None  # events have been reported since the caller's own read
        self._has_readers.set()
        try:
            await reader.woken.wait()
        finally:
            positions.update(enumerate(reader.positions))
            del readers[reader]
            if not readers:
                del self._readers[tenant]
            if not self._readers:
                self._has_readers.clear()

    async def run(self) -> None:
        """Watch the feed while any reader waits, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                await self._has_readers.wait()
                await asyncio.sleep(POLL_S)
                await self._find_unread_tenants()
                for tenant in [tenant for tenant in self._unread if tenant not in self._being_read]:
                    del self._unread[tenant]
                    self._being_read.add(tenant)
                    tasks.create_task(self._read_tenant(tenant), name="feed readers")

    async def _find_unread_tenants(self) -> None:
        counts, known = self._event_counts, set[int]()
        for response in await self._feed.ask_leaders(ACTIVE_TENANTS, lambda groups: ({group: counts[group] for group in groups},)):
            for group, (count, tenants) in response.items():
                counts[group] = count
                if tenants is not None:
                    known.add(group)
                    self._unread.update((tenant, None) for tenant in tenants if tenant in self._readers)
        if len(known) < len(counts):  # a leader is new or missing, or its release lacks this RPC
            self._unread.update(dict.fromkeys(self._readers))

    async def _read_tenant(self, tenant: str) -> None:
        await pace(tenant)
        readers = list(self._readers.get(tenant, ()))
        idle: Collection[_WaitingReader] = ()
        with LogAndSuppressErrors("feed_watch", tenant=tenant):
            idle = await self._find_idle(tenant, readers) if readers else ()
        for reader in readers:
            if reader not in idle:
                reader.woken.set()
        self._being_read.remove(tenant)

    async def _find_idle(self, tenant: str, readers: Sequence[_WaitingReader]) -> set[_WaitingReader]:
        """Read a tenant's new events. Return the readers that want none of them, with their positions moved past those events."""
        starts = {reader.positions for reader in readers}
        reached = dict(enumerate(map(min, zip(*starts, strict=True))))
        wanted, types_by_queue = _union([reader.wanted for reader in readers]), dict[str, set[str]]()
        for _ in range(_SLICES_MAX):
            try:
                page = await self._feed.read(tenant, reached, wanted, SLICE_EVENTS)
            except WheelschedError:
                return set()  # each reader reads for itself, and gets the error if it concerns that reader
            reached.update(page.reached)
            for event in page.events:
                types_by_queue.setdefault(event.queue, set()).add(event.type)
            if not page.has_more:
                break
            await pace(tenant)
        else:
            self._unread[tenant] = None
        ends = {start: tuple(map(max, start, reached.values())) for start in starts}
        idle = {reader for reader in readers if not (types_by_queue and reader.wants_any(types_by_queue))}
        for reader in idle:
            reader.positions = ends[reader.positions]
        return idle

    # The leader.

    def _active_tenants_here(self, counts: Mapping[int, int]) -> dict[int, tuple[int, list[str] | None]]:
        found: dict[int, tuple[int, list[str] | None]] = {}
        now_s = asyncio.get_running_loop().time()
        for group, after in counts.items():
            if self._replicas.leads(group):
                _, count = self._replicas.feed_head(group)
                activity = self.activity.setdefault(group, _GroupActivity(count))
                activity.asked_at_s = now_s
                tenants = [tenant for tenant, latest in activity.latest.items() if latest > after] if count > after else []
                found[group] = count, tenants if after >= activity.since else None
        return found

    def on_effects(self, group: int, effects: Sequence[Effect]) -> None:
        """Record which tenants have events in an applied entry."""
        if (activity := self.activity.get(group)) is None:
            return
        if asyncio.get_running_loop().time() > activity.asked_at_s + _RECORD_S:
            del self.activity[group]
            return
        _, count = self._replicas.feed_head(group)
        for effect in effects:
            if type(effect) is JobsChanged:
                activity.latest.update({state.tenant: count for state in effect.afters or effect.befores})
            elif type(effect) is QueueTroubleReported:
                activity.latest[effect.tenant] = count

    def on_follow(self, group: int) -> None:
        self.activity.pop(group, None)


def _union(filters: Sequence[EventFilter]) -> EventFilter:
    """Return a filter that matches at least every event that one of `filters` matches."""

    def merge(choices: set[tuple[str, ...]]) -> tuple[str, ...]:
        names = set[str]().union(*choices)
        return () if () in choices or len(names) > FILTER_NAMES_MAX else tuple(sorted(names))

    return EventFilter(merge({wanted.types for wanted in filters}), merge({wanted.queues for wanted in filters}))
