"""Checks that let a worker without the `read` scope read what its running job needs. A route names one in `Route.check_lease`.

They run on the node that receives the request, because a leader trusts that node's authorisation. A lease stands in for the scope only:
private queues and a token's restriction to queues still apply.
"""

from __future__ import annotations

from wheelsched.api.context.request import Request
from wheelsched.api.handlers import attempts, jobs
from wheelsched.core.attempt_headers import LEASE_HEADER
from wheelsched.core.errors import Forbidden
from wheelsched.core.ids import format_job_id
from wheelsched.model.tenants import Scope
from wheelsched.node import Node
from wheelsched.services.tenants.auth import check_scope


async def check_job(node: Node, request: Request) -> None:
    """Raise `Forbidden` unless the request's lease covers the job in its path."""
    if not await node.lease_access.covers(request.tenant, _lease_of(request), jobs.job_id_of(request)):
        raise Forbidden("a lease covers only its own job, that job's children and its flow; other jobs need the scope read")


async def check_children(node: Node, request: Request) -> None:
    """Raise `Forbidden` unless the request lists the children of its lease's job."""
    token = _lease_of(request)
    if request.query.get("parent") != [format_job_id(token[0])] or not await node.lease_access.covers(request.tenant, token, token[0]):
        raise Forbidden("a lease can list only its own job's children, with ?parent=; other lists need the scope read")


def _lease_of(request: Request) -> attempts.Token:
    if LEASE_HEADER not in request.headers:
        check_scope(request.caller, Scope.READ)
    return attempts.parse_token(request.headers[LEASE_HEADER])
