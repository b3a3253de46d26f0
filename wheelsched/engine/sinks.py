"""Sinks: what they are, in the meta group, and how far each has come, in the groups whose events they get."""

from __future__ import annotations

from msgspec.structs import replace

from wheelsched.core.limits import SINKS_MAX
from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.commands import DropSink, NoteSinkProgress, PutSink, Reply
from wheelsched.model.effects import SinkChanged
from wheelsched.model.events import PROGRESS, SINKS, decode_sink, encode, key_of, name_in


def put_sink(context: ApplyContext, command: PutSink) -> Reply:
    """`count` 1: it is new. One that exists keeps its start."""
    key, sink = key_of(context.group, SINKS, command.tenant, command.name), command.sink
    row = context.txn.get(keys.META, key)
    if row is not None:
        before = decode_sink(row)
        sink = replace(sink, starts=before.starts)
        if sink == before:
            return Reply(replayed=True)
    elif len(_names(context, command.tenant, SINKS_MAX)) == SINKS_MAX:
        return Reply("quota-exceeded", f"tenant {command.tenant} has {SINKS_MAX} sinks, which is the limit; delete one")
    context.txn.put(keys.META, key, encode(sink))
    context.effects.append(SinkChanged(command.tenant, command.name))
    context.note(command.author, command.tenant, command.name)
    return Reply(count=int(row is None))


def drop_sink(context: ApplyContext, command: DropSink) -> Reply:
    key = key_of(context.group, SINKS, command.tenant, command.name)
    if context.txn.get(keys.META, key) is None:
        return Reply("not-found", f"sink {command.name} not found")
    context.txn.delete(keys.META, key)
    context.effects.append(SinkChanged(command.tenant, command.name))
    context.note(command.author, command.tenant, command.name)
    return Reply()


def note_progress(context: ApplyContext, command: NoteSinkProgress) -> Reply:
    key = key_of(context.group, PROGRESS, command.tenant, command.name)
    if command.progress is None:
        context.txn.delete(keys.META, key)
    else:
        context.txn.put(keys.META, key, encode(command.progress))
    return Reply()


def drop_sinks_of(context: ApplyContext, tenant: str) -> None:
    """A tenant that is deleted is sent nothing more."""
    for name in _names(context, tenant, SINKS_MAX):
        drop_sink(context, DropSink(tenant, name))


def _names(context: ApplyContext, tenant: str, limit: int) -> list[str]:
    prefix = key_of(context.group, SINKS, tenant)
    return [name_in(key, 1) for key, _ in context.txn.scan(keys.META, prefix, keys.prefix_end(prefix), limit)]
