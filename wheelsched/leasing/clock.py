"""The clock that measures leases. Where possible it counts the time in which the machine was suspended, as the server's clock does."""

import time
from typing import Final

_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))


def mono_ms() -> int:
    """Return the milliseconds since an arbitrary start, which is the same for all processes of a machine."""
    return (time.monotonic_ns() if _CLOCK is None else time.clock_gettime_ns(_CLOCK)) // 1_000_000
