"""The rule that leases jobs in the log entry that creates them. `scheduler/claims/claim_on_create.py` decides when to use it."""

from __future__ import annotations

from typing import Final

from wheelsched.engine import attempts, jobs
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.rules import rule
from wheelsched.model.commands import Claim, ClaimJobsOnCreate, Fire, Reply
from wheelsched.model.effects import JobsChanged

# The first format in which a job that has a job key can be leased this way.
KEYED_SINCE: Final = 5


@rule(ClaimJobsOnCreate)
def claim_created(context: ApplyContext, command: ClaimJobsOnCreate) -> Reply:
    """Lease newly created jobs to a worker, in the same log entry that created them.

    A listed job is leased only if this entry created it, it is in the command's queue, and it is due. The reply's `states` has one item per
    listed job: its new state, or None if it was not leased.

    If a create repeated an idempotency key, the listed job is an older one and is not leased. Such a job may already be in a ready queue,
    or belong to another queue with other limits.
    """
    if context.group_state.format < 2:
        return Reply(states=(None,) * len(command.job_ids))
    created = {
        state.job_id
        for effect in context.effects
        if type(effect) is JobsChanged and effect.cause == "create"
        for state in effect.afters
        if state.queue == command.queue and state.tenant == command.tenant and not state.callback
        if state.run is None or (state.job_key and context.group_state.format >= KEYED_SINCE)
    }
    jobs.fire(context, Fire(context.stamp_ms))
    new_jobs = [(job_id, 1) for job_id in command.job_ids if job_id in created]
    reply = attempts.claim(context, Claim(new_jobs, command.lease_ms, command.worker))
    if len(new_jobs) == len(command.job_ids):
        return reply
    states = iter(reply.states)
    return Reply(states=tuple([next(states) if job_id in created else None for job_id in command.job_ids]))
