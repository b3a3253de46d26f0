"""Sends the creates that concurrent tasks make in one iteration of the event loop as a single batch request.

Only a job's first try goes in a batch. If that does not create it, its caller goes on alone with the same idempotency key. Errors, retries
and backoff are therefore those of a single create.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import math
from collections.abc import Callable, Sequence
from itertools import compress
from typing import Final

from wheelsched.client.calls import Calls, batch_values
from wheelsched.client.creating import CreateResult, batch_items, create_alone
from wheelsched.client.enqueue_deadline import EnqueueDeadline
from wheelsched.client.transport import NotRouted, Repeat
from wheelsched.client.types import Job
from wheelsched.core.errors import QuotaExceeded, Unavailable, WheelschedError
from wheelsched.core.schemas.problem import RETRY_AFTER_S_DEFAULT

JOBS_MAX: Final = 100
# Well below 1 MiB, which is where many proxies limit a request.
BYTES_MAX: Final = 512 * 1024
# How long creates are sent one by one after a quota was reached, or after something rejected a batch as a whole.
PAUSE_S: Final = 60.0
# Asks the node to check the tenant's limits for each job, as it does for separate requests.
_HEADERS: Final = {"Wheelsched-Admit": "each"}


class _Withdrawn(Exception):
    """A caller was cancelled while its batch waited for a connection."""


class _Batch:
    """The creates of one loop iteration. Each future gets the job, the error of a failed try, or None if the job must be sent alone."""

    __slots__ = ("bodies", "deadline", "futures", "keys", "loop", "size_bytes", "task")

    def __init__(self, loop: asyncio.AbstractEventLoop, deadline: EnqueueDeadline) -> None:
        self.loop = loop
        self.deadline = deadline
        self.bodies: list[bytes] = []
        self.keys: list[str | None] = []
        self.futures: list[asyncio.Future[Job | WheelschedError | None]] = []
        self.size_bytes = 0
        self.task: asyncio.Task[None] | None = None

    def on_sent(self, task: asyncio.Task[None]) -> None:
        """Leave no caller waiting if the request was cancelled, as when a program cancels all tasks."""
        if task.cancelled():
            for future in self.futures:
                future.cancel()


class AutoBatcher:
    """Collects the concurrent creates of one `AsyncClient`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls
        self._open: _Batch | None = None
        self._paused_until_s = -math.inf

    async def create(self, body: bytes, key: str | None) -> Job:
        """Create the job whose JSON is `body`. `key` is the caller's own idempotency key, if it has one."""
        loop, batch = asyncio.get_running_loop(), self._open
        if batch is None or batch.loop is not loop or len(batch.bodies) == JOBS_MAX or batch.size_bytes + len(body) > BYTES_MAX:
            batch = self._open = _Batch(loop, self._calls.new_deadline())
        index, future = len(batch.bodies), loop.create_future()
        batch.bodies.append(body)
        batch.keys.append(key)
        batch.futures.append(future)
        batch.size_bytes += len(body)
        try:
            if index == 0:
                await self._send_after_turn(batch)
            result = await future
        except asyncio.CancelledError:
            if batch.task is not None and all(other.cancelled() for other in batch.futures):
                batch.task.cancel()
            raise
        if isinstance(result, Job):
            return result
        deadline = batch.deadline if len(batch.bodies) == 1 else copy.copy(batch.deadline)  # Each caller counts its own pauses.
        return await create_alone(self._calls, body, batch.keys[index], deadline, result)

    async def _send_after_turn(self, batch: _Batch) -> None:
        """Let the tasks that are ready to run join the batch, and then send it, even if its first caller is cancelled meanwhile."""
        try:
            await asyncio.sleep(0)
        except asyncio.CancelledError:
            batch.futures[0].cancel()
            self._dispatch(batch)
            raise
        self._dispatch(batch)

    def _dispatch(self, batch: _Batch) -> None:
        if self._open is batch:
            self._open = None
        batch.keys = [*self._calls.job_keys(batch.keys)]
        if len(batch.futures) == 1 or batch.loop.time() < self._paused_until_s:
            _finish(batch.futures, [None] * len(batch.futures))
        else:
            # The request belongs to no caller. In a caller's context, a worker would cancel it when it stops that caller's handler.
            batch.task = batch.loop.create_task(self._send(batch), name="wheelsched create batch", context=contextvars.Context())
            batch.task.add_done_callback(batch.on_sent)

    async def _send(self, batch: _Batch) -> None:
        are_wanted = [not future.cancelled() for future in batch.futures]
        futures, items = [*compress(batch.futures, are_wanted)], [*compress(batch_items(batch.bodies, batch.keys), are_wanted)]

        def withdraw_if_cancelled() -> None:
            if any(future.cancelled() for future in futures):
                raise _Withdrawn

        try:
            if items:
                _finish(futures, await self._request(items, batch, withdraw_if_cancelled))
        except _Withdrawn:
            _finish(futures, [None] * len(futures))
        except Exception as error:  # the client is closed, or belongs to another loop
            for future in futures:
                if not future.done():
                    future.set_exception(error)

    async def _request(self, items: Sequence[bytes], batch: _Batch, check: Callable[[], None]) -> Sequence[Job | WheelschedError | None]:
        transport, loop, body = self._calls.transport, batch.loop, b'{"jobs":[%b]}' % b",".join(items)
        try:
            answer = await transport.call(
                "POST", "/v1/jobs:batch", body=body, headers=_HEADERS, repeat=Repeat.NEVER, deadline=batch.deadline, before_sending=check
            )
            results = batch_values(answer.body, CreateResult, len(items))
        except WheelschedError as error:
            if not _is_rejection(error):
                return [_copy_of(error) for _ in items]
            self._paused_until_s = loop.time() + PAUSE_S
            return [None] * len(items)
        if {Job}.issuperset(map(type, results)):
            batch.deadline.on_stored()
            return results
        transport.leave_if_unavailable(answer, results)
        for result in results:
            if isinstance(result, QuotaExceeded):
                self._paused_until_s = loop.time() + PAUSE_S
            elif isinstance(result, Unavailable):
                result.retry_after_s = RETRY_AFTER_S_DEFAULT  # an item has no headers
        return [None if _is_rejection(result) else result for result in results]


def _finish(futures: Sequence[asyncio.Future[Job | WheelschedError | None]], results: Sequence[Job | WheelschedError | None]) -> None:
    for future, result in zip(futures, results, strict=True):
        if not future.done():
            future.set_result(result)


def _is_rejection(result: Job | WheelschedError) -> bool:
    """Return whether the server certainly created nothing. The job is then sent alone, to get the response that concerns only that job."""
    return isinstance(result, NotRouted) or (isinstance(result, WheelschedError) and result.status < 500)


def _copy_of(error: WheelschedError) -> WheelschedError:
    """Return a copy for one caller, because raising an exception changes its traceback."""
    copied = copy.copy(error)
    copied.__cause__ = error.__cause__
    return copied
