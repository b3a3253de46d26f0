"""What waits: wheels for each group, and a table for the timers that need more than their record holds.

A job's record leads to its row by (fire_at, serial). A retry is due at another time than its row's, and a held job
must be fired by name: both are few, and have an entry in `special` keyed by the serial. The next occurrences of schedules are
held too, but may be very many: theirs are swept as packed records and looked up when their turn comes.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from wheelsched.model.flows import is_parked_flow, is_running_flow
from wheelsched.model.rows import KIND_HELD, KIND_JOB, KIND_NEXT, KIND_RETRY, TIMER, JobState, due_at_ms, timer_flags
from wheelsched.model.schedules import Phase
from wheelsched.model.states import Status
from wheelsched.scheduler.queues import QueueState
from wheelsched.scheduler.running_flows import RunningFlows
from wheelsched.scheduler.structures import TimingWheel, WheelSet

# What one sweep may give at most; about 64 wheels share it, precise ones first.
SWEEP_RECORDS_MAX = 32_768
SWEEP_DETAILS_MAX = 2_048
_NEXT, _BUFFERED = int(Phase.NEXT), int(Phase.BUFFERED)
# The kind is in the word's low byte.
_FLAGS_AT = 20
_KINDS = bytes(byte & 7 for byte in range(256))
_RUNS_OF_KIND = re.compile(rb"(?s)(.)\1*")


# A group has three wheels, swept in this order. Retries have one of their own so that it is known when the next job is due whose time
# somebody chose: theirs is drawn by lot, and endpoints that are down make hundreds a second.
_PRECISE, _RETRIES, _FLEXIBLE = range(3)
LANE_OF_RANK = (0, 0, 1)


class TimerDetails(NamedTuple):
    """A timer that is not simply its job's `fire_at`."""

    job_id: bytes
    version: int
    fire_at_ms: int
    priority: int
    queue: QueueState
    retry: bool
    serial: int
    width: int = 0  # of a flow: how many tasks start with it


class DueTimers(NamedTuple):
    """What a sweep found for one group and lane: records to ready once the watermark covers them, held jobs to fire by name, and
    the packed records of occurrences, which need their successors to fire."""

    group: int
    lane: int
    records: bytes
    held: list[TimerDetails]
    occurrences: bytes


