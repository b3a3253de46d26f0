"""Applies the log entries that a format 0 replica had not applied yet, by translating their commands to today's."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.engine import GroupStateMachine, Transaction
from wheelsched.format0.rows import convert_definition, convert_queue, convert_spec, converted_serial
from wheelsched.model import keys
from wheelsched.model.commands import AnyCommand, Create, EntryPayload, PurgeFinishedJobs, PutQueue, PutSchedule
from wheelsched.model.formats import OLDEST_REPLAYED
from wheelsched.model.rows import GroupState
from wheelsched.raft import Configuration, EntryKind, decode_change
from wheelsched.store import Store
from wheelsched.store.raftlog import RaftLog

# The tags of the commands whose last field was an actor's name, and is an `AuditAuthor` today.
_ENDS_IN_ACTOR: Final = frozenset("vwqzSDPBAH")
_READ_AT_ONCE: Final = 100


def apply_tail(log: RaftLog, new: Store, group: int, state: GroupState, configuration: Configuration) -> Configuration:
    """Apply the unapplied entries of a group's format 0 `log` to the converted store `new` and to `state`.

    Return the group's Raft membership after the last entry; `configuration` is the membership before the first.

    Entries that are not known to be committed are applied too. That is safe because only the replica with the most complete log is kept
    (`replica_selection.py`): Raft would have elected it, and committed the same entries.
    """
    machine, last_index = GroupStateMachine(group), log.last_index(group)
    for first in range(state.applied_index + 1, last_index + 1, _READ_AT_ONCE):
        for entry in log.read(group, first, min(first + _READ_AT_ONCE - 1, last_index)):
            if entry.kind == EntryKind.COMMANDS:
                txn = Transaction(group, new)
                machine.apply(state, txn, translate_entry(entry.payload))
                txn.finish()
                new.write(txn.writes, txn.ranges)
            elif entry.kind == EntryKind.CONFIGURATION:
                configuration = configuration.apply(decode_change(entry.payload))
            state.applied_index, state.applied_term = entry.index, entry.term
    return configuration


def translate_entry(payload: bytes) -> EntryPayload:
    _, stamp_ms, commands = msgspec.msgpack.decode(payload)
    return EntryPayload(OLDEST_REPLAYED, stamp_ms, [_translate(fields, stamp_ms) for fields in commands])


def _translate(fields: list[Any], stamp_ms: int) -> AnyCommand:
    if fields[0] in _ENDS_IN_ACTOR:
        fields = [*fields[:-1], [fields[-1]]]
    command: AnyCommand = msgspec.convert(fields, AnyCommand)
    match command:
        case Create():
            return replace(command, spec=convert_spec(command.spec))
        case PutSchedule():
            return replace(command, definition=convert_definition(command.definition, stamp_ms))
        case PutQueue() if command.settings:
            return replace(command, settings=convert_queue(command.settings, stamp_ms))
        case PurgeFinishedJobs() if command.after:
            job_id = command.after[16:] + command.after[8:16]
            return replace(command, after=keys.place(int.from_bytes(command.after[:8], "big"), converted_serial(job_id), job_id))
    return command
