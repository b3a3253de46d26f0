"""The rules that redrive a job, which for a parent includes its dead children, and that take the bounded steps over children.

The children are visited in steps, as for a cancellation. The parent waits until the last step, even if no child is unfinished.
"""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core import limits
from wheelsched.engine import jobs
from wheelsched.engine.context import DEAD, ApplyContext
from wheelsched.engine.fan_out import cancel_next_children, release_if_ready
from wheelsched.engine.fan_out_index import counts_of
from wheelsched.engine.rules import rule
from wheelsched.model import fan_out, keys
from wheelsched.model.audit import AuditAuthor
from wheelsched.model.commands import CancelChildren, Redrive, RedriveInOrder, RedriveRegardless, Reply
from wheelsched.model.fan_out import is_waiting_parent, link_of


@rule(RedriveInOrder)
@rule(Redrive)
def redrive(context: ApplyContext, command: Redrive) -> Reply:
    """Run a DEAD job again. For a parent, also take the first step of redriving its children. A small fan-out needs no other."""
    reply = jobs.redrive(context, command)
    if reply.refusal or reply.replayed or reply.state is None or not link_of(reply.state).stage:
        return reply
    key = fan_out.redrive_key(context.group, command.job_id)
    if (row := context.txn.get(keys.SCHEDULES, key)) is not None:
        _redrive_next_children(context, key, row, limits.CHILDREN_CANCELLED_AT_ONCE)
    return Reply(state=context.txn.state(command.job_id))


@rule(RedriveRegardless)
def redrive_regardless(context: ApplyContext, command: RedriveRegardless) -> Reply:
    """Run a DEAD parent again however its children have ended, and leave them alone."""
    kind = RedriveInOrder if command.is_ordered else Redrive
    plain = kind(command.job_id, command.tenant, command.delay_ms, command.author, command.queue, command.dedup_id)
    return jobs.redrive(context, plain, regardless=True)


@rule(CancelChildren)
def visit_children(context: ApplyContext, command: CancelChildren) -> Reply:
    """Take the next step of cancelling, discarding or redriving children, beginning with the first parent after `command.after`.

    The reply's `cursor` is the `after` for the next command, so that the parents take turns.
    """
    prefix = fan_out.cancellations_prefix(context.group)
    start, cursor, work_left = prefix + command.after + b"\0", b"", command.limit
    while work_left > 0:
        rows = context.txn.scan(keys.SCHEDULES, start, keys.prefix_end(prefix), 1)
        if not rows:
            return Reply()
        ((key, row),) = rows
        step = cancel_next_children if fan_out.serial_in(key) else _redrive_next_children
        work_left -= step(context, key, row, work_left)
        start, cursor = key + b"\0", key[len(prefix) :]
    return Reply(cursor=cursor)


def _redrive_next_children(context: ApplyContext, key: bytes, row: bytes, work_max: int) -> int:
    """Redrive the DEAD ones among a parent's next children, and return the work done, in jobs visited.

    A child that is a parent itself only gets its own row, so the depth of the tree does not matter. A child whose redrive is rejected
    stays DEAD. The steps end early if the parent no longer waits, as after a cancellation.
    """
    txn, parent_id, pending = context.txn, fan_out.parent_id_in(key), fan_out.decode_cancellation_row(row)
    parent, work = txn.state(parent_id), 0
    if parent is not None and parent.serial <= pending.after and is_waiting_parent(parent):
        start, end = (fan_out.child_key(context.group, parent_id, serial + 1) for serial in (pending.after, pending.until))
        for _, entry in txn.scan(keys.SCHEDULES, start, end, work_max):
            child = txn.state(fan_out.decode_child_id(entry))
            assert child is not None and child.run is not None
            if child.status == DEAD:
                jobs.redrive(context, Redrive(child.job_id, child.tenant, author=AuditAuthor(pending.actor)))
                context.wants_fire = True
                work += child.run.flow_size
            work += 1
            pending = replace(pending, after=child.serial)
            if work >= work_max:
                break
        if work >= work_max and counts_of(txn, parent).dead:
            txn.put(keys.SCHEDULES, key, fan_out.encode(pending))
            return work
    txn.delete(keys.SCHEDULES, key)
    release_if_ready(context, parent_id)
    return max(work, 1)
