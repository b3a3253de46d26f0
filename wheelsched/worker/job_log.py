"""Holds what a handler has logged until the worker sends it to the node as the job's log."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from typing import Final

from wheelsched.client import LogLine
from wheelsched.core.job_logs import BoundedLog, NumberedLine
from wheelsched.core.limits import LOG_MESSAGE_BYTES_MAX

_CUT: Final = " […] "
_CUT_HALF_BYTES: Final = (LOG_MESSAGE_BYTES_MAX - len(_CUT.encode())) // 2


class JobLog:
    """The lines of one attempt that the node does not have yet, bounded like a stored log. Any thread may add to it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler may log while its thread holds this
        self._unsent = BoundedLog()
        self._line_count = 0

    def add(self, at_ms: int, level: str, message: str) -> None:
        """Add a line whose message `fitted` has returned."""
        with self._lock:
            self._line_count += 1
            self._unsent.add(NumberedLine(self._line_count, at_ms, level, message))

    def unsent(self) -> tuple[LogLine, ...]:
        with self._lock:
            lines = self._unsent.lines()
        return tuple(LogLine(line.message, line.level, datetime.fromtimestamp(line.at_ms / 1000, UTC), line.number) for line in lines)

    def mark_sent(self, last_number: int) -> None:
        with self._lock:
            self._unsent = BoundedLog(line for line in self._unsent.lines() if line.number > last_number)


def fitted(message: str) -> str:
    """Return a message as valid Unicode of at most 8 KiB. A longer one loses its middle, because a traceback ends with its cause."""
    if len(message) > 2 * LOG_MESSAGE_BYTES_MAX:
        message = message[:LOG_MESSAGE_BYTES_MAX] + message[-LOG_MESSAGE_BYTES_MAX:]
    encoded = message.encode(errors="backslashreplace")
    if len(encoded) <= LOG_MESSAGE_BYTES_MAX:
        return encoded.decode()
    return encoded[:_CUT_HALF_BYTES].decode(errors="ignore") + _CUT + encoded[-_CUT_HALF_BYTES:].decode(errors="ignore")
