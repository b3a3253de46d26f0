"""The entry point of the state machine: applies a log entry by passing each command to its rule."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Any

from wheelsched.core.invariants import invariant
from wheelsched.core.limits import CLOCK_STEP_BACK_MS_MAX
from wheelsched.engine import (  # noqa: F401 (importing a module registers its rules)
    attempts,
    backups,
    bulk,
    claim_on_create,
    cluster,
    events,
    fan_out,
    fan_out_create,
    fan_out_redrive,
    fast_path,
    flow_rerun,
    flows,
    formats,
    idempotency,
    job_keys,
    jobs,
    promotion,
    purge,
    queues,
    replicated_blobs,
    rewind,
    schedules,
    signing,
    tenants,
)
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.resends import RECOGNISED, reply_if_applied
from wheelsched.engine.restore_fencing_tokens import FENCING_GAP, follow_clock, jump_to_clock
from wheelsched.engine.rules import RULES, require_all_rules
from wheelsched.engine.transaction import Transaction
from wheelsched.model import commands as c
from wheelsched.model.command_traits import ONE_JOB
from wheelsched.model.commands import EntryPayload, Reply
from wheelsched.model.effects import Effect
from wheelsched.model.fan_out import link_of
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_REPLAYED
from wheelsched.model.rows import GroupState, JobState

require_all_rules()


class GroupStateMachine:
    """Applies the log entries of one Raft group. It keeps no state between entries: everything is in `GroupState` and the rows."""

    __slots__ = ("_group",)

    def __init__(self, group: int) -> None:
        self._group = group

    def apply(self, state: GroupState, txn: Transaction, entry: EntryPayload) -> tuple[list[Reply], list[Effect]]:
        """Apply a log entry's commands in order. Return one reply per command, and the effects that the leader must act on.

        `state` and `txn` are changed in place. The caller must then set the applied index, call `txn.finish()`, and write `state` and `txn`
        to the store in one batch.

        A command is rejected through its reply, never by an exception. An exception means that the entry is invalid: no release of
        wheelsched would have proposed it.
        """
        invariant(OLDEST_REPLAYED <= entry.version <= NEWEST_FORMAT, "entry_version_known", version=entry.version)
        if state.is_just_restored:
            jump_to_clock(state, entry.stamp_ms, since_ms=state.time_ms)
        elif state.fencing >= FENCING_GAP and state.format < 3:
            follow_clock(state, entry.stamp_ms)
        context = ApplyContext(self._group, state, txn, entry.stamp_ms, _run_ended)
        if entry.doubt_ms and state.format >= 8:
            context.doubt_stamp(entry.doubt_ms)
        commands = entry.commands
        replies: list[Reply] = []
        is_read = False
        if state.rewinding is not None:
            is_read = True  # too late to read ahead
            rewind.correct_first(context, commands)
        while (start := len(replies)) < len(commands):
            if made := fast_path.apply_batch(context, commands, start):
                replies += made
            elif not is_read:  # read ahead only now, because most entries find all their jobs in the cache
                is_read = True
                txn.read_ahead(_unread(commands[start:], txn.job_cache.by_id))
            else:
                command = commands[start]
                reply = reply_if_applied(context, command) if type(command) in RECOGNISED else None
                replies.append(reply or RULES[type(command)](context, command))
        if context.wants_fire and entry.may_fire:
            jobs.fire(context, c.Fire(entry.stamp_ms))
        if context.touched_keys is not None:
            context.touched_keys.finish()
        events.write_events(context)
        if state.format >= 8:  # also in the entry that raises the format, so that no group of format 8 vouches for a doubted stamp
            trusted_ms = entry.stamp_ms - entry.doubt_ms
            state.trusted_ms = trusted_ms if trusted_ms < state.time_ms - CLOCK_STEP_BACK_MS_MAX else 0
        return replies, context.effects


def _run_ended(context: ApplyContext, state: JobState) -> None:
    assert state.run is not None
    if context.group_state.rewinding is not None:
        rewind.correct_owners(context, state)
    if state.run.flow_run:
        flows.task_ended(context, state)
    else:
        schedules.run_ended(context, state)
    if link_of(state).parent:
        fan_out.child_ended(context, state)


def _unread(commands: Sequence[Any], cached_ids: Container[bytes]) -> list[bytes]:
    """Return the ids of the uncached jobs that the commands will read. A create reads its job only if it has an idempotency key."""
    ids: list[bytes] = []
    for command in commands:
        kind = type(command)
        if kind is c.Create or kind is c.CreateWithKey or kind is c.CreateInFanOut or kind is c.CreateBackdated or kind is c.CreateInOrder:
            if command.fingerprint and command.job_id not in cached_ids:
                ids.append(command.job_id)
        elif kind in ONE_JOB:
            if command.job_id not in cached_ids:
                ids.append(command.job_id)
        elif kind is c.Claim or kind is c.Fire:
            ids += [job_id for job_id, _ in (command.jobs if kind is c.Claim else command.held) if job_id not in cached_ids]
    return ids
