"""Remembers how hosts treat their connections, so that opening one ahead does no harm.

A silent connection blocks a process or thread of a synchronous server, such as Gunicorn without a proxy. Such a server usually selects no
protocol in the TLS handshake (ALPN), whereas proxies and load balancers usually do. Closing the connection after every response is another
sign of one. Keeping it alive proves nothing, because a threaded server may block only while it waits for a connection's first request.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Final

HOSTS_MAX: Final = 20_000


@dataclass(slots=True)
class _Habits:
    has_alpn: bool = True
    keeps_alive: bool = True
    patience_s: float = math.inf


_UNKNOWN: Final = _Habits()


class HostHabits:
    """What is known about the most recently used hosts, by their keys in the connection pool."""

    def __init__(self) -> None:
        self._known: OrderedDict[Hashable, _Habits] = OrderedDict()

    def keeps_alive(self, key: Hashable) -> bool:
        """Return whether a connection to the host can be reused after a response, as far as is known."""
        return self._known.get(key, _UNKNOWN).keeps_alive

    def may_stay_open(self, key: Hashable) -> bool:
        """Return whether a connection on which no request has been sent is harmless to the host, as far as is known."""
        habits = self._known.get(key, _UNKNOWN)
        return habits.has_alpn and habits.keeps_alive

    def patience_s(self, key: Hashable) -> float:
        """Return how long the host waits for a first request before it closes a connection."""
        return self._known.get(key, _UNKNOWN).patience_s

    def on_handshake(self, key: Hashable, *, has_alpn: bool) -> None:
        self._ensure(key).has_alpn = has_alpn

    def on_response(self, key: Hashable, *, keeps_alive: bool) -> None:
        self._ensure(key).keeps_alive = keeps_alive

    def on_closed_unused(self, key: Hashable, after_s: float) -> None:
        # A host that merely restarted must not seem so impatient that it is never tried again.
        self._ensure(key).patience_s = max(after_s, 1.0)

    def _ensure(self, key: Hashable) -> _Habits:
        if (habits := self._known.get(key)) is not None:
            self._known.move_to_end(key)
            return habits
        if len(self._known) >= HOSTS_MAX:
            self._known.popitem(last=False)
        return self._known.setdefault(key, _Habits())
