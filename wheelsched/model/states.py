"""What a job may be and become. Each legal move is one row of `MOVES`; the diagram in `docs/architecture.md` is drawn from it.

A status is *stored* or *seen*. QUEUED is never stored: a stored SCHEDULED or RETRYING job whose time is at or under its group's
watermark is seen as QUEUED, unless it is held. `status_of` is the one function that says so, for apply, rebuild, listings and GET.
A flow is held, and stored as SCHEDULED, also while it runs.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Status(IntEnum):
    SCHEDULED = 0
    QUEUED = 1
    RUNNING = 2
    RETRYING = 3
    CANCEL_REQUESTED = 4
    SUCCEEDED = 5
    DEAD = 6
    CANCELLED = 7
    SKIPPED = 8
    # Internal: what is left of a discarded job that had an idempotency key, so that the key is refused for 24 h. Seen as not found.
    DISCARDED = 9


class Lane(IntEnum):
    """Which due jobs are readied and claimed first."""

    PRECISE = 0
    FLEXIBLE = 1


class Priority(IntEnum):
    CRITICAL = 0
    DEFAULT = 1
    BULK = 2


class Outcome(IntEnum):
    """How an attempt ended; `NONE` where there was none yet, `RUNNING` while it goes on."""

    NONE = 0
    RUNNING = 1
    SUCCEEDED = 2
    RETRYABLE_FAILURE = 3
    FATAL_FAILURE = 4
    CANCELLED = 5
    LEASE_EXPIRED = 6
    TIMED_OUT = 7
    RELEASED = 8


LANES = (int(Lane.PRECISE), int(Lane.FLEXIBLE))  # in the order in which they are served
LEASED: Final = frozenset({Status.RUNNING, Status.CANCEL_REQUESTED})
FINAL: Final = frozenset({Status.SUCCEEDED, Status.DEAD, Status.CANCELLED, Status.SKIPPED})

# (from, cause, to), of seen statuses.
MOVES: Final[tuple[tuple[Status, str, Status], ...]] = (
    (Status.SCHEDULED, "fire", Status.QUEUED),
    (Status.SCHEDULED, "run", Status.QUEUED),
    (Status.SCHEDULED, "update", Status.SCHEDULED),
    (Status.SCHEDULED, "update", Status.QUEUED),
    (Status.SCHEDULED, "cancel", Status.CANCELLED),
    (Status.SCHEDULED, "skip", Status.SKIPPED),
    (Status.QUEUED, "claim", Status.RUNNING),
    (Status.QUEUED, "cancel", Status.CANCELLED),
    (Status.QUEUED, "start_deadline", Status.SKIPPED),
    (Status.RUNNING, "succeeded", Status.SUCCEEDED),
    (Status.RUNNING, "retry", Status.RETRYING),
    (Status.RUNNING, "exhausted", Status.DEAD),
    (Status.RUNNING, "fatal", Status.DEAD),
    (Status.RUNNING, "release", Status.QUEUED),
    (Status.RUNNING, "release", Status.RETRYING),
    (Status.RUNNING, "cancel", Status.CANCEL_REQUESTED),
    (Status.RUNNING, "cancelled", Status.CANCELLED),
    (Status.RETRYING, "timer", Status.QUEUED),
    (Status.RETRYING, "run", Status.QUEUED),
    (Status.RETRYING, "cancel", Status.CANCELLED),
    (Status.CANCEL_REQUESTED, "succeeded", Status.SUCCEEDED),
    (Status.CANCEL_REQUESTED, "ended", Status.CANCELLED),
    (Status.DEAD, "redrive", Status.SCHEDULED),
    (Status.DEAD, "redrive", Status.QUEUED),
    *((before, "discard", Status.DISCARDED) for before in sorted(FINAL)),
)

# Beside those: of a flow, and of a task that is cleared.
FLOW_MOVES: Final[tuple[tuple[Status, str, Status], ...]] = (
    (Status.SCHEDULED, "run", Status.SCHEDULED),
    (Status.SCHEDULED, "started", Status.RUNNING),
    # A cleared flow is SCHEDULED while it waits for its schedule's `max_concurrency`.
    *((before, "redrive", Status.SCHEDULED) for before in (Status.SCHEDULED, Status.SUCCEEDED)),
    (Status.SCHEDULED, "redrive", Status.RUNNING),
    (Status.RUNNING, "ended", Status.SUCCEEDED),
    (Status.RUNNING, "ended", Status.DEAD),
    (Status.RUNNING, "cancel", Status.CANCELLED),
    (Status.CANCEL_REQUESTED, "ended", Status.SUCCEEDED),
    *((before, "redrive", Status.RUNNING) for before in (Status.RUNNING, *sorted(FINAL))),
    *((before, "redrive", after) for before in (Status.CANCELLED, Status.SKIPPED) for after in (Status.SCHEDULED, Status.QUEUED)),
)

LEGAL: Final = frozenset((before, after) for before, _cause, after in MOVES)
