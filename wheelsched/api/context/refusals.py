"""Calls that were refused for who made them, or for a tenant's limit: counted, and logged as far as that floods no log."""

from __future__ import annotations

import time
from collections import Counter
from typing import Final

import structlog

from wheelsched.core.errors import Forbidden, QuotaExceeded, Unauthenticated, WheelschedError
from wheelsched.runtime.metrics import Samples, by_label

_LINES_A_SECOND: Final = 10
# Shown from the start, for a rate cannot be taken of a series that begins at 1.
_QUOTAS: Final = ("creates_per_s", "max_pending", "max_stored_bytes", "max_due_per_minute", "queues", "tokens")

log = structlog.get_logger(__name__)


class RejectionMetrics:
    def __init__(self) -> None:
        self.by_code = Counter({Unauthenticated.code: 0, Forbidden.code: 0})
        self.by_quota = Counter(dict.fromkeys(_QUOTAS, 0))
        self._second = self._lines = 0

    def note(self, error: WheelschedError, request_id: str, action: str) -> None:
        """`action`: the operation's id. Its path is not logged, for a lease token may stand in it."""
        if isinstance(error, QuotaExceeded):
            self.by_quota[error.quota] += 1
        elif error.code in self.by_code:
            self.by_code[error.code] += 1
            if (second := int(time.monotonic())) != self._second:
                self._second, self._lines = second, 0
            self._lines += 1
            if self._lines <= _LINES_A_SECOND:
                log.info("call_refused", code=error.code, action=action, request_id=request_id, detail=error.detail)

    def samples(self) -> Samples:
        yield from by_label("auth_refusals_total", self.by_code.items())
        yield from by_label("quota_refusals_total", self.by_quota.items())
