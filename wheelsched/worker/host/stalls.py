"""Withdraws a worker's open claims while its event loop is blocked.

The heartbeat thread can keep only the leases that the loop has told it about. A job that is claimed while the loop is blocked would lose
its lease, and with it an attempt. Resetting the claim's connection ends the long poll, and makes the server take back the jobs of a
response that it has sent in the last five seconds.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

# The longest that the loop may be blocked before its claims are withdrawn. It must be below the server's five seconds.
STALL_S_MAX: Final = 4.0
# Time is counted in the thread's own ticks, so that a suspended process is not taken for a blocked loop.
_TICKS: Final = 8


class StallWatch:
    """Calls `reset_claims` once in each stall. The jobs of a claim must not be started if `count` has changed since it was sent."""

    def __init__(self, reset_claims: Callable[[], None], *, lease_s: float) -> None:
        self._reset_claims = reset_claims
        self._tick_s = min(STALL_S_MAX, lease_s / 2) / _TICKS
        self._unanswered = 0
        self.count = 0

    @contextmanager
    def watching(self, loop: asyncio.AbstractEventLoop) -> Iterator[None]:
        ended = threading.Event()
        thread = threading.Thread(target=self._watch, args=(loop, ended), name="wheelsched stalls", daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def _watch(self, loop: asyncio.AbstractEventLoop, ended: threading.Event) -> None:
        while not ended.wait(self._tick_s):
            self._unanswered += 1
            if self._unanswered == 1:
                loop.call_soon_threadsafe(self._answer)
            elif self._unanswered == _TICKS:
                self.count += 1
                self._reset_claims()

    def _answer(self) -> None:
        self._unanswered = 0
