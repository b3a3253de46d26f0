"""Parents and children in requests: validating the fields, and turning a create into one that takes part in a fan-out."""

from __future__ import annotations

from msgspec import UNSET, UnsetType
from msgspec.structs import astuple, replace

from wheelsched.api.codec.job_spec import ValidatedJobCreate
from wheelsched.api.context.request import Request
from wheelsched.core import ids, limits
from wheelsched.core.errors import NotFound, WheelschedError
from wheelsched.core.schemas.base import ms_of
from wheelsched.core.schemas.jobs import JobCreate
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.strict_json import shown
from wheelsched.model.commands import Create, CreateInFanOut
from wheelsched.node import Node


def checked_parent(node: Node, parent: str, pointer: str) -> bytes:
    """Return the job id in a `parent` field. Raise `InvalidRequest` if it is none, and `Unavailable` before data format 3."""
    parent_id = ids.parse_job_id(parent)
    if parent_id is None:
        raise invalid(pointer, f"parent {shown(parent)} is not a job id; use the job_id of a job that has wait_for_children")
    node.upgrade.require(3, "parent")
    return parent_id


def checked_filter(node: Node, parent: str | UnsetType, pointer: str) -> str:
    """Validate the `parent` of a job filter and return it, or an empty string if it is unset."""
    return "" if isinstance(parent, UnsetType) else ids.format_job_id(checked_parent(node, parent, pointer))


def with_fan_out(node: Node, model: JobCreate, command: Create, idempotency_key: str) -> Create:
    """Return `command` extended with the request's `parent` and `wait_for_children`, or unchanged if it has neither.

    A child also gets a new id in its parent's partition, so its idempotency key is scoped to the parent.
    """
    if model.wait_for_children is not True:
        if model.close_within_s is not UNSET:
            raise invalid("/close_within_s", "close_within_s applies only to a parent; add wait_for_children, or remove it")
        if model.parent is UNSET:
            return command
    extended = CreateInFanOut(*astuple(command))
    if model.wait_for_children is True:
        if model.tasks is not UNSET:
            raise invalid("/wait_for_children", "a flow cannot wait for children; let a parent without tasks create the flow when it runs")
        node.upgrade.require(3, "wait_for_children")
        extended = replace(extended, close_within_ms=ms_of(model.close_within_s, limits.CLOSE_WITHIN_S_DEFAULT * 1_000))
    if isinstance(model.parent, UnsetType):
        return extended
    if model.job_key is not UNSET:
        raise invalid("/job_key", "a child cannot have a job_key, because it is stored with its parent; use an idempotency key instead")
    parent_id = checked_parent(node, model.parent, "/parent")
    return replace(extended, parent=parent_id, job_id=ids.job_id_for_key(parent_id, idempotency_key, command.job_id))


async def parent_errors(node: Node, request: Request, drafts: list[ValidatedJobCreate | WheelschedError]) -> dict[int, NotFound]:
    """Return an error, by index, for each child whose parent is in a queue that a queue-restricted token may not access."""
    parents = {
        index: draft.command.parent
        for index, draft in enumerate(drafts)
        if isinstance(draft, ValidatedJobCreate) and isinstance(draft.command, CreateInFanOut) and draft.command.parent
    }
    found = await node.selections.look_up(request.tenant, list(set(parents.values()))) if parents else {}
    return {
        index: NotFound(f"parent {ids.format_job_id(parent_id)} not found")
        for index, parent_id in parents.items()
        if parent_id not in found or not request.may_name(found[parent_id][0])
    }
