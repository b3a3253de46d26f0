"""`Task`: a queue and its handler. The worker runs it, and producers use it to enqueue jobs."""

from __future__ import annotations

import asyncio
import functools
import inspect
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import Enum
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Generic, TypeVar, Unpack

from wheelsched.client import AsyncClient, Client, JobOptions, NewJob, NewSchedule
from wheelsched.client.access import AccessOptions
from wheelsched.client.transport import urls_of
from wheelsched.worker.job import Job

if TYPE_CHECKING:
    from wheelsched import client

R = TypeVar("R")


class Kind(Enum):
    """Where a handler runs."""

    COROUTINE = "coroutine"
    THREAD = "thread"
    PROCESS = "process"


def kind_of(handler: Callable[[Job], Any], *, processes: bool) -> Kind:
    """Raises ValueError for what cannot run in a process of its own."""
    is_coroutine = inspect.iscoroutinefunction(handler) or inspect.iscoroutinefunction(getattr(handler, "__call__", None))  # noqa: B004
    if is_coroutine and processes:
        raise ValueError(f"{handler!r} is a coroutine function; processes=True requires a plain function")
    if processes and "<" in getattr(handler, "__qualname__", ""):  # <locals>, <lambda>
        raise ValueError(f"{handler!r} cannot be imported by name; processes=True requires a top-level function")
    if processes:
        return Kind.PROCESS
    return Kind.COROUTINE if is_coroutine else Kind.THREAD


class Task(Generic[R]):
    """A handler registered with `@app.task`. Use it to enqueue jobs for that handler, or call it with a `Job` like the original function.

    Attributes:
        queue: The queue that it handles.
        handler: The original function.
        timeout_s: The time limit that this worker applies to every attempt.
        reserved_slots: How many slots only this queue may use.
        options: The default options for jobs created through this task.
        schedule: The schedule that is stored when the worker starts, or None.
    """

    def __init__(
        self,
        queue: str,
        handler: Callable[[Job], R],
        kind: Kind,
        *,
        timeout_s: float | None = None,
        reserved_slots: int = 0,
        options: Mapping[str, Any] | None = None,
        schedule: NewSchedule | None = None,
        producer: Producer | None = None,
    ) -> None:
        self.queue = queue
        self.handler = handler
        self.kind = kind
        self.timeout_s = timeout_s
        self.reserved_slots = reserved_slots
        self.options = dict(options or {})
        self.schedule = schedule
        self._producer = producer or Producer(urls_of(None), {})
        functools.update_wrapper(self, handler, updated=())

    def __call__(self, job: Job) -> R:
        return self.handler(job)

    def __repr__(self) -> str:
        return f"<Task {self.queue}: {self.handler!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """For a process of its own: under the function's name its module has a task, and no longer the function that pickle looks for."""
        name = f"{getattr(self.handler, '__module__', '')}:{getattr(self.handler, '__qualname__', '')}"
        with suppress(ImportError, AttributeError, ValueError):
            if isinstance(found := resolve_name(name), Task) and found.handler is self.handler:
                return resolve_name, (name,)
        return _itself, (self.handler,)

    def new(self, payload: Any = None, **options: Unpack[JobOptions]) -> NewJob:
        """Return a `NewJob` for this task with the given `payload`, to enqueue in a batch with `client.jobs.create_many`."""
        return NewJob(self.queue, payload, **{**self.options, **options})

    async def create(self, payload: Any = None, **options: Unpack[JobOptions]) -> client.Job:
        """Enqueue a job for this task with the given `payload`, like `client.jobs.create`. Options override those given to `@app.task`.

        If this call is cancelled, the job may still have been created.
        """
        return await self._producer.create(self.queue, payload, {**self.options, **options})

    def create_blocking(self, payload: Any = None, **options: Unpack[JobOptions]) -> client.Job:
        """Enqueue a job for this task with the given `payload`, and block until it is stored. In async code, use `create`."""
        return self._producer.create_blocking(self.queue, payload, {**self.options, **options})


def _itself(handler: Callable[[Job], R]) -> Callable[[Job], R]:
    return handler


class Producer:
    """How the tasks of an application create jobs.

    On sockets that block, and beside an event loop in a thread: so it belongs to no loop, and nobody has to close it.
    """

    def __init__(self, base_urls: Sequence[str], access: AccessOptions) -> None:
        self._client = Client(base_urls, **access)
        self._given: tuple[AsyncClient, asyncio.AbstractEventLoop] | None = None
        self._thread_id = 0

    def turn_to(self, base_urls: Sequence[str], access: AccessOptions) -> None:
        """From now on at these nodes."""
        self._client = Client(base_urls, **access)

    @contextmanager
    def using(self, client: AsyncClient) -> Iterator[None]:
        """Meanwhile by this client, of the running event loop."""
        before, self._given = self._given, (client, asyncio.get_running_loop())
        self._thread_id = threading.get_ident()
        try:
            yield
        finally:
            self._given = before

    async def create(self, queue: str, payload: Any, options: Mapping[str, Any]) -> client.Job:
        if self._given is not None and self._given[1] is asyncio.get_running_loop():
            return await self._given[0].jobs.create(queue, payload, **options)
        return await asyncio.to_thread(self.create_blocking, queue, payload, options)

    def create_blocking(self, queue: str, payload: Any, options: Mapping[str, Any]) -> client.Job:
        if self._given is None:
            return self._client.jobs.create(queue, payload, **options)
        given, loop = self._given
        if threading.get_ident() == self._thread_id:
            raise RuntimeError("create_blocking would deadlock the event loop; await `create`, or call it in a thread")
        return asyncio.run_coroutine_threadsafe(given.jobs.create(queue, payload, **options), loop).result()
