"""Emits an event when a queue's problem ("trouble", such as having no worker) begins or ends, for tenants with a sink for such events.

A queue's name maps to a group, whose leader reports its trouble. Open trouble is stored in that group, so a new leader does not report
it again.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from wheelsched.cluster.routing.router import LeaderRouter
from wheelsched.core.clock import Clock
from wheelsched.model import events, keys
from wheelsched.model.commands import ReportTrouble
from wheelsched.model.events import TROUBLE, QueueTroubleRow, key_of
from wheelsched.runtime.pacer import pace, paced_writes
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.services.events.sinks import SinkService
from wheelsched.services.queue_problems import DetectedProblem
from wheelsched.store import Store
from wheelsched.store.scanning import scan_slices

# Trouble ends only after it is absent in this many consecutive checks. Otherwise a borderline queue would flap all day.
_OVER_AFTER: Final = 4
_AT_ONCE: Final = 200

_Name = tuple[str, str, str]  # tenant, queue, code


class QueueProblemMonitor:
    """Emits an event whenever a queue's problem, such as having no worker, begins or ends.

    It compares the current problems, which `trouble(tenant)` returns, with those that it has already reported.
    """

    def __init__(
        self,
        store: Store,
        dispatcher: Dispatcher,
        leaders: LeaderRouter,
        sinks: SinkService,
        clock: Clock,
        trouble: Callable[[str], Awaitable[list[DetectedProblem]]],
    ) -> None:
        self._store = store
        self._dispatcher = dispatcher
        self._leaders = leaders
        self._sinks = sinks
        self._clock = clock
        self._trouble = trouble
        self._unseen: dict[_Name, tuple[int, int]] = {}  # open trouble that is now absent: (consecutive checks, since when)

    @property
    def tenants(self) -> list[str]:
        return self._sinks.tenants_wanting("trouble")

    async def check(self) -> None:
        """Emit events for queue problems that began or ended since the last check. Raise `WheelschedError` if any group has no leader."""
        tenants = dict.fromkeys(self.tenants)
        seen: dict[_Name, DetectedProblem] = {}
        for tenant in tenants:
            seen |= {(tenant, trouble.queue, trouble.code): trouble for trouble in await self._trouble(tenant)}
        begun = await self._begun()
        now_ms = self._clock.wall_ms()
        before = {name: self._unseen.get(name, (0, now_ms)) for name in begun if name not in seen}
        self._unseen = {name: (count + 1, since_ms) for name, (count, since_ms) in before.items()}
        commands = [ReportTrouble(name[0], _row(trouble)) for name, trouble in seen.items() if name not in begun]
        for name, (count, since_ms) in self._unseen.items():
            if count >= _OVER_AFTER:
                commands.append(ReportTrouble(name[0], replace(begun[name], until_ms=since_ms), is_event=name[0] in tenants))
        for start in range(0, len(commands), _AT_ONCE):
            await self._propose_own(commands[start : start + _AT_ONCE])

    async def _begun(self) -> dict[_Name, QueueTroubleRow]:
        found = {}
        for group in list(self._dispatcher.led):
            for rows in scan_slices(self._store, keys.META, key_of(group, TROUBLE), size=_AT_ONCE):
                for key, data in rows:
                    row = events.decode_trouble(data)
                    found[events.name_in(key, 0), row.queue, row.code] = row
                await pace()
        return found

    async def _propose_own(self, commands: list[ReportTrouble]) -> None:
        """Propose the problem reports that this node is responsible for, and drop the rest, which other leaders propose.

        Each queue is assigned to a group by its name, in the same way as a schedule. That group's leader reports the queue's problems.
        """
        pairs = [(self._dispatcher.group_of_schedule(command.tenant, command.trouble.queue), command) for command in commands]
        own = [(group, command) for group, command in pairs if group in self._dispatcher.led]
        async with paced_writes():
            await (self._leaders.propose(own) if own else pace())


def _row(trouble: DetectedProblem) -> QueueTroubleRow:
    return QueueTroubleRow(trouble.queue, trouble.code, trouble.severity, trouble.count, trouble.since_ms, trouble.detail)
