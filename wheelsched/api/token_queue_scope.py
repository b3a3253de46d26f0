"""Checks that confine a queue-restricted token to its queues. Each route names one in `Route.check_queue_scope`.

A request that names a forbidden queue gets 403. A job or schedule that turns out to be in such a queue gets 404.
`context/strict_queues.py` has the further checks of flows, schedules, leases and blobs.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from wheelsched.api.context import strict_queues
from wheelsched.api.context.request import Request
from wheelsched.api.handlers import attempts, blobs, jobs, schedules
from wheelsched.core.errors import Forbidden, NotFound
from wheelsched.core.ids import format_job_id
from wheelsched.node import Node
from wheelsched.services.jobs.linked_jobs import JobChange

# Any other change to a job is checked like a cancellation, which reaches furthest.
_JOB_CHANGES: Final[dict[object, JobChange]] = {
    **dict.fromkeys((jobs.patch, jobs.run, jobs.close, attempts.signal), JobChange.EDIT),
    **dict.fromkeys((jobs.redrive, jobs.clear), JobChange.RERUN),
    jobs.discard: JobChange.DISCARD,
}


async def check_queue_in_path(node: Node, request: Request) -> None:
    """Raise `Forbidden` unless the token may access the queue named in the path."""
    request.check_queue(request.name)


async def check_queue_parameter(node: Node, request: Request) -> None:
    """Raise `Forbidden` unless `?queue=` names a queue that the token may access."""
    if "queue" not in request.query:
        queues = ", ".join(request.caller.queues or ())
        remedy = "select one with ?queue=, or with --queue on the command line"
        if "parent" in request.query:
            remedy += "; in a handler, pass the children's queue to job.iterate_children or job.iterateChildren"
        raise Forbidden(f"the token is restricted to some queues ({queues}); {remedy}")
    request.check_queue(request.query["queue"][0])


async def check_job(node: Node, request: Request) -> None:
    """Raise `NotFound` unless the token may access the job's queue. This must run on the leader of the job's group."""
    job_id = jobs.job_id_of(request)
    if not request.may_name((await jobs.record_of(node, request, job_id)).state.queue):
        raise NotFound(f"job {format_job_id(job_id)} not found")


async def check_job_at_leader(node: Node, request: Request) -> None:
    """Raise `NotFound` unless the token may access the job's queue. This asks the group's leader, so it can run on any node."""
    await request.shared.subrequest(request, "GET", f"/v1/jobs/{format_job_id(jobs.job_id_of(request))}")


async def check_schedule(node: Node, request: Request) -> None:
    """Raise `NotFound` if the schedule named in the request exists, but the token may not access its queue.

    For a PUT, raise `Forbidden` instead, because the caller needs to know that the name is taken. This must run on the leader of the
    schedule's group.
    """
    name = schedules.name_of(request)
    found = await node.schedules.read(request.tenant, name)
    if found is None or request.may_name(found.definition.queue):
        return
    if request.method == "PUT":
        raise Forbidden(f"schedule {name} exists in a queue that the token cannot access; choose another name")
    raise schedules.missing(name)


async def by_handler(node: Node, request: Request) -> None:
    """Allow the request. The handler itself checks the queues in the body or response, with `Request.check_queue` or `may_name`."""


async def check_blob(node: Node, request: Request) -> None:
    """Raise `NotFound` if only queues that the token lacks use the blob in the path."""
    if not await strict_queues.may_use_blob(node, request, request.name):
        raise blobs.missing(request.name)


async def by_lease(node: Node, request: Request) -> None:
    """Mark a route that acts on a running attempt, such as a heartbeat. `check_strictly` or the handler checks the lease's queue."""


async def check_strictly(node: Node, request: Request, check: Callable[[Node, Request], Awaitable[None]] | None, handler: object) -> None:
    """Apply the checks of `strict_queues` to a request that changes the job, schedule or attempt in its path.

    The route's usual `check` tells which of these the path names. A handler that takes several of them checks each itself.
    """
    if check in (check_job, check_job_at_leader):
        job_id = jobs.job_id_of(request)
        if forbidden := await strict_queues.job_errors(node, request, [job_id], _JOB_CHANGES.get(handler, JobChange.CANCEL)):
            raise forbidden[job_id]
    elif check is check_schedule:
        await strict_queues.check_schedule(request, schedules.name_of(request))
    elif check is by_lease and request.name:
        errors = await strict_queues.lease_errors(node, request, {0: attempts.parse_token(request.name)})
        if errors:
            raise errors[0]
