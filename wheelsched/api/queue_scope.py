"""A token that has queues is kept to them: what a route does about it before its handler (`Route.keeps`).

What is named and not the token's is refused, 403; what would have to be looked up is not there, 404.
"""

from __future__ import annotations

from wheelsched.api.context.request import Request
from wheelsched.api.handlers import jobs, schedules
from wheelsched.core.errors import Forbidden, NotFound
from wheelsched.core.ids import format_job_id
from wheelsched.node import Node


async def check_queue_in_path(node: Node, request: Request) -> None:
    """The path names it."""
    request.check_queue(request.name)


async def check_queue_parameter(node: Node, request: Request) -> None:
    """The query has to."""
    if "queue" not in request.query:
        raise Forbidden(f"the token is restricted to some queues ({', '.join(request.caller.queues or ())}); select one with ?queue=")
    request.check_queue(request.query["queue"][0])


async def check_job(node: Node, request: Request) -> None:
    """Of one job, where its group is led."""
    job_id = jobs.job_id_of(request)
    if not request.may_name((await jobs.record_of(node, request, job_id)).state.queue):
        raise NotFound(f"job {format_job_id(job_id)} not found")


async def check_job_at_leader(node: Node, request: Request) -> None:
    """The same, wherever that is."""
    await request.shared.subrequest(request, "GET", f"/v1/jobs/{format_job_id(jobs.job_id_of(request))}")


async def check_schedule(node: Node, request: Request) -> None:
    """Of one schedule, where its group is led. Its name cannot be given to another one, and whoever tries has to be told why."""
    name = schedules.name_of(request)
    found = await node.schedules.read(request.tenant, name)
    if found is None or request.may_name(found.definition.queue):
        return
    if request.method == "PUT":
        raise Forbidden(f"schedule {name} exists in a queue that the token cannot access; choose another name")
    raise schedules.missing(name)


async def by_handler(node: Node, request: Request) -> None:
    """The body names queues, or the answer does: the handler goes by `Request.check_queue` or `may_name`."""


async def no_queue(node: Node, request: Request) -> None:
    """A blob belongs to none."""


async def by_lease(node: Node, request: Request) -> None:
    """A lease token is the right to its job."""
