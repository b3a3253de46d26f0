"""Finds the callback hosts that this node cannot connect to although other nodes can.

A failed connection usually means that the host is down. It is this node's fault only if another node, which has had no such failures, got a
response between two of them. That order rules out a host that has just gone down, and one that has just come back.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

Host = tuple[str, str]  # the tenant, and `scheme://host:port`

# How long the outcome of a call is evidence. This is longer than an open circuit breaker waits between probes.
ACTIVE_MS: Final = 30_000
# Only the most recently called hosts are tracked, and only some of those are compared with other nodes at a time.
HOSTS_MAX: Final = 4_096
SUSPECTS_MAX: Final = 100
# A node reports this for a host that it has failed to connect to itself.
FAILS_TOO: Final = -1


@dataclass(slots=True)
class _HostHistory:
    called_at_ms: int = 0
    failed_at_ms: int | None = None
    # The rest describes the current run of failures.
    failing_since_ms: int | None = None
    peer_reached_at_ms: int | None = None
    is_down: bool = False  # other nodes fail too, and none succeeds

    @property
    def is_unreachable_here(self) -> bool:
        return self.peer_reached_at_ms is not None and self.peer_reached_at_ms < self.called_at_ms


class HostReachability:
    """Records whether this node's calls get connections, and what other nodes say about the hosts to which they do not."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._hosts: OrderedDict[Host, _HostHistory] = OrderedDict()  # least recently called first
        self._suspects: dict[Host, None] = {}

    def record(self, host: Host, *, is_reached: bool) -> None:
        """Record that a call got a response, or that it has no connection."""
        history = self._hosts[host] = self._hosts.get(host) or _HostHistory()
        self._hosts.move_to_end(host)
        if len(self._hosts) > HOSTS_MAX:
            self._hosts.popitem(last=False)
        now_ms = self._now_ms()
        if is_reached or now_ms - history.called_at_ms >= ACTIVE_MS:
            history.failing_since_ms, history.peer_reached_at_ms, history.is_down = None, None, False
        history.called_at_ms = now_ms
        if not is_reached:
            history.failed_at_ms = now_ms
            if history.failing_since_ms is None:
                history.failing_since_ms = now_ms
            if len(self._suspects) < SUSPECTS_MAX:
                self._suspects[host] = None

    def take_suspects(self) -> list[Host]:
        """Return the hosts that have failed since the last call. Ask the other nodes about them, and pass the results to `compare`."""
        suspects, self._suspects = self._suspects, {}
        return list(suspects)

    def response_age_ms(self, host: Host) -> int | None:
        """Return how long ago the host last responded to this node, or `FAILS_TOO`, or None if it has not been called recently."""
        if (history := self._active(host)) is None:
            return None
        has_failed = history.failed_at_ms is not None and self._now_ms() - history.failed_at_ms < ACTIVE_MS
        return FAILS_TOO if has_failed else self._now_ms() - history.called_at_ms

    def compare(self, host: Host, ages_ms: Collection[int | None], asked_at_ms: int) -> None:
        """Take in each other node's `response_age_ms` for a host."""
        history = self._active(host)
        if history is None or history.failing_since_ms is None:
            return
        failing_ms = asked_at_ms - history.failing_since_ms
        reached = [age_ms for age_ms in ages_ms if age_ms is not None and 0 <= age_ms < failing_ms]
        history.is_down = not reached and FAILS_TOO in ages_ms
        if history.is_down:
            history.peer_reached_at_ms = None
        elif reached and history.peer_reached_at_ms is None:
            history.peer_reached_at_ms = self._now_ms() - max(reached)

    def is_unreachable_here(self, host: Host) -> bool:
        """Return whether this node cannot connect to a host that another node reaches."""
        return (history := self._active(host)) is not None and history.is_unreachable_here

    def lacks_egress(self) -> bool:
        """Return whether most active hosts fail, and another node reaches at least one of them. Hosts that are down do not count.

        Each tenant has one vote, so that it cannot move other tenants' groups by having many hosts.
        """
        while self._hosts and self._active(next(iter(self._hosts))) is None:
            self._hosts.popitem(last=False)
        if not any(history.is_unreachable_here for history in self._hosts.values()):
            return False
        margins = Counter[str]()
        for (tenant, _), history in self._hosts.items():
            if not history.is_down:
                margins[tenant] += -1 if history.failing_since_ms is None else 1
        return 2 * sum(margin > 0 for margin in margins.values()) > len(margins)

    def _active(self, host: Host) -> _HostHistory | None:
        history = self._hosts.get(host)
        return history if history is not None and self._now_ms() - history.called_at_ms < ACTIVE_MS else None
