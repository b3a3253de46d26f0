"""Takes due timers from the timing wheels, proposes a `Fire` for each group, and makes the jobs ready once it is applied.

Most jobs fire when the watermark passes them. A *held* job fires only if a `Fire` *names* it, that is, lists its id.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Container, Sequence
from typing import NamedTuple

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.replication.inflight_proposals import PATIENCE_S, InflightProposals
from wheelsched.core.clock import Clock
from wheelsched.core.limits import FLOW_TASKS_MAX
from wheelsched.model.commands import Fire
from wheelsched.model.rows import TIMER_BYTES, TIMER_KEY, JobState, due_at_ms
from wheelsched.runtime.clock import VirtualClock
from wheelsched.runtime.pacer import Share
from wheelsched.runtime.precise_timer import alarm
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.scheduler.limits.flexible_budget import FlexibleBudget
from wheelsched.scheduler.limits.restore_hold import RestoreHold
from wheelsched.scheduler.schedules.occurrences import OUTAGE_MS, OccurrenceLoop
from wheelsched.scheduler.timers.beat import NodeBeat
from wheelsched.scheduler.timers.wheels import DueTimers, OverflowTimerRecord, Timers

HELD_MAX = 100  # the most held jobs that one `Fire` names
IDLE_MS = 1_000
# No timer waits for a beat that would leave a job less than this to meet its start deadline.
START_MARGIN_MS = 200
# The pause between two batches of flows, so that claims for the first batch's tasks reach the log ahead of the second batch.
FLOWS_PAUSE_S = 0.005
# How long a due job takes to reach its worker or receiver.
DELIVERY_MS = 10


class _JobsAwaitingWatermark(NamedTuple):
    """Due jobs that have left the timing wheel, and enter their ready queues when the group's watermark reaches `until_ms`."""

    until_ms: int
    lane: int
    records: bytes


