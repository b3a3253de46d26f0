"""The rules that take a parent from open to closed to due, and that cancel or discard its children in bounded steps.

`fan_out_create.py` creates parents and children, `fan_out_index.py` counts the children, and `fan_out_redrive.py` redrives them. The rules
in `jobs.py` call this module wherever a parent differs from other jobs.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core import limits
from wheelsched.core.ids import format_job_id
from wheelsched.engine import key_order, schedules
from wheelsched.engine.attempt_data import drop_checkpoint
from wheelsched.engine.context import CANCEL_REQUESTED, DEAD, SUCCEEDED, ApplyContext, finished, not_found, placed
from wheelsched.engine.discards import discard_job
from wheelsched.engine.fan_out_index import counts_of, is_cancelled, must_wait, note_nested_parent, parent_row, request_late_discard
from wheelsched.engine.fan_out_moves import RUN_REGARDLESS, at_stage, failed_children, make_dead, move, needs_child_success
from wheelsched.engine.rules import rule
from wheelsched.engine.stable_keys import is_repeatable, with_key_at, with_key_of
from wheelsched.model import fan_out, keys
from wheelsched.model.commands import CloseParent, CreateInFanOut, Reply
from wheelsched.model.effects import ParentCancelled
from wheelsched.model.fan_out import CLOSED, OPEN, RELEASED, is_closed_parent, is_open_parent, is_waiting_parent, link_of, with_link
from wheelsched.model.rows import SCHEDULER, JobState, decode_spec, encode_spec, is_final, split_job
from wheelsched.model.schedules import FanOutLink


def linked(context: ApplyContext, command: CreateInFanOut, state: JobState) -> JobState:
    """Return the first state of a parent or a child, given the state that it would have as an ordinary job."""
    state = with_link(state, FanOutLink(command.parent, 0, command.close_within_ms))
    if command.parent and not is_repeatable(command) and (parent := context.txn.state(command.parent)) is not None:
        state = with_key_at(context, state, parent.key_at_ms or parent.created_at_ms)  # a parent from before format 4 has no fixed key
    else:
        state = with_key_of(context, state, state)
    if not command.close_within_ms:
        return state
    if command.parent and context.group_state.format >= 4:
        note_nested_parent(context.txn, command.parent)
    # Replacing an overdue job extends the start deadline, which a parent does not need, because it gets a new `fire_at`.
    return _opened(context, replace(state, start_deadline_ms=decode_spec(command.spec).start_deadline_ms))


def _opened(context: ApplyContext, parent: JobState) -> JobState:
    return replace(at_stage(parent, OPEN), held=True, fire_at_ms=context.stamp_ms + link_of(parent).close_within_ms)


# Closing a parent, and making it due.


@rule(CloseParent)
def close(context: ApplyContext, command: CloseParent) -> Reply:
    """Close a parent, and make it due if no child is unfinished. A parent that was closed before is left unchanged in any status."""
    before = context.find(command.job_id, command.tenant)
    if before is None:
        return not_found(command.job_id)
    if not (stage := link_of(before).stage):
        return not_a_parent(before, "be closed")
    if stage != OPEN:
        return Reply(state=before, replayed=True)
    if is_final(before):
        return finished(before, "closed")
    after = replace(at_stage(before, CLOSED), fire_at_ms=max(before.run_at_ms, context.stamp_ms))
    if not must_wait(context.txn, before):
        after = _released(context, before, after)
    return Reply(state=move(context, "close", before, after, command.actor))


def not_a_parent(job: JobState, verb: str) -> Reply:
    return Reply("parent-not-waiting", f"{format_job_id(job.job_id)} was created without wait_for_children, so it cannot {verb}", job)


def child_ended(context: ApplyContext, child: JobState) -> None:
    """Make a closed parent due if `child`, which has just finished, was its last unfinished child.

    If the parent has already had an attempt, a redriven child's result is new input, so the parent loses its checkpoint.
    """
    parent_id = link_of(child).parent
    row = parent_row(context.txn, parent_id)
    if (row is None or row.serial > child.serial) and request_late_discard(context.txn, child):
        context.effects.append(ParentCancelled())
    if row is not None and row.serial < child.serial and child.status == SUCCEEDED and context.group_state.format >= 4:
        parent = context.txn.state(parent_id)
        drop_checkpoint(context, parent if parent is not None and parent.fencing else None)
    if row is not None and not row.counts.unfinished:
        release_if_ready(context, parent_id)


def release_if_ready(context: ApplyContext, parent_id: bytes) -> None:
    """Make a closed parent due if it has nothing left to wait for."""
    parent = context.txn.state(parent_id)
    if parent is not None and is_closed_parent(parent) and not must_wait(context.txn, parent):
        move(context, "children_finished", parent, _released(context, parent, parent), SCHEDULER)


def _released(context: ApplyContext, stored: JobState, closed: JobState) -> JobState:
    """Return a closed parent's state as an ordinary job, whose start window begins now or at its own time if that is later.

    A parent that cannot run because of its children gets a timer instead, which makes it DEAD. Doing that here would end its own parent
    in turn, and so on to any depth, in one log entry.
    """
    if failed_children(context, stored):
        return replace(at_stage(closed, RELEASED), fire_at_ms=context.stamp_ms, held=True)
    window_ms = decode_spec(split_job(context.job_row(stored))[0]).window_ms
    if key_order.is_ordered(context, closed):
        return key_order.place_released(context, at_stage(closed, RELEASED), window_ms)
    _, due_ms = placed(closed.job_id, max(closed.fire_at_ms, context.stamp_ms), window_ms)
    fire_at_ms, held = context.settle_due(due_ms)
    context.wants_fire |= fire_at_ms <= context.stamp_ms
    return replace(at_stage(closed, RELEASED), fire_at_ms=fire_at_ms, held=held)


def miss_close_deadline(context: ApplyContext, before: JobState) -> None:
    """Make an open parent DEAD, because the deadline for closing it has come. Its children are left to finish."""
    seconds, milliseconds = divmod(link_of(before).close_within_ms, 1_000)
    limit = f"{seconds}.{milliseconds:03d}".rstrip("0").rstrip(".")
    message = f"not closed within close_within_s {limit}; its producer may have crashed before it had added every child"
    make_dead(context, before, "close_deadline", message)


# What the commands for all jobs do differently to a parent or a child.


def updated(context: ApplyContext, before: JobState, after: JobState) -> JobState:
    """Return the state that an update gives a job. A waiting parent keeps waiting, and a new time is only its earliest start."""
    if not is_waiting_parent(before):
        return after
    if is_open_parent(before) or after.run_at_ms == before.run_at_ms:
        return replace(after, held=True, fire_at_ms=before.fire_at_ms)
    return replace(after, held=True, fire_at_ms=max(after.run_at_ms, context.stamp_ms))


def redriven(context: ApplyContext, state: JobState) -> JobState:
    """Return the state that a redrive gives a parent or a child.

    A parent that was never closed is open again, with a new deadline. Any other parent waits for the children that are unfinished now.
    """
    stage = link_of(state).stage
    if stage == OPEN:
        return _opened(context, state)
    if stage and must_wait(context.txn, state):
        return replace(at_stage(state, CLOSED), held=True)
    return state


def prepare_redrive(context: ApplyContext, parent: JobState, actor: str) -> Reply | None:
    """Have a DEAD parent's dead children redriven if it needs them. Return a rejection instead if it would die of its children again."""
    counts, takes_children = counts_of(context.txn, parent), context.group_state.format >= 9
    is_repairable = takes_children and not (counts.cancelled or counts.skipped)
    if link_of(parent).stage != OPEN and not is_repairable and (failed := failed_children(context, parent)):
        remedy = RUN_REGARDLESS if takes_children else "redrive the dead ones first, or create the fan-out again"
        return Reply("parent-unfinished", f"{format_job_id(parent.job_id)} cannot run, because {failed}; {remedy}", parent)
    if takes_children and counts.dead and needs_child_success(context, parent):
        row = fan_out.ChildCancellationRow(parent.serial, context.last_serial(parent), actor, cancels=False)
        context.txn.put(keys.SCHEDULES, fan_out.redrive_key(context.group, parent.job_id), fan_out.encode(row))
        context.effects.append(ParentCancelled())
    return None


