"""The request with which a handler starts a wait."""

from __future__ import annotations

from typing import NamedTuple

from wheelsched.client.durations import Seconds, seconds
from wheelsched.core.limits import BACKOFF_S_MAX, WAIT_NAME_LENGTH_MAX


class WaitFor(NamedTuple):
    """Travels to the node as a checkpoint does. Its response has the values of the job's waits that have ended."""

    name: str
    timeout_s: float


def checked_wait(name: str, timeout_s: Seconds) -> WaitFor:
    """Return the request for a wait. A negative time counts as 0, so that a handler can wait for a moment that has passed."""
    if not isinstance(name, str):
        raise TypeError(f'a wait needs a name first, as in job.sleep("cool-off", 60), not {type(name).__name__}')
    if not 0 < len(name) <= WAIT_NAME_LENGTH_MAX:
        raise ValueError(f"a wait's name must have 1 to {WAIT_NAME_LENGTH_MAX} characters, not {len(name)}")
    try:
        is_in_range = seconds(timeout_s) <= BACKOFF_S_MAX  # NaN is not
    except TypeError:
        raise TypeError(f"the time of wait {name!r} must be a number of seconds or a timedelta, not {type(timeout_s).__name__}") from None
    if not is_in_range:
        raise ValueError(f"wait {name!r} cannot last {timeout_s!r} seconds; the limit is {BACKOFF_S_MAX}")
    return WaitFor(name, max(float(seconds(timeout_s)), 0.0))
