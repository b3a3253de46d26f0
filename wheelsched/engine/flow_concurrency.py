"""Enforces the `max_concurrency` of a schedule whose runs are flows.

A flow has no lease for the dispatcher to count, so the state machine keeps the account, from format 2 on. A flow of a schedule takes a
slot when it starts and gives it back when it ends. Slots are counted even without a limit, because one that is set later must see them.
A flow that finds no free slot is parked at the stage `FLOW_PARKED`, without a timer, in the order of its `fire_at` and creation.

schedules   group g schedule_id                 `FlowConcurrencyCountsRow`, while the schedule has running or parked flows
schedules   group g schedule_id r job_id        empty: this flow holds a slot
schedules   group g schedule_id w place         empty: this flow is parked
"""

from __future__ import annotations

from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.retired_limits import decode_retired_limit, retired_limit_key
from wheelsched.model.rows import FORMAT, JobState, decode_definition, encode_body, place_of, row_body
from wheelsched.model.schedules import FLOW_IDLE, FLOW_PARKED

# When a limit is raised or removed, parked flows get their timers back, so that they start at the pace of any flows that are due
# together. Each one that starts wakes this many more, so no command has to touch them all.
_WAKE_MAX: Final = 2
_NO_LIMIT: Final = 1 << 62


class FlowConcurrencyCountsRow(msgspec.Struct, array_like=True, gc=False):
    """The number of a schedule's flows that are running, and the number that are parked (due, but waiting because of `max_concurrency`).

    `first_place` is the sort key at which to start scanning for parked flows. No parked flow sorts before it, and starting there saves the
    scan from stepping over deleted rows.
    """

    running: int = 0
    parked: int = 0
    first_place: bytes = b""


_decode_counts: Final = msgspec.msgpack.Decoder(FlowConcurrencyCountsRow).decode


def slots_of(context: ApplyContext, flow: JobState) -> ScheduleFlowConcurrencyLimiter | None:
    """Return the semaphore that enforces the `max_concurrency` of this flow's schedule.

    Return None if the job is not a flow, or was not created by a schedule. Also return None if the group still uses data format 1, which
    has no such semaphores.
    """
    run = flow.run
    if run is None or not run.flow or not run.schedule_id or context.group_state.format < 2:
        return None
    return ScheduleFlowConcurrencyLimiter(context, flow.tenant, run.schedule, run.schedule_id)


class ScheduleFlowConcurrencyLimiter:
    """A persistent semaphore that limits how many flows of one schedule run at once (`max_concurrency`).

    Each running flow holds a slot. A flow that finds no free slot is "parked" on a waiting list. This object caches nothing: every method
    goes to the transaction, so an instance cannot become stale.
    """

    def __init__(self, context: ApplyContext, tenant: str, name: str, schedule_id: bytes) -> None:
        self._context = context
        self._definition_key = keys.definition_key(context.group, tenant, name)
        self._retired_key = retired_limit_key(context.group, tenant, name, schedule_id)
        self._schedule_id = schedule_id
        self._key = keys.group_prefix(context.group) + b"g" + schedule_id

    def free_count(self) -> int:
        """Return how many more flows may start."""
        return _NO_LIMIT if (limit := self._limit()) < 0 else max(limit - self._counts().running, 0)

    def _limit(self) -> int:
        """Return the schedule's limit, or -1 for none. A schedule that was deleted before format 8 has none."""
        row = self._context.txn.get(keys.SCHEDULES, self._definition_key)
        if row is not None and (definition := decode_definition(row)).schedule_id == self._schedule_id:
            return definition.max_concurrency
        row = self._context.txn.get(keys.SCHEDULES, self._retired_key)
        return -1 if row is None else decode_retired_limit(row).max_concurrency

    def take(self, flow: JobState) -> None:
        """Give a concurrency slot to a flow that is starting. If more slots are free, wake some of the waiting flows."""
        counts = self._counts()
        counts.running += 1
        self._context.txn.put(keys.SCHEDULES, self._running_key(flow), b"")
        self._store(counts)
        self.wake()

    def park(self, flow: JobState) -> None:
        """Add a flow to those that wait for a concurrency slot. The caller must store the flow's state with the stage `FLOW_PARKED`."""
        counts, place = self._counts(), place_of(flow)
        counts.first_place = min(counts.first_place, place) if counts.parked else place
        counts.parked += 1
        self._context.txn.put(keys.SCHEDULES, self._parked_key(place), b"")
        self._store(counts)

    def release(self, flow: JobState) -> None:
        """Free a running flow's concurrency slot, or remove a waiting flow from the waiting list. Do nothing for any other flow."""
        txn, counts = self._context.txn, self._counts()
        if counts.running and txn.get(keys.SCHEDULES, key := self._running_key(flow)) is not None:
            counts.running -= 1
        elif counts.parked and txn.get(keys.SCHEDULES, key := self._parked_key(place_of(flow))) is not None:
            counts.parked -= 1
        else:
            return
        txn.delete(keys.SCHEDULES, key)
        self._store(counts)

    def unpark_first(self) -> JobState | None:
        """Take the first flow off the waiting list, make it an ordinary due flow again, and return its state.

        Return None if no flow is waiting or no concurrency slot is free.
        """
        context, counts = self._context, self._counts()
        if not counts.parked or not self.free_count():
            return None
        ((key, _),) = context.txn.scan(keys.SCHEDULES, self._parked_key(counts.first_place), keys.prefix_end(self._parked_key(b"")), 1)
        counts.parked, counts.first_place = counts.parked - 1, key[-keys.PLACE_BYTES :]
        context.txn.delete(keys.SCHEDULES, key)
        self._store(counts)
        before = context.txn.state(keys.parse_place(counts.first_place)[2])
        assert before is not None and before.run is not None and before.run.flow == FLOW_PARKED
        after = replace(before, run=replace(before.run, flow=FLOW_IDLE))
        context.change("unpark", before, after)
        return after

    def wake(self) -> None:
        """If concurrency slots are free, take the first few flows off the waiting list, so that their timers start them."""
        for _ in range(min(self.free_count(), _WAKE_MAX) if self._counts().parked else 0):
            self.unpark_first()

    def _running_key(self, flow: JobState) -> bytes:
        return self._key + b"r" + flow.job_id

    def _parked_key(self, place: bytes) -> bytes:
        return self._key + b"w" + place

    def _counts(self) -> FlowConcurrencyCountsRow:
        row = self._context.txn.get(keys.SCHEDULES, self._key)
        return FlowConcurrencyCountsRow() if row is None else _decode_counts(row_body(row))

    def _store(self, counts: FlowConcurrencyCountsRow) -> None:
        self._context.txn.put(keys.SCHEDULES, self._key, FORMAT + encode_body(counts) if counts.running or counts.parked else None)
