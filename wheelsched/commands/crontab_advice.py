"""Rewords the importer's advice for a file that is run.

The importer may recommend any feature of a schedule. But a crontab has only cron's syntax, and no worker would run a schedule that was
created manually.
"""

from __future__ import annotations

import re
from typing import Final

_REWORDINGS: Final = {
    r"(correct|change) it at the source(, or create the schedule manually)?": "correct the line",
    r"write H\(.*manually": "choose one value in that range",
    r"create one with every_s and overlap forbid": "write an interval such as @every 1m, and give --overlap forbid",
    r"use every_s for a longer interval": "for a longer interval, write one such as @every 90m",
    r"use every_s for less than a minute": "for less than a minute, write an interval such as @every 30s",
    r"write MON#1 and leave \* as the day of month": "leave * as the day of week, and let the command check for Monday",
    r"use start_at and end_at for the year": "let the command check for the year",
    r"write '[^']*(#|\dL|\dW|\bL|\bH\b)[^']*'": "write five fields without H, L, W or #",
    r"or import the output of": "or use the output of",
    r"store large arguments elsewhere and pass a reference": "move the command or its input into a script",
    r"a handler's result and error are kept with the job": (
        "a command's output is kept in its job's log, and wheelsched check can mail failures"
    ),
    r"; the names are numbered in file order": "; a line that already has a schedule keeps that name, whatever its number here",
    r"payload\.stdin": "its standard input",
}


def reworded(message: str) -> str:
    for pattern, replacement in _REWORDINGS.items():
        message = re.sub(pattern, replacement, message)
    return message
