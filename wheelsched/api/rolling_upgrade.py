"""Handles a forwarded request that a leader on the previous release rejects because it has a field that is new in data format 2.

During a rolling upgrade, such a leader responds with 400. The client should get the same response whichever node leads: 503 for a
feature that the cluster cannot store yet, and success if the new fields are only null or empty.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec
from msgspec import UnsetType

from wheelsched.api.codec import job_spec
from wheelsched.api.context.request import Request
from wheelsched.api.handlers import queues
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.problem import inside
from wheelsched.core.schemas.queues import QueuePut
from wheelsched.core.schemas.schedules import ScheduleCreate, SchedulePatch, SchedulePut
from wheelsched.node import Node

_Schedule = ScheduleCreate | SchedulePut | SchedulePatch

_NEW_FIELDS: Final[dict[type | None, frozenset[str]]] = {
    QueuePut: frozenset({"max_concurrency_per_key", "rate_burst", "retry"}),
    **dict.fromkeys((ScheduleCreate, SchedulePut, SchedulePatch), frozenset({"skip_dates"})),
}


async def body_to_resend(node: Node, request: Request, kind: type | None) -> bytes | None:
    """Rewrite a request body that a leader on the previous release has rejected, so that it can be sent again.

    Such a leader rejects the fields that are new in data format 2, even if they are null or empty. Return the body without those fields, or
    None if there is nothing to remove. `kind` is the schema of the body.

    Raise `Unavailable` if the request really uses a feature of format 2. Raise `InvalidRequest` if the body is invalid in this release too.
    """
    if kind is None or kind not in _NEW_FIELDS or node.upgrade.format >= 2:
        return None
    model: Any = strict_json.decode(kind, request.body)
    if isinstance(model, QueuePut):
        queues.checked_settings(node, model)
    else:
        await _check_schedule(node, request, model)
    fields = msgspec.json.decode(request.body, type=dict[str, msgspec.Raw])
    kept = {name: value for name, value in fields.items() if name not in _NEW_FIELDS[kind]}
    return msgspec.json.encode(kept) if len(kept) < len(fields) else None


async def _check_schedule(node: Node, request: Request, model: _Schedule) -> None:
    if model.skip_dates:
        node.upgrade.require(2, "skip_dates")
    stored = _StoredScheduleFields()
    if isinstance(model, SchedulePatch):
        stored = msgspec.json.decode(
            (await request.shared.subrequest(request, "GET", f"/v1/schedules/{request.name}")).body, type=_StoredScheduleFields
        )
    tasks: object = stored.job_template.get("tasks")
    if not isinstance(model.job_template, UnsetType):
        with inside("/job_template"):
            job_spec.content_of(node, request.tenant, model.job_template, "", [])
        tasks = model.job_template.tasks
    limit = stored.max_concurrency if isinstance(model.max_concurrency, UnsetType) else model.max_concurrency
    if tasks and limit is not None:
        node.upgrade.require(2, "max_concurrency for a schedule of flows")


class _StoredScheduleFields(msgspec.Struct):
    """The fields of a stored schedule that are needed to tell whether a PATCH of that schedule requires data format 2."""

    max_concurrency: int | None = None
    job_template: dict[str, msgspec.Raw] = {}
