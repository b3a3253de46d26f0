"""Holds what a handler has logged until the worker sends it to the node as the job's log."""

from __future__ import annotations

import threading
from datetime import UTC, datetime

from wheelsched.client import LogLine
from wheelsched.core.job_logs import BoundedLog, NumberedLine


class JobLog:
    """The lines of one attempt that the node does not have yet, bounded like a stored log. Any thread may add to it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()  # a signal handler may log while its thread holds this
        self._unsent = BoundedLog[NumberedLine]()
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
