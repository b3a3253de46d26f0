"""The list of workers."""

from __future__ import annotations

from wheelsched.api.codec import cursors
from wheelsched.api.context.request import Request, Response, ok
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.diagnostics import WorkerInfo, WorkerPage
from wheelsched.node import Node


async def list_workers(node: Node, request: Request) -> Response:
    seal = cursors.CursorCodec(node.settings.cluster.name, "workers", request.tenant)
    after = (cursors.position_of(request.query, seal) or b"").decode(errors="replace")
    found, has_more = await node.workers.page(request.tenant, request.caller.queues, after=after, limit=cursors.limit_of(request.query))
    workers = [
        WorkerInfo(worker=each.name, queues=sorted(each.queues), running=each.running, last_seen_at=format_instant(each.last_seen_at_ms))
        for each in found
    ]
    return ok(WorkerPage(workers=workers, next_cursor=seal.cursor(found[-1].name.encode() if has_more else None)))
