"""`BatchTask`: a task whose handler takes a list of jobs, and the rules for what that handler returns."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.lost_results import RESULT_REFUSED
from wheelsched.core.limits import HANDLER_BATCH_JOBS_MAX, HANDLER_BATCH_WAIT_S_MAX
from wheelsched.worker.attempt.hooks import resolve
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import Fatal
from wheelsched.worker.tasks.task import Kind, Task

_REMEDY: Final = "return None, or a list with a result or an exception for each job"
_FUTURES: Final = (asyncio.Future, concurrent.futures.Future)


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """When a batch is handed to its handler: once it has `max_size` jobs, or its first job has waited for `max_wait_s`."""

    max_size: int
    max_wait_s: float


def checked_limits(task: str, max_size: int, max_wait_s: Seconds, timeout_s: float | None) -> BatchLimits:
    """Return the limits of a task's batches. Raise TypeError or ValueError for an invalid one."""
    if isinstance(max_size, bool) or not isinstance(max_size, int):
        raise TypeError(f"task {task!r}: max_size must be an integer, not {max_size!r}")
    if not 1 <= max_size <= HANDLER_BATCH_JOBS_MAX:
        raise ValueError(f"task {task!r}: max_size {max_size} is not between 1 and {HANDLER_BATCH_JOBS_MAX}")
    wait_s = seconds(max_wait_s)
    if isinstance(wait_s, bool) or not isinstance(wait_s, int | float):
        raise TypeError(f"task {task!r}: max_wait_s must be a number of seconds or a timedelta, not {max_wait_s!r}")
    if not 0 <= wait_s <= HANDLER_BATCH_WAIT_S_MAX:
        raise ValueError(f"task {task!r}: max_wait_s {wait_s:g} is not between 0 and {HANDLER_BATCH_WAIT_S_MAX}")
    if timeout_s is not None and wait_s >= timeout_s:
        raise ValueError(f"task {task!r}: max_wait_s {wait_s:g} must be below the timeout_s of {timeout_s:g}, which includes the wait")
    return BatchLimits(max_size, wait_s)


class BatchTask(Task[Any]):
    """A handler registered with `@app.batch`. Calling it with a list calls the function, and with one `Job` runs a batch of one."""

    def __init__(self, queue: str, handler: Callable[..., Any], kind: Kind, *, limits: BatchLimits, **fields: Any) -> None:
        super().__init__(queue, handler, kind, **fields)
        self.limits = limits
        self._starter = Kind.BATCH

    def __call__(self, job: Any) -> Any:
        if not isinstance(job, Job):
            return self.handler(job)
        return _then(self._outcomes_of([job]), _only_result)

    def _outcomes_of(self, jobs: Sequence[Job[Any]]) -> Any:
        """Call the handler, and return a result or an exception for each job, or an awaitable of those.

        A job whose payload has the wrong type gets that error, and is not passed to the handler.
        """
        rejected: dict[int, Exception] = {}
        for index, job in enumerate(jobs):
            job._signs.is_batched = True
            try:
                self._bind(job)
            except Exception as error:
                rejected[index] = error
        valid = [job for index, job in enumerate(jobs) if index not in rejected]
        passed = list(valid)

        def merged(returned: Any) -> list[Any]:
            outcomes = self._checked(returned, len(valid))
            if passed != valid and set(map(id, passed)) == set(map(id, valid)) and len(passed) == len(valid):
                # The handler has sorted its list in place, so its outcomes are in that order.
                outcome_by_job = dict(zip(passed, outcomes, strict=True))
                outcomes = [outcome_by_job[job] for job in valid]
            for index in list(rejected):
                outcomes.insert(index, rejected.pop(index))
            return outcomes

        return _then(self.handler(passed) if valid else None, merged)  # type: ignore[arg-type]

    def _checked(self, returned: Any, count: int) -> list[Any]:
        """Return the outcomes that the handler's return value stands for."""
        items = returned if isinstance(returned, list | tuple) else (returned,)
        if any(map(_is_error_class, items)):
            return _refused("the class of an exception instead of an instance", count)
        if any(isinstance(item, _FUTURES) for item in items):
            return _refused("a future instead of waiting for its outcome", count)
        if isinstance(returned, list | tuple):
            if len(returned) != count:
                return _refused(f"{len(returned)} outcomes for {count} jobs", count)
            return [_without_result(outcome) for outcome in returned] if self.ignore_result else list(returned)
        if isinstance(returned, Iterable | AsyncIterable | BaseException) and not isinstance(returned, str | bytes):
            return _refused(f"a value of type {type(returned).__name__}", count)
        return [None] * count


def _is_error_class(outcome: Any) -> bool:
    return isinstance(outcome, type) and issubclass(outcome, BaseException)


def _without_result(outcome: Any) -> Any:
    # A coroutine is kept, so that the worker notices that its body has not run.
    return outcome if isinstance(outcome, BaseException) or inspect.iscoroutine(outcome) else None


def _refused(what: str, count: int) -> list[Any]:
    """Fail every job for good. A success could hide a failure, and a retry would repeat the work and end in the same way."""
    return [Fatal({"type": RESULT_REFUSED, "message": f"the batch handler returned {what}; {_REMEDY}"}) for _ in range(count)]


def _only_result(outcomes: list[Any]) -> Any:
    if isinstance(outcomes[0], BaseException):
        raise outcomes.pop()
    return outcomes[0]


def _then(result: Any, finish: Callable[[Any], Any]) -> Any:
    """Return `finish(result)`, or a coroutine that does so once an awaitable `result` has its value."""

    async def later(awaitable: Awaitable[Any]) -> Any:
        return finish(await resolve(awaitable))

    return later(result) if inspect.isawaitable(result) else finish(result)
