"""The worker's side of *bookings*: offers that leaders make just before a crowd of precise jobs is due.

A long poll accepts only one ordinary offer, so a worker whose jobs are at three leaders would need three polls. Several leaders can book
room in one poll instead, and it gets all their jobs in one response.

A booking binds nobody: the poll may take other jobs or end meanwhile. The booked jobs then go to the same worker's next poll, or are
released without using an attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain, islice, takewhile
from typing import Final

from wheelsched.model.rows import ClaimedJob
from wheelsched.scheduler.claims.broker import ClaimBroker
from wheelsched.scheduler.limits.flexible_budget import TICK_S
from wheelsched.scheduler.ready.queues import ClaimWaiter, QueueState
from wheelsched.scheduler.remote.offers import OfferAcceptance

# How long jobs wait for those of a slower leader. Any that come later probably find their poll gone, and must be released and offered.
GATHER_S: Final = 0.8
# The most polls that are answered in one event loop iteration, and that are examined in one queue.
_POLLS_MAX: Final = 256


@dataclass(frozen=True, slots=True)
class _Booking:
    waiter: ClaimWaiter
    queue: QueueState
    count: int
    until_ms: int


class BookedPolls:
    """The room that leaders have booked in this node's long polls. `numbers` yields unused promise numbers."""

    def __init__(self, claims: ClaimBroker, numbers: Iterator[int]) -> None:
        self._claims = claims
        self._numbers = numbers
        self._bookings: dict[int, _Booking] = {}  # by promise number, ordered by expiry
        self._booked_counts: dict[ClaimWaiter, int] = {}
        self._gathered: dict[ClaimWaiter, list[ClaimedJob]] = {}
        self._successors: dict[ClaimWaiter, ClaimWaiter] = {}  # the polls that gather jobs in place of those that have ended
        self._timer: asyncio.TimerHandle | None = None

    def __contains__(self, number: int) -> bool:
        return number in self._bookings

    def book(self, queue: QueueState, count: int, until_ms: int) -> list[OfferAcceptance]:
        """Book room for up to `count` jobs in the queue's oldest polls."""
        grants = []
        for waiter in islice(queue.waiters, _POLLS_MAX):
            booked = self._booked_counts.get(waiter, 0)
            if (share := min(count, waiter.jobs_max - booked)) > 0:
                self._booked_counts[waiter] = booked + share
                self._bookings[number := next(self._numbers)] = _Booking(waiter, queue, share, until_ms)
                grants.append(OfferAcceptance(number, share, waiter.lease_ms, waiter.worker))
                if not (count := count - share):
                    break
        return grants

    def end(self, number: int, jobs: list[ClaimedJob]) -> bool:
        """End a booking with the jobs that were leased for it, and return whether a poll took them.

        All polls are answered together, once no booking is left or after `GATHER_S`. Otherwise the first workers' completions would delay
        the last workers' jobs.
        """
        booking = self._bookings.pop(number)
        if left := self._booked_counts.pop(booking.waiter) - booking.count:
            self._booked_counts[booking.waiter] = left
        waiter = self._find_poll(booking, len(jobs)) if jobs else None
        if waiter is not None:
            waiter.leave()
            waiter.is_promised = True
            self._successors[booking.waiter] = waiter
            self._gathered.setdefault(waiter, []).extend(jobs)
            if self._timer is None:
                self._gather_until(asyncio.get_running_loop().time() + GATHER_S)
        if not self._bookings:
            self.answer()
        return waiter is not None

    def _gather_until(self, until_s: float) -> None:
        """Keep flexible jobs paused until the polls are answered, or they would take the polls that a slower leader has booked."""
        loop = asyncio.get_running_loop()
        self._claims.budget.pause()
        if loop.time() < until_s:
            self._timer = loop.call_later(TICK_S, self._gather_until, until_s)
        else:
            self.answer()

    def _find_poll(self, booking: _Booking, count: int) -> ClaimWaiter | None:
        booked = booking.waiter
        for waiter in chain((self._successors.get(booked, booked),), islice(reversed(booking.queue.waiters), _POLLS_MAX)):
            is_open = not waiter.future.done() and (waiter.is_enqueued or waiter in self._gathered)
            is_alike = (waiter.worker, waiter.lease_ms) == (booked.worker, booked.lease_ms) and booking.queue in waiter.queues
            if is_open and is_alike and len(self._gathered.get(waiter, ())) + count <= waiter.jobs_max:
                return waiter
        return None

    def answer(self) -> None:
        """Give the polls the jobs that have arrived for them."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._successors.clear()
        for waiter in list(islice(self._gathered, _POLLS_MAX)):
            jobs, names = self._gathered.pop(waiter), [queue.name for queue in waiter.queues]
            jobs.sort(key=lambda job: (names.index(job.state.queue), job.state.lane, job.state.priority, job.state.fire_at_ms))
            if not self._claims.end_promise(waiter, jobs):
                self._claims.give_back(jobs)
        if self._gathered:
            asyncio.get_running_loop().call_soon(self.answer)

    def expire(self, now_ms: int) -> None:
        for number in list(takewhile(lambda number: self._bookings[number].until_ms <= now_ms, self._bookings)):
            self.end(number, [])
