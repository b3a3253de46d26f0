"""The clock meets the wheels: what is due becomes one `Fire` for each group, and ready once that is applied."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.clock import Clock
from wheelsched.core.limits import FLOW_TASKS_MAX
from wheelsched.model.commands import Fire
from wheelsched.model.rows import TIMER_BYTES, TIMER_KEY
from wheelsched.runtime.alarm import alarm
from wheelsched.runtime.clock import VirtualClock
from wheelsched.scheduler.inflight import PATIENCE_S, InflightProposals
from wheelsched.scheduler.occurrences import OUTAGE_MS, Occurrences
from wheelsched.scheduler.timers import DueTimers, TimerDetails, Timers
from wheelsched.scheduler.wakeup import Wakeup

HELD_MAX = 100  # held jobs named by one command
IDLE_MS = 1_000
# Between two turns of flows: the claims of what fired with the last one get through the log before the next is in their way.
FLOWS_PAUSE_S = 0.005
# How long a slice of long work may take on a busy machine, and a job from its instant to its worker or receiver.
SLICE_MS, DELIVERY_MS = 15, 10
# How long such work waits for a gap between jobs; and how long where it found none the last time, for they fall due all the time.
YIELD_MS, YIELD_CROWDED_MS = 120, 5


class _Pending(NamedTuple):
    """A swept batch that becomes ready when the watermark reaches `until_ms`."""

    until_ms: int
    lane: int
    records: bytes


class FireLoop:
    """Fires this node's groups. `on_ready(group, lane, packed records)` takes what has become QUEUED; `on_step_back()` is awaited when the
    wall clock was set back, and must load the wheels anew; `on_named(group, held)` is told which held jobs were named, and sets the
    timers again of those that are still held: a Fire whose stamp fell before their time does nothing. What schedules are to decide
    goes to `occurrences`. `on_swept` is told of records just before their Fire is proposed."""

    def __init__(
        self,
        clock: Clock,
        timers: Timers,
        replicas: MultiRaft,
        *,
        on_swept: Callable[[Sequence[DueTimers]], None],
        on_ready: Callable[[int, int, bytes], None],
        on_step_back: Callable[[], Awaitable[None]],
        on_named: Callable[[int, Sequence[TimerDetails]], None],
        occurrences: Occurrences,
    ) -> None:
        self._clock = clock
        self._timers = timers
        self._replicas = replicas
        self._on_swept = on_swept
        self._on_ready = on_ready
        self._on_step_back = on_step_back
        self._on_named = on_named
        self._occurrences = occurrences
        self._swept_ms = clock.wall_ms()
        self._pending: dict[int, deque[_Pending]] = {}
        self._unnamed: dict[int, list[TimerDetails]] = {}  # by group: held jobs that were swept, to be fired by name
        self._flows: dict[int, deque[TimerDetails]] = {}  # the same of flows, which take turns
        self._lock = asyncio.Lock()
        self._next_ms = 0
        self._yield_limit_ms = YIELD_MS
        self.on_hold = False
        self.wakeup = Wakeup(clock)
        self._inflight: InflightProposals[list[TimerDetails]] = InflightProposals(
            replicas, on_late=self.wakeup.wake
        )  # with the held jobs that each names
        self.swept_at_mono_ms = clock.mono_ms()

    def wake(self, due_ms: int) -> None:
        """A timer was set; look again if it comes before what the loop sleeps for."""
        if due_ms < self._next_ms:
            self.wakeup.wake()

    def on_watermark(self, group: int, watermark_ms: int) -> None:
        """A `Fire` was applied: what it covers is QUEUED now."""
        pending = self._pending.get(group)
        while pending and pending[0].until_ms <= watermark_ms:
            batch = pending.popleft()
            self._on_ready(group, batch.lane, batch.records)

    def forget(self) -> None:
        """Drop swept batches: the rows will be read again."""
        self._pending.clear()
        self._unnamed.clear()
        self._flows.clear()

    def forget_group(self, group: int) -> None:
        """The group is led no more."""
        self._pending.pop(group, None)
        self._unnamed.pop(group, None)
        self._flows.pop(group, None)
        self._inflight.forget(group)

    def withdraw(self, group: int, lane: int, fire_at_ms: int, serial: int, version: int) -> None:
        """A job moved on after it was swept and before the Fire: take its record out of the batch."""
        pending = self._pending.get(group)
        if not pending:
            return
        start = TIMER_KEY.pack(fire_at_ms, serial, version)
        for index, batch in enumerate(pending):
            position = batch.records.find(start) if batch.lane == lane else -1
            while position % TIMER_BYTES and position > 0:
                position = batch.records.find(start, position + 1)
            if position >= 0:
                left = batch.records[:position] + batch.records[position + TIMER_BYTES :]
                pending[index] = batch._replace(records=left)
                return

    async def yield_to_due_jobs(self) -> None:
        """Before a slice of long work: wait for precise jobs that would fall due during it, or are on their way. One takes a dozen turns
        of the loop to start, and would wait for a slice in each."""
        left_ms = 0 if isinstance(self._clock, VirtualClock) else self._yield_limit_ms
        while (wait_ms := min(self._yield_wait_ms(), left_ms)) > 0:
            await asyncio.sleep(wait_ms / 1000)
            left_ms -= wait_ms
        self._yield_limit_ms = YIELD_MS if left_ms else YIELD_CROWDED_MS

    def _yield_wait_ms(self) -> int:
        now_ms, next_ms = self._clock.wall_ms(), self._timers.next_precise_ms()
        at_ms = next_ms if next_ms is not None and next_ms <= now_ms + SLICE_MS else min(self._timers.precise_swept_ms, now_ms)
        return at_ms + DELIVERY_MS - now_ms

    def lag_ms(self) -> int:
        """How far firing is behind the clock: the age of the oldest timer that is due and still in the wheel."""
        deadline_ms = None if self.on_hold else self._timers.next_deadline_ms()
        return 0 if deadline_ms is None else max(self._clock.wall_ms() - deadline_ms, 0)

    @property
    def pending_count(self) -> int:
        return sum(len(batch.records) // TIMER_BYTES for batches in self._pending.values() for batch in batches)

    async def run_once(self, *, patience_s: float | None = None) -> bool:
        """Fire everything due now; True if there is more than one sweep's worth. Returns when that is applied, or after `patience_s`:
        then a group that does not answer holds up itself alone."""
        async with self._lock:
            self._hold_again()
            now_ms = self._clock.wall_ms()
            self.swept_at_mono_ms = self._clock.mono_ms()
            if self.on_hold:
                self._swept_ms = now_ms
                return False
            # NTP slews the clock, which never makes it read less: a hand ahead of it means that it was set back, be it by 1 ms.
            # A sweep would then give timers up to the hand, which are not due.
            while now_ms < self._timers.hand_ms:
                await self._on_step_back()
                now_ms = self._clock.wall_ms()
            if now_ms - self._swept_ms > OUTAGE_MS:
                self._occurrences.begin_again()
            self._swept_ms = now_ms
            swept, more = self._timers.sweep(now_ms)
            for due in swept:
                if due.records:
                    self._await_watermark(due.group, due.lane, due.records, now_ms)
                if due.occurrences:
                    self._occurrences.add(due.group, due.occurrences)
                for details in due.held:
                    if details.width:
                        self._flows.setdefault(due.group, deque()).append(details)
                    else:
                        self._unnamed.setdefault(due.group, []).append(details)
            if swept and not (self._unnamed or self._flows):
                self._on_swept([due for due in swept if due.group not in self._inflight and self._pending.get(due.group)])
            self._name_flows()
            self._propose(now_ms)
            await self._inflight.wait(patience_s)
            self._hold_again()
            return more or any(group not in self._inflight for group in self._flows)

    def _name_flows(self) -> None:
        """As many as start one full flow's worth of tasks: what else falls due meanwhile waits for these, not for all."""
        capacity = FLOW_TASKS_MAX
        for group in [group for group in self._flows if group not in self._inflight]:
            waiting = self._flows.pop(group)
            while waiting and capacity > 0:
                capacity -= waiting[0].width + 1
                self._unnamed.setdefault(group, []).append(waiting.popleft())
            if waiting:
                self._flows[group] = waiting  # behind the other groups
            if capacity <= 0:
                return

    def _hold_again(self) -> None:
        """Held jobs were named by what has landed; where that was in vain, their timers are set again."""
        for group, named, _ in self._inflight.take_completed():
            if named:
                self._on_named(group, named)

    def _propose(self, now_ms: int) -> None:
        """A Fire for all groups with something put aside, not only those swept now: where the clock was set back before the last turn's
        Fire got its stamp, that Fire fell short of its batch. A group whose last one is still under way comes when that has landed."""
        waiting = [group for group, pending in self._pending.items() if pending]
        for group in dict.fromkeys((*self._unnamed, *waiting)):
            if group not in self._inflight:
                named = self._unnamed.pop(group, [])
                fires = self._fire_held(named)
                if self._pending.get(group):
                    fires.append(Fire(now_ms))
                self._inflight.propose(group, fires, named)

    def _await_watermark(self, group: int, lane: int, records: bytes, now_ms: int) -> None:
        if self._replicas.watermark_ms(group) >= now_ms:
            self._on_ready(group, lane, records)  # a create due at once has moved the watermark already
        else:
            self._pending.setdefault(group, deque()).append(_Pending(now_ms, lane, records))

    @staticmethod
    def _fire_held(held: list[TimerDetails]) -> list[Fire]:
        """Naming a held job clears its mark; the watermark is left alone."""
        return [
            Fire(0, [(details.job_id, details.version) for details in held[start : start + HELD_MAX]])
            for start in range(0, len(held), HELD_MAX)
        ]

    async def run(self) -> None:
        with alarm(self.wakeup.wake) as set_alarm:
            while True:
                if await self.run_once(patience_s=PATIENCE_S):
                    await asyncio.sleep(FLOWS_PAUSE_S if self._flows else 0)
                    continue
                deadline_ms = None if self.on_hold else self._timers.next_deadline_ms()
                now_ms = self._clock.wall_ms()
                self._next_ms = now_ms + IDLE_MS if deadline_ms is None else min(deadline_ms, now_ms + IDLE_MS)
                set_alarm(self._next_ms - now_ms)
                await self.wakeup.wait_until(self._clock.mono_ms() + self._next_ms - now_ms)
                self._next_ms = 0
