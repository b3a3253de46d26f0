"""The rule that creates a parent, a child, or a job that is both."""

from __future__ import annotations

from wheelsched.core import limits
from wheelsched.core.ids import format_job_id
from wheelsched.engine import job_keys, jobs
from wheelsched.engine.context import ApplyContext
from wheelsched.engine.fan_out import not_a_parent
from wheelsched.engine.fan_out_index import counts_of
from wheelsched.engine.rules import rule
from wheelsched.model.commands import CreateBackdated, CreateInFanOut, Reply
from wheelsched.model.fan_out import is_waiting_parent, link_of
from wheelsched.model.rows import JobState, decode_spec, is_final


@rule(CreateBackdated)
@rule(CreateInFanOut)
def create_in_fan_out(context: ApplyContext, command: CreateInFanOut) -> Reply:
    """Create a job as the other create commands do, if its parent accepts it. `jobs.insert` links it to the fan-out.

    A repeated idempotency key returns its child even if the parent no longer accepts children.
    """
    if command.parent:
        existing = context.txn.state(command.job_id) if command.fingerprint else None
        is_repeat = existing is not None and jobs.holds_idempotency_key(context, existing)
        if (refusal := _refuse_repeat(context, command, existing) if is_repeat else _refuse_child(context, command)) is not None:
            return refusal
    if command.job_key:
        return job_keys.create_with_key(context, command)
    return jobs.create_flow(context, command) if decode_spec(command.spec).graph else jobs.create(context, command)


def _refuse_repeat(context: ApplyContext, command: CreateInFanOut, child: JobState | None) -> Reply | None:
    """Reject the key of a child whose parent was deleted and created again, because the new parent would run without that child.

    A repeat writes nothing whatever its reply is, so this holds in every format.
    """
    parent = context.find(command.parent, command.tenant)
    if parent is None or child is None or parent.serial < child.serial:
        return None
    made = f"{format_job_id(child.job_id)} was created with this Idempotency-Key for an earlier parent, which had the same key as this one"
    return Reply("job-finished", f"{made}; use a new key for the parent or for the child")


def _refuse_child(context: ApplyContext, command: CreateInFanOut) -> Reply | None:
    parent = context.find(command.parent, command.tenant)
    if parent is None:
        return Reply("not-found", f"parent {format_job_id(command.parent)} not found")
    if not link_of(parent).stage:
        return not_a_parent(parent, "have children")
    if command.job_key and (command.queue, command.job_key) != (parent.queue, parent.job_key):
        detail = "a child can have only its parent's job_key, in its parent's queue; give both the same, or remove the child's job_key"
        return Reply("invalid-request", detail, pointer="/job_key")
    if not is_waiting_parent(parent):
        why = (
            f"has finished ({context.visible_status(parent).name})" if is_final(parent) else "was closed and all its children have finished"
        )
        return Reply("parent-not-waiting", f"parent {format_job_id(parent.job_id)} {why}, so it accepts no more children")
    if counts_of(context.txn, parent).total >= limits.CHILDREN_MAX:
        detail = f"parent {format_job_id(parent.job_id)} has {limits.CHILDREN_MAX:,} children, which is the limit; use nested parents"
        return Reply("too-many-children", detail)
    return None
