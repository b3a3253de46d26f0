"""`GET /v1/jobs/{id}?wait_s=N`: a long poll that responds as soon as the job is final.

The job is read as by a plain GET before and after each wait, so permissions, private queues and forwarding need no second version. Each
read takes its tenant's turn (`turns.py`), and the wait holds none.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import msgspec

from wheelsched.api.codec import cursors
from wheelsched.api.context.request import Request, Response
from wheelsched.api.context.shared_state import SharedState
from wheelsched.api.handlers import jobs
from wheelsched.core import limits
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.core.schemas.enums import FINAL
from wheelsched.node import Node

# The pause before the job is read again if its leader could not wait: it was lost, or runs a release that has no such call.
_RETRY_S: Final = 0.25
# The event loop may wake a timer this much too early.
_TIMER_SLACK_S: Final = 0.002


class _Status(msgspec.Struct):
    status: str


_decode_status: Final = msgspec.json.Decoder(_Status).decode


async def wait(node: Node, request: Request, read: Callable[[Request], Awaitable[Response]]) -> Response:
    """Return the response of `read` once the job is final, the time is up or this node shuts down."""
    loop, job_id = asyncio.get_running_loop(), jobs.job_id_of(request)
    until_s = loop.time() + cursors.wait_s_of(request.query)
    while True:
        response = await read(request)
        left_s = until_s - loop.time()
        if left_s < _TIMER_SLACK_S or request.front.draining or _decode_status(response.body).status in FINAL:
            return response
        with _counted(request.front, request.tenant):
            await _wait_once(node, request, job_id, left_s)
        node.access.check_valid(request.caller, request.tenant)


async def _wait_once(node: Node, request: Request, job_id: bytes, wait_s: float) -> None:
    """Wait at the leader. `Access.end_polls` ends the wait if the token is revoked, or if this node shuts down or is cut off."""
    polls = node.access.polls
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as scope:
            polls[scope] = request.caller
            try:
                # A timeout of its own: `end_polls` cannot reschedule one that is already expiring.
                async with asyncio.timeout(wait_s):
                    await node.results.wait(request.tenant, job_id, math.ceil(wait_s * 1_000))
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(min(_RETRY_S, wait_s))
            finally:
                polls.pop(scope, None)


@contextmanager
def _counted(front: SharedState, tenant: str) -> Iterator[None]:
    """Count a waiting request, or raise `Unavailable`. A tenant leaves as many places free as it holds, so it cannot lock others out."""
    counts = front.result_waits
    if counts[tenant] >= limits.RESULT_WAITS_MAX - counts.total():
        raise Unavailable(
            f"{counts[tenant]:,} requests of this tenant already wait for results on this node, which is the limit; retry shortly, "
            "or follow the event feed instead",
            retry_after_s=1,
        )
    counts[tenant] += 1
    try:
        yield
    finally:
        counts[tenant] -= 1
        if not counts[tenant]:
            del counts[tenant]
