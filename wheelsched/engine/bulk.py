"""The rule for one job of a bulk action: change it only if it still matches, and count the change. Since format 8."""

from __future__ import annotations

from typing import Final

from wheelsched.core.ids import format_job_id
from wheelsched.engine.context import CANCEL_REQUESTED, ApplyContext
from wheelsched.engine.rules import RULES, rule
from wheelsched.model import audit, keys
from wheelsched.model.bulk import TALLY_KEPT_MS, BulkTally, decode_tally, encode_tally, tally_key
from wheelsched.model.commands import Cancel, ChangeSelected, DiscardJob, Redrive, RedriveInOrder, Reply, RunNow
from wheelsched.model.effects import Effect, JobsChanged, ParentCancelled
from wheelsched.model.fan_out import cancellation_key, redrive_key
from wheelsched.model.rows import JobState

_CAUSES: Final = {Cancel: "cancel", RunNow: "run", Redrive: "redrive", RedriveInOrder: "redrive", DiscardJob: "discard"}
_EXPIRED_ROWS_PER_TALLY: Final = 4


@rule(ChangeSelected)
def change_selected(context: ApplyContext, command: ChangeSelected) -> Reply:
    """Apply `command.change` if the job is as it was selected. A job that is gone or has another status is skipped without an error."""
    change = command.change
    job = context.find(change.job_id, change.tenant)
    if job is None or not command.statuses >> context.visible_status(job) & 1:
        return Reply(replayed=True)
    if command.if_version and command.if_version != job.version:
        return Reply("version-mismatch", f"{format_job_id(job.job_id)} has changed since it was selected")
    first_effect = len(context.effects)
    reply = RULES[type(change)](context, change)
    if not reply.refusal and not reply.replayed:
        _count(context, command, job, context.effects[first_effect:])
    return reply


def _count(context: ApplyContext, command: ChangeSelected, job: JobState, effects: list[Effect]) -> None:
    """Add `job`, and the jobs that its change reached according to `effects`, to the action's tally."""
    key = tally_key(context.group, command.tally)
    if (row := context.txn.get(keys.META, key)) is None:
        _delete_expired(context)
    tally, cause = decode_tally(row), _CAUSES[type(command.change)]
    tally.changed += 1
    counted = {job.job_id}
    for effect in effects:
        if isinstance(effect, JobsChanged) and effect.cause == cause:
            for before, after in effect.pairs():
                if before is None:
                    continue
                is_selected = before.job_id == job.job_id or before.job_id in command.members
                if is_selected and after is not None and context.visible_status(after) == CANCEL_REQUESTED:
                    tally.stopping += 1
                if before.job_id not in counted:
                    counted.add(before.job_id)
                    tally.changed += is_selected
                    tally.linked += not is_selected and before.serial > job.serial  # a task's own flow is not counted
    if job.run is not None:
        _count_deferred(context, tally, job, effects)
    context.txn.put(keys.META, key, encode_tally(tally))


def _count_deferred(context: ApplyContext, tally: BulkTally, job: JobState, effects: list[Effect]) -> None:
    """Note if `job` is a parent whose descendants have not all been visited yet."""
    parent_count = sum(isinstance(effect, ParentCancelled) for effect in effects)
    pending = cancellation_key(context.group, job.job_id, job.serial), redrive_key(context.group, job.job_id)
    if parent_count > 1 or (parent_count and any(context.txn.get(keys.SCHEDULES, key) is not None for key in pending)):
        tally.deferred += 1


def _delete_expired(context: ApplyContext) -> None:
    prefix = tally_key(context.group)
    start = prefix + audit.place(max(context.expiry_ms - TALLY_KEPT_MS, 0))
    for key, _ in context.txn.scan(keys.META, start, keys.prefix_end(prefix), _EXPIRED_ROWS_PER_TALLY):
        context.txn.delete(keys.META, key)
