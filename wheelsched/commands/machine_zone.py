"""Finds the name of the machine's time zone, in which cron reads a crontab."""

from __future__ import annotations

import os
import time
from bisect import bisect_right
from contextlib import suppress
from typing import Final

import tzlocal

from wheelsched.cron import ZoneData
from wheelsched.worker.options import UsageError

_WEEK_S: Final = 7 * 86_400


def machine_zone(zones: ZoneData) -> str:
    """Return the zone in `TZ`, or else the configured one if it agrees with local time for the coming year. Otherwise raise `UsageError`.

    A configured name can be wrong, as in a container that has the host's /etc/localtime mounted over its own.
    """
    if (name := os.environ.get("TZ", "").removeprefix(":")) in zones.names:
        return name
    with suppress(LookupError, ValueError, OSError):
        if (name := tzlocal.get_localzone_name() or "UTC") in zones.names:
            zone, instants = zones.zone(name), [int(time.time()) + week * _WEEK_S for week in range(52)]
            if all(zone.offsets_s[bisect_right(zone.starts_s, at_s) - 1] == time.localtime(at_s).tm_gmtoff for at_s in instants):
                return "UTC" if name == "Etc/UTC" else name  # Machines that differ only in this must store the same schedules.
    raise UsageError("cannot tell the name of this machine's time zone; give it with --zone, such as --zone Europe/Berlin")
