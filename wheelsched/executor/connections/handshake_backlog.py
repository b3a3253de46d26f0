"""Tells the executor to leave flexible callbacks on the node while it is behind with their TLS handshakes.

A handshake costs as much as several calls. With thousands under way, each takes seconds. Precise calls then wait behind them, and calls
that could have shared a connection give up and add handshakes of their own.

That shows only on an overloaded machine. In `many_tenants burst --kinds https --nodes 3` on two slow cores, turning this off opened more
than twice as many connections, and took 44% more CPU time per job and 26% more memory. Those are medians of three runs.
"""

from __future__ import annotations

from typing import Final

from wheelsched.executor.connections.progress import HttpRequestProgress

# Tenants are counted instead of calls, so that one tenant's unreachable hosts cannot hold back the others.
TENANTS_MAX: Final = 16
# A call that has had no connection for this long is waiting for its host, and not for this process.
COUNTED_S: Final = 1.0


class HandshakeBacklog:
    """The flexible HTTPS calls that have begun lately and have no connection yet. Times are monotonic."""

    def __init__(self) -> None:
        self._calls: list[tuple[float, HttpRequestProgress]] = []

    def add(self, progress: HttpRequestProgress, now_s: float) -> None:
        self._calls.append((now_s + COUNTED_S, progress))

    def is_full(self, now_s: float) -> bool:
        self._calls = [(until_s, call) for until_s, call in self._calls if now_s < until_s and not (call.is_connected or call.has_ended)]
        return len({call.tenant for _, call in self._calls if not (call.is_waiting_to_share or call.is_waiting_for_token)}) >= TENANTS_MAX
