"""Proposes the batches that correct a group's rows after its time has gone back.

The leader finds the affected rows, so the other replicas only read those. Every step may be repeated, and the group's state records how far
the rewind has got, so a new leader continues from there.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import structlog

from wheelsched.cluster.replication import MultiRaft
from wheelsched.core.errors import InvalidSchedule, Unavailable
from wheelsched.engine.rewind import is_affected
from wheelsched.model import keys
from wheelsched.model.commands import AdvanceRewind, AnyCommand, EndRewind, Reply, RewindJobs, RewindOtherRows
from wheelsched.model.rewinds import JOBS, OTHER_ROWS, SCHEDULES
from wheelsched.model.rows import GroupState, JobState, decode_course, decode_state
from wheelsched.runtime.pacer import pace, paced, paced_writes
from wheelsched.scheduler.log_entry_budget import WORK_MAX
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.services.rewind.schedules import plan_schedule
from wheelsched.store import Store

SCHEDULES_PER_STEP = 48
JOBS_PER_STEP = 200
_OTHER_ROWS_PER_STEP: Final = 200
# If no job is affected, the cursor is saved after this many steps.
_UNSAVED_STEPS_MAX: Final = 100
_TRIES_MAX: Final = 20

log = structlog.get_logger()


class RewindSteps:
    """Takes one rewind of one group to its end."""

    def __init__(self, store: Store, replicas: MultiRaft, timetable: OccurrenceCalculator, group: int) -> None:
        self._store = store
        self._replicas = replicas
        self._timetable = timetable
        self._group = group
        self._number = replicas.group_state(group).rewind_count

    async def run(self) -> None:
        """Correct the remaining rows. Raise `Unavailable` or `OutcomeUnknown` if the leadership or the rewind has changed."""
        while (rewinding := self._state().rewinding) is not None:
            cursor = rewinding.cursor and keys.group_prefix(self._group) + rewinding.cursor
            if rewinding.stage == SCHEDULES:
                await self._correct_schedules(cursor)
            elif rewinding.stage == JOBS:
                await self._correct_jobs(cursor)
            elif not (await self._propose([RewindOtherRows(_OTHER_ROWS_PER_STEP)]))[0].cursor:
                await self._replicas.propose_first(self._group, EndRewind(self._number)).future
                return

    def _state(self) -> GroupState:
        state = self._replicas.group_state(self._group)
        if not self._replicas.leads(self._group) or state.rewind_count != self._number or state.rewinding is None:
            raise Unavailable(f"group {self._group} has another leader or another rewind")
        return state

    async def _propose(self, commands: Sequence[AnyCommand]) -> list[Reply]:
        async with paced_writes():
            self._state()
            return await self._replicas.propose_many([(self._group, command) for command in commands], own=True).future

    def _rows_after(self, family: str, prefix: bytes, cursor: bytes, limit: int) -> Sequence[tuple[bytes, bytes]]:
        return self._store.scan(family, cursor + b"\0" if cursor else prefix, keys.prefix_end(prefix), limit)

    async def _correct_schedules(self, cursor: bytes) -> None:
        rows = self._rows_after(keys.SCHEDULES, keys.courses_prefix(self._group), cursor, SCHEDULES_PER_STEP)
        if not rows:
            await self._propose([AdvanceRewind(self._number, JOBS)])
            return
        runs: list[JobState] = []
        for _, row in rows:
            for batch in self._affected_runs(decode_course(row).schedule_id):
                runs += batch
                if len(runs) >= JOBS_PER_STEP:
                    await self._propose(_in_batches(runs))
                    runs = []
                await pace()
        await self._propose(_in_batches(runs))
        names = [keys.parse_schedule_key(key) for key, _ in rows]
        for _ in range(_TRIES_MAX):
            planned = {name: command async for name in paced(names) if (command := self._plan(*name)) is not None}
            replies = await self._propose(list(planned.values()))
            if not (names := [name for name, reply in zip(planned, replies, strict=True) if reply.refusal]):
                await self._propose([AdvanceRewind(self._number, SCHEDULES, rows[-1][0][2:])])
                return

    def _affected_runs(self, schedule_id: bytes) -> Iterator[list[JobState]]:
        """Yield the runs of a schedule that the wrong clock may have fired, a slice at a time."""
        rewinding, prefix = self._state().rewinding, keys.runs_prefix(self._group, schedule_id)
        assert rewinding is not None
        cursor = prefix + keys.time_prefix(rewinding.leap_ms)
        while cursor:
            rows = self._rows_after(keys.SCHEDULES, prefix, cursor, JOBS_PER_STEP)
            states = self._store.multiget(keys.STATE, [keys.state_key(self._group, keys.parse_run_key(key)[1]) for key, _ in rows])
            yield self._affected([row for row in states if row is not None])
            cursor = rows[-1][0] if len(rows) == JOBS_PER_STEP else b""

    def _plan(self, tenant: str, name: str) -> AnyCommand | None:
        try:
            return plan_schedule(self._store, self._timetable, self._group, self._state(), tenant, name)
        except InvalidSchedule as error:  # the expression or the zone was accepted by a later release
            log.error("occurrence_not_moved", schedule=name, error=str(error), remedy="run the newest release on all nodes")
            return None

    async def _correct_jobs(self, cursor: bytes) -> None:
        for _ in range(_UNSAVED_STEPS_MAX):
            await pace()
            rows = self._rows_after(keys.STATE, keys.group_prefix(self._group), cursor, JOBS_PER_STEP)
            if not rows:
                await self._propose([AdvanceRewind(self._number, OTHER_ROWS)])
                return
            cursor = rows[-1][0]
            if affected := self._affected([row for _, row in rows]):
                break
        await self._propose([*_in_batches(affected), AdvanceRewind(self._number, JOBS, cursor[2:])])

    def _affected(self, state_rows: Sequence[bytes]) -> list[JobState]:
        state = self._state()
        return [job for job in map(decode_state, state_rows) if is_affected(state, job)]


def _in_batches(jobs: Sequence[JobState]) -> list[RewindJobs]:
    """Return the commands that correct these jobs, each with no more work than a log entry may have. A flow counts with its tasks."""
    commands: list[RewindJobs] = []
    job_ids: list[bytes] = []
    work = 0
    for job in jobs:
        own_work = 1 if job.run is None else 1 + job.run.flow_size
        if job_ids and work + own_work > WORK_MAX:
            commands.append(RewindJobs(job_ids, work))
            job_ids, work = [], 0
        job_ids.append(job.job_id)
        work += own_work
    return [*commands, RewindJobs(job_ids, work)] if job_ids else commands