def stop_needing_success(context: ApplyContext, parent: JobState) -> bytes:
    """End any redrive of a DEAD parent's children, and return its encoded spec with `when: "ended"`."""
    context.txn.delete(keys.SCHEDULES, fan_out.redrive_key(context.group, parent.job_id))
    return encode_spec(replace(decode_spec(split_job(context.done_row(parent).job)[0]), needs_child_success=False))


def refuse_run_now(parent: JobState) -> Reply:
    what = "waits to be closed" if is_open_parent(parent) else "waits for its children"
    detail = f"{format_job_id(parent.job_id)} {what}, so it cannot be run now; close it, and let its children finish"
    return Reply("parent-unfinished", detail, parent)


def refuse_discard(context: ApplyContext, job: JobState) -> Reply | None:
    """Return a rejection if a job is the child of an unfinished parent, which may still read it. Otherwise return None.

    From format 8 on, a parent takes its children along, so it is also kept while one of them is at work that nobody has cancelled.
    """
    if (
        context.group_state.format >= 8
        and link_of(job).stage
        and counts_of(context.txn, job).unfinished
        and not is_cancelled(context.txn, job)
    ):
        detail = f"{format_job_id(job.job_id)} has unfinished children, which would be discarded with it; wait, or cancel it to stop them"
        return Reply("parent-unfinished", detail, job)
    parent_id = link_of(job).parent
    parent = context.txn.state(parent_id) if parent_id else None
    if parent is None or is_final(parent) or not fan_out.needs_child(parent, job):
        return None
    detail = f"{format_job_id(job.job_id)} is kept until its parent {format_job_id(parent_id)} has finished; wait, or cancel the parent"
    return Reply("parent-unfinished", detail, job)


