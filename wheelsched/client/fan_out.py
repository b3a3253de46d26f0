"""`FanOut`: creates a parent job, adds its children and closes it."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from itertools import count, islice
from types import TracebackType
from typing import Any, Final, Protocol, Self, Unpack

from wheelsched.client import quotas
from wheelsched.client.calls import BatchFailed
from wheelsched.client.durations import seconds
from wheelsched.client.fan_out_repeats import JobReader, job_with_same_work
from wheelsched.client.job_options import JobOptions, NewJob, job_from_fields
from wheelsched.client.types import Job
from wheelsched.core.errors import IdempotencyKeyReused, JobFinished, QuotaExceeded, WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX, CLOSE_WITHIN_S_DEFAULT
from wheelsched.core.placed_keys import new_keys

log = logging.getLogger("wheelsched.client")

# The pause before children that a quota has rejected are sent again. It grows by this much each time, up to five times as long.
_ROOM_PAUSE_S: Final = 0.5


class _Jobs(JobReader, Protocol):
    """The part of `client.jobs` that a fan-out uses."""

    async def create(self, queue: str, payload: Any = None, **options: Unpack[JobOptions]) -> Job: ...
    async def create_many(self, jobs: Iterable[NewJob], *, return_errors: bool = False) -> Sequence[Job | WheelschedError]: ...
    async def close(self, job_id: str) -> Job: ...
    async def cancel(self, job_id: str) -> Job: ...


class FanOut:
    """A parent job and the means to add its children, for use in `async with`. `jobs.fan_out` and a task's `fan_out` return one.

    Entering the block creates the parent, and leaving it closes the parent. After an exception in the block, a parent with an
    `idempotency_key` stays open, so that running the block again continues it. A parent without one is cancelled with its children,
    unless the exception comes from a quota.

    Attributes:
        job: The parent as it was created or, after the block, as it was closed.
    """

    job: Job

    def __init__(self, parent: NewJob, send: Callable[[Callable[[_Jobs], Coroutine[Any, Any, Any]]], Awaitable[Any]]) -> None:
        """`send(call)` must run `call` with a `client.jobs`, and return its result."""
        if parent.on_conflict == "keep":
            raise ValueError("fan_out cannot be used with on_conflict='keep', because it might close or cancel another producer's parent")
        self._parent = parent.replace(wait_for_children=True)
        self._send = send
        self._close_by_s = 0.0
        self._lend_slot: quotas.SlotLender | None = None

    @property
    def job_id(self) -> str:
        """The parent's id. Any job that is created with it as its `parent` becomes a child."""
        return self.job.job_id

    async def __aenter__(self) -> Self:
        within_s = seconds(self._parent.close_within_s) or CLOSE_WITHIN_S_DEFAULT
        self._lend_slot = None if quotas.find_slot_lender is None else quotas.find_slot_lender()
        # In a handler the parent waits too, or the job would use up its attempts while other fan-outs fill the quota.
        self._close_by_s = 0.0 if self._lend_slot is None else time.monotonic() + within_s
        self.job = await self._create_when_room(self._parent)
        self._close_by_s = time.monotonic() + within_s
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is None:
            self.job = await self._send(lambda jobs: jobs.close(self.job_id))
            return
        if self._parent.idempotency_key is not None:
            return
        if _is_over_quota(error):
            error.add_note(f"the parent {self.job_id} was not closed, and keeps the children that were accepted")
            return
        try:
            await self._send(lambda jobs: jobs.cancel(self.job_id))
        except JobFinished:
            pass
        except Exception as failure:  # the block's own exception matters more, and an open parent never runs
            error.add_note(f"cancelling the parent {self.job_id} failed too, so it will become DEAD at its close deadline: {failure}")

    async def add(self, child: NewJob) -> Job:
        """Create one `child`, given as a `NewJob` or as the result of a task's `new`, and return it. It waits for room like `add_many`."""
        return await self._create_when_room(self._as_child(child).replace(parent=self.job_id))

    async def _create_when_room(self, new: NewJob) -> Job:
        tries = count(1)
        while True:
            try:
                return await self._create(new)
            except QuotaExceeded as error:
                if not self._can_wait(new, error):
                    raise
                await self._wait_for_room(error, next(tries), [new])

    async def add_many(self, children: Iterable[NewJob | Mapping[str, Any]]) -> int:
        """Create any number of `children`, and return how many. They are read and sent 1,000 at a time, so a generator needs little memory.

        If the tenant has reached its quota of pending jobs or of jobs per second or minute, this waits for room, up to the parent's
        `close_within_s`. Raises `BatchFailed` if a child was not created.
        """
        if isinstance(children, NewJob):
            raise TypeError("add_many needs a list or a generator of jobs; for one job, use add")
        added, remaining = 0, map(self._as_child, children)
        while batch := list(islice(remaining, BATCH_ITEMS_MAX)):
            # Each child has a key from its first try, because a batch that is sent again may have been stored in part.
            keyed = zip(batch, new_keys("", len(batch)), strict=True)
            await self._add_batch([new.replace(parent=self.job_id, idempotency_key=_key_of(new, key)) for new, key in keyed])
            added += len(batch)
        return added

    async def _add_batch(self, batch: Sequence[NewJob]) -> None:
        results = list(await self._create_many(batch))
        for tries in count(1):
            errors = {index: result for index, result in enumerate(results) if isinstance(result, WheelschedError)}
            if not errors:
                return
            if not all(self._can_wait(batch[index], error) for index, error in errors.items()):
                raise BatchFailed(results)
            await self._wait_for_room(next(iter(errors.values())), tries, batch)
            for index, result in zip(errors, await self._create_many([batch[index] for index in errors]), strict=True):
                results[index] = result

    def _can_wait(self, child: NewJob, error: WheelschedError) -> bool:
        """Return whether `error` is a quota that may have room for `child` before the parent must be closed."""
        if not isinstance(error, QuotaExceeded) or time.monotonic() >= self._close_by_s:
            return False
        is_short_lived = error.quota in ("max_pending", "creates_per_s", "max_due_per_minute")
        return is_short_lived and not quotas.stays_full(error, has_fixed_time=child.run_at is not None)

    async def _wait_for_room(self, error: WheelschedError, tries: int, jobs: Sequence[NewJob]) -> None:
        if tries == 1:
            log.warning("the fan-out of %s is waiting for room: %s", jobs[0].parent or jobs[0].queue, error.detail)
        wait_s = _ROOM_PAUSE_S * min(tries, 5)
        if self._lend_slot is not None and isinstance(error, QuotaExceeded) and error.quota == "max_pending":
            self._lend_slot(frozenset(job.queue for job in jobs), wait_s)
        await self._send(lambda jobs: jobs._calls.transport.pause(wait_s))

    def _as_child(self, child: NewJob | Mapping[str, Any]) -> NewJob:
        return child if isinstance(child, NewJob) else job_from_fields(child)

    async def _create(self, new: NewJob) -> Job:
        try:
            job: Job = await self._send(lambda jobs: jobs.create(**{name: getattr(new, name) for name in new.__struct_fields__}))
        except IdempotencyKeyReused as error:
            if (original := await self._original_of(new, error)) is None:
                raise
            return original
        return job

    async def _create_many(self, batch: Sequence[NewJob]) -> Sequence[Job | WheelschedError]:
        results: list[Job | WheelschedError] = list(await self._send(lambda jobs: jobs.create_many(batch, return_errors=True)))
        for index, (new, result) in enumerate(zip(batch, results, strict=True)):
            if isinstance(result, IdempotencyKeyReused):
                results[index] = await self._original_of(new, result) or result
        return results

    async def _original_of(self, new: NewJob, error: IdempotencyKeyReused) -> Job | None:
        original: Job | None = await self._send(lambda jobs: job_with_same_work(jobs, new, error))
        return original


def _key_of(child: NewJob, automatic: str) -> str:
    return automatic if child.idempotency_key is None else child.idempotency_key


def _is_over_quota(error: BaseException) -> bool:
    if isinstance(error, BatchFailed):
        return all(isinstance(result, Job | QuotaExceeded) for result in error.results)
    return isinstance(error, QuotaExceeded)
