"""Sends outcomes from an event loop, with the next claim or in batches, until the server has given a final response to each."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from random import Random
from typing import Final, Protocol, TypeVar

from wheelsched.client import Backoff, Completed, Completion
from wheelsched.core.errors import WheelschedError
from wheelsched.core.limits import PAYLOAD_BYTES_DEFAULT
from wheelsched.leasing.clock import mono_ms
from wheelsched.leasing.report import OutcomeReport, Resend, judge_report, take_batch

BATCH_MAX: Final = 100
LINGER_S: Final = 0.005
# A batch takes as long as its slowest group. With several in flight, a group without a leader does not delay the others.
BATCHES_IN_FLIGHT_MAX: Final = 4
UPLOADS_IN_FLIGHT_MAX: Final = 2
# A report whose lease has ended is dropped this long after its submission, because pending reports hold up claims from healthy groups too.
BEYOND_LEASE_S: Final = 300.0

T = TypeVar("T")
Answer = Completed | WheelschedError
Reported = Sequence[tuple[Completion, Answer | None]]
Send = Callable[[Sequence[Completion]], Awaitable[Sequence[Answer]]]


class ReportOwner(Protocol):
    def is_held(self, token: str) -> bool:
        """Return whether the lease is still valid."""

    def on_reported(self, reported: Reported) -> None:
        """Receive outcomes with their final responses. A response is None if the reporter has given up."""


def _is_large(completion: Completion) -> bool:
    return type(completion.result) is bytes and len(completion.result) > PAYLOAD_BYTES_DEFAULT


class _ReportQueue:
    """Reports that are waiting to be sent. `room` limits how many of their batches are in flight."""

    def __init__(self, batches_max: int, batch_max: int) -> None:
        self._batch_max = batch_max
        self._reports: deque[OutcomeReport] = deque()
        self._filled = asyncio.Event()
        self.room = asyncio.Semaphore(batches_max)

    def __len__(self) -> int:
        return len(self._reports)

    def put(self, report: OutcomeReport) -> None:
        if not self._reports:
            self._filled.set()
        self._reports.append(report)

    async def wait_batch(self) -> list[OutcomeReport]:
        """Acquire `room` and return the next batch. It is empty if a claim has taken the reports in the meantime."""
        await self._filled.wait()
        if len(self._reports) < BATCH_MAX:
            await asyncio.sleep(LINGER_S)
        await self.room.acquire()
        return self.take_batch()

    def take_batch(self) -> list[OutcomeReport]:
        batch = take_batch(self._reports, self._batch_max)
        if not self._reports:
            self._filled.clear()
        return batch


class Reporter:
    """Accepts outcomes without waiting. `pending` counts those that have no final response yet, so that a worker can limit its claims."""

    def __init__(self, send: Send, owner: ReportOwner, *, backoff: Backoff | None = None, batch_max: int = BATCH_MAX) -> None:
        self._send_batch = send
        self._owner = owner
        self._backoff = backoff or Backoff(initial_s=0.05, cap_s=2.0)
        self._rng = Random()
        self._new = _ReportQueue(BATCHES_IN_FLIGHT_MAX, batch_max)
        # Retries have their own queue, because those for a group that has lost its majority are slow and keep coming back.
        self._retries = _ReportQueue(1, batch_max)
        # So have large results, whose uploads would delay a claim and the other reports in it.
        self._large = _ReportQueue(UPLOADS_IN_FLIGHT_MAX, 1)
        self._large_tokens: set[str] = set()
        self._settled = asyncio.Event()
        self._settled.set()
        self.pending = 0
        self.answered_at_ms = 0  # when the server last gave a final response
        self._now_s: Callable[[], float]  # The loop's clock is cached, because finding the loop costs a system call.

    def submit(self, completion: Completion) -> None:
        if not self.pending:
            self._settled.clear()
            self._now_s = asyncio.get_running_loop().time
        self.pending += 1
        queue = self._new
        if completion.result is not None and _is_large(completion):
            queue = self._large
            self._large_tokens.add(completion.token)
        queue.put(OutcomeReport(completion, self._now_s()))

    @property
    def upload_count(self) -> int:
        """How many of the pending reports were submitted with a large result."""
        return len(self._large_tokens)

    @property
    def has_unsent(self) -> bool:
        return bool(self._new)

    async def send_along(self, call: Callable[[Sequence[Completion]], Awaitable[tuple[Sequence[Answer], T]]]) -> T:
        """Send the waiting reports in another request, and return the rest of its response. If it fails, they are sent separately."""
        batch = self._new.take_batch()
        try:
            responses, rest = await call([report.completion for report in batch])
        except BaseException:
            for report in batch:
                self._retries.put(report)
            raise
        self._on_responses(batch, responses)
        return rest

    async def wait_settled(self) -> None:
        """Wait until no report is pending."""
        await self._settled.wait()

    async def run(self) -> None:
        """Send reports until cancelled."""
        async with asyncio.TaskGroup() as sending:
            for queue in (self._new, self._retries, self._large):
                sending.create_task(self._run(queue, sending), name="reports")

    async def _run(self, queue: _ReportQueue, sending: asyncio.TaskGroup) -> None:
        while True:
            batch = await queue.wait_batch()
            sending.create_task(self._send(batch, queue), name="report")

    async def _send(self, batch: list[OutcomeReport], queue: _ReportQueue) -> None:
        try:
            cutoff_s = asyncio.get_running_loop().time() - BEYOND_LEASE_S
            kept = []
            for report in batch:
                if report.submitted_s > cutoff_s or self._owner.is_held(report.completion.token):
                    kept.append(report)
                else:
                    self._end([(report.completion, None)])
            if kept:
                self._on_responses(kept, await self._send_batch([report.completion for report in kept]))
        finally:
            queue.room.release()

    def _on_responses(self, batch: Sequence[OutcomeReport], responses: Sequence[Answer]) -> None:
        reported = []
        for report, response in zip(batch, responses, strict=True):
            if type(response) is Completed or (resend := judge_report(report, response, responses)) is None:
                reported.append((report.completion, response))
                continue
            queue = self._large if _is_large(report.completion) else self._retries
            if resend is Resend.NOW:
                queue.put(report)
            else:
                assert isinstance(response, WheelschedError)
                wait_s = self._backoff.wait_s(report.failures, self._rng, retry_after_s=response.retry_after_s)
                asyncio.get_running_loop().call_later(wait_s, queue.put, report)
        if reported:
            self.answered_at_ms = mono_ms()
            self._end(reported)

    def _end(self, reported: Reported) -> None:
        self.pending -= len(reported)
        assert self.pending >= 0
        if self._large_tokens:
            self._large_tokens.difference_update(completion.token for completion, _ in reported)
        if not self.pending:
            self._settled.set()
        self._owner.on_reported(reported)
