"""A closer look: what a job holds, byte for byte; why it waits; what jobs died of."""

from __future__ import annotations

from typing import Final

from wheelsched.api.codec import redaction, responses
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.api.handlers import jobs
from wheelsched.cluster.routing.paging import in_slices
from wheelsched.core.errors import Forbidden, NotFound
from wheelsched.core.ids import format_job_id
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas import diagnostics
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node
from wheelsched.services.diagnostics.dead_letters import ErrorGroup
from wheelsched.services.error_summary import error_group
from wheelsched.services.views import JobRecord

_DEAD_KEEP_S: Final = 10.0


async def payload(node: Node, request: Request) -> Response:
    record = await _open(node, request)
    if redaction.hides_inherited_payload(node, request, record):
        raise Forbidden(f"{request.name} inherits its payload from a flow in a private queue; use a token with the operate scope")
    return _attachment(request, "payload", record.payload, record.spec.payload_ref)


async def result(node: Node, request: Request) -> Response:
    return _attachment(request, "result", (await _open(node, request)).result)


async def _open(node: Node, request: Request) -> JobRecord:
    record = await jobs.record_of(node, request, jobs.job_id_of(request))
    if redaction.hides(node, request, record.state.queue, record.spec):
        raise Forbidden(f"{request.name} is in a private queue; use a token with the operate scope to read its payload or result")
    return record


def _attachment(request: Request, what: str, content: bytes, payload_ref: str = "") -> Response:
    if not content and not payload_ref:
        raise NotFound(f"{request.name} has no {what}")
    disposition = f'Content-Disposition: attachment; filename="{request.name}-{what}.{"bin" if payload_ref else "json"}"\r\n'
    return Response(200, content, headers=(disposition.encode(),), payload_ref=payload_ref)


async def waiting(node: Node, request: Request) -> Response:
    wait = await node.waits.read(request.tenant, jobs.job_id_of(request))
    if wait is None or not request.may_name(wait.queue):
        raise NotFound(f"job {request.name} not found")
    return ok(
        diagnostics.Waiting(
            status=responses.STATUS_NAMES[wait.status],
            since=format_instant(wait.since_ms),
            until=None if wait.until_ms is None else format_instant(wait.until_ms),
            reasons=[diagnostics.WaitReason(*reason) for reason in wait.reasons],
            ahead=wait.ahead,
        )
    )


async def dead_letter_groups(node: Node, request: Request) -> Response:
    queue, sees_all = jobs.name_in(request, "queue"), redaction.sees_all(request)

    async def make() -> bytes:
        groups, is_exact = await node.dead_letters.read(request.tenant, queue)
        shown = [_group(group, sees_all) async for some in in_slices(groups, 200) for group in some]
        return encode(diagnostics.DeadLetterSummary(groups=shown, jobs=sum(group.jobs for group in groups), is_exact=is_exact))

    return await redaction.cached(node, request, ("dead letters", queue, sees_all), _DEAD_KEEP_S, make)


def _group(group: ErrorGroup, sees_all: bool) -> diagnostics.DeadLetterGroup:
    return diagnostics.DeadLetterGroup(
        error_group=error_group(group.queue, group.pattern),
        queue=group.queue,
        error=group.pattern if sees_all or not group.is_private else None,
        jobs=group.jobs,
        first_at=format_instant(group.first_at_ms),
        last_at=format_instant(group.last_at_ms),
        job_id=format_job_id(group.job_id),
    )
