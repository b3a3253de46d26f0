"""Tells a receiver's close of an idle connection, which crossed a request, from a handler that crashed after reading the request.

Only the first may be resent (RFC 9110, section 9.2.2). It arrives within about one round trip, which the TLS handshake has measured.
"""

from __future__ import annotations

import asyncio
import time
from contextvars import Context
from typing import Final

from wheelsched.executor.connections.progress import HttpRequestProgress

# No request is resent after this long. It is the only limit on a reused connection, whose handshake may be long past.
RESENT_WITHIN_S = 1.0
# On a connection that was opened ahead, the close must arrive within this many handshakes' time.
# The minimum allows for a nearby receiver that is busy.
_HANDSHAKES, CROSSING_S_MIN = 2, 0.1
_TICK_S: Final = 0.02


class IdleCloseDetector:
    """Times requests in ticks of the event loop, which slow down while it is busy. A close that is merely noticed late still counts."""

    def __init__(self) -> None:
        self._tick = 0
        self._needed_until_tick = -1.0  # the timer runs until it has passed this

    def watch(self, progress: HttpRequestProgress, handshake_s: float) -> None:
        """Start timing the first request on a connection that was opened ahead."""
        crossing_s = _HANDSHAKES * handshake_s
        if crossing_s < CROSSING_S_MIN:
            crossing_s = CROSSING_S_MIN
        elif crossing_s > RESENT_WITHIN_S:
            crossing_s = RESENT_WITHIN_S
        until_tick = progress.crossing_until_tick = self._tick + crossing_s / _TICK_S
        if until_tick > self._needed_until_tick:
            if self._tick > self._needed_until_tick:
                asyncio.get_running_loop().call_later(_TICK_S, self._on_tick, context=Context())
            self._needed_until_tick = until_tick

    def _on_tick(self) -> None:
        self._tick += 1
        if self._tick <= self._needed_until_tick:
            asyncio.get_running_loop().call_later(_TICK_S, self._on_tick)

    def met_close(self, progress: HttpRequestProgress) -> bool:
        """Return whether a disconnect at this moment means that the receiver had closed an idle connection just as it was used."""
        if progress.handler is None or progress.is_connection_new or progress.handler.has_received:
            return False
        return self._tick <= progress.crossing_until_tick and time.monotonic() - progress.connected_at_s <= RESENT_WITHIN_S

    @staticmethod
    def met_timeout(progress: HttpRequestProgress) -> bool:
        """Return whether the response is the 408 with which a server closes a silent connection, and crossed the first request on it."""
        if progress.status != 408 or not progress.was_opened_ahead or progress.handler is None or progress.handler.keeps_alive:
            return False
        return time.monotonic() - progress.connected_at_s <= RESENT_WITHIN_S
