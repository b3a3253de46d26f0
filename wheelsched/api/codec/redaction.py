"""A private queue shows payload, callback body, result, progress and errors to scope `operate` alone.

A worker still gets the payload of what it claims, and whoever creates a job is answered with what was sent.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable

from msgspec import UNSET

from wheelsched.api.codec import responses
from wheelsched.api.context.request import Request, Response
from wheelsched.core.schemas.jobs import Job
from wheelsched.core.schemas.schedules import Schedule
from wheelsched.model.flows import is_flow
from wheelsched.model.rows import JobSpec, decode_spec
from wheelsched.model.tenants import Scope
from wheelsched.node import Node
from wheelsched.services.error_summary import error_summary
from wheelsched.services.events.cloudevents import FeedEvent
from wheelsched.services.views import JobRecord, ScheduleRecord

_OPERATE = int(Scope.OPERATE)


def sees_all(request: Request) -> bool:
    return bool(request.caller.scopes & _OPERATE)


def hides(node: Node, request: Request, queue: str, spec: JobSpec | None = None) -> bool:
    """Whether what a job of this queue holds is left out for the caller."""
    return not sees_all(request) and node.queues.is_private(request.tenant, queue, spec)


async def cached(node: Node, request: Request, key: Hashable, ttl_s: float, make: Callable[[], Awaitable[bytes]]) -> Response:
    """An answer that is kept for the caller's tenant, until what it may show changes."""
    tenant = request.tenant
    return Response(200, await request.shared.cache.get((tenant, node.queues.privacy_epochs[tenant], key), ttl_s, make))


def hides_inherited_payload(node: Node, request: Request, record: JobRecord) -> bool:
    """A task's payload that is its flow's is as private as it is there."""
    run = record.state.run
    if run is None or not run.payload_queue or sees_all(request):
        return False
    spec = node.jobs.flow_spec_here(record.state)
    if spec is None:  # any private queue could be that of another task
        return any(queue.settings.private for queue in node.dispatcher.queues.of_tenant(request.tenant))
    return hides(node, request, run.payload_queue, spec)


def error_visibility(node: Node, request: Request) -> Callable[[FeedEvent], bool]:
    """Of events, which do not know a flow's tasks: its error is left out if any queue is private. The task's own event has it, too."""
    queues = () if sees_all(request) else node.dispatcher.queues.of_tenant(request.tenant)
    private = {queue.name for queue in queues if queue.settings.private}
    return lambda event: not private or not (event.queue in private or (event.state is not None and is_flow(event.state)))


def job(node: Node, request: Request, record: JobRecord, *, is_basic: bool = False) -> Job:
    """A job as the caller may see it."""
    rendered = responses.job(record)
    is_hidden = hides(node, request, record.state.queue, record.spec)
    if is_hidden or is_basic:
        rendered.payload = rendered.result = rendered.progress = rendered.last_error = UNSET
        if record.spec.target:
            rendered.target = responses.target_of(record.spec, has_content=False)
        if is_hidden:
            rendered.payload_ref = UNSET
        elif record.error:
            rendered.error_summary = error_summary(record.error)
    if hides_inherited_payload(node, request, record):
        rendered.payload = rendered.payload_ref = UNSET
    return rendered


def schedule(node: Node, request: Request, record: ScheduleRecord) -> Schedule:
    """A template's payload is that of its runs."""
    definition = record.definition
    return responses.schedule(record, has_content=not hides(node, request, definition.queue, decode_spec(definition.spec)))
