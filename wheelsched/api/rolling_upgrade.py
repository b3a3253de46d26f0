"""Gives a request the same response during a rolling upgrade, whichever release the node and the leader run.

A feature that the cluster's data format cannot store yet gets 503. A new field that is only null or empty is accepted, although a leader on
an earlier release rejects it as unknown. The formats come from `since` on routes and on request fields (`core/schemas/declarations.py`), so
a new format needs no change here.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec
from msgspec import UnsetType

from wheelsched.api.codec import job_spec, schedule_spec
from wheelsched.api.context.request import Request
from wheelsched.api.handlers import queues
from wheelsched.api.routes import Route
from wheelsched.core.errors import InvalidRequest, NotFound
from wheelsched.core.json_lone_surrogates import decode_with_halves
from wheelsched.core.schemas import strict_json
from wheelsched.core.schemas.problem import inside
from wheelsched.core.schemas.queues import QueuePut
from wheelsched.core.schemas.schedules import ScheduleCreate, SchedulePatch, SchedulePut
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.node import Node


def require_formats(node: Node, route: Route, request: Request) -> None:
    """Raise `Unavailable` if the route, or a field that the request uses, needs a later format than the cluster has.

    The node that receives a request calls this before it forwards the request, and the leader calls it again, because either may be the
    only one that knows the feature.
    """
    node.upgrade.require(route.since, f"{route.method} {route.path}")
    if route.body is None or not (pending := [field for field in route.gated_fields if field.since > node.upgrade.format]):
        return
    with suppress(InvalidRequest):  # the handler reports it
        model: Any = strict_json.decode(route.body, request.body)
        for field in pending:
            if field.is_used(model):
                node.upgrade.require(field.since, field.feature or field.name)


async def body_to_resend(node: Node, route: Route, request: Request) -> bytes | None:
    """Return the body of a request that the leader has rejected as invalid, without the fields that an earlier release does not know.

    Return None if there is nothing to remove. The fields are unused, because `require_formats` has accepted the request. Raise
    `Unavailable` if the request needs a later format for another reason, and `InvalidRequest` if it is invalid in this release too.
    """
    if route.body is None or not route.gated_fields or node.upgrade.format >= NEWEST_FORMAT:
        return None
    model: Any = strict_json.decode(route.body, request.body)
    if isinstance(model, QueuePut):
        queues.checked_settings(node, model)
    elif isinstance(model, ScheduleCreate | SchedulePut | SchedulePatch):
        await _check_schedule(node, request, model)
    unknown = {field.name for field in route.gated_fields if field.since > node.upgrade.format and not field.is_used(model)}
    fields = decode_with_halves(msgspec.json.Decoder(dict[str, msgspec.Raw]).decode, request.body or b"{}")
    kept = {name: value for name, value in fields.items() if name not in unknown}
    return msgspec.json.encode(kept) if len(kept) < len(fields) else None


async def _check_schedule(node: Node, request: Request, model: ScheduleCreate | SchedulePut | SchedulePatch) -> None:
    """Run the handler's format checks that depend on nested fields, or on several fields together."""
    stored = _StoredScheduleFields()
    if isinstance(model, SchedulePatch):
        with suppress(NotFound):
            response = await request.shared.subrequest(request, "GET", f"/v1/schedules/{request.name}")
            stored = decode_with_halves(msgspec.json.Decoder(_StoredScheduleFields).decode, response.body)
    tasks: object = stored.job_template.get("tasks")
    if not isinstance(model.job_template, UnsetType):
        with inside("/job_template"):
            job_spec.content_of(node, request.tenant, model.job_template, "", [])
        tasks = model.job_template.tasks
    limit = stored.max_concurrency if isinstance(model.max_concurrency, UnsetType) else model.max_concurrency
    if tasks and limit is not None:
        schedule_spec.require_flow_limit_format(node)


class _StoredScheduleFields(msgspec.Struct):
    """The fields of a stored schedule that decide, together with a PATCH, whether the schedule limits the concurrency of flows."""

    max_concurrency: int | None = None
    job_template: dict[str, msgspec.Raw] = {}