class FireLoop:
    """The loop that fires the due jobs of all groups that this node leads.

    Most jobs fire when the watermark passes them. A *held* job fires only if a `Fire` command lists its id.

    Args:
        wakeup: The sleep between two sweeps, which other components interrupt.
        on_swept: Called with the due timers just before their `Fire` is proposed, the time, and the tenants whose held jobs fire too.
        on_ready: Called with (group, lane, packed records) of jobs that have become QUEUED.
        on_step_back: Awaited when the wall clock was set back. It must reload the timing wheels.
        on_named: Called with the held jobs that a completed `Fire` listed. It must set new timers for any that did not fire. That
            happens if the `Fire` has a timestamp before the job's due time.
        on_paced: Receives each due held job whose timer starts no precise job, with its group. It must have the job fired.
        occurrences: Receives the due occurrences of schedules.
        budget: Says how long flexible jobs may wait to be fired.
        beat: Says when a busy node sweeps its wheels.
        has_start_deadline_before: Returns whether a waiting job must start before a wall time.
    """

    def __init__(
        self,
        clock: Clock,
        timers: Timers,
        replicas: MultiRaft,
        *,
        hold: RestoreHold,
        wakeup: InterruptibleSleep,
        on_swept: Callable[[Sequence[DueTimers], int, Container[str]], None],
        on_ready: Callable[[int, int, bytes], None],
        on_step_back: Callable[[], Awaitable[None]],
        on_named: Callable[[int, Sequence[OverflowTimerRecord]], None],
        on_paced: Callable[[int, OverflowTimerRecord], None],
        occurrences: OccurrenceLoop,
        budget: FlexibleBudget,
        beat: NodeBeat,
        has_start_deadline_before: Callable[[int], bool],
    ) -> None:
        self._clock = clock
        self._timers = timers
        self._replicas = replicas
        self._on_swept = on_swept
        self._on_ready = on_ready
        self._on_step_back = on_step_back
        self._on_named = on_named
        self._on_paced = on_paced
        self._occurrences = occurrences
        self._budget = budget
        self._beat = beat
        self._has_start_deadline_before = has_start_deadline_before
        # When a virtual clock moves, everything that is due must fire before the call returns.
        self._takes_flexible: Callable[[int], bool] = (lambda _count: True) if isinstance(clock, VirtualClock) else budget.lets_fire
        self._swept_ms = clock.wall_ms()
        self._pending: dict[int, deque[_JobsAwaitingWatermark]] = {}
        self._unnamed: dict[int, list[OverflowTimerRecord]] = {}  # by group: due held jobs that no `Fire` has named yet
        self._flows: dict[int, deque[OverflowTimerRecord]] = {}  # by group: due flows, which are fired a few at a time
        self._lock = asyncio.Lock()
        self._next_ms = 0
        self._hold = hold
        self.wakeup = wakeup
        self._inflight: InflightProposals[list[OverflowTimerRecord]] = InflightProposals(
            replicas, on_late=self.wakeup.wake
        )  # the context is the held jobs that the proposal names
        self.swept_at_mono_ms = clock.mono_ms()

    def wake(self, due_ms: int) -> None:
        """Wake the loop if it would otherwise sleep past `due_ms`, the due time of a new timer."""
        if due_ms < self._next_ms or (not self._next_ms and due_ms <= self._clock.wall_ms()):  # the latter must not wait for a beat
            self.wakeup.wake()

    def on_watermark(self, group: int, watermark_ms: int) -> None:
        """Move the due jobs that were waiting for the group's watermark to reach `watermark_ms` into their ready queues."""
        pending = self._pending.get(group)
        while pending and pending[0].until_ms <= watermark_ms:
            batch = pending.popleft()
            self._on_ready(group, batch.lane, batch.records)

    def forget(self) -> None:
        """Drop all due jobs that are waiting for a `Fire`, because they are about to be reloaded from disk."""
        self._pending.clear()
        self._unnamed.clear()
        self._flows.clear()

    def forget_group(self, group: int) -> None:
        """Forget a group that this node no longer leads. Drop its due jobs that are waiting for a `Fire`, and its proposal in flight."""
        self._pending.pop(group, None)
        self._unnamed.pop(group, None)
        self._flows.pop(group, None)
        self._inflight.forget(group)

    def withdraw(self, group: int, lane: int, fire_at_ms: int, serial: int, version: int) -> None:
        """Keep a due job from entering its ready queue, because it changed after its timer went off but before the `Fire` was applied."""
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

    def may_hold(self, group: int, state: JobState) -> bool:
        """Return whether a due job may still be on its way to its ready queue: in a timing wheel, or waiting for its `Fire`."""
        if (deadline_ms := self._timers.next_deadline_ms()) is not None and deadline_ms <= due_at_ms(state):
            return True
        start = TIMER_KEY.pack(state.fire_at_ms, state.serial, state.version)
        return any(start in batch.records for batch in self._pending.get(group, ()))

    def has_unfired(self, due_by_ms: int) -> bool:
        """Return whether timers that were due by `due_by_ms` are still in a timing wheel, or waiting for their `Fire`."""
        if self._hold.is_on:
            return False
        if (deadline_ms := self._timers.next_deadline_ms()) is not None and deadline_ms <= due_by_ms:
            return True
        return any(
            TIMER_KEY.unpack_from(batch.records)[0] <= due_by_ms for batches in self._pending.values() for batch in batches if batch.records
        )

    def is_firing(self, group: int) -> bool:
        """Return whether held jobs of a group may have left the timing wheel without their `Fire` having been applied."""
        return group in self._unnamed or group in self._inflight

    def background_share(self) -> Share:
        """Return how much of the event loop the pacer may use, given the precise jobs that are starting."""
        if isinstance(self._clock, VirtualClock):
            return Share.NORMAL
        if self._budget.is_holding:
            return Share.BESIDE_BURST
        return Share.BESIDE_PRECISE_JOB if 0 <= self._clock.wall_ms() - self._timers.precise_swept_ms < DELIVERY_MS else Share.NORMAL

    def lag_ms(self) -> int:
        """Return how far firing is behind the clock: the age of the oldest due timer that is still in a wheel."""
        deadline_ms = None if self._hold.is_on else self._timers.next_deadline_ms(self._budget.fire_delay_ms)
        return 0 if deadline_ms is None else max(self._clock.wall_ms() - deadline_ms, 0)

    @property
    def pending_count(self) -> int:
        return sum(len(batch.records) // TIMER_BYTES for batches in self._pending.values() for batch in batches)

    async def run_once(self, *, patience_s: float | None = None) -> bool:
        """Take the due timers from the timing wheels and fire their jobs. Return True if more are due than one pass could handle.

        Wait up to `patience_s` for the commands to be applied. With that limit, an unresponsive group delays only its own jobs.
        """
        async with self._lock:
            self._hold_again()
            now_ms = self._clock.wall_ms()
            self.swept_at_mono_ms = self._clock.mono_ms()
            if self._hold.is_on:
                self._swept_ms = now_ms
                return False
            # NTP slewing never makes the clock go backwards, so if the wheel's hand is even 1 ms ahead, the clock was set back. A sweep
            # would then return timers up to the hand, which are not due yet.
            while now_ms < self._timers.hand_ms:
                await self._on_step_back()
                now_ms = self._clock.wall_ms()
            if now_ms - self._swept_ms > OUTAGE_MS:
                self._occurrences.begin_again()
            self._swept_ms = now_ms
            swept, more = self._timers.sweep(now_ms, self._takes_flexible)
            if swept:
                self._beat.on_swept(now_ms, sum([len(due.records) for due in swept if not due.lane]) // TIMER_BYTES)
            for due in swept:
                if due.records:
                    self._await_watermark(due.group, due.lane, due.records, now_ms)
                if due.occurrences:
                    self._occurrences.add(due.group, due.lane, due.occurrences)
                for details in due.held:
                    if details.is_paced and not isinstance(self._clock, VirtualClock):
                        self._on_paced(due.group, details)
                    elif details.width:
                        self._flows.setdefault(due.group, deque()).append(details)
                    else:
                        self._unnamed.setdefault(due.group, []).append(details)
            self._name_flows()
            if swept:
                tenants = {details.queue.tenant for held in self._unnamed.values() for details in held}
                self._on_swept([due for due in swept if due.group not in self._inflight and self._pending.get(due.group)], now_ms, tenants)
            self._propose(now_ms)
            await self._inflight.wait(patience_s)
            self._hold_again()
            return more or any(group not in self._inflight for group in self._flows)

    def _name_flows(self) -> None:
        """Select the due flows that the next `Fire` commands will start.

        The selected flows start about `FLOW_TASKS_MAX` tasks at most. The remaining flows wait for a later pass, so that other due jobs are
        delayed by one such batch at most.
        """
        capacity = FLOW_TASKS_MAX
        for group in [group for group in self._flows if group not in self._inflight]:
            waiting = self._flows.pop(group)
            while waiting and capacity > 0:
                capacity -= waiting[0].width + 1
                self._unnamed.setdefault(group, []).append(waiting.popleft())
            if waiting:
                self._flows[group] = waiting  # reinserted last, so that the other groups go first next time
            if capacity <= 0:
                return

    def _hold_again(self) -> None:
        """Collect the completed `Fire` proposals, and have new timers set for any jobs that they listed by id but did not fire.

        The `on_named` callback sets those timers.
        """
        for group, named, _ in self._inflight.take_completed():
            if named:
                self._on_named(group, named)

    def _propose(self, now_ms: int) -> None:
        """Propose a `Fire` for each group that has due jobs waiting to be fired. Skip the groups that have a proposal in flight.

        This also covers jobs that an earlier `Fire` missed. A `Fire` cannot move the watermark past its log entry's timestamp, so it misses
        jobs if the clock is set back just before the entry is stamped.
        """
        waiting = [group for group, pending in self._pending.items() if pending]
        for group in dict.fromkeys((*self._unnamed, *waiting)):
            if group not in self._inflight:
                named = self._unnamed.pop(group, [])
                fires = self._fire_held(named)
                if self._pending.get(group):
                    fires.append(Fire(now_ms))
                self._inflight.propose(group, fires, named)

    def _await_watermark(self, group: int, lane: int, records: bytes, now_ms: int) -> None:
        """Keep due timer records until the group's watermark reaches `now_ms`, or make their jobs ready at once if it already has."""
        if self._replicas.watermark_ms(group) >= now_ms:
            self._on_ready(group, lane, records)  # creating an immediately due job has already moved the watermark
        else:
            self._pending.setdefault(group, deque()).append(_JobsAwaitingWatermark(now_ms, lane, records))

    @staticmethod
    def _fire_held(held: list[OverflowTimerRecord]) -> list[Fire]:
        """Return `Fire` commands that fire these jobs by id, at most `HELD_MAX` each, without moving the watermark."""
        return [
            Fire(0, [(details.job_id, details.version) for details in held[start : start + HELD_MAX]])
            for start in range(0, len(held), HELD_MAX)
        ]

    def _next_sweep_ms(self) -> int | None:
        """Return the wall time of the next sweep, or None if no timer needs one."""
        due_ms = None if self._hold.is_on else self._timers.next_deadline_ms(self._budget.fire_delay_ms)
        if due_ms is None:
            return None
        sweep_ms = self._beat.sweep_time_ms(due_ms)
        return due_ms if self._has_start_deadline_before(sweep_ms + START_MARGIN_MS) else sweep_ms

    async def run(self) -> None:
        with alarm(self.wakeup.wake) as set_alarm:
            while True:
                if await self.run_once(patience_s=PATIENCE_S):
                    await asyncio.sleep(FLOWS_PAUSE_S if self._flows else 0)
                    continue
                deadline_ms = self._next_sweep_ms()
                now_ms = self._clock.wall_ms()
                self._next_ms = now_ms + IDLE_MS if deadline_ms is None else min(deadline_ms, now_ms + IDLE_MS)
                set_alarm(self._next_ms - now_ms)
                # The loop's own timer may ring a millisecond early, which would split a beat in two.
                slack_ms = self._next_ms > now_ms and self._beat.is_active
                await self.wakeup.wait_until(self._clock.mono_ms() + self._next_ms - now_ms + slack_ms)
                self._next_ms = 0
