"""Runs part of a flow again, for `:clear` and for the redrive of a flow or of one of its tasks."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, NamedTuple

from msgspec.structs import replace

from wheelsched.core.ids import format_job_id
from wheelsched.engine import schedules
from wheelsched.engine.context import CANCELLED, DEAD, RETRYING, SCHEDULED, SKIPPED, SUCCEEDED, ApplyContext, not_found
from wheelsched.engine.fan_out_moves import child_revived
from wheelsched.engine.flow_concurrency import slots_of
from wheelsched.engine.flows import FlowUpdater, flow_of, next_status
from wheelsched.engine.rules import rule
from wheelsched.engine.stable_keys import with_key_of
from wheelsched.model.commands import ClearTasks, Reply
from wheelsched.model.flows import (
    BLOCKED,
    NOT_FAILED,
    NOT_NEEDED,
    STARTED,
    UNENDED,
    UPSTREAM_FAILED,
    FlowTaskProgressRecord,
    is_flow,
    is_running_flow,
)
from wheelsched.model.rows import JobState, is_final
from wheelsched.model.schedules import FLOW_PARKED, FLOW_RUNS
from wheelsched.model.states import LEASED, Status

_FAILED: Final = (DEAD, CANCELLED, SKIPPED)


@rule(ClearTasks)
def clear(context: ApplyContext, command: ClearTasks) -> Reply:
    """Run chosen tasks of a flow again. They are reset to BLOCKED (waiting for their dependencies), and start by the usual rules."""
    before = context.find(command.job_id, command.tenant)
    if before is None or not is_flow(before):
        return not_found(command.job_id)
    has_not_begun = context.visible_status(before) is Status.SCHEDULED and not before.first_started_at_ms
    if has_not_begun or (command.dedup_id and command.dedup_id == before.change):
        return Reply(state=before, replayed=True)
    flow, name = FlowUpdater(context, before), format_job_id(before.job_id)
    if flow.is_being_cancelled:
        return Reply("task-running", f"{name} is being cancelled; clear it once it has finished", before)
    chosen = _chosen(flow, command)
    if running := [index for index in chosen if flow.tasks[index].status == STARTED]:
        detail = f"task {flow.graph.tasks[min(running)].name} of {name} has not finished; wait for it, or cancel its job"
        return Reply("task-running", detail, before)
    as_they_were = list(flow.tasks)
    rerun = _plan_rerun(context, flow, chosen)
    if rerun.obstacle:
        return Reply("task-running", rerun.obstacle, before)
    ready = rerun.ready
    if not ready and flow.tasks == as_they_were:
        return Reply(state=before, replayed=True)
    _withdraw(context, flow, rerun.withdrawn, command.author.name)
    # A flow that has no task left to run ends at once, so it does not wait for a slot.
    if ready and _lacks_slot(context, before):
        _resume(context, flow, command.author.name, command.dedup_id, FLOW_PARKED)
        flow.store()
    else:
        _resume(context, flow, command.author.name, command.dedup_id)
        flow.advance(ready)
    context.record_audit(command.author, before.tenant, name)
    return Reply(state=flow.state)


def task_redriven(context: ApplyContext, job: JobState, actor: str) -> Reply | None:
    """Update a flow for the redrive of `job`, which is one of its DEAD tasks.

    The task is marked as started, and the flow resumes if it is not running. Return a rejection if the task may not run now, and otherwise
    None.
    """
    if (found := flow_of(context, job)) is None:
        return None
    flow, index = found
    if flow.is_being_cancelled:
        return Reply(
            "task-running",
            f"the flow that {format_job_id(job.job_id)} belongs to is being cancelled; redrive the job once the flow has finished",
            job,
        )
    if context.group_state.format >= 2 and (refusal := _reject_out_of_order(flow, index, job)) is not None:
        return refusal
    if _lacks_slot(context, flow.state):
        detail = (
            f"the schedule of {format_job_id(job.job_id)} is at its concurrency limit (max_concurrency); redrive or clear the flow "
            f"{format_job_id(flow.state.job_id)} instead, which then waits for its turn"
        )
        return Reply("concurrency-limit", detail, job)
    flow.tasks[index] = FlowTaskProgressRecord(STARTED, job.job_id)
    rerun = _plan_rerun(context, flow, ())
    if rerun.obstacle:
        return Reply("task-running", rerun.obstacle, job)
    _withdraw(context, flow, rerun.withdrawn, actor)
    if not is_running_flow(flow.state):
        _resume(context, flow, actor, flow.state.change)
    flow.advance(rerun.ready)
    return None


def _lacks_slot(context: ApplyContext, flow: JobState) -> bool:
    """Return whether a flow would exceed its schedule's `max_concurrency` by running again."""
    return not is_running_flow(flow) and (slots := slots_of(context, flow)) is not None and not slots.free_count()


