"""Hides the content of private queues (payloads, callback requests, and all that workers report) from callers without `operate`.

A flow's content is hidden in the same way from a token that lacks the queue of one of its tasks, whatever its scopes.

Without `operate`, a caller sees no callback's query, plain headers or long path segments, in any queue. Without `read`, it sees no
content that it did not send, unless it holds a lease.

A worker still gets the payload of a job that it claims, and the response to a create still echoes what was sent.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Hashable

from msgspec import UNSET, Raw, json

from wheelsched.api.codec import content, responses
from wheelsched.api.context.request import Request, Response
from wheelsched.core.attempt_headers import LEASE_HEADER
from wheelsched.core.limits import CALLBACK_BODY_KEPT_BYTES_MAX, PAYLOAD_PREVIEW_BYTES
from wheelsched.core.own_labels import with_payload_details
from wheelsched.core.schemas.callbacks import decode_target
from wheelsched.core.schemas.jobs import Job
from wheelsched.core.schemas.schedules import Schedule
from wheelsched.core.target_secrets import mask_echoes, target_secrets
from wheelsched.model.flows import is_flow
from wheelsched.model.rows import JobSpec, decode_spec
from wheelsched.model.states import LEASED
from wheelsched.model.tenants import Scope
from wheelsched.node import Node
from wheelsched.services.events.cloudevents import FeedEvent
from wheelsched.services.jobs.error_summary import error_summary, retry_summary
from wheelsched.services.jobs.privacy import has_task_outside
from wheelsched.services.result_types import JobRecord, ScheduleRecord

_CHARACTER_BYTES_MAX = 4
_OPERATE, _READ = int(Scope.OPERATE), int(Scope.READ)


def sees_all(request: Request) -> bool:
    """Return whether the caller has the `operate` scope, which may read private queues."""
    return bool(request.caller.scopes & _OPERATE)


def may_read(request: Request) -> bool:
    """Return whether the caller has the `read` scope or a lease in its place, which `api/lease_scope.py` has verified for every GET."""
    return bool(request.caller.scopes & _READ) or (request.method == "GET" and LEASE_HEADER in request.headers)


def hides(node: Node, request: Request, queue: str, spec: JobSpec | None = None) -> bool:
    """Return whether a job's content must be hidden, because its `queue` is private and the caller lacks the `operate` scope.

    For a flow, pass its `spec`, so that its tasks' queues are checked too. It is then also hidden if the token lacks one of them.
    """
    if spec is not None and has_task_outside(request.caller.queues, spec):
        return True
    return not sees_all(request) and node.queues.is_private(request.tenant, queue, spec)


async def cached(node: Node, request: Request, key: Hashable, ttl_s: float, make: Callable[[], Awaitable[bytes]]) -> Response:
    """Return the tenant's cached response for `key`. On a miss, call `make` for the body and cache it for `ttl_s`.

    Changing the privacy setting of any of the tenant's queues invalidates the entry. A cached response therefore never shows content that
    has since become private.
    """
    tenant = request.tenant
    return Response(200, await request.shared.cache.get((tenant, node.queues.privacy_epochs[tenant], key), ttl_s, make))


def hides_inherited_payload(node: Node, request: Request, record: JobRecord) -> bool:
    """Return whether to hide a flow task's payload because it was inherited from a flow whose content the caller may not see."""
    return not sees_all(request) and node.jobs.privacy.inherits_private_payload(record.state)


def error_visibility(node: Node, request: Request) -> Callable[[FeedEvent], bool]:
    """Return a function that says whether the caller may see the error in an event of the event feed.

    A caller with the `operate` scope sees every error. Other callers do not see errors from private queues.

    A flow's error may come from a task in a private queue, but the flow's event does not list its tasks. So a flow's error is hidden if the
    tenant has any private queue. The failed task's own event carries the same error.
    """
    queues = () if sees_all(request) else node.dispatcher.queues.of_tenant(request.tenant)
    private = {queue.name for queue in queues if queue.settings.private}
    return lambda event: not private or not (event.queue in private or (event.state is not None and is_flow(event.state)))


def job(node: Node, request: Request, record: JobRecord, *, view: str = "full") -> Job:
    """Render a job without the fields that the caller may not see.

    The views `basic` and `preview` omit the large fields for any caller, and `preview` adds the start of the payload.
    """
    rendered = responses.job(record)
    is_hidden = not may_read(request) or hides(node, request, record.state.queue, record.spec)
    if record.spec.target and (is_hidden or view != "full" or not sees_all(request)):
        has_content = view == "full" and not is_hidden
        rendered.target = responses.target_of(record.spec, has_content=has_content, is_masked=is_hidden or not sees_all(request))
        if has_content and record.result:
            rendered.result = Raw(result(request, record))
    if is_hidden or view != "full":
        for name in content.JOB_FIELDS:
            setattr(rendered, name, UNSET)
        rendered.result_size = UNSET
        if is_hidden:
            rendered.payload_ref = UNSET
        elif record.error:
            rendered.error_summary = error_summary(record.error)
        elif (reason := retry_summary(record.result)) is not None:
            rendered.retry_reason = reason
    if view == "preview" and record.state.status in LEASED and record.state.worker_name:
        rendered.worker = record.state.worker_name
    inherits_hidden_payload = hides_inherited_payload(node, request, record)
    if is_hidden or inherits_hidden_payload:
        rendered.labels = with_payload_details(record.spec.labels, "")
    if inherits_hidden_payload:
        rendered.payload = rendered.payload_ref = UNSET
    elif view == "preview" and not is_hidden and record.payload not in (b"", b"null"):
        rendered.payload_preview = _preview(record.payload)
    return rendered


def result(request: Request, record: JobRecord) -> bytes:
    """Return a job's stored result. For a caller without `operate`, mask what a callback's receiver has echoed of the target."""
    if not record.spec.target or not record.result or sees_all(request):
        return record.result
    target = decode_target(record.spec.target)
    if not (secrets := target_secrets(target.url, target.headers, in_success=True)):
        return record.result

    def masked(text: str) -> str:
        data = text.encode()
        may_be_cut = len(data) > CALLBACK_BODY_KEPT_BYTES_MAX - _CHARACTER_BYTES_MAX
        return mask_echoes(data, secrets, may_be_cut=may_be_cut).decode()

    response = json.decode(record.result)
    if not isinstance(response, dict):
        return record.result
    return json.encode({name: masked(value) if isinstance(value, str) else value for name, value in response.items()})


def _preview(payload: bytes) -> str:
    """Return the start of a payload's JSON text, cut between characters. An ellipsis marks a cut."""
    return payload[:PAYLOAD_PREVIEW_BYTES].decode(errors="ignore") + "…" * (len(payload) > PAYLOAD_PREVIEW_BYTES)


def schedule(node: Node, request: Request, record: ScheduleRecord, *, was_sent: bool = False) -> Schedule:
    """Render a schedule. If its jobs' content is hidden from the caller, omit the template's payload and callback body too.

    A task in a queue that the token lacks shows only its place in the flow. `was_sent` means that the template is the request's own.
    """
    definition = record.definition
    is_hidden = not (was_sent or may_read(request)) or hides(node, request, definition.queue, decode_spec(definition.spec))
    return responses.schedule(record, responses.TemplateView(not is_hidden, is_hidden or not sees_all(request), request.caller.queues))
