"""How long a worker that enforces timeouts may keep a job after its timeout. The node and the SDKs count the same time."""

from __future__ import annotations

from wheelsched.core import limits


def overtime_ms(timeout_ms: int) -> int:
    """Return how long the lease of a handler that cannot be stopped outlasts its timeout."""
    return max(timeout_ms, round(limits.OVERTIME_S_MIN * 1000))
