"""Job keys in requests: validating them, and choosing the commands that give a job its key and keep the key's order."""

from __future__ import annotations

import re
from typing import Final

from msgspec import UNSET, UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api.context.request import Request
from wheelsched.core import ids, limits
from wheelsched.core.schemas.base import given, ms_of
from wheelsched.core.schemas.jobs import JobCreate, check_max_delay
from wheelsched.core.schemas.problem import invalid
from wheelsched.model.commands import Create, CreateBackdated, CreateInFanOut, CreateInOrder, CreateWithKey, Redrive, RedriveInOrder
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.rows import decode_spec
from wheelsched.node import Node

# Control characters, and halves of surrogate pairs, which have no UTF-8 form.
_FORBIDDEN: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


def checked(job_key: str, pointer: str) -> str:
    """Validate a job key, the caller's name for what a job is about, and return it.

    Raise `InvalidRequest` for the field at `pointer` if the key is invalid.
    """
    bad = _FORBIDDEN.search(job_key)
    if bad or not 1 <= len(job_key) <= limits.JOB_KEY_LENGTH_MAX:
        fault = f"contains U+{ord(bad[0]):04X}" if bad else f"has {len(job_key)} characters"
        raise invalid(pointer, f"job_key {fault}; use 1 to {limits.JOB_KEY_LENGTH_MAX} characters, and no control characters")
    return job_key


def checked_filter(job_key: str | UnsetType, queue: str, pointer: str) -> str:
    """Validate the `job_key` of a job filter and return it, or an empty string if it is unset. A key requires a `queue` as well."""
    if isinstance(job_key, UnsetType):
        return ""
    if not queue:
        raise invalid(pointer, "job_key needs queue as well, because a key is scoped to its queue")
    return checked(job_key, pointer)


def with_key(request: Request, model: JobCreate, command: Create, idempotency_key: str) -> Create:
    """Return `command` extended with the request's `job_key` and `on_conflict`, or unchanged if the request has no job key."""
    check_max_delay(model)
    if isinstance(model.job_key, UnsetType):
        if model.on_conflict is not UNSET:
            raise invalid("/on_conflict", "on_conflict needs job_key, which says which jobs conflict")
        return command
    job_key = checked(model.job_key, "/job_key")
    on_conflict = int(OnConflict[given(model.on_conflict, "allow").upper()])
    max_delay_ms = ms_of(model.max_delay_s, -1)
    return replace(keyed(request, command, job_key, idempotency_key), on_conflict=on_conflict, max_delay_ms=max_delay_ms)


def keyed(request: Request, command: Create, job_key: str, idempotency_key: str) -> CreateWithKey:
    """Return `command` with a valid job key, and with a new id that puts all jobs with that key in the same partition."""
    job_id = ids.job_id_for_key(ids.key_digest(command.tenant, command.queue, job_key), idempotency_key, command.job_id)
    return replace(CreateWithKey(*astuple(command)), job_id=job_id, job_key=job_key, actor=request.actor)


def _is_ordered(node: Node, tenant: str, queue: str) -> bool:
    """Return whether a queue needs the commands of `engine/key_order.py`. The state machine cannot read the queue's settings itself."""
    return node.queues.settings(tenant, queue).ordered_keys


def create_in_order(node: Node, command: Create, given_run_at_ms: int | None = None) -> Create:
    """Return `command` as a `CreateInOrder` if it creates a job with a key in an ordered queue, and otherwise unchanged.

    Pass the request's `given_run_at_ms`, or -1 for none, if backdating may have changed the command's own.
    """
    if not isinstance(command, CreateWithKey) or not command.job_key or not _is_ordered(node, command.tenant, command.queue):
        return command
    if isinstance(command, CreateInFanOut) and command.parent:
        remedy = "remove job_key, or put the fan-out in a queue without ordered_keys"
        raise invalid("/job_key", f"queue {command.queue} has ordered_keys, but children cannot be ordered; {remedy}")
    if decode_spec(command.spec).graph:
        # A flow is never leased, so it has no place in its key's order.
        remedy = "remove job_key, or put the flow in a queue without ordered_keys"
        raise invalid("/job_key", f"queue {command.queue} has ordered_keys, but flows cannot be ordered; {remedy}")
    return replace(
        CreateInOrder(*astuple(command)),
        is_backdated=type(command) is CreateBackdated,
        given_run_at_ms=command.run_at_ms if given_run_at_ms is None else given_run_at_ms,
    )


def redrive_in_order(node: Node, command: Redrive, queue: str, spread_ms: int = 0) -> Redrive:
    """Return `command` as a `RedriveInOrder` if the job's `queue` is ordered, and otherwise unchanged."""
    return replace(RedriveInOrder(*astuple(command)), spread_ms=spread_ms) if _is_ordered(node, command.tenant, queue) else command
