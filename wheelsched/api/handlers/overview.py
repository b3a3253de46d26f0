"""What needs a look."""

from __future__ import annotations

from typing import Final

from wheelsched.api.codec import redaction, responses
from wheelsched.api.context.request import Request, Response
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas import diagnostics
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node
from wheelsched.scheduler.queue_stats import STEP_MS
from wheelsched.services.trouble import Trouble, age_s

_KEEP_S_MIN, _KEEP_S_MAX = 2.0, 10.0
# A look at a queue takes some 30 us: so what looks at all of them again and again costs under half a per cent of a core.
_KEEP_S_A_QUEUE: Final = 0.008


def keep_s(node: Node, tenant: str) -> float:
    """How long an answer is kept that is made of all of a tenant's queues."""
    return min(max(len(node.dispatcher.queues.of_tenant(tenant)) * _KEEP_S_A_QUEUE, _KEEP_S_MIN), _KEEP_S_MAX)


async def overview(node: Node, request: Request) -> Response:
    return await redaction.cached(node, request, "overview", keep_s(node, request.tenant), lambda: _make(node, request.tenant))


async def _make(node: Node, tenant: str) -> bytes:
    view = await node.overviews.read(tenant)
    return encode(
        diagnostics.Overview(
            now=format_instant(view.now_ms),
            oldest_ready_age_s=age_s(view.oldest_due_at_ms, view.now_ms),
            lateness=diagnostics.LatenessByTiming(*map(responses.lateness, view.lateness)),
            jobs=diagnostics.JobSums(*view.jobs),
            trouble=list(map(_trouble, view.trouble)),
            history=diagnostics.HistoryInfo(format_instant(view.history_from_ms), STEP_MS // 1000, *view.history),
        )
    )


def _trouble(found: Trouble) -> diagnostics.TroubleInfo:
    return diagnostics.TroubleInfo(
        code=found.code,
        severity=found.severity,
        queue=found.queue or None,
        count=found.count,
        since=format_instant(found.since_ms),
        detail=found.detail,
    )
