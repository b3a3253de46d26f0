"""Lets a request wait for something to happen, such as the end of a job, a broadcast or an event."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from wheelsched.api.context.request import Request
from wheelsched.core import limits
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.services.tenants.auth import AccessControl

# The event loop may wake a timer this much too early.
TIMER_SLACK_S: Final = 0.002
# The pause before reading again if the leader could not wait, because it was lost.
_WAIT_RETRY_S: Final = 0.25


async def wait_at_leader(access: AccessControl, request: Request, wait: Callable[[int], Awaitable[None]], wait_s: float) -> None:
    """Wait for a job's result or a broadcast, as `_wait` does. A node allows at most `RESULT_WAITS_MAX` such requests."""
    remedy = "follow the event feed for results"
    with _count_wait(request.shared.result_waits, limits.RESULT_WAITS_MAX, request.tenant, "results or broadcasts", remedy):
        await _wait(access, request, wait, wait_s)


async def wait_for_events(access: AccessControl, request: Request, wait: Callable[[int], Awaitable[None]], wait_s: float) -> None:
    """Wait for the event feed, as `_wait` does. A node allows at most `FEED_WAITS_MAX` such requests."""
    with _count_wait(request.shared.feed_waits, limits.FEED_WAITS_MAX, request.tenant, "events", "let one reader follow several queues"):
        await _wait(access, request, wait, wait_s)


async def _wait(access: AccessControl, request: Request, wait: Callable[[int], Awaitable[None]], wait_s: float) -> None:
    """Run `wait(wait_ms)` for up to `wait_s`, and then check that the caller's token is still valid.

    `AccessControl.end_polls` ends the wait early if the caller's token is revoked, or if this node stops or loses contact with leaders.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as scope:
            access.polls[scope] = request.caller
            try:
                # A timeout of its own: `end_polls` cannot reschedule one that is already expiring.
                async with asyncio.timeout(wait_s):
                    await wait(math.ceil(wait_s * 1_000))
            except (Unavailable, OutcomeUnknown):
                await asyncio.sleep(min(_WAIT_RETRY_S, wait_s))
            finally:
                access.polls.pop(scope, None)
    access.check_valid(request.caller, request.tenant)


@contextmanager
def _count_wait(counts: Counter[str], limit: int, tenant: str, awaited: str, remedy: str) -> Iterator[None]:
    """Count the request as waiting while the block runs.

    Raise `Unavailable` if the tenant already has at least as many waiting requests as the node has room left for. One tenant can thus use
    at most half of the limit.
    """
    if counts[tenant] >= limit - counts.total():
        raise Unavailable(
            f"{counts[tenant]:,} requests of this tenant already wait for {awaited} on this node, which is the limit; retry shortly, or "
            f"{remedy}",
            retry_after_s=1,
        )
    counts[tenant] += 1
    try:
        yield
    finally:
        counts[tenant] -= 1
        if not counts[tenant]:
            del counts[tenant]
