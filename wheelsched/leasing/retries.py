"""Repeats a single request of an attempt, such as a release or a download, after the errors that `is_temporary` accepts."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from wheelsched.client import AsyncClient
from wheelsched.core.errors import Forbidden, WheelschedError
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.report import is_temporary

T = TypeVar("T")
RETRY_INTERVAL_S: Final = 0.25
# How long a release is retried once the grace period is over. The chart and the systemd unit kill a worker 30 seconds after that period.
LAST_RELEASE_S: Final = 15.0
# How long a job waits, without using an attempt, if its blob cannot be downloaded for now.
PAYLOAD_SNOOZE_S: Final = 10.0


def is_temporary_for_read(error: WheelschedError) -> bool:
    """Return whether a read may succeed later. A 403 is final, because a token that may claim a job need not read every other."""
    return is_temporary(error) and not isinstance(error, Forbidden)


async def send_patiently(
    client: AsyncClient,
    request: Callable[[AsyncClient], Awaitable[T]],
    lease_s: float,
    is_over: Callable[[], bool] = lambda: False,
    *,
    is_read: bool = False,
) -> T:
    """Send a request until it has a final response, the attempt `is_over`, or `lease_s` has passed. This suits a blocking client too.

    An outage of that length would have ended the lease, so a failure that lasts longer concerns this request alone.
    """
    until_ms = mono_ms() + lease_s * 1000
    while True:
        try:
            return await request(client)
        except WheelschedError as error:
            if not (is_temporary_for_read(error) if is_read else is_temporary(error)) or is_over() or mono_ms() >= until_ms:
                raise
            wait_s = min(error.retry_after_s or RETRY_INTERVAL_S, lease_s / 3)
        await client._transport.pause(wait_s)
