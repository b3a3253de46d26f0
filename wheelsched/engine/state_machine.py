"""The entry point of the state machine: applies a log entry by passing each command to its handler."""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import Any, Final

from wheelsched.core.invariants import invariant
from wheelsched.engine import (
    attempts,
    claim_on_create,
    cluster,
    events,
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
    schedules,
    signing,
    tenants,
)
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.restore_fencing_tokens import FENCING_GAP, follow_clock
from wheelsched.engine.transaction import Transaction
from wheelsched.model import commands as c
from wheelsched.model.command_traits import ONE_JOB
from wheelsched.model.commands import EntryPayload, Reply
from wheelsched.model.effects import Effect
from wheelsched.model.formats import NEWEST_FORMAT, OLDEST_SERVED
from wheelsched.model.rows import GroupState, JobState

_HANDLERS: Final[dict[type[c.Command], Callable[[ApplyContext, Any], Reply]]] = {
    c.Create: jobs.create,
    c.CreateFlow: jobs.create_flow,
    c.CreateWithKey: job_keys.create_with_key,
    c.ClearTasks: flow_rerun.clear,
    c.UpdateJob: jobs.update,
    c.Cancel: jobs.cancel,
    c.Fire: jobs.fire,
    c.Claim: attempts.claim,
    c.ClaimJobsOnCreate: claim_on_create.claim_created,
    c.Complete: attempts.complete,
    c.ExtendLease: attempts.extend,
    c.ExpireAttempt: attempts.expire,
    c.ReleaseLease: attempts.release,
    c.Redrive: jobs.redrive,
    c.DiscardJob: jobs.discard,
    c.RunNow: jobs.run_now,
    c.PutIdempotentBulkResponse: idempotency.keep_answer,
    c.PurgeFinishedJobs: purge.purge,
    c.PutQueue: queues.put_queue,
    c.PauseQueue: queues.pause_queue,
    c.DropQueue: queues.drop_queue,
    c.PurgeQueueRemnants: queues.wipe_queue,
    c.PutSchedule: schedules.put_schedule,
    c.DropSchedule: schedules.drop_schedule,
    c.PauseSchedule: schedules.pause_schedule,
    c.ProcessOccurrence: schedules.occur,
    c.CreateOccurrenceJobEarly: schedules.decide_ahead,
    c.ApplyTimeZoneUpdate: schedules.rezone,
    c.StartManualRun: schedules.start_run,
    c.BackfillSchedule: schedules.backfill,
    c.ChangeMembers: cluster.change_members,
    c.RecordForcedPromotion: promotion.promote,
    c.ResumeDispatchAfterRestore: queues.release_hold,
    c.PutSigningKey: signing.put_signing_key,
    c.TrimFeed: events.trim_feed,
    c.SetFeedId: events.name_feed,
    c.ReportTrouble: events.tell_trouble,
    c.PutSink: events.put_sink,
    c.DropSink: events.drop_sink,
    c.NoteSinkProgress: events.note_sink_progress,
    c.PutTenant: tenants.put_tenant,
    c.DropTenant: tenants.drop_tenant,
    c.WipeTenant: tenants.wipe_tenant,
    c.CreateToken: tenants.create_token,
    c.RotateToken: tenants.rotate_token,
    c.RevokeToken: tenants.revoke_token,
    c.NoteTokensUsed: tenants.note_tokens_used,
    c.RecordAudit: queues.record_change,
    c.RaiseFormat: formats.raise_format,
}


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
        invariant(OLDEST_SERVED <= entry.version <= NEWEST_FORMAT, "entry_version_known", version=entry.version)
        context = ApplyContext(self._group, state, txn, entry.stamp_ms, _run_ended)
        if state.fencing >= FENCING_GAP:
            follow_clock(state, entry.stamp_ms)
        commands = entry.commands
        replies: list[Reply] = []
        is_read = False
        while (start := len(replies)) < len(commands):
            if made := fast_path.apply_batch(context, commands, start):
                replies += made
            elif not is_read:  # read ahead only now, because most entries find all their jobs in the cache
                is_read = True
                txn.read_ahead(_unread(commands[start:], txn.job_cache.by_id))
            else:
                command = commands[start]
                replies.append(_HANDLERS[type(command)](context, command))
        if context.wants_fire and entry.may_fire:
            jobs.fire(context, c.Fire(entry.stamp_ms))
        if context.touched_keys is not None:
            context.touched_keys.finish()
        events.write_events(context)
        return replies, context.effects


def _run_ended(context: ApplyContext, state: JobState) -> None:
    assert state.run is not None
    if state.run.flow_run:
        flows.task_ended(context, state)
    else:
        schedules.run_ended(context, state)


def _unread(commands: Sequence[Any], cached_ids: Container[bytes]) -> list[bytes]:
    """Return the ids of the uncached jobs that the commands will read. A create reads its job only if it has an idempotency key."""
    ids: list[bytes] = []
    for command in commands:
        kind = type(command)
        if kind is c.Create or kind is c.CreateWithKey:
            if command.fingerprint and command.job_id not in cached_ids:
                ids.append(command.job_id)
        elif kind in ONE_JOB:
            if command.job_id not in cached_ids:
                ids.append(command.job_id)
        elif kind is c.Claim or kind is c.Fire:
            ids += [job_id for job_id, _ in (command.jobs if kind is c.Claim else command.held) if job_id not in cached_ids]
    return ids
