"""Bringing the ends of attempts home: with the next claim or in batches, repeated until the server has answered.

A lease that is over by this worker's count is no reason to throw away work that was finished before. A node that was down grants each
running attempt one full lease anew, and takes the report; where the job is another's meanwhile, the token is refused and nothing changes.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final, Protocol, TypeVar

import msgspec

from wheelsched.client import Backoff, Completed, Completion
from wheelsched.core.errors import InvalidRequest, NotFound, PayloadTooLarge, StaleLease, WheelschedError
from wheelsched.worker.outcomes import reduced

BATCH_MAX: Final = 100
LINGER_S: Final = 0.005
# A batch answers with its slowest group; others are not to wait for one without a leader.
BATCHES_IN_FLIGHT_MAX: Final = 4
# How long a report is repeated, from its submission, though its lease is over. Not for ever: reports without an answer hold up claims, also
# those of groups that are well.
BEYOND_LEASE_S: Final = 300.0

T = TypeVar("T")
Answer = Completed | WheelschedError
Send = Callable[[Sequence[Completion]], Awaitable[Sequence[Answer]]]


class ReportOwner(Protocol):
    def is_held(self, token: str) -> bool:
        """Whether the lease may still be ours."""
        ...

    def on_reported(self, completion: Completion, answer: Answer | None) -> None:
        """The last word on a report; None: the lease is long over, and the server has not answered."""
        ...


class _Report(msgspec.Struct, gc=False):
    completion: Completion
    submitted_s: float
    tries: int = 0
    alone: bool = False
    reduced: bool = False


class _Line:
    """Reports that wait to be sent, and how many batches of them may be on their way at once."""

    def __init__(self, batches_max: int) -> None:
        self._reports: deque[_Report] = deque()
        self._filled = asyncio.Event()
        self.room = asyncio.Semaphore(batches_max)

    def __len__(self) -> int:
        return len(self._reports)

    def put(self, report: _Report) -> None:
        if not self._reports:
            self._filled.set()
        self._reports.append(report)

    async def wait_batch(self) -> list[_Report]:
        """The next batch, with room for it taken; empty where a claim has taken it along."""
        await self._filled.wait()
        if len(self._reports) < BATCH_MAX:
            await asyncio.sleep(LINGER_S)
        await self.room.acquire()
        return self.take_batch()

    def take_batch(self) -> list[_Report]:
        """A report that spoilt a batch before goes alone."""
        batch = [self._reports.popleft()] if self._reports else []
        while self._reports and not batch[0].alone and len(batch) < BATCH_MAX and not self._reports[0].alone:
            batch.append(self._reports.popleft())
        if not self._reports:
            self._filled.clear()
        return batch


class Reporter:
    """`submit` never waits; `pending` says how many reports have had no last word yet, which bounds what the worker claims."""

    def __init__(self, send: Send, owner: ReportOwner, *, backoff: Backoff | None = None) -> None:
        self._send_batch = send
        self._owner = owner
        self._backoff = backoff or Backoff(initial_s=0.05, cap_s=2.0)
        self._rng = Random()
        self._first = _Line(BATCHES_IN_FLIGHT_MAX)
        # Apart: those of a group that has lost its majority take long each time, and come again and again.
        self._again = _Line(1)
        self._settled = asyncio.Event()
        self._settled.set()
        self.pending = 0
        self._now_s: Callable[[], float]  # the loop's clock: finding the loop costs a system call, so not each report does

    def submit(self, completion: Completion) -> None:
        if not self.pending:
            self._settled.clear()
            self._now_s = asyncio.get_running_loop().time
        self.pending += 1
        self._first.put(_Report(completion, self._now_s()))

    @property
    def has_unsent(self) -> bool:
        return bool(self._first)

    async def send_along(self, call: Callable[[Sequence[Completion]], Awaitable[tuple[Sequence[Answer], T]]]) -> T:
        """Let another call carry the reports that wait; what else it answers. Where it fails they go by themselves."""
        batch = self._first.take_batch()
        try:
            answers, rest = await call([report.completion for report in batch])
        except BaseException:
            for report in batch:
                self._again.put(report)
            raise
        for report, answer in zip(batch, answers, strict=True):
            self._on_answer(report, answer, of_batch=False)
        return rest

    async def wait_settled(self) -> None:
        """Return when every report has had its last word."""
        await self._settled.wait()

    async def run(self) -> None:
        """Send until cancelled."""
        async with asyncio.TaskGroup() as sending:
            for line in (self._first, self._again):
                sending.create_task(self._run(line, sending), name="reports")

    async def _run(self, line: _Line, sending: asyncio.TaskGroup) -> None:
        while True:
            batch = await line.wait_batch()
            sending.create_task(self._send(batch, line), name="report")

    async def _send(self, batch: list[_Report], line: _Line) -> None:
        try:
            over_s = asyncio.get_running_loop().time() - BEYOND_LEASE_S
            alive = []
            for report in batch:
                if report.submitted_s > over_s or self._owner.is_held(report.completion.token):
                    alive.append(report)
                else:
                    self._end(report, None)
            if alive:
                answers = await self._send_batch([report.completion for report in alive])
                for report, answer in zip(alive, answers, strict=True):
                    self._on_answer(report, answer, of_batch=len(alive) > 1 and all(other is answer for other in answers))
        finally:
            line.room.release()

    def _on_answer(self, report: _Report, answer: Answer, *, of_batch: bool) -> None:
        report.tries += 1
        if not isinstance(answer, WheelschedError) or isinstance(answer, StaleLease | NotFound):
            self._end(report, answer)
        elif not isinstance(answer, InvalidRequest | PayloadTooLarge):
            # Nothing that is wrong with the report, so it passes: a node without a leader, a token that is being changed on one node
            # after the other. Finished work is not thrown away for that; the report is repeated.
            wait_s = self._backoff.wait_s(report.tries, self._rng, retry_after_s=answer.retry_after_s)
            asyncio.get_running_loop().call_later(wait_s, self._again.put, report)
        elif of_batch:
            # One of them made the whole request unacceptable; alone they show which.
            report.alone = True
            self._again.put(report)
        elif report.completion.log:
            # A node of an earlier release knows no logs, and a proxy may allow only smaller requests.
            report.completion = msgspec.structs.replace(report.completion, log=())
            self._again.put(report)
        elif not report.reduced:
            # The server will never take it. The attempt is to end, and to say why.
            report.completion = reduced(report.completion, f"the server rejected the outcome: {answer.detail}")
            report.alone = report.reduced = True
            self._again.put(report)
        else:
            self._end(report, answer)

    def _end(self, report: _Report, answer: Answer | None) -> None:
        self.pending -= 1
        assert self.pending >= 0
        if not self.pending:
            self._settled.set()
        self._owner.on_reported(report.completion, answer)
