"""Reloads time-zone data and moves the pending occurrences of schedules whose zone rules changed.

Each node loads its own data and updates the groups that it leads. A new leader checks its group once, because the previous leader may
have had older data. Nodes can therefore be updated one by one or all at once.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Final

import structlog

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.cluster.routing.rpc import Rpc
from wheelsched.core.errors import InvalidSchedule, OutcomeUnknown, Unavailable
from wheelsched.cron import ZoneData
from wheelsched.model import keys
from wheelsched.model.commands import ApplyTimeZoneUpdate
from wheelsched.model.rows import decode_course
from wheelsched.model.schedules import Course
from wheelsched.runtime.pacer import pace
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.services.result_types import TimeZoneReloadResult
from wheelsched.store import Store
from wheelsched.store.scanning import scan_slices

# An installer writes one file at a time, so new data is used only after it has been unchanged for this long.
SETTLE_S: Final = 2.0
# How often a command is recomputed if its schedule changes concurrently. Each retry means that another change succeeded.
_TRIES_MAX: Final = 50
_SCAN: Final = 200

RELOAD_ZONES: Final[Rpc[TimeZoneReloadResult]] = Rpc("reload_zones", tuple[()], TimeZoneReloadResult, is_safe=True)

log = structlog.get_logger()


class TimeZoneUpdateService:
    """Keeps schedules correct when the installed time-zone data changes.

    It reloads the data on this node, and recomputes the next occurrence of the affected schedules in the groups that this node leads.
    """

    def __init__(
        self, store: Store, dispatcher: Dispatcher, leaders: LeaderRouter, read: Callable[[], ZoneData], *, interval_s: float
    ) -> None:
        """Create the service. `read` loads the installed time-zone data, and `interval_s` is how often to check for an update."""
        self._store = store
        self._timetable = dispatcher.timetable
        self._led = dispatcher.led
        self._leaders = leaders
        self._propose = leaders.propose_led
        self._read = read
        self._interval_s = interval_s
        self._lock = asyncio.Lock()
        # Led groups that still need checking. True means that changed rules apply even if their version is not newer.
        self._unseen: dict[int, bool] = {}
        leaders.serve(RELOAD_ZONES, self.reload)

    @property
    def version(self) -> str:
        return self._timetable.zones.version

    @property
    def is_followed(self) -> bool:
        """Return whether the schedules of every group that this node leads have been checked against the current time-zone data."""
        return not self._unseen and not self._lock.locked()

    def on_lead(self, group: int) -> None:
        # After an election only newer data applies, so that nodes with different versions do not move occurrences back and forth.
        self._unseen[group] = False

    def on_follow(self, group: int) -> None:
        self._unseen.pop(group, None)

    async def run(self) -> None:
        """Check periodically for updated data and for newly led groups, until cancelled."""
        while True:
            async with self._lock:
                await self._follow()
            await asyncio.sleep(self._interval_s)
            try:
                await self._check_for_update()
            except (OSError, ValueError) as error:
                log.warning("zones_unreadable", error=str(error), remedy="repair the time zone data; the previous data is still in use")

    async def reload_everywhere(self) -> TimeZoneReloadResult:
        """Reload the time-zone data on every node, and recompute the next occurrence of each schedule whose zone's rules have changed."""
        nodes = [self._leaders.own_id, *self._leaders.peers()]
        found = await asyncio.gather(*(self._leaders.ask_node(node, RELOAD_ZONES) for node in nodes))
        zones = sorted({zone for each in found for zone in each.zones})
        return TimeZoneReloadResult(found[0].version, tuple(zones), sum(each.moved for each in found))

    async def reload(self) -> TimeZoneReloadResult:
        """Switch to the installed data, even if it is older or has the same version. Raise `Unavailable` if it cannot be read."""
        try:
            fresh = await asyncio.to_thread(self._read)
        except (OSError, ValueError) as error:
            detail = f"the time zone data cannot be read ({error}); repair it, and the previous data stays in use until then"
            raise Unavailable(detail, retry_after_s=60) from error
        async with self._lock:
            self._use(fresh)
            return await self._follow()

    async def _check_for_update(self) -> None:
        if await asyncio.to_thread(self._timetable.zones.is_current):
            return
        fresh = await asyncio.to_thread(self._read)
        await asyncio.sleep(SETTLE_S)
        if await asyncio.to_thread(fresh.is_current):
            async with self._lock:
                self._use(fresh)

    def _use(self, zones: ZoneData) -> None:
        self._timetable.use(zones)
        self._unseen = dict.fromkeys(self._led, True)
        log.info("zones_loaded", version=zones.version)

    async def _follow(self) -> TimeZoneReloadResult:
        """Recompute the next occurrence of each schedule whose time zone's rules have changed.

        This covers the groups that this node leads and has not yet checked against the current time-zone data.
        """
        changed: dict[str, None] = {}
        moved = 0
        for group, forced in list(self._unseen.items()):
            if self._unseen.pop(group, None) is None:
                continue  # leadership was lost in the meantime
            try:
                async for tenant, name, course in self._courses(group):
                    if self._is_affected(course, forced=forced):
                        changed[course.zone] = None
                        moved += await self._rezone(group, tenant, name)
            except (Unavailable, OutcomeUnknown, OSError, ValueError) as error:
                # If another node leads the group now, it does the check. Otherwise retry on the next pass; completed moves remain.
                if group in self._led:
                    self._unseen.setdefault(group, forced)
                    log.warning("zones_not_followed", group=group, error=str(error), remedy="none; it is retried automatically")
        if moved:
            log.info("occurrences_moved", version=self.version, zones=sorted(changed), moved=moved)
        return TimeZoneReloadResult(self.version, tuple(sorted(changed)), moved)

    async def _courses(self, group: int) -> AsyncIterator[tuple[str, str, Course]]:
        for rows in scan_slices(self._store, keys.SCHEDULES, keys.courses_prefix(group), size=_SCAN):
            for key, row in rows:
                yield *keys.parse_schedule_key(key), decode_course(row)
            await pace()

    def _is_affected(self, course: Course, *, forced: bool) -> bool:
        if not course.zone_version or course.next_at_ms == -1:
            return False
        zones = self._timetable.zones
        if not forced and zones.version <= course.zone_version:
            return False
        if course.zone not in zones.names:
            log.error("zone_unknown", zone=course.zone, version=zones.version, remedy="install time zone data that includes this zone")
            return False
        return self._timetable.zone_named(course.zone).digest != course.zone_digest

    async def _rezone(self, group: int, tenant: str, name: str) -> bool:
        """Recompute a schedule's pending occurrence with the current data, and return whether it moved."""
        for _ in range(_TRIES_MAX):
            found = self._timetable.read(group, tenant, name)
            if found is None or found[0].paused or found[1].next_at_ms == -1:
                return False
            definition, course = found
            try:
                decided_ms = self._timetable.decided_until_ms(definition, course)
                following = self._timetable.next_run(definition, decided_ms, besides=(course.next_job,), used_until_ms=course.decided_ms)
            except InvalidSchedule as error:  # the expression was accepted by a release with a grammar that this one lacks
                log.error("occurrence_not_moved", schedule=name, error=str(error), remedy="run the newest release on all nodes")
                return False
            reply = await self._propose(group, ApplyTimeZoneUpdate(tenant, name, definition.version, course.next_at_ms, following))
            if not reply.refusal:  # a rejection means that the schedule changed, so retry
                return not reply.replayed
        raise Unavailable(f"schedule {name} kept changing while its next run was being recomputed; retry the reload", retry_after_s=1)