class Timers:
    """Timers of all groups of this node up to the loaded mark of each group and lane.

    `loaded_ms[lane][group]`: everything due before it, and above the watermark when loaded, is in the wheel; what comes in below
    it must be added here, what comes in at or above it is left to the loader."""

    def __init__(self, group_count: int, now_ms: int) -> None:
        self._group_count = group_count
        self._wheels = WheelSet(len(LANE_OF_RANK) * group_count, now_ms)
        self._precise = [self._wheels.wheel(group) for group in range(group_count)]
        self.precise_swept_ms = 0  # when one of those was due last
        self._details: list[dict[int, TimerDetails]] = [{} for _ in range(group_count)]
        self._next: list[dict[int, TimerDetails]] = [{} for _ in range(group_count)]
        self.loaded_ms: list[list[int]] = [[0] * group_count, [0] * group_count]
        self.flows = RunningFlows()

    def __len__(self) -> int:
        return len(self._wheels)

    @property
    def reserved_bytes(self) -> int:
        return self._wheels.reserved_bytes

    def clear(self, now_ms: int) -> None:
        """Forget everything; the loader starts again from marks set by the caller."""
        self._wheels.clear(now_ms)
        for table in self._details:
            for details in table.values():
                if details.retry:
                    details.queue.retrying[details.priority] -= 1
            table.clear()
        for waiting in self._next:
            waiting.clear()
        for group in range(self._group_count):
            self.flows.clear_group(group)

    def clear_group(self, group: int) -> None:
        """The group is led no more."""
        for details in self._details[group].values():
            if details.retry:
                details.queue.retrying[details.priority] -= 1
        self._details[group].clear()
        self._next[group].clear()
        self.flows.clear_group(group)
        for rank, lane in enumerate(LANE_OF_RANK):
            self.loaded_ms[lane][group] = 0
            wheel = self._wheels.wheel(rank * self._group_count + group)
            wheel.clear(wheel.hand_ms)

    @property
    def hand_ms(self) -> int:
        return self._wheels.hand_ms

    def add(self, group: int, state: JobState, queue: QueueState) -> None:
        """Set the timer of a waiting job if it falls before the loaded mark."""
        if is_running_flow(state):
            self.flows.add(group, state, queue)
            return
        due_ms = due_at_ms(state)
        if due_ms >= self.loaded_ms[state.lane][group] and state.status != Status.RETRYING:
            return
        run = state.run
        kind = KIND_RETRY if state.status == Status.RETRYING else KIND_HELD if state.held else KIND_JOB
        if kind != KIND_JOB:
            self._forget_details(group, state.serial)
            retry = kind == KIND_RETRY
            width = 0 if run is None else run.flow_width
            details = TimerDetails(state.job_id, state.version, state.fire_at_ms, state.priority, queue, retry, state.serial, width)
            if run is not None and run.phase == _NEXT:
                self._next[group][state.serial] = details
                kind = KIND_NEXT
            else:
                self._details[group][state.serial] = details
                # A retry that is held too is fired by name, like any held job.
                kind = KIND_HELD if state.held else KIND_RETRY
            if retry:
                queue.retrying[state.priority] += 1
            if (state.held and run is not None and run.phase == _BUFFERED) or is_parked_flow(state):
                return  # what it waits for is no instant
        wheel = self._wheel_of(group, state)
        wheel.add(due_ms, state.serial, state.version, timer_flags(queue.number, state.priority, kind, state.callback))

    def add_records(self, group: int, lane: int, records: bytes) -> None:
        """Plain jobs' timers, packed, as the loader reads them."""
        self._wheels.wheel((_FLEXIBLE if lane else _PRECISE) * self._group_count + group).add_batch(records)

    def _wheel_of(self, group: int, state: JobState) -> TimingWheel:
        rank = _FLEXIBLE if state.lane else _RETRIES if state.status == Status.RETRYING else _PRECISE
        return self._wheels.wheel(rank * self._group_count + group)

    def cancel(self, group: int, state: JobState) -> None:
        """Remove the timer that `add` set for this very state, if it did."""
        if is_running_flow(state):
            self.flows.remove(group, state.job_id)
            return
        due_ms = due_at_ms(state)
        if due_ms >= self.loaded_ms[state.lane][group] and state.status != Status.RETRYING:
            return
        if state.status == Status.RETRYING or state.held:
            self._forget_details(group, state.serial)
        self._wheel_of(group, state).cancel(due_ms, state.serial, state.version)

    def on_named(self, group: int, state: JobState) -> None:
        """A held job was fired: its timer is out of the wheel, or it never had one."""
        self._forget_details(group, state.serial)

    def _forget_details(self, group: int, serial: int) -> None:
        self._next[group].pop(serial, None)
        details = self._details[group].pop(serial, None)
        if details is not None and details.retry:
            details.queue.retrying[details.priority] -= 1

    def details_of(self, group: int, serial: int) -> TimerDetails | None:
        return self._details[group].get(serial) or self._next[group].get(serial)

    def all_details(self, group: int) -> list[TimerDetails]:
        """Retries whose time has not come, and held jobs."""
        return [*self._details[group].values(), *self._next[group].values()]

    def take_next(self, group: int, records: bytes) -> list[TimerDetails]:
        """The occurrences that swept records are of, but for those that have moved on; their timers are gone."""
        table = self._next[group]
        taken = []
        for _, serial, version, _ in TIMER.iter_unpack(records):
            details = table.get(serial)
            if details is not None and details.version == version:
                taken.append(table.pop(serial))
        return taken

    def next_deadline_ms(self) -> int | None:
        deadline = self._wheels.next_deadline()
        return None if deadline < 0 else deadline

    def next_precise_ms(self) -> int | None:
        """The same without retries and flexible jobs."""
        return min([deadline for wheel in self._precise if (deadline := wheel.next_deadline()) >= 0], default=None)

    def sweep(self, now_ms: int) -> tuple[list[DueTimers], bool]:
        """Everything due by `now_ms` within the budget, and whether there is more."""
        # Special ones are looked up one by one, some 5 us each: a sweep of 32,768 of them held the loop for a third of a second.
        are_few = sum(map(len, self._details)) <= SWEEP_DETAILS_MAX
        records_max = SWEEP_RECORDS_MAX if are_few else SWEEP_DETAILS_MAX
        swept = self._wheels.sweep(now_ms, records_max)
        if swept and swept[0][0] < self._group_count:
            self.precise_swept_ms = now_ms
        found = [self._resolve(index, records) for index, records in swept]
        return found, self._wheels.hand_ms < now_ms

    def _resolve(self, index: int, records: bytes) -> DueTimers:
        """Turn records of retries into records of their rows, and set held jobs apart."""
        rank, group = divmod(index, self._group_count)
        lane, table = LANE_OF_RANK[rank], self._details[group]
        if not table and not self._next[group]:
            return DueTimers(group, lane, records, [], b"")
        plain: list[bytes] = []
        held: list[TimerDetails] = []
        occurrences: list[bytes] = []
        # Record by record a full sweep took 33 ms; by runs of one kind it takes what the special ones cost.
        for run in _RUNS_OF_KIND.finditer(records[_FLAGS_AT :: TIMER.size].translate(_KINDS)):
            kind = run[1][0]
            part = records[run.start() * TIMER.size : run.end() * TIMER.size]
            if kind == KIND_JOB:
                plain.append(part)
            elif kind == KIND_NEXT:
                occurrences.append(part)
            else:
                self._look_up(group, part, plain, held)
        return DueTimers(group, lane, b"".join(plain), held, b"".join(occurrences))

    def _look_up(self, group: int, records: bytes, plain: list[bytes], held: list[TimerDetails]) -> None:
        table = self._details[group]
        for _, serial, version, flags in TIMER.iter_unpack(records):
            details = table.get(serial)
            if details is None or details.version != version:
                continue  # its job has moved on
            if not details.width:  # a flow may have to wait for its turn, and is known here until then
                self._forget_details(group, serial)
            if flags & 7 == KIND_HELD:
                held.append(details)
            else:
                plain.append(TIMER.pack(details.fire_at_ms, serial, version, flags & ~7 | KIND_JOB))


def pack(states: Sequence[tuple[JobState, QueueState]]) -> bytes:
    """Ready records of QUEUED jobs."""
    return b"".join(
        TIMER.pack(state.fire_at_ms, state.serial, state.version, timer_flags(queue.number, state.priority, KIND_JOB, state.callback))
        for state, queue in states
    )
