"""Decides whether to run or skip each due occurrence of a schedule. The command with that decision also creates the next occurrence.

A hundred thousand plain jobs can fire by moving one watermark, but each occurrence writes about ten rows. So occurrences are handled in
small slices between other work, and no job has to wait behind all of them. If many are due in the same second,
`early_occurrence_decisions.py` handles most of them beforehand.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from typing import Final

import msgspec
import structlog

from wheelsched.cluster.replication import MultiRaft
from wheelsched.cluster.replication.inflight_proposals import PATIENCE_S, InflightProposals
from wheelsched.core.clock import Clock
from wheelsched.core.errors import Unavailable
from wheelsched.engine.schedules import OUTDATED
from wheelsched.model import keys
from wheelsched.model.commands import AnyCommand, Cancel
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import Course, Definition, Overlap
from wheelsched.model.states import TimingLane
from wheelsched.runtime.pacer import pace
from wheelsched.runtime.wakeup import InterruptibleSleep
from wheelsched.scheduler.limits.restore_hold import RestoreHold
from wheelsched.scheduler.schedules.due_occurrences import DueOccurrences
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.scheduler.timers.wheels import OverflowTimerRecord, Timers
from wheelsched.store import Store
from wheelsched.store.scanning import scan_rows

# This many occurrences are read, decided and proposed together, which takes about 7 ms. A plain job that falls due meanwhile waits for two
# or three slices. Larger slices are only slightly faster.
SLICE: Final = 48
# Precise occurrences go first, except in one slice of this many, so that an endless supply of them cannot starve the flexible ones.
FLEXIBLE_TURN: Final = 8
# On a saturated node, a slow commit means a long line of entries and not a sick group. Further slices would only put every other job
# behind them, so the loop waits this long for each.
SATURATED_PATIENCE_S: Final = 0.5
# After this node becomes leader, workers get this long to report runs that have ended, before an overlap policy is applied to those runs.
REPORT_MS: Final = 2_000
TRIES_MAX: Final = 20
# An occurrence that could not be decided is retried after this long. An upgrade of the time-zone data takes a few seconds.
RETRY_DELAY_MS: Final = 10_000
IDLE_MS: Final = 1_000
# A pause in firing longer than this is an outage: occurrences that fell due during it count as missed, not late.
OUTAGE_MS: Final = 30_000

log = structlog.get_logger()


@dataclass(slots=True)
class _DueOccurrence:
    """A due occurrence of a schedule that is waiting for the decision to run or skip it."""

    group: int
    details: OverflowTimerRecord
    tries: int = 0
    was_delayed: bool = False


class OccurrenceLoop:
    """The loop that decides whether to run or skip each due occurrence of a schedule, and proposes that decision to the log.

    It covers the groups that this node leads.
    """

    def __init__(
        self,
        store: Store,
        replicas: MultiRaft,
        clock: Clock,
        timers: Timers,
        timetable: OccurrenceCalculator,
        *,
        hold: RestoreHold,
        group_of_schedule: Callable[[str, str], int],
        is_automatic: bool,
    ) -> None:
        """Create the loop. If `is_automatic` is False, as under a virtual clock, only `run_once` and `decide_now` decide anything."""
        self._store = store
        self._replicas = replicas
        self._clock = clock
        self._timers = timers
        self._timetable = timetable
        self._group_of_schedule = group_of_schedule
        self._is_automatic = is_automatic
        # By lane, what was swept but not examined yet. A few sweeps may deliver a hundred thousand records.
        self._swept = DueOccurrences(timers, SLICE), DueOccurrences(timers, SLICE)
        self._slice_count = 0
        self._retries: deque[_DueOccurrence] = deque()
        self._delayed: deque[tuple[int, _DueOccurrence]] = deque()  # (monotonic time of the retry, occurrence)
        self._named: set[bytes] = set()  # job ids of the occurrences that are in flight or awaiting a retry
        self._wakeup = InterruptibleSleep(clock)
        self._lock = asyncio.Lock()
        self._inflight: InflightProposals[list[_DueOccurrence]] = InflightProposals(replicas, on_late=self._wakeup.wake)
        self._hold = hold
        self._began_mono_ms = 0
        self._began_ms: dict[int, int] = {}  # by group: when firing began; earlier occurrences were missed

    def began_ms(self, group: int) -> int:
        return self._began_ms[group]

    def continue_from(self, group: int, began_ms: int) -> None:
        """Undo what `begin` has just recorded, because the group was only reloaded, and no occurrence was missed."""
        self._began_ms[group] = min(began_ms, self._began_ms[group])

    def begin(self, group: int) -> None:
        """Start handling the schedule occurrences of a group that this node now leads.

        Occurrences that fell due before this moment are subject to their schedule's policy for missed runs. If the previous leader had not
        finished cancelling the runs that `overlap: replace` replaced, this continues that work.
        """
        self._began_ms[group] = self._clock.wall_ms()
        self._began_mono_ms = self._clock.mono_ms()
        if not self._hold.is_on:
            self._resume_cancels(group)

    def _resume_cancels(self, group: int) -> None:
        """Propose the cancellations of replaced runs that the group's last leader left unfinished.

        A schedule with `overlap: replace` may store some of its cancellations for later log entries to carry out.
        """
        rows = scan_rows(self._store, keys.SCHEDULES, keys.pending_cancel_key(group), size=1_000)
        if cancels := [(group, msgspec.msgpack.decode(row, type=Cancel)) for _, row in rows]:
            with suppress(Unavailable):  # the group's next leader finds the rows again
                self._replicas.propose_many(cancels, own=True)

    def begin_again(self) -> None:
        """Note that an outage has just ended, so that schedule occurrences that fell due during it count as missed instead of late.

        This applies to all groups that this node leads.
        """
        for group in self._began_ms:
            self.begin(group)

    def end(self, group: int) -> None:
        """Drop the pending occurrences of a group that this node no longer leads."""
        del self._began_ms[group]
        for swept in self._swept:
            swept.drop_group(group)
        for item in [*self._retries, *(item for _, item in self._delayed)]:
            if item.group == group:
                self._named.discard(item.details.job_id)
        self._retries = deque(item for item in self._retries if item.group != group)
        self._delayed = deque(rest for rest in self._delayed if rest[1].group != group)
        self._named.difference_update(item.details.job_id for item in self._inflight.forget(group) or ())

    def step_back(self, now_ms: int) -> None:
        """Drop all pending occurrences, because the wall clock was set back and the timers will be reloaded."""
        for group, began_ms in self._began_ms.items():
            self._began_ms[group] = min(began_ms, now_ms)
        for swept in self._swept:
            swept.clear()
        self._retries.clear()
        self._delayed.clear()
        self._named.clear()

    def add(self, group: int, lane: int, records: bytes) -> None:
        """Queue due schedule occurrences, given as packed timers, so that the loop decides whether to run or skip them."""
        self._swept[lane].add(group, records)
        self._wakeup.wake()

    def __contains__(self, job_id: bytes) -> bool:
        """Return whether the loop is working on the schedule occurrence with this job id.

        This is True while the decision to run or skip the occurrence is in progress or is waiting to be retried. A due occurrence whose
        turn has not come yet is still tracked by `Timers` instead.
        """
        return job_id in self._named

    def __len__(self) -> int:
        return len(self._named) + sum(map(len, self._swept))

    async def run(self) -> None:
        while True:
            await self._wakeup.wait_until(self._clock.mono_ms() + IDLE_MS)
            if self._is_automatic:
                while self._waits and not self._hold.is_on:
                    if not await self._slice(SATURATED_PATIENCE_S if self._replicas.is_saturated() else PATIENCE_S):
                        break  # only groups with a proposal in flight are left; a reply wakes the loop
                    await asyncio.sleep(0)
                    if self._swept[TimingLane.FLEXIBLE] and not self._swept[TimingLane.PRECISE]:
                        await pace()

    async def run_once(self) -> bool:
        """Decide whether to run or skip up to `SLICE` due occurrences. Return False if none is pending or the cluster is on hold."""
        if not self._waits or self._hold.is_on:
            return False
        await self._slice(None)
        return True

    @property
    def _waits(self) -> bool:
        return bool(any(self._swept) or self._retries or self._inflight.has_completed or self._is_delay_over)

    @property
    def _is_delay_over(self) -> bool:
        return bool(self._delayed) and self._delayed[0][0] <= self._clock.mono_ms()

    async def decide_now(self, tenant: str, name: str) -> None:
        """Run or skip a schedule's next occurrence right away if it is due. Call this before changing the schedule."""
        group = self._group_of_schedule(tenant, name)
        for _ in range(TRIES_MAX):
            found = self._timetable.read(group, tenant, name)
            now_ms = self._clock.wall_ms()
            began_ms = self._began_ms.get(group)
            if began_ms is None or found is None or found[0].paused or found[1].next_at_ms == -1 or found[1].next_fire_at_ms > now_ms:
                return
            if self._hold.is_on:
                raise Unavailable(
                    f"schedule {name} has an occurrence due and cannot be changed while the cluster is on hold; "
                    "release it with `wheelsched cluster release`",
                    retry_after_s=60,
                )
            command = self._timetable.decide(*found, now_ms=now_ms, began_ms=began_ms, check=True)
            await self._replicas.propose_many(((group, command),), own=True).future

    async def _slice(self, patience_s: float | None) -> bool:
        """Decide whether to run or skip up to `SLICE` due occurrences, and wait up to `patience_s` for the commands to be applied.

        Return False if no occurrence was handled, for example because all pending ones are in groups that have a proposal in flight.
        """
        async with self._lock:
            self._settle()
            batch = self._take()
            try:
                await self._decide(batch, patience_s)
            except BaseException:
                self._named.difference_update(item.details.job_id for item in batch)
                raise
            return bool(batch)

    def _take(self) -> list[_DueOccurrence]:
        """Remove and return up to `SLICE` due occurrences, starting with those that are being retried.

        Occurrences of groups with a proposal in flight are passed over, so that they block no others.
        """
        while self._is_delay_over:
            self._retries.append(self._delayed.popleft()[1])
        batch: list[_DueOccurrence] = []
        passed = 0
        while len(batch) < SLICE and passed < len(self._retries):
            item = self._retries.popleft()
            if item.group in self._inflight:
                self._retries.append(item)
                passed += 1
            else:
                batch.append(item)
        self._slice_count += 1
        for swept in self._swept if self._slice_count % FLEXIBLE_TURN else reversed(self._swept):
            taken = swept.take(SLICE - len(batch), lambda group: group in self._inflight)
            batch += [_DueOccurrence(group, details) for group, details in taken]
        self._named.update(item.details.job_id for item in batch)
        return batch

    async def _decide(self, batch: list[_DueOccurrence], patience_s: float | None) -> None:
        now_ms = self._clock.wall_ms()
        proposed: dict[int, tuple[list[AnyCommand], list[_DueOccurrence]]] = {}  # by group
        deferred: list[_DueOccurrence] = []
        for item, definition, course in self._read(batch):
            if course.next_fire_at_ms > now_ms:
                self._again(item)  # the clock was set back meanwhile
                continue
            began_ms = self._began_ms[item.group]
            if self._must_wait_for_reports(definition, course, began_ms):
                deferred.append(item)
                continue
            try:
                decided = self._timetable.decide(definition, course, now_ms=now_ms, began_ms=began_ms, check=item.tries > 0)
            except Exception as error:
                # An error here affects only this schedule, and must not stop the node, or each next leader in turn. For example, the
                # schedule was accepted under newer time-zone data or grammar, or an upgrade has just removed its zone's file.
                self._retry_later(item, definition.name, repr(error))
                continue
            commands, items = proposed.setdefault(item.group, ([], []))
            commands.append(decided)
            items.append(item)
        for group, (commands, items) in proposed.items():
            self._inflight.propose(group, commands, items)
        await self._inflight.wait(patience_s)
        self._settle()
        if deferred:
            self._retries.extend(deferred)
            if len(deferred) == len(batch):
                await asyncio.sleep(0.05)

    def _settle(self) -> None:
        """Process the completed proposals, and retry the occurrences whose decisions were rejected as outdated."""
        for _, items, replies in self._inflight.take_completed():
            for index, item in enumerate(items):
                if not isinstance(replies, Exception) and replies[index].refusal == OUTDATED:
                    self._again(item)
                else:
                    # Either it was decided, or leadership was lost and the next leader will load it again.
                    self._named.discard(item.details.job_id)

    def _read(self, batch: list[_DueOccurrence]) -> list[tuple[_DueOccurrence, Definition, Course]]:
        """Return each occurrence in `batch` with its schedule's definition and stored progress.

        Drop any occurrence that is no longer the next one of its schedule.
        """
        batch = [item for item in batch if item.group in self._began_ms]
        found: dict[bytes, tuple[JobState, Definition, Course]] = {}
        for group, items in groupby(batch, key=lambda item: item.group):
            found |= self._timetable.read_next(group, [item.details.job_id for item in items])
        schedules = []
        for item in batch:
            if (read := found.get(item.details.job_id)) is not None:
                schedules.append((item, *read[1:]))
            else:
                self._named.discard(item.details.job_id)
        return schedules

    def _must_wait_for_reports(self, definition: Definition, course: Course, began_ms: int) -> bool:
        """Return whether to postpone an occurrence until workers have had time to report to this new leader.

        Just after a change of leader, a schedule's earlier runs may look active only because their workers have not yet reported that they
        ended. Deciding the occurrence now could apply the schedule's overlap policy although nothing overlaps.
        """
        return (
            self._is_automatic
            and bool(course.runs)
            and definition.overlap != Overlap.ALLOW
            and course.next_fire_at_ms < began_ms
            and self._clock.mono_ms() - self._began_mono_ms < REPORT_MS
        )

    def _again(self, item: _DueOccurrence) -> None:
        item.tries += 1
        if item.tries < TRIES_MAX:
            self._retries.append(item)
            self._wakeup.wake()
        else:
            self._retry_later(item, "", "its schedule changed during every attempt")

    def _retry_later(self, item: _DueOccurrence, schedule: str, error: str) -> None:
        """Retry an occurrence after `RETRY_DELAY_MS`, without a limit on the retries. Only its first failure is logged."""
        if not item.was_delayed:
            log.error("occurrence_not_decided", schedule=schedule, queue=item.details.queue.name, error=error)
        item.tries, item.was_delayed = 1, True
        self._delayed.append((self._clock.mono_ms() + RETRY_DELAY_MS, item))
