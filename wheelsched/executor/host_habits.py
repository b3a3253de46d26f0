"""Remembers how hosts treat their connections, so that opening one ahead does no harm.

A silent connection blocks a synchronous server, such as Gunicorn without a proxy. Such a server closes the connection after every
response. Before its first response, it can be recognised because it selects no protocol in the TLS handshake (ALPN), whereas proxies and
load balancers usually do.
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
    keeps_alive: bool | None = None
    patience_s: float = math.inf


_UNKNOWN: Final = _Habits()


class HostHabits:
    """What is known about the most recently used hosts, by their keys in the connection pool."""

    def __init__(self) -> None:
        self._known: OrderedDict[Hashable, _Habits] = OrderedDict()

    def may_stay_open(self, key: Hashable) -> bool:
        """Return whether an idle connection to the host is harmless, as far as is known."""
        return self._known.get(key, _UNKNOWN).keeps_alive is not False

    def patience_s(self, key: Hashable) -> float:
        """Return how long the host waits for a first request before it closes a connection."""
        return self._known.get(key, _UNKNOWN).patience_s

    def on_handshake(self, key: Hashable, *, has_alpn: bool) -> None:
        if (habits := self._ensure(key)).keeps_alive is None:
            habits.keeps_alive = has_alpn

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
