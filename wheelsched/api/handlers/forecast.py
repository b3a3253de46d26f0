"""What will be due when."""

from __future__ import annotations

from typing import Any, Final

from msgspec import UNSET, Raw

from wheelsched.api.codec import cursors, redaction
from wheelsched.api.context.request import Request, Response
from wheelsched.api.handlers import jobs
from wheelsched.core import limits
from wheelsched.core.instants import format_instant
from wheelsched.core.schemas.problem import invalid
from wheelsched.core.schemas.schedules import Forecast, MinuteDue, QueueDue
from wheelsched.core.schemas.strict_json import encode
from wheelsched.node import Node
from wheelsched.services.forecast import by_turns
from wheelsched.services.views import MinuteForecast

TOP_MAX: Final = 10_000
_KEEP_S: Final = 60
_MINUTE_MS: Final = 60_000
_HOURS_DEFAULT: Final = 24


async def forecast(node: Node, request: Request) -> Response:
    """Whole minutes of [from, to): from now on for a day, unless asked for otherwise."""
    now_ms = node.clock.wall_ms()
    from_ms = jobs.bound_of(request.query, "from", now_ms)
    to_ms = jobs.bound_of(request.query, "to", from_ms + _HOURS_DEFAULT * 3_600_000)
    from_ms -= from_ms % _MINUTE_MS
    to_ms = -(-to_ms // _MINUTE_MS) * _MINUTE_MS
    if to_ms <= from_ms:
        raise invalid("?to", "to must be later than from")
    if to_ms - from_ms > limits.FORECAST_S_MAX * 1000:
        raise invalid("?to", f"to is more than {limits.FORECAST_S_MAX // 86400} days after from; request a shorter time range")
    top = cursors.count_of(request.query, "top", TOP_MAX, advice="omit it to get all queues")
    # A virtual clock may be a year further within that minute.
    key = ("forecast", repr(sorted(request.query.items())), now_ms if node.clock_is_virtual else 0)
    return await redaction.cached(node, request, key, _KEEP_S, lambda: _make(node, request.tenant, from_ms, to_ms, top))


async def _make(node: Node, tenant: str, from_ms: int, to_ms: int, top: int | None) -> bytes:
    found = await node.forecasts.minutes(tenant, from_ms=from_ms, to_ms=to_ms, top=top)
    minutes: list[Any] = [Raw(encode(_minute(minute, top))) async for minute in by_turns(found, lambda minute: minute.queues)]
    return encode(Forecast(from_=format_instant(from_ms), to=format_instant(to_ms), minutes=minutes))


def _minute(minute: MinuteForecast, top: int | None) -> MinuteDue:
    return MinuteDue(
        at=format_instant(minute.at_ms),
        jobs=sum(count for _, count in minute.queues) + minute.other_jobs,
        queues=[QueueDue(queue=queue, jobs=count) for queue, count in minute.queues],
        other_jobs=UNSET if top is None else minute.other_jobs,
    )
