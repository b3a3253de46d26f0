"""Withdraws a worker's open claims while its event loop is blocked.

The heartbeat thread can keep only the leases that the loop has told it about. A job that is claimed while the loop is blocked would lose
its lease, and with it an attempt. So another thread abandons the open claims, and the server takes their jobs back.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

# The longest that the loop may be blocked before its claims are withdrawn.
STALL_S_MAX: Final = 4.0
# Time is counted in the thread's own ticks, so that a suspended process is not taken for a blocked loop.
_TICKS: Final = 8


class StallWatch:
    """Calls `withdraw_claims` once in each stall. The jobs of a claim must not be started if `count` has changed since it was sent."""

    def __init__(self, withdraw_claims: Callable[[], None], *, lease_s: float) -> None:
        self._withdraw_claims = withdraw_claims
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
                self._withdraw_claims()

    def _answer(self) -> None:
        self._unanswered = 0
