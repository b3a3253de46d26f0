"""The meta group's handlers for queue settings, for starting dispatch after a restore, and for standalone audit rows."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.audit import Pause
from wheelsched.model.commands import PauseQueue, PutQueue, RecordAudit, ReleaseHold, Reply
from wheelsched.model.effects import HoldReleased, QueueChanged
from wheelsched.model.rows import QueueSettings, decode_queue, encode_row


def put_queue(context: ApplyContext, command: PutQueue) -> Reply:
    """Replace a queue's settings, or just register the queue if the command has none. The paused state is preserved."""
    existing = _read(context, command.tenant, command.queue)
    if not command.settings:
        wanted = existing or QueueSettings()
    else:
        wanted = replace(decode_queue(command.settings), pause=None if existing is None else existing.pause)
    return _write(context, command, existing, wanted)


def pause_queue(context: ApplyContext, command: PauseQueue) -> Reply:
    """Pause or resume claims from a queue. Pausing also registers the queue, so it can be paused before its first job."""
    existing = _read(context, command.tenant, command.queue)
    settings = existing or QueueSettings()
    pause = (settings.pause or Pause(context.time_ms, command.author.name, command.note)) if command.paused else None
    return _write(context, command, existing, replace(settings, pause=pause))


def release_hold(context: ApplyContext, command: ReleaseHold) -> Reply:
    """Let a restored cluster that is on hold (dispatching no jobs) start dispatching. The reply is `replayed` if it was not on hold."""
    if context.txn.get(keys.META, keys.HOLD_KEY) is None:
        return Reply(replayed=True)
    context.txn.delete(keys.META, keys.HOLD_KEY)
    context.effects.append(HoldReleased())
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


def record_change(context: ApplyContext, command: RecordAudit) -> Reply:
    context.record_audit(command.author, command.tenant, command.thing)
    return Reply()
