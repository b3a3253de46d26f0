"""`BatchTask`: a task whose handler takes a list of jobs, and the rules for what that handler returns."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from collections.abc import AsyncIterable, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.lost_results import RESULT_REFUSED
from wheelsched.core.limits import HANDLER_BATCH_JOBS_MAX, HANDLER_BATCH_WAIT_S_MAX
from wheelsched.worker.attempt.hooks import resolve
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.outcomes import Fatal, Stopped
from wheelsched.worker.tasks.task import Kind, Task

_REMEDY: Final = "return None, or a list with a result, an exception or an awaitable for each job"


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
        return then(self._outcomes_of([job], job), only_result)

    def _outcomes_of(self, jobs: Sequence[Job[Any]], lead: Job[Any], on_settled: Callable[[int, Any], object] | None = None) -> Any:
        """Call the handler, and return a result or an exception for each job, or an awaitable of those.

        A job whose payload has the wrong type gets that error, and is not passed to the handler. `lead` is the job that hooks see. If the
        handler lists awaitables, `on_settled` gets each job's index and outcome as soon as that is known.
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

        def merged(returned: Any) -> Any:
            if isinstance(returned, list | tuple) and len(returned) == len(valid):
                # After a stop, None may be a place that the handler has not reached.
                items = [Stopped() if item is None else item for item in returned] if has_seen_stop(lead, jobs) else list(returned)
            elif has_seen_stop(lead, jobs):
                items = [Stopped() for _ in valid]
            else:
                items = _shared_outcomes(returned, len(valid))
            if passed != valid and set(map(id, passed)) == set(map(id, valid)) and len(passed) == len(valid):
                # The handler has sorted its list in place, so its outcomes are in that order.
                item_by_job = dict(zip(passed, items, strict=True))
                items = [item_by_job[job] for job in valid]
            for index in list(rejected):
                items.insert(index, rejected.pop(index))
            if not any(issubclass(kind, (Awaitable, type, concurrent.futures.Future)) for kind in set(map(type, items))):
                return list(map(_without_result, items)) if self.ignore_result else items
            return self._settled(items, on_settled) if any(map(inspect.isawaitable, items)) else list(map(self._outcome, items))

        return then(self.handler(passed) if valid else None, merged)  # type: ignore[arg-type]

    async def _settled(self, items: list[Any], on_settled: Callable[[int, Any], object] | None) -> list[Any]:
        """Await the items at the same time, and replace each with its outcome.

        A stop cancels the unfinished ones, but does not propagate. A hook would roll back the work of the finished ones.
        """

        def settle(index: int, item: Any) -> None:
            items[index] = self._outcome(_value_of(item) if asyncio.isfuture(item) else item)
            if on_settled is not None:
                on_settled(index, items[index])

        futures: dict[int, asyncio.Future[Any]] = {}  # Several jobs may share one awaitable.
        for index, item in enumerate(items):
            if inspect.isawaitable(item) and not (asyncio.isfuture(item) and item.done()):
                if id(item) not in futures:
                    futures[id(item)] = asyncio.ensure_future(item)
                futures[id(item)].add_done_callback(partial(settle, index))
            else:
                settle(index, item)
        with suppress(asyncio.CancelledError):
            await asyncio.gather(*futures.values(), return_exceptions=True)
        return items

    def _outcome(self, item: Any) -> Any:
        """Return the outcome that an item of the handler's list stands for."""
        if _is_error_class(item):
            return _refused("the class of an exception instead of an instance")
        if isinstance(item, concurrent.futures.Future):
            return _refused("a future of a thread or process instead of waiting for its outcome")
        return _without_result(item) if self.ignore_result else item


def has_seen_stop(lead: Job[Any], jobs: Sequence[Job[Any]]) -> bool:
    """Return whether a handler has learnt of a timeout or a shutdown, through any of its jobs."""
    return lead._signs.lost_programs or lead._signs.knows_of_stop or any(job._signs.knows_of_stop for job in jobs)


def _shared_outcomes(returned: Any, count: int) -> list[Any]:
    """Return the outcomes for a return value that does not list one for each job."""
    if isinstance(returned, list | tuple) and returned:
        what = f"{len(returned)} outcomes for {count} jobs"
    elif _may_hide_failure(returned):
        what = "the class of an exception" if _is_error_class(returned) else f"a value of type {type(returned).__name__}"
    else:
        return [None] * count
    return [_refused(what) for _ in range(count)]


def _may_hide_failure(returned: Any) -> bool:
    """Return whether a value is or holds an error, or stands for work that may not have been done."""
    if isinstance(returned, str | bytes) or hasattr(type(returned), "fetchall"):  # A database's cursor has run its statement.
        return False
    if isinstance(returned, Iterator | AsyncIterable | Mapping):
        return True
    try:
        return any(
            isinstance(item, BaseException | Awaitable | concurrent.futures.Future) or _is_error_class(item)
            for item in (returned if isinstance(returned, Iterable) else (returned,))
        )
    except Exception:
        return True


def _is_error_class(outcome: Any) -> bool:
    return isinstance(outcome, type) and issubclass(outcome, BaseException)


def _value_of(future: asyncio.Future[Any]) -> Any:
    """Return the result or the exception of a future that is done."""
    try:
        return future.result()
    except BaseException as error:
        assert error.__traceback__ is not None
        return BaseException.with_traceback(error, error.__traceback__.tb_next)  # This frame would form a cycle with the future.


def _without_result(outcome: Any) -> Any:
    # A coroutine is kept, so that the worker notices that its body has not run.
    return outcome if isinstance(outcome, BaseException) or inspect.iscoroutine(outcome) else None


def _refused(what: str) -> Fatal:
    """Fail a job for good. A success could hide a failure, and a retry would repeat the work and end in the same way."""
    return Fatal({"type": RESULT_REFUSED, "message": f"the batch handler returned {what}; {_REMEDY}"})


def only_result(outcomes: list[Any]) -> Any:
    """Return the result of a batch of one, or raise its exception."""
    if isinstance(outcomes[0], BaseException):
        raise outcomes.pop()
    return outcomes[0]


def then(result: Any, finish: Callable[[Any], Any]) -> Any:
    """Return `finish(result)`, or a coroutine that does so once an awaitable `result` has its value."""

    async def later(awaitable: Awaitable[Any]) -> Any:
        return finish(await resolve(awaitable))

    return later(result) if inspect.isawaitable(result) else finish(result)
