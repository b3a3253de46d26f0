"""Holds back outcomes that no other job is waiting for, so that a busy node gets them in one request, just before its next beat."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from wheelsched.client import Completion
from wheelsched.core.beat import beat_at_or_after
from wheelsched.leasing.reporter import LINGER_S

# How long before a beat the outcomes are submitted. It covers the reporter's own delay and the way to the node.
_LEAD_MS: Final = round(LINGER_S * 1000) + 3


class HeldReports:
    """Collects outcomes and passes them to `submit` together, at most one period after the first."""

    def __init__(self, submit: Callable[[Completion], None], wall_ms: Callable[[], int]) -> None:
        self._submit = submit
        self._wall_ms = wall_ms
        self._held: list[Completion] = []

    def add(self, completion: Completion, period_ms: int) -> None:
        """Hold a success for the next beat. Submit any other outcome at once, and every outcome if `period_ms` is 0."""
        if has_failed := completion.outcome != "succeeded":
            self._submit_all()  # a circuit breaker counts consecutive failures, so it needs the successes between them
        if has_failed or not period_ms:
            self._submit(completion)
            return
        if not self._held:
            arrival_ms = self._wall_ms() + _LEAD_MS
            asyncio.get_running_loop().call_later((beat_at_or_after(arrival_ms + 1, period_ms) - arrival_ms) / 1000, self._submit_all)
        self._held.append(completion)

    def _submit_all(self) -> None:
        held, self._held = self._held, []
        for completion in held:
            self._submit(completion)
