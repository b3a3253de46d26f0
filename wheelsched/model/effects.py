"""Effects: the notifications by which the state machine tells the leader what an applied command changed.

Everything that the leader keeps in memory (timers, ready queues, leases, counters and metrics) is updated from effects. None of it is
authoritative, so it can be discarded and rebuilt from the rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest
from typing import Final

import msgspec

from wheelsched.model.commands import Cancel
from wheelsched.model.rows import JobState

# The cause of a change to nothing but a job's `stored_bytes`.
RESIZE: Final = "resize"


class JobsChanged(msgspec.Struct, frozen=True, gc=False):
    """An effect which reports that one or more jobs changed for the same cause.

    `befores`, `afters`: the jobs' states. `befores` is empty if the jobs were created, and `afters` is empty if they were deleted.
    `tallies`: totals for the jobs that made the same transition, each as (tenant, queue, status before, status after, priority, lane,
    count, bytes added). Only the compiled fast path fills this field.

    Specs and payloads are not included; read them from the rows.
    """

    cause: str  # a cause from `states.MOVES`, or one that is not a transition, such as "create", "extend" or "purge"
    befores: list[JobState]
    afters: list[JobState]
    tallies: Sequence[tuple[str, str, int, int, int, int, int, int]] = ()

    def pairs(self) -> Iterator[tuple[JobState | None, JobState | None]]:
        """Return the `(before, after)` states of each job."""
        return zip_longest(self.befores, self.afters)


class WatermarkAdvanced(msgspec.Struct, frozen=True, gc=False):
    """The group's watermark advanced to `watermark_ms`."""

    watermark_ms: int


class RewindChanged(msgspec.Struct, frozen=True, gc=False):
    """A rewind began or ended, so the group's leader must load its jobs again. The log entry has no other effect."""


class QueueChanged(msgspec.Struct, frozen=True, gc=False):
    """A queue's settings changed in the meta group."""

    tenant: str
    queue: str


class QueueDropped(msgspec.Struct, frozen=True, gc=False):
    """A queue's settings were deleted from the meta group, although its tenant remains."""

    tenant: str
    queue: str


class ScheduleChanged(msgspec.Struct, frozen=True, gc=False):
    """A schedule was created, replaced, paused, resumed or deleted."""

    tenant: str
    name: str


class OccurrencesSkipped(msgspec.Struct, frozen=True, gc=False):
    """Occurrences of a schedule were skipped. `reason` is a `schedules.SkipReason`."""

    tenant: str
    name: str
    reason: int
    count: int
    from_ms: int
    to_ms: int


class MissedRunCreated(msgspec.Struct, frozen=True, gc=False):
    """A schedule created a run for an occurrence that it had missed, for example during an outage."""


class OverlapCancelDeferred(msgspec.Struct, frozen=True, gc=False):
    """An effect that asks the leader to propose the cancellation `command` in a later log entry.

    The policy `overlap: replace` cancels a schedule's earlier runs when a new run starts. Some of those cancellations are deferred in this
    way, to limit the work done by one command.
    """

    command: Cancel


class ParentCancelled(msgspec.Struct, frozen=True, gc=False):
    """A parent with children was cancelled, discarded or redriven, so the leader may have to propose `CancelChildren` commands."""


class ExpiryAdded(msgspec.Struct, frozen=True, gc=False):
    """The group's expiry index (`expiries.py`) has a new entry at `at_ms`."""

    at_ms: int


class ResultBlobFreed(msgspec.Struct, frozen=True, gc=False):
    """The blob `ref` was the result of a job or of one of its steps, and nothing can use it any more."""

    tenant: str
    ref: str


class RestoreHoldReleased(msgspec.Struct, frozen=True, gc=False):
    """A restored cluster that was on hold (dispatching no jobs) may now start dispatching."""


class StandbyNodesPromoted(msgspec.Struct, frozen=True, gc=False):
    """The standby nodes have taken the cluster over by force, and may have put it on hold."""


class FormatRaised(msgspec.Struct, frozen=True, gc=False):
    """The meta group switched to a newer format, so the leaders of the other groups may now switch theirs."""


class TenantChanged(msgspec.Struct, frozen=True, gc=False):
    """A tenant was created, changed or deleted in the meta group."""

    tenant: str


class TokenChanged(msgspec.Struct, frozen=True, gc=False):
    """A token was created, rotated, used or deleted in the meta group."""

    tenant: str
    digest: bytes


class QueueTroubleReported(msgspec.Struct, frozen=True, gc=False):
    """An event about a problem in a queue was added to the tenant's feed. It needs its own effect, because no job changed."""

    tenant: str


class SinkChanged(msgspec.Struct, frozen=True, gc=False):
    """A sink was created, changed or deleted in the meta group."""

    tenant: str
    name: str


Effect = (
    JobsChanged
    | WatermarkAdvanced
    | RewindChanged
    | QueueChanged
    | QueueDropped
    | ScheduleChanged
    | OccurrencesSkipped
    | MissedRunCreated
    | OverlapCancelDeferred
    | ParentCancelled
    | ExpiryAdded
    | ResultBlobFreed
    | RestoreHoldReleased
    | StandbyNodesPromoted
    | FormatRaised
    | TenantChanged
    | TokenChanged
    | SinkChanged
    | QueueTroubleReported
)
