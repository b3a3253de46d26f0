"""The rule for creating a job with a job key: if unfinished jobs have that key, add to them, keep them or replace the waiting ones."""

from __future__ import annotations

from operator import attrgetter
from typing import Final

import msgspec
from msgspec.structs import replace

from wheelsched.core import limits
from wheelsched.core.ids import format_job_id, key_digest
from wheelsched.engine import jobs
from wheelsched.engine.blobs import refuse_old_blobs
from wheelsched.engine.context import DISCARDED, ApplyContext, created_again
from wheelsched.engine.idempotency import keep_answer
from wheelsched.engine.rules import rule
from wheelsched.model.commands import CreateWithKey, PutIdempotentBulkResponse, Reply
from wheelsched.model.flows import is_flow
from wheelsched.model.idempotency import is_same_request
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.rows import JobState
from wheelsched.model.schedules import NO_RUN
from wheelsched.model.states import Status

_WAITING: Final = (Status.SCHEDULED, Status.QUEUED, Status.RETRYING)


@rule(CreateWithKey)
def create_with_key(context: ApplyContext, command: CreateWithKey) -> Reply:
    """Create a job that has a job key, and apply `command.on_conflict` if unfinished jobs already have that key.

    KEEP creates nothing, and the two REPLACE policies cancel the jobs that are waiting. A rejected command changes nothing, so no job is
    cancelled without a replacement.
    """
    existing = context.txn.state(command.job_id) if command.fingerprint else None
    if existing is not None and jobs.holds_idempotency_key(context, existing):
        return _replay(context, existing, command)
    digest = key_digest(command.tenant, command.queue, command.job_key)
    row = context.key_index().row(digest)
    if command.on_conflict == OnConflict.KEEP and row.job_count:
        return _keep(context, command, row.newest)
    waiting: list[JobState] = []
    if command.on_conflict >= OnConflict.REPLACE:
        if row.job_count > limits.REPLACED_JOBS_MAX:
            return _too_many(row.job_count)
        waiting = [job for job in context.key_index().newest_first(digest) if context.visible_status(job) in _WAITING][::-1]
    if refusal := refuse_old_blobs(context.stamp_ms, command.spec):
        return refusal
    state = replace(jobs.first_state(context, command), run=replace(NO_RUN, flow_task=command.job_key))
    if waiting and command.on_conflict == OnConflict.REPLACE_PAYLOAD:
        state = _at_time_of(context, state, min(waiting, key=attrgetter("fire_at_ms")))
    if refusal := jobs.count_in_minute(context, command, state):
        return refusal
    detail = f"replaced by {format_job_id(state.job_id)}"
    error = msgspec.json.encode({"type": "replaced", "message": detail})
    for job in waiting:
        context.cancel(job, actor=command.actor, detail=detail, error=error)
    state = jobs.insert(context, command, state, existing)
    reply = jobs.begin_new_flow(context, state) if is_flow(state) else Reply(state=state)
    return replace(reply, others=tuple(job.job_id for job in waiting))


def _keep(context: ApplyContext, command: CreateWithKey, kept_id: bytes) -> Reply:
    if command.fingerprint:
        # Without this record, a retry that arrives after the kept job has finished would create a job.
        keep_answer(
            context, PutIdempotentBulkResponse(command.job_id, command.tenant, command.queue, command.fingerprint, kept_id.hex().encode())
        )
    return Reply(others=(kept_id,))


def _replay(context: ApplyContext, existing: JobState, command: CreateWithKey) -> Reply:
    kept = context.done_row(existing).result if existing.status == DISCARDED else b""
    if not kept:
        return created_again(existing, command.fingerprint)
    if not is_same_request(existing.fingerprint, command.fingerprint):
        return Reply("idempotency-key-reused", "this Idempotency-Key was already used with a different body; use a new key")
    return Reply(replayed=True, others=(bytes.fromhex(kept.decode()),))


def _at_time_of(context: ApplyContext, state: JobState, replaced: JobState) -> JobState:
    """Return a new job's state with the due time of the job that it replaces.

    The time is copied even if it has passed, so that the new job takes the old one's place in the queue.
    """
    _, held = context.settle_due(replaced.fire_at_ms)
    context.wants_fire |= replaced.fire_at_ms <= context.stamp_ms
    return replace(state, run_at_ms=replaced.run_at_ms, fire_at_ms=replaced.fire_at_ms, held=held)


def _too_many(count: int) -> Reply:
    return Reply(
        "too-many-to-replace",
        f"{count:,} unfinished jobs have this job_key, but one request can replace at most {limits.REPLACED_JOBS_MAX:,}; "
        "cancel them with POST /v1/jobs:cancel first",
    )