def _reject_out_of_order(flow: FlowUpdater, index: int, job: JobState) -> Reply | None:
    """Return a rejection if the task's dependencies do not allow it to run now, or None.

    Without this check, redriving all dead jobs at once could easily run a flow's tasks out of order.
    """
    task, flow_id = flow.graph.tasks[index], format_job_id(flow.state.job_id)
    for earlier in task.after:
        status = flow.tasks[earlier].status
        if status in UNENDED or not (task.when_ended or status == SUCCEEDED):
            awaited = f"{flow.graph.tasks[earlier].name}, which has not {'ended' if task.when_ended else 'succeeded'}"
            return Reply("task-running", f"task {task.name} of {flow_id} comes after {awaited}; it cannot run before that", job)
    if next_status(task, {flow.tasks[earlier].status for earlier in task.after}) == NOT_NEEDED:
        return Reply("task-running", f"task {task.name} of {flow_id} runs only if a task before it has failed, and none has", job)
    return None


def _chosen(flow: FlowUpdater, command: ClearTasks) -> set[int]:
    if command.tasks is None:
        return {index for index, task in enumerate(flow.tasks) if task.status not in NOT_FAILED}
    chosen: set[int] = set()
    left = [flow.graph.index_by_name[name] for name in command.tasks if name in flow.graph.index_by_name]
    while left:
        if (index := left.pop()) not in chosen:
            chosen.add(index)
            left += flow.graph.following[index] if command.following else ()
    return chosen


class _Rerun(NamedTuple):
    """What running part of a flow again entails.

    `ready`: the indexes of the tasks that may start now.
    `withdrawn`: the waiting jobs that must be cancelled, because their tasks have to wait for their dependencies again.
    `obstacle`: why the rerun must be rejected, or empty.
    """

    ready: list[int]
    withdrawn: list[JobState]
    obstacle: str = ""


def _plan_rerun(context: ApplyContext, flow: FlowUpdater, chosen: Collection[int]) -> _Rerun:
    """Reset the chosen tasks, and from format 3 on also the tasks whose `when` condition no longer holds. Nothing is stored.

    A task that waits for its dependencies to end must wait again if one of them runs again, unless a worker already has it. A failure
    handler must not run, or count as failed, once no dependency has failed. One that has succeeded is left alone.
    """
    ready, withdrawn = _block(flow, chosen), []
    while context.group_state.format >= 3:
        outdated = set()
        for index, task in enumerate(flow.graph.tasks):
            status, before = flow.tasks[index].status, {flow.tasks[earlier].status for earlier in task.after}
            is_needless = task.when_failed and before <= NOT_FAILED
            if status in _FAILED and is_needless:
                outdated.add(index)
            elif status == STARTED and (is_needless or (task.when_ended and not before.isdisjoint(UNENDED))):
                job = context.txn.state(flow.tasks[index].job_id)
                if job is not None and job.status in (SCHEDULED, RETRYING):
                    outdated.add(index)
                    withdrawn.append(job)
                elif job is not None and job.status in LEASED and is_needless:
                    name = format_job_id(flow.state.job_id)
                    return _Rerun([], [], f"task {task.name} of {name} is handling this failure right now; retry once it has finished")
        if not outdated:
            break
        ready = _block(flow, outdated)
    return _Rerun(ready, withdrawn)


def _withdraw(context: ApplyContext, flow: FlowUpdater, jobs: list[JobState], actor: str) -> None:
    """Cancel the waiting jobs of tasks that were reset. If such a task starts again, it continues as the same job."""
    if jobs:
        flow.detach()
    for job in jobs:
        context.cancel(job, actor=actor, detail="a task before it runs again")


def _block(flow: FlowUpdater, chosen: Collection[int]) -> list[int]:
    """Reset the chosen tasks to BLOCKED (waiting for their dependencies), and return the indexes of the tasks that may now start.

    UPSTREAM_FAILED and NOT_NEEDED tasks are reset too, because those statuses depend on how other tasks ended.
    """
    for index, task in enumerate(flow.tasks):
        if index in chosen or task.status in (UPSTREAM_FAILED, NOT_NEEDED):
            flow.tasks[index] = FlowTaskProgressRecord(BLOCKED, task.job_id)
    return flow.decide(range(len(flow.tasks)))


def _resume(context: ApplyContext, flow: FlowUpdater, actor: str, dedup_id: int, stage: int = FLOW_RUNS) -> None:
    """Make a flow RUNNING again, so that some of its tasks can be rerun.

    If `stage` is `FLOW_PARKED`, the flow instead waits until its schedule's `max_concurrency` lets it run. A flow that had finished counts
    as unfinished again for its schedule's overlap policy.
    """
    before, after = flow.state, replace(flow.staged(stage), change=dedup_id)
    if is_final(before):
        # Keep `fire_at`, unless the flow was cancelled before that time: nothing may run before its `fire_at` (`never_early`).
        after = replace(after, status=SCHEDULED, held=True, finished_at_ms=0, fire_at_ms=min(before.fire_at_ms, context.stamp_ms))
        after = with_key_of(context, after, before)
        flow.state = context.revive(before, schedules.redriven(context, after), actor=actor)
        child_revived(context, flow.state)
    else:
        flow.move("redrive", after, actor=actor)
    if not is_running_flow(before) and (slots := slots_of(context, flow.state)) is not None:
        slots.release(before)
        (slots.park if stage == FLOW_PARKED else slots.take)(flow.state)