# Cancelling children.


def has_abandoned_children(context: ApplyContext, job: JobState) -> bool:
    """Return whether a job is a DEAD parent that may have unfinished children at some depth, which cancelling it must stop."""
    row = parent_row(context.txn, job.job_id) if job.status == DEAD and context.group_state.format >= 4 else None
    return row is not None and bool(row.counts.unfinished or (row.has_nested_parents and row.counts.dead))


def cancel_first_children(context: ApplyContext, parent: JobState) -> None:
    """Take the first step of cancelling the children of a job that has just been cancelled or discarded. A small fan-out needs no other."""
    if link_of(parent).stage:
        key = fan_out.cancellation_key(context.group, parent.job_id, parent.serial)
        if (row := context.txn.get(keys.SCHEDULES, key)) is not None:
            cancel_next_children(context, key, row, limits.CHILDREN_CANCELLED_AT_ONCE)


def cancel_next_children(context: ApplyContext, key: bytes, row: bytes, work_max: int) -> int:
    """Cancel the unfinished ones among a parent's next children, and return the work done, in jobs visited.

    A child that is a parent itself only gets its own cancellation row, so the depth of the tree does not matter. From format 4 it gets
    one even if it has finished, because its own children may not have. A discarded parent's row has its finished children discarded.
    """
    txn, parent_id, pending = context.txn, fan_out.parent_id_in(key), fan_out.decode_cancellation_row(row)
    start, end = (fan_out.child_key(context.group, parent_id, serial + 1) for serial in (pending.after, pending.until))
    children = txn.scan(keys.SCHEDULES, start, end, work_max)
    work = 0
    for _, entry in children:
        child = txn.state(fan_out.decode_child_id(entry))
        assert child is not None and child.run is not None
        size = child.run.flow_size
        if pending.cancels and not is_final(child) and context.visible_status(child) != CANCEL_REQUESTED:
            work += size
            child = schedules.cancel_job(context, child, actor=pending.actor, detail="its parent was cancelled")
        elif pending.cancels and context.group_state.format >= 4:
            context.cancel_descendants(child, pending.actor)
        if pending.discards and is_final(child):
            discard_job(context, child, pending.actor)
            work += size
        work += 1
        pending = replace(pending, after=child.serial)
        if work >= work_max:
            break
    parent = parent_row(txn, parent_id)
    has_none_left = parent is not None and parent.serial == fan_out.serial_in(key) and not parent.may_have_work
    txn.put(keys.SCHEDULES, key, None if work < work_max or has_none_left else fan_out.encode(pending))
    return max(work, 1)
