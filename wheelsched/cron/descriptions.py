"""Describe a schedule in English.

The package's `__init__` does not import this module, because the cron-descriptor library takes 0.1 s to load.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from cron_descriptor import Options, get_description

from wheelsched.cron.timing import ScheduleTiming

_OPTIONS: Final = Options(locale_code="en_US", use_24hour_time_format=True)
_UNITS: Final = (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000), ("second", 1_000))


def in_words(timing: ScheduleTiming) -> str:
    """Return a description such as `At 07:30, Monday through Friday`, `Every 15 minutes` or `Manual runs only`."""
    if timing.expression is not None:
        return _of_cron(timing.expression.resolved)
    if not timing.every_ms:
        return "Manual runs only"
    unit, unit_ms = next((pair for pair in _UNITS if timing.every_ms % pair[1] == 0), _UNITS[-1])
    return f"Every {unit}" if timing.every_ms == unit_ms else f"Every {timing.every_ms / unit_ms:.12g} {unit}s"


@lru_cache(maxsize=20_000)  # each description takes 0.7 ms
def _of_cron(resolved: str) -> str:
    try:
        return str(get_description(resolved, _OPTIONS))
    except Exception:
        # cron-descriptor has a different grammar, so it may fail on a valid schedule. Show the expression instead.
        return resolved


_of_cron("0 0 * 1 1")  # the first call spends 30 ms loading locale data, so make it at import and not on the event loop
