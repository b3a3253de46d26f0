"""Finds the name of the machine's time zone, in which cron reads a crontab."""

from __future__ import annotations

import os
import time
from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from wheelsched.cron import ZoneData
from wheelsched.worker.options import UsageError

_WEEK_S: Final = 7 * 86_400


def machine_zone(zones: ZoneData) -> str:
    """Return the zone in `TZ`, or else a configured one that agrees with local time for the coming year. Raise `UsageError` if none does.

    A configured name can be wrong, as in a container that has the host's /etc/localtime mounted over its own.
    """
    if (name := os.environ.get("TZ", "").removeprefix(":")) in zones.names:
        return name
    instants = [int(time.time()) + week * _WEEK_S for week in range(52)]
    for candidate in _candidates():
        name = candidate.rpartition("zoneinfo/")[2].removeprefix("posix/")
        if name in zones.names:
            zone = zones.zone(name)
            if all(zone.offsets_s[bisect_right(zone.starts_s, at_s) - 1] == time.localtime(at_s).tm_gmtoff for at_s in instants):
                return "UTC" if name == "Etc/UTC" else name  # Machines that differ only in this must store the same schedules.
    raise UsageError("cannot tell the name of this machine's time zone; give it with --zone, such as --zone Europe/Berlin")


def _candidates() -> Iterator[str]:
    yield os.environ.get("TZ", "").removeprefix(":")
    yield os.path.realpath("/etc/localtime")
    with suppress(OSError):
        yield Path("/etc/timezone").read_text(errors="replace").strip()
    yield "UTC"
