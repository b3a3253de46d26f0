"""How a worker divides its slots among its queues, and in which order it asks the queues for jobs."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from wheelsched.client import ClaimedJob
from wheelsched.core.errors import InvalidRequest, WheelschedError
from wheelsched.worker.tasks.task import Task

# The server accepts this many queues in one claim.
CLAIM_QUEUES_MAX: Final = 100
# For how many seconds claims may be rejected with each status before the worker gives up. A new token may take a while to reach its file,
# and a proxy may misroute requests during a deploy. Any other error is retried for ever.
REJECTED_S_MAX: Final = {400: 60.0, 401: 120.0, 403: 10.0, 404: 60.0, 405: 60.0, 415: 60.0}
# How many slots of a lane can be lent at once. Each waiting handler still has its thread or process.
LOANS_MAX: Final = 100


class Loan(NamedTuple):
    """The slot of a handler in `queue` that waits for room for its children. Only other jobs can make that room, so they get the slot."""

    lease_token: str
    queue: str
    child_queues: frozenset[str]


@dataclass(slots=True)
class Lane:
    """A share of the worker's slots and the queues that may use it. Whoever holds `turn` may fill the free slots.

    Attributes:
        running: The slots that attempts occupy.
        claiming: The slots that are kept for the jobs of claims in flight.
        extra_claims: How many loops claim a backlog beside the one that holds `turn`.
    """

    name: str
    queues: tuple[str, ...]
    slots: int
    running: int = 0
    claiming: int = 0
    extra_claims: int = 0
    freed: asyncio.Event = field(default_factory=asyncio.Event)
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    loans: list[Loan] = field(default_factory=list)

    @property
    def free(self) -> int:
        free = self.slots - self.running - self.claiming
        if self.loans and self.borrowers():
            free += min(len({loan.lease_token for loan in self.loans}), LOANS_MAX)
        return free

    def lend(self, loan: Loan, wait_s: float) -> None:
        """Leave a handler out of the count of slots for the next `wait_s` seconds."""
        self.loans.append(loan)
        asyncio.get_running_loop().call_later(wait_s, self.loans.remove, loan)
        self.freed.set()

    def borrowers(self) -> set[str]:
        """Return the queues that may use lent slots, once the lane's own are full. Further fan-outs would only wait as well."""
        if not self.loans or self.running < self.slots:
            return set()
        waiting = {loan.queue for loan in self.loans}.difference(*(loan.child_queues for loan in self.loans))
        return set(self.queues) - waiting


def lanes_of(tasks: Iterable[Task[Any]], slots: int) -> list[Lane]:
    """Return a lane for each queue with reserved slots, and last one with the remaining slots for all queues, even if none remain.

    Raise ValueError if the reserved slots leave none for a queue that has no reservation.
    """
    tasks = list(tasks)
    shared = slots - sum(task.reserved_slots for task in tasks)
    unserved = [task.queue for task in tasks if not task.reserved_slots]
    if shared < 0 or (shared == 0 and unserved):
        raise ValueError(f"only {shared} of the {slots} slots are unreserved; increase slots or reduce reserved_slots")
    lanes = [Lane(task.queue, (task.queue,), task.reserved_slots) for task in tasks if task.reserved_slots]
    return [*lanes, Lane("shared", tuple(task.queue for task in tasks), shared)]


def are_slots_taken(lanes: Iterable[Lane], queue: str, count: int, lane_of_each: Iterable[Lane]) -> bool:
    """Return whether `count` attempts, in these lanes, have all the slots that a queue can use."""
    usable = [lane for lane in lanes if queue in lane.queues]
    if count < sum(lane.slots for lane in usable):
        return False
    taken = Counter(map(id, lane_of_each))
    return all(taken[id(lane)] >= lane.slots for lane in usable)


class Claimer:
    """The queues of a lane that are named in one claim. A lane with more queues than a claim allows has several claimers."""

    def __init__(self, lane: Lane, queues: Sequence[str], *, strict_order: bool) -> None:
        self.lane = lane
        self.is_alone = len(queues) == len(lane.queues)
        self._order = dict.fromkeys(queues)
        self._strict_order = strict_order
        self._rejected_since_s: float | None = None

    @property
    def queues(self) -> list[str]:
        """The queues in the order of preference for the next claim."""
        if not self.lane.loans:
            return list(self._order)
        borrowers = self.lane.borrowers()
        return [queue for queue in self._order if queue in borrowers] or list(self._order)

    def on_claimed(self, jobs: Sequence[ClaimedJob]) -> None:
        """Move the queues that have just been served to the back, so that the queues take turns."""
        self._rejected_since_s = None
        if not self._strict_order and len(self._order) > 1:
            for job in jobs:
                if job.queue in self._order:
                    self._order[job.queue] = self._order.pop(job.queue)

    def is_hopeless(self, error: WheelschedError, now_s: float) -> bool:
        """Take note of a failed claim, and return True if claims have been rejected for too long."""
        if error.status not in REJECTED_S_MAX:
            self._rejected_since_s = None
            return False
        if self._rejected_since_s is None:
            self._rejected_since_s = now_s
        return now_s - self._rejected_since_s >= REJECTED_S_MAX[error.status]


def is_invalid_claim(error: WheelschedError, url: str) -> bool:
    """Return whether a claim failed by the worker's own mistake. A proxy may return a 400 of its own, or forward HTTPS as plain HTTP."""
    return isinstance(error, InvalidRequest) and not (url.startswith("https:") and error.requires_tls)


def claimers_of(lane: Lane, *, strict_order: bool) -> list[Claimer]:
    """Divide a lane's queues evenly among as few claimers as possible. Raise ValueError if a strict order would need several."""
    count = -(-len(lane.queues) // CLAIM_QUEUES_MAX)
    if strict_order and count > 1:
        raise ValueError(f"strict_order allows {CLAIM_QUEUES_MAX} queues, but the worker has {len(lane.queues)}; run several workers")
    return [Claimer(lane, lane.queues[first::count], strict_order=strict_order) for first in range(count)]
