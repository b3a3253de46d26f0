"""What the leader does because of an applied command: a job changed, the watermark moved, settings or a schedule changed.

Everything the leader keeps in memory (timers, ready queues, leases, counters, metrics) follows from these, so that it can be thrown
away and rebuilt from the rows.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import zip_longest

import msgspec

from wheelsched.model.commands import Cancel
from wheelsched.model.rows import JobState


class JobsChanged(msgspec.Struct, frozen=True, gc=False):
    """Jobs changed for one cause, one behind the other. No `befores`: they were created; no `afters`: they are gone (purged, discarded).

    Specs and payloads are not carried: read the rows. `tallies` of many that moved with nothing unusual about any (compiled streaks alone
    tell them): how many moved alike, as (tenant, queue, status before, after, priority, lane, count, bytes that they grew by).
    """

    cause: str  # as in states.MOVES, or "create", "purge"
    befores: list[JobState]
    afters: list[JobState]
    tallies: Sequence[tuple[str, str, int, int, int, int, int, int]] = ()

    def pairs(self) -> Iterator[tuple[JobState | None, JobState | None]]:
        """(before, after) of each job."""
        return zip_longest(self.befores, self.afters)


class Fired(msgspec.Struct, frozen=True, gc=False):
    """The group's watermark now stands at `watermark_ms`."""

    watermark_ms: int


class QueueChanged(msgspec.Struct, frozen=True, gc=False):
    """A queue's settings, of the meta group."""

    tenant: str
    queue: str


class ScheduleChanged(msgspec.Struct, frozen=True, gc=False):
    """A schedule's definition: made, replaced, paused, gone on with, deleted."""

    tenant: str
    name: str


class OccurrencesSkipped(msgspec.Struct, frozen=True, gc=False):
    """Occurrences that do not run, with the reason (schedules.Reason)."""

    tenant: str
    name: str
    reason: int
    count: int
    from_ms: int
    to_ms: int


class CaughtUp(msgspec.Struct, frozen=True, gc=False):
    """An occurrence that was missed has got its run."""


class CancelLeft(msgspec.Struct, frozen=True, gc=False):
    """A flow was replaced, and the command had cancelled enough: the leader is to propose this one."""

    command: Cancel


class HoldReleased(msgspec.Struct, frozen=True, gc=False):
    """The cluster was on hold after a restore and dispatches from now on; of the meta group."""


class FormatRaised(msgspec.Struct, frozen=True, gc=False):
    """The meta group switched to a newer format, so the leaders of the other groups may now switch theirs."""


class TenantChanged(msgspec.Struct, frozen=True, gc=False):
    """A tenant's row, of the meta group."""

    tenant: str


class TokenChanged(msgspec.Struct, frozen=True, gc=False):
    """A token's row, of the meta group: made, rotated, used, gone."""

    tenant: str
    digest: bytes


class TroubleTold(msgspec.Struct, frozen=True, gc=False):
    """The feed has an event that is of no job."""

    tenant: str


class SinkChanged(msgspec.Struct, frozen=True, gc=False):
    """A sink's row, of the meta group."""

    tenant: str
    name: str


Effect = (
    JobsChanged
    | Fired
    | QueueChanged
    | ScheduleChanged
    | OccurrencesSkipped
    | CaughtUp
    | CancelLeft
    | HoldReleased
    | FormatRaised
    | TenantChanged
    | TokenChanged
    | SinkChanged
    | TroubleTold
)
