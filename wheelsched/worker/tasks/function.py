"""`Function`: an ordinary function that can also be enqueued. It is a `Task` whose handler unpacks the payload into arguments."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Generic, ParamSpec, Self, TypeVar, Unpack, overload

from wheelsched import client
from wheelsched.client import JobOptions, NewJob
from wheelsched.client.durations import Seconds
from wheelsched.worker.attempt.current import CURRENT, current_job, local_claim, local_job
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.host.async_methods import needs_loop
from wheelsched.worker.tasks.arguments import Arguments
from wheelsched.worker.tasks.task import Task
from wheelsched.worker.tasks.task_options import check_names

A = ParamSpec("A")
R = TypeVar("R")
T = TypeVar("T")

_ALTERNATIVES: Final = {
    **dict.fromkeys(("apply_async", "schedule", "send_with_options"), "options(delay_s=...).delay(...)"),
    "send": "delay(...)",
    "apply": "a plain call",
    "call_local": "a plain call",
    "run": "a plain call",
    "retry": "raise Retry(after_s=...)",
    "request": "current_job()",
    **dict.fromkeys(("create", "create_blocking"), "delay(...), or in async code, await delay_async(...)"),
    **dict.fromkeys(("find", "find_blocking"), "task.find_blocking(job_key=...), or in async code, await task.find(job_key=...)"),
    **dict.fromkeys(("cancel", "cancel_blocking"), "task.cancel_blocking(job_key=...), or in async code, await task.cancel(job_key=...)"),
}


class Function(Generic[A, R]):
    """A function registered with `@app.function`. Calling it runs it in place, and `delay` enqueues a call with the same arguments.

    The methods that enqueue raise `InvalidPayload` if the arguments do not match the parameters, or would not arrive unchanged.

    Attributes:
        name: The name by which jobs refer to the function.
        task: The underlying `Task`, whose `find_blocking` and `cancel_blocking` select jobs by key. Async code awaits `find` and `cancel`.
    """

    def __init__(self, function: Callable[A, R], task: Task[Any]) -> None:
        functools.update_wrapper(self, function, updated=())
        self.name: str = task.name or ""
        self.task = task
        self._function = function
        self._options: dict[str, Any] = {}
        self._using: str | None = None

    def __call__(self, /, *args: A.args, **kwargs: A.kwargs) -> R:
        if self.task._producer.eager is None or current_job() is not None:
            return self._function(*args, **kwargs)
        job = local_job(local_claim(NewJob(self.task.queue, labels=self.task.options.get("labels"))))
        job._time_zone = self.task._time_zone
        result: R = _call_for(job, functools.partial(self._function, *args, **kwargs))
        return result

    def __repr__(self) -> str:
        return f"<Function {self.task._title}>"

    def __reduce__(self) -> str:
        """Pickle it by its name, as a plain function is, so that it can be passed to a process pool."""
        return self._function.__qualname__

    def __copy__(self) -> Self:
        copied = object.__new__(type(self))
        copied.__dict__ = self.__dict__.copy()
        return copied

    if not TYPE_CHECKING:

        def __getattr__(self, name):
            hint = f"; use {_ALTERNATIVES[name]}" if name in _ALTERNATIVES else ""
            raise AttributeError(f"a Function has no attribute {name!r}{hint}")

    def options(self, *, queue: str | None = None, using: str | None = None, **options: Unpack[JobOptions]) -> Self:
        """Return a copy that enqueues with these job options, as in `send.options(delay_s=60).delay("ada")`.

        Args:
            queue: One of the function's `other_queues`.
            using: The alias of the database for `delay_on_commit`.
        """
        check_names(self.task._title, options, JobOptions.__annotations__)
        changed = self.__copy__()
        changed._options = {**self._options, **options}
        if queue is not None:
            changed._options["queue"] = queue
        changed._using = using or self._using
        return changed

    def delay(self, /, *args: A.args, **kwargs: A.kwargs) -> client.Job:
        """Enqueue a call with these `args` and `kwargs`, and block until its job is stored. In async code, use `delay_async`.

        Inside a Django transaction this raises `TransactionManagementError`, so use `delay_on_commit` there.
        """
        self.task._require_no_transaction("delay", "delay")
        return self.task._producer.call_blocking("delay_async", self.task._creating(self.new(*args, **kwargs)), blocking_method="delay")

    @needs_loop("delay")
    async def delay_async(self, /, *args: A.args, **kwargs: A.kwargs) -> client.Job:
        """Enqueue a call with these `args` and `kwargs` from async code, and return its job."""
        return await self.task._create(self.task.new(self._payload(args, kwargs), **self._options))

    def delay_on_commit(self, /, *args: A.args, **kwargs: A.kwargs) -> None:
        """In a Django project, enqueue a call with these `args` and `kwargs` if and only if the current transaction commits."""
        self.task.create_on_commit(self._payload(args, kwargs), using=self._using, **self._options)

    def new(self, /, *args: A.args, **kwargs: A.kwargs) -> NewJob:
        """Return an unsent `NewJob` for a call with these `args` and `kwargs`, for `client.jobs.create_many`, a schedule or an outbox."""
        return self.task.new(self._payload(args, kwargs), **self._options)

    def fan_out(self, /, *args: A.args, **kwargs: A.kwargs) -> client.FanOut:
        """Return an `async with` block that enqueues a call with these `args` and `kwargs` as a parent, like `Task.fan_out`."""
        return self.task.fan_out(self._payload(args, kwargs), **self._options)

    def fan_out_blocking(self, /, *args: A.args, **kwargs: A.kwargs) -> client.BlockingFanOut:
        """Return a `with` block that enqueues a call with these `args` and `kwargs` as a parent, in synchronous code."""
        return self.task.fan_out_blocking(self._payload(args, kwargs), **self._options)

    def _payload(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any]:
        return {"task": self.name, "args": args, "kwargs": kwargs}

    @overload
    async def wait(self: Function[A, Coroutine[Any, Any, T]], job: client.Job | str, *, timeout_s: Seconds | None = None) -> T: ...
    @overload
    async def wait(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> R: ...
    async def wait(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> Any:
        """Wait up to `timeout_s` for `job` to succeed, and return the function's result, like `Task.wait`."""
        return await self.task.wait(job, timeout_s=timeout_s)

    @overload
    def wait_blocking(self: Function[A, Coroutine[Any, Any, T]], job: client.Job | str, *, timeout_s: Seconds | None = None) -> T: ...
    @overload
    def wait_blocking(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> R: ...
    def wait_blocking(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> Any:
        """Wait up to `timeout_s` for `job` to succeed and return its result, like `wait`, in synchronous code."""
        return self.task.wait_blocking(job, timeout_s=timeout_s)


def default_name(function: Callable[..., Any]) -> str:
    """Return `module.function`, as Celery names a task. A script counts under the name by which other programs import it."""
    if not hasattr(function, "__name__"):
        raise TypeError(f"{function!r} has no name; pass name= to app.function")
    module = function.__module__
    if module in ("__main__", "__mp_main__"):
        script = sys.modules[module]
        module = getattr(script.__spec__, "name", None) or Path(getattr(script, "__file__", "main")).stem
    return f"{module}.{function.__name__}"


def handler_for(function: Callable[..., Any]) -> Callable[[Job[Arguments]], Any]:
    """Return a handler that calls `function` with a job's arguments. It has the function's name, signature and annotations."""
    if not callable(function) or inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"app.function needs a plain or async function that does not yield, not {function!r}")

    def call(job: Job[Arguments]) -> Any:
        return _call_for(job, functools.partial(function, *job.payload.args, **job.payload.kwargs))

    async def call_async(job: Job[Arguments]) -> Any:
        return await call(job)

    is_async = inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(type(function).__call__)
    return functools.update_wrapper(call_async if is_async else call, function, updated=())


def _call_for(job: Job[Any], call: Callable[[], Any]) -> Any:
    """Make `job` the current one during `call`, and while its result is awaited."""
    token = CURRENT.set(job)
    try:
        result = call()
    finally:
        CURRENT.reset(token)
    return _awaited(result, job) if inspect.isawaitable(result) else result


async def _awaited(awaitable: Any, job: Job[Any]) -> Any:
    token = CURRENT.set(job)
    try:
        return await awaitable
    finally:
        CURRENT.reset(token)
