"""A create's `requested_at`, with which a job that reaches the server late, as from an outbox, keeps its start deadline."""

from __future__ import annotations

from msgspec import UNSET, UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api.codec.idempotency import without_field
from wheelsched.core.instants import parse_instant
from wheelsched.core.schemas.jobs import JobCreate
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import shown
from wheelsched.model.commands import Create, CreateBackdated
from wheelsched.node import Node


def body_to_fingerprint(model: JobCreate, body: bytes) -> bytes:
    """Return a create's body without `requested_at`, so that asking for the same job twice does not misuse its idempotency key."""
    return body if model.requested_at is UNSET else without_field(body, "requested_at")


def backdated(node: Node, model: JobCreate, command: Create) -> Create:
    """Return `command` with the due time that it would have had at the request's `requested_at`, or unchanged if there is none."""
    if isinstance(model.requested_at, UnsetType):
        return command
    if model.start_deadline_s is UNSET or model.wait_for_children is True:
        raise invalid("/requested_at", "requested_at needs start_deadline_s, and does not apply to a parent")
    try:
        requested_ms = min(parse_instant(model.requested_at), node.clock.wall_ms())
    except ValueError as error:
        raise invalid("/requested_at", f"requested_at {shown(model.requested_at)} {error}") from None
    if requested_ms <= 0:
        raise invalid("/requested_at", f"requested_at {shown(model.requested_at)} must be after the start of 1970")
    return replace(CreateBackdated(*astuple(command)), run_at_ms=max(command.run_at_ms, requested_ms + command.delay_ms), delay_ms=0)
