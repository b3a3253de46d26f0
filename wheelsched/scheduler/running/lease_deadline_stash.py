"""Preserves the deadlines of job leases while a leader has briefly lost its Raft leader lease, without an election.

A stall of the process can end the leader's own lease without an election, and the dispatcher may then drop its memory of the group. If
every running job got a full lease afterwards, a leader that stalls regularly would never end one. Within one Raft term no other node can
have accepted heartbeats, so the old deadlines still hold. They are extended by the time in which this node could not accept heartbeats.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Final, Generic, Protocol, TypeVar

from wheelsched.core.clock import Clock
from wheelsched.core.ids import group_of

# A gap this long between two ticks is a stall. A lapse that is noticed this soon after a stall began with the stall.
STALL_MS: Final = 200


class _HasDeadline(Protocol):
    job_id: bytes
    deadline_ms: int


LeaseT = TypeVar("LeaseT", bound=_HasDeadline)


@dataclass(slots=True)
class _SavedLeases(Generic[LeaseT]):
    """The job leases of one group, saved when this node stopped acting as its leader in `term`."""

    term: int
    since_ms: int  # monotonic
    leases: dict[bytes, LeaseT]


class LeaseDeadlineStash(Generic[LeaseT]):
    """Saves the deadlines of a group's job leases during a brief interruption of this node's leadership.

    The node stops acting as leader if its Raft leader lease lapses, for example in a stall. If it resumes without an election, the jobs
    continue with their saved deadlines instead of getting fresh leases. `term_of(group)` returns the group's current Raft term.
    """

    def __init__(self, clock: Clock, term_of: Callable[[int], int], group_count: int) -> None:
        self._clock = clock
        self._term_of = term_of
        self._group_count = group_count
        self._lapses: dict[int, _SavedLeases[LeaseT]] = {}
        self.lapsed_since_ms: dict[int, int] = {}  # the groups that are still in memory, but are waiting for their leader lease
        self._tick_ms = self._stall_began_ms = self._stall_ended_ms = clock.mono_ms()

    def tick(self) -> None:
        """Note that the process is running, so that a gap between calls reveals a stall. Call this several times per `STALL_MS`."""
        now_ms = self._clock.mono_ms()
        if now_ms - self._tick_ms >= STALL_MS:
            self._stall_began_ms, self._stall_ended_ms = self._tick_ms, now_ms
        self._tick_ms = now_ms

    def suspend(self, group: int, term: int, leases: Iterable[LeaseT]) -> None:
        """Save the job leases of a group that this node has stopped leading in `term`, adding them to any that were saved earlier."""
        earlier = self._lapses.get(group)
        kept = {} if earlier is None else earlier.leases
        kept.update((lease.job_id, lease) for lease in leases)
        self.begin_lapse(group)
        self._lapses[group] = _SavedLeases(term, self.lapsed_since_ms.pop(group), kept)

    def begin_lapse(self, group: int) -> None:
        """Note that this node has stopped accepting heartbeats for a group, unless that is known already."""
        self.tick()
        is_after_stall = self._tick_ms - self._stall_ended_ms < STALL_MS
        self.lapsed_since_ms.setdefault(group, self._stall_began_ms if is_after_stall else self._tick_ms)

    def end_lapse(self, group: int) -> int:
        """Note that a group's leader lease was renewed before the group was dropped. Return how long the lapse lasted."""
        now_ms = self._clock.mono_ms()
        lapse_ms = now_ms - self.lapsed_since_ms.pop(group, now_ms)
        if (saved := self._lapses.get(group)) is not None:  # the loader has not taken these back yet
            for lease in saved.leases.values():
                lease.deadline_ms += lapse_ms
        return lapse_ms

    def resume(self, group: int) -> None:
        """Prepare a group's saved job leases for reuse, now that this node leads the group again.

        Their deadlines are extended by the length of the interruption. If there was an election meanwhile, they are dropped instead.
        """
        self.forget_ended_terms()
        if (lapse := self._lapses.get(group)) is not None:
            lapse_ms = self._clock.mono_ms() - lapse.since_ms
            for lease in lapse.leases.values():
                lease.deadline_ms += lapse_ms

    def take(self, job_id: bytes) -> LeaseT | None:
        """Remove and return the lease that `suspend` saved for a job, or None if there is none."""
        lapse = self._lapses.get(group_of(job_id, self._group_count)) if self._lapses else None
        return None if lapse is None else lapse.leases.pop(job_id, None)

    def forget(self, group: int) -> None:
        self._lapses.pop(group, None)

    def forget_ended_terms(self) -> None:
        for group in [group for group, lapse in self._lapses.items() if lapse.term != self._term_of(group)]:
            del self._lapses[group]
