"""The handlers for configuring and deleting queues, for starting dispatch after a restore, and for standalone audit rows."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.engine.context import DISCARDED, ApplyContext
from wheelsched.engine.purge import forget_finished
from wheelsched.engine.rules import rule
from wheelsched.model import keys
from wheelsched.model.audit import PauseAuditInfo
from wheelsched.model.commands import (
    DropQueue,
    EndTimedPause,
    PauseQueue,
    PurgeQueueRemnants,
    PutQueue,
    RecordAudit,
    Reply,
    ResumeDispatchAfterRestore,
)
from wheelsched.model.effects import QueueChanged, QueueDropped, RestoreHoldReleased
from wheelsched.model.rate_limit_rows import last_start_key
from wheelsched.model.rows import QueueSettings, decode_done, decode_queue, encode_row

_NEEDS_FORMAT_2: Final = Reply("unavailable", "deleting a queue needs data format 2; retry once the cluster has switched")


@rule(PutQueue)
def put_queue(context: ApplyContext, command: PutQueue) -> Reply:
    """Replace a queue's settings, or just register the queue if the command has none. The paused state is preserved."""
    existing = _read(context, command.tenant, command.queue)
    wanted = existing or QueueSettings()
    if command.settings:
        wanted = replace(decode_queue(command.settings), pause=wanted.pause, paused_until_ms=wanted.paused_until_ms)
    return _write(context, command, existing, wanted)


@rule(PauseQueue)
def pause_queue(context: ApplyContext, command: PauseQueue) -> Reply:
    """Pause or resume claims from a queue. Pausing also registers the queue, so it can be paused before its first job.

    Of two pauses, the one that lasts longer stays. So a worker's short pause cannot lift an operator's.
    """
    existing = _read(context, command.tenant, command.queue)
    wanted = existing or QueueSettings()
    until_ms = context.stamp_ms + command.for_ms if command.for_ms else 0
    if not command.paused:
        wanted = replace(wanted, pause=None, paused_until_ms=0)
    elif wanted.pause is None or (wanted.paused_until_ms and (not until_ms or until_ms > wanted.paused_until_ms)):
        wanted = replace(wanted, pause=PauseAuditInfo(context.time_ms, command.author.name, command.note), paused_until_ms=until_ms)
    return _write(context, command, existing, wanted)


@rule(EndTimedPause)
def end_timed_pause(context: ApplyContext, command: EndTimedPause) -> Reply:
    """Resume a queue whose timed pause is over. A pause that has been extended or replaced meanwhile stays."""
    existing = _read(context, command.tenant, command.queue)
    if existing is None or not 0 < existing.paused_until_ms <= context.stamp_ms:
        return Reply(replayed=True)
    return pause_queue(context, PauseQueue(command.tenant, command.queue, False))


@rule(DropQueue)
def drop_queue(context: ApplyContext, command: DropQueue) -> Reply:
    """Delete a queue's settings row.

    This succeeds even if the row does not exist. A node may still remember a queue whose row was lost in a crash, and that queue must be
    deletable too.
    """
    if context.group_state.format < 2:
        return _NEEDS_FORMAT_2
    context.effects.append(QueueDropped(command.tenant, command.queue))
    if _read(context, command.tenant, command.queue) is None:
        return Reply(replayed=True)
    context.txn.delete(keys.META, keys.queue_row_key(command.tenant, command.queue))
    context.record_audit(command.author, command.tenant, command.queue)
    return Reply()


@rule(PurgeQueueRemnants)
def wipe_queue(context: ApplyContext, command: PurgeQueueRemnants) -> Reply:
    """Delete the rows that a queue's former jobs have left in this group. There are two kinds:

    - Tombstones, which remember the idempotency keys of discarded jobs. At most `command.limit` are deleted.
    - The rate limiter's record of when the queue last started a job.

    The reply's `count` is the number of tombstones deleted.
    """
    if context.group_state.format < 2:
        return _NEEDS_FORMAT_2
    prefix = keys.done_prefix(context.group, command.tenant, command.queue, DISCARDED)
    rows = context.txn.scan(keys.DONE, prefix, keys.prefix_end(prefix), command.limit)
    for key, row in rows:
        forget_finished(context, decode_done(row))
        context.txn.delete(keys.DONE, key)
    context.txn.delete(keys.META, last_start_key(context.group, command.tenant, command.queue))
    return Reply(count=len(rows))


@rule(ResumeDispatchAfterRestore)
def release_hold(context: ApplyContext, command: ResumeDispatchAfterRestore) -> Reply:
    """Let a cluster that is on hold (dispatching no jobs, as after a restore) start dispatching.

    If the cluster is not on hold, nothing changes and the reply has `replayed` set.
    """
    if context.txn.get(keys.META, keys.HOLD_KEY) is None:
        return Reply(replayed=True)
    context.txn.delete(keys.META, keys.HOLD_KEY)
    context.effects.append(RestoreHoldReleased())
    context.record_audit(command.author, "", "")
    return Reply()


def _read(context: ApplyContext, tenant: str, queue: str) -> QueueSettings | None:
    row = context.txn.get(keys.META, keys.queue_row_key(tenant, queue))
    return None if row is None else decode_queue(row)


def _write(context: ApplyContext, command: PutQueue | PauseQueue, existing: QueueSettings | None, wanted: QueueSettings) -> Reply:
    if wanted == existing:
        return Reply(replayed=True)
    context.txn.put(keys.META, keys.queue_row_key(command.tenant, command.queue), encode_row(wanted))
    context.effects.append(QueueChanged(command.tenant, command.queue))
    context.record_audit(command.author, command.tenant, command.queue)
    return Reply()


@rule(RecordAudit)
def record_change(context: ApplyContext, command: RecordAudit) -> Reply:
    context.record_audit(command.author, command.tenant, command.thing)
    return Reply()
