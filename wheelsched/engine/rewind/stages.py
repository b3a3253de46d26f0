"""The commands that begin, advance and end a rewind, and the correction of jobs ahead of their batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from msgspec.structs import replace

from wheelsched.core.ids import key_digest
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX, REPLACED_JOBS_MAX
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rewind import courses, early_runs, job_rows, other_rows, revivals  # noqa: F401 (two only register their rules)
from wheelsched.engine.rewind.job_times import is_affected
from wheelsched.engine.rules import rule
from wheelsched.model.command_traits import ONE_JOB
from wheelsched.model.commands import AdvanceRewind, BeginRewind, ChangeSelected, CreateWithKey, EndRewind, Reply, RewindJobs
from wheelsched.model.effects import RewindChanged
from wheelsched.model.fan_out import link_of
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.rewinds import REWINDS_REMEMBERED, Rewinding
from wheelsched.model.rows import JobState, decode_spec, task_of


@rule(BeginRewind)
def begin(context: ApplyContext, command: BeginRewind) -> Reply:
    """Set the group's time back if it is ahead. A rewind that is in progress starts again."""
    state, now_ms = context.group_state, context.stamp_ms
    if state.time_ms - now_ms <= CLOCK_STEP_BACK_MS_MAX or abs(command.now_ms - now_ms) > CLOCK_STEP_BACK_MS_MAX:
        return Reply(replayed=True)
    leap_ms = min(command.leap_ms or now_ms, now_ms)
    interrupted = () if (before := state.rewinding) is None else (*before.interrupted, replace(before, cursor=b"", interrupted=()))
    state.rewinding = replace(
        Rewinding(state.time_ms, now_ms, leap_ms, state.fired_ms, state.order, state.trusted_ms, command.spans),
        interrupted=interrupted[-REWINDS_REMEMBERED:],
    )
    state.rewind_count += 1
    state.rewound_to_ms = (*(min(to_ms, now_ms) for to_ms in state.rewound_to_ms), now_ms)[-REWINDS_REMEMBERED:]
    state.time_ms = context.time_ms = now_ms
    state.watermark_ms = min(state.watermark_ms, now_ms)
    context.effects.append(RewindChanged())
    return Reply()


@rule(RewindJobs)
def rewind_jobs(context: ApplyContext, command: RewindJobs) -> Reply:
    if context.group_state.rewinding is None:
        return Reply(replayed=True)
    for job_id in command.job_ids:
        _correct(context, job_id)
    return Reply()


@rule(AdvanceRewind)
def advance(context: ApplyContext, command: AdvanceRewind) -> Reply:
    state = context.group_state
    if state.rewinding is None or state.rewind_count != command.number:
        return Reply(replayed=True)
    stage, cursor = max((command.stage, command.cursor), (state.rewinding.stage, state.rewinding.cursor))
    state.rewinding = replace(state.rewinding, stage=stage, cursor=cursor)
    return Reply()


@rule(EndRewind)
def end(context: ApplyContext, command: EndRewind) -> Reply:
    state = context.group_state
    if state.rewinding is None or state.rewind_count != command.number:
        return Reply(replayed=True)
    state.rewinding = None
    context.effects.append(RewindChanged())
    return Reply()


def correct_first(context: ApplyContext, commands: Sequence[Any]) -> None:
    """Correct the jobs and job keys from which an entry's commands may derive a time. Call this first, during a rewind."""
    for command in commands:
        if type(command) is ChangeSelected:
            _correct(context, command.change.job_id)
        elif type(command) in ONE_JOB:
            _correct(context, command.job_id)
        elif isinstance(command, CreateWithKey) and command.job_key:
            digest = key_digest(command.tenant, command.queue, command.job_key)
            job_rows.correct_job_key(context, digest)
            if command.on_conflict >= OnConflict.REPLACE:
                count, jobs = context.key_index().candidates(digest, task_of(decode_spec(command.spec)))
                for job in list(jobs) if count <= REPLACED_JOBS_MAX else ():
                    _correct(context, job.job_id)


def correct_owners(context: ApplyContext, ended: JobState) -> None:
    """Correct the flow or the parent of a job that has just finished, before it acts on that. Call this during a rewind."""
    assert ended.run is not None
    if owner_id := ended.run.flow_run or link_of(ended).parent:
        _correct(context, owner_id)


def _correct(context: ApplyContext, job_id: bytes) -> None:
    job = context.txn.state(job_id)
    if job is None or not is_affected(context.group_state, job):
        return
    if job.run is not None and job.run.flow_run:
        _correct(context, job.run.flow_run)  # a flow that seems younger than its task counts as another flow
        if (job := context.txn.state(job_id)) is None:
            return
    if job.run is not None and job.run.schedule_id and (job := early_runs.correct_run(context, job)) is None:
        return
    after = job_rows.correct_job(context, job)
    if job.finished_at_ms != after.finished_at_ms:
        revivals.revive_if_ended_by_clock(context, after)
