"""Warns of the runs that a worker's own node skips. Its schedules miss them whenever no program runs, which few users expect."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

import structlog

from wheelsched.model.effects import OccurrencesSkipped
from wheelsched.model.schedules import REASONS, SkipReason

log = structlog.get_logger()

_MISSED: Final = frozenset((SkipReason.MISSED, SkipReason.MISSED_DEADLINE, SkipReason.SUPERSEDED, SkipReason.CATCH_UP_CAP))
# An application may have a schedule for each customer.
_WARNINGS_MAX: Final = 100


class SkippedRunLog:
    """Logs the first missed runs that a node skips."""

    def __init__(self) -> None:
        self._warning_count = 0

    def on_skipped(self, skipped: OccurrencesSkipped) -> None:
        if skipped.reason in _MISSED and self._warning_count < _WARNINGS_MAX:
            self._warning_count += 1
            first, last = (datetime.fromtimestamp(at_ms // 1000, UTC).isoformat() for at_ms in (skipped.from_ms, skipped.to_ms))
            log.warning("runs_missed", schedule=skipped.name, count=skipped.count, first=first, last=last, reason=REASONS[skipped.reason])
