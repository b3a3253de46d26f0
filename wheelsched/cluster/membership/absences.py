"""Tracks how long each member has been absent. An absence ends only once the node has stayed connected, so a crash loop is one absence."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

STEADY_MS: Final = 30_000
# A node that disconnects this often within one absence is in a crash loop. Fewer disconnections may be an operator's restarts.
CRASH_LOOP_COUNT: Final = 3


@dataclass(slots=True)
class _Absence:
    since_ms: int
    last_missed_ms: int
    disconnect_count: int = 0


class AbsenceTracker:
    """One node's record of its peers' absences. Every node keeps one, so that an election does not restart the wait.

    `replace_after_ms` is the length from which an absence counts as long, or 0 if none does. Times are monotonic.
    """

    def __init__(self, replace_after_ms: int) -> None:
        self._replace_after_ms = replace_after_ms
        self._absences: dict[int, _Absence] = {}
        self._connected: Mapping[int, bool] = {}

    def update(self, connected: Mapping[int, bool], now_ms: int) -> None:
        """Record whether each member is connected. Call this several times a second."""
        for node, is_connected in connected.items():
            if not is_connected:
                absence = self._absences.setdefault(node, _Absence(now_ms, now_ms))
                absence.last_missed_ms = now_ms
                absence.disconnect_count += self._connected.get(node, False)
        self._connected = connected
        self._absences = {node: each for node, each in self._absences.items() if now_ms - each.last_missed_ms < STEADY_MS}

    def long_absent(self) -> set[int]:
        """Return the nodes whose replicas may be replaced."""
        return {node for node, each in self._absences.items() if 0 < self._replace_after_ms <= each.last_missed_ms - each.since_ms}

    def unsteady(self) -> set[int]:
        """Return the nodes that must stay connected for longer before they get replicas: after a long absence, or in a crash loop."""
        return self.long_absent() | {node for node, each in self._absences.items() if each.disconnect_count >= CRASH_LOOP_COUNT}
