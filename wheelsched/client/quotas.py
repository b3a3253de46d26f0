"""Waiting for room under a quota: when that is in vain, and how a fan-out tells the worker in whose handler it waits."""

from __future__ import annotations

from collections.abc import Callable

from wheelsched.core.errors import QuotaExceeded

# Lends the calling handler's slot to other jobs. It takes the children's queues and the seconds until the next try.
SlotLender = Callable[[frozenset[str], float], None]
# `wheelsched.worker` sets this. It returns None outside a worker's handler.
find_slot_lender: Callable[[], SlotLender | None] | None = None


def stays_full(error: QuotaExceeded, *, has_fixed_time: bool) -> bool:
    """Return whether a job would keep asking for the same full minute. One without a fixed time counts in the minute of its request."""
    return error.quota == "max_due_per_minute" and has_fixed_time
