"""Decides whether a job that a quota has rejected is worth sending again. Fan-outs and the outbox relay share this rule."""

from __future__ import annotations

from wheelsched.core.errors import QuotaExceeded


def stays_full(error: QuotaExceeded, *, has_fixed_time: bool) -> bool:
    """Return whether a job would keep asking for the same full minute. One without a fixed time counts in the minute of its request."""
    return error.quota == "max_due_per_minute" and has_fixed_time
