"""A job's statuses and the transitions between them. Each is a row of `MOVES`, from which the diagram in the docs is drawn.

A job has a *stored* and a *visible* status. QUEUED is never stored: a SCHEDULED or RETRYING job is visible as QUEUED once its due time is
at or below its group's *watermark*, the time up to which the group has fired. A job that is *held* is exempt from this rule and must be
fired individually. All code gets the visible status from `rows.status_of`. A flow is held, and stored as SCHEDULED, even while it runs.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class Status(IntEnum):
    """The status of a job. The numbers are stored in rows."""

    SCHEDULED = 0
    QUEUED = 1
    RUNNING = 2
    RETRYING = 3
    CANCEL_REQUESTED = 4
    SUCCEEDED = 5
    DEAD = 6
    CANCELLED = 7
    SKIPPED = 8
    # Internal: the tombstone of a discarded job, which rejects its idempotency key for 24 hours. Clients get "not found".
    DISCARDED = 9


class TimingLane(IntEnum):
    """Whether a job has an exact start time (precise) or a start window (flexible). Due precise jobs are queued and claimed first."""

    PRECISE = 0
    FLEXIBLE = 1


class Priority(IntEnum):
    """A job's priority within its queue."""

    CRITICAL = 0
    DEFAULT = 1
    BULK = 2


class Outcome(IntEnum):
    """How a job's latest attempt ended. It is `NONE` before the first attempt and `RUNNING` during one."""

    NONE = 0
    RUNNING = 1
    SUCCEEDED = 2
    RETRYABLE_FAILURE = 3
    FATAL_FAILURE = 4
    CANCELLED = 5
    LEASE_EXPIRED = 6
    TIMED_OUT = 7
    RELEASED = 8


# Takes the place of `Outcome.RUNNING` in a job's state once the worker has acknowledged the attempt. Clients never see it. Since format 3.
ACKNOWLEDGED: Final = -1

LANES = (int(TimingLane.PRECISE), int(TimingLane.FLEXIBLE))  # in the order in which they are served
LEASED: Final = frozenset({Status.RUNNING, Status.CANCEL_REQUESTED})
FINAL: Final = frozenset({Status.SUCCEEDED, Status.DEAD, Status.CANCELLED, Status.SKIPPED})

# The allowed transitions between visible statuses, as (from, cause, to).
MOVES: Final[tuple[tuple[Status, str, Status], ...]] = (
    (Status.SCHEDULED, "fire", Status.QUEUED),
    (Status.SCHEDULED, "run", Status.QUEUED),
    (Status.SCHEDULED, "update", Status.SCHEDULED),
    (Status.SCHEDULED, "update", Status.QUEUED),
    (Status.SCHEDULED, "cancel", Status.CANCELLED),
    (Status.SCHEDULED, "skip", Status.SKIPPED),
    (Status.QUEUED, "update", Status.SCHEDULED),
    (Status.QUEUED, "update", Status.QUEUED),
    (Status.QUEUED, "claim", Status.RUNNING),
    (Status.QUEUED, "cancel", Status.CANCELLED),
    (Status.QUEUED, "start_deadline", Status.SKIPPED),
    (Status.RUNNING, "succeeded", Status.SUCCEEDED),
    (Status.RUNNING, "retry", Status.RETRYING),
    (Status.RUNNING, "exhausted", Status.DEAD),
    (Status.RUNNING, "fatal", Status.DEAD),
    (Status.RUNNING, "worker_lost", Status.DEAD),
    (Status.RUNNING, "release", Status.QUEUED),
    (Status.RUNNING, "release", Status.RETRYING),
    (Status.RUNNING, "cancel", Status.CANCEL_REQUESTED),
    (Status.RUNNING, "cancelled", Status.CANCELLED),
    (Status.RETRYING, "timer", Status.QUEUED),
    (Status.RETRYING, "run", Status.QUEUED),
    (Status.RETRYING, "cancel", Status.CANCELLED),
    (Status.CANCEL_REQUESTED, "succeeded", Status.SUCCEEDED),
    (Status.CANCEL_REQUESTED, "ended", Status.CANCELLED),
    (Status.DEAD, "succeeded_late", Status.SUCCEEDED),
    (Status.DEAD, "redrive", Status.SCHEDULED),
    (Status.DEAD, "redrive", Status.QUEUED),
    *((before, "discard", Status.DISCARDED) for before in sorted(FINAL)),
)

# Additional transitions, for flows and for tasks that are cleared.
FLOW_MOVES: Final[tuple[tuple[Status, str, Status], ...]] = (
    (Status.SCHEDULED, "run", Status.SCHEDULED),
    (Status.SCHEDULED, "started", Status.RUNNING),
    # A cleared flow is SCHEDULED while it waits for its schedule's `max_concurrency`.
    *((before, "redrive", Status.SCHEDULED) for before in (Status.SCHEDULED, Status.SUCCEEDED)),
    (Status.SCHEDULED, "redrive", Status.RUNNING),
    (Status.RUNNING, "ended", Status.SUCCEEDED),
    (Status.RUNNING, "ended", Status.DEAD),
    (Status.RUNNING, "cancel", Status.CANCELLED),
    (Status.DEAD, "cancel", Status.CANCELLED),
    (Status.CANCEL_REQUESTED, "ended", Status.SUCCEEDED),
    *((before, "redrive", Status.RUNNING) for before in (Status.RUNNING, *sorted(FINAL))),
    *((before, "redrive", after) for before in (Status.CANCELLED, Status.SKIPPED) for after in (Status.SCHEDULED, Status.QUEUED)),
)

# Additional transitions, for parents.
PARENT_MOVES: Final[tuple[tuple[Status, str, Status], ...]] = (
    *((Status.SCHEDULED, cause, after) for cause in ("close", "children_finished") for after in (Status.SCHEDULED, Status.QUEUED)),
    *((before, "child_redriven", Status.SCHEDULED) for before in (Status.SCHEDULED, Status.QUEUED, Status.RETRYING)),
    (Status.SCHEDULED, "close_deadline", Status.DEAD),
    *((before, "children_failed", Status.DEAD) for before in (Status.SCHEDULED, Status.QUEUED)),
)

LEGAL: Final = frozenset((before, after) for before, _cause, after in MOVES)
