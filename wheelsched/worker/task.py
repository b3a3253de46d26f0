"""`Task`: a queue and its handler. The worker runs it, and producers use it to enqueue jobs."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import suppress
from enum import Enum
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, Final, Generic, Unpack, overload

from wheelsched.client import AsyncClient, ClaimedJob, JobOptions, NewJob, NewSchedule
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.transport import urls_of
from wheelsched.core.errors import JobFinished, NotFound
from wheelsched.worker.job import Job
from wheelsched.worker.outcomes import Fatal, InvalidPayload
from wheelsched.worker.producer import Call, Producer
from wheelsched.worker.results import result_of
from wheelsched.worker.signature import HandlerTypes
from wheelsched.worker.task_options import check_names

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from wheelsched import client

    P = TypeVar("P", default=Any)
else:  # Before Python 3.13, a type variable cannot have a default at run time.
    from typing import TypeVar

    P = TypeVar("P")

R = TypeVar("R")
T = TypeVar("T")

__all__ = ["NAME_LABEL", "Kind", "Producer", "Task", "kind_of", "title_of"]

# The label that chooses among the named handlers of a queue.
NAME_LABEL: Final = "task"
_NO_PAYLOAD: Final[Any] = None
# The timeout that the server gives to a job that was created without one.
SERVER_TIMEOUT_S: Final = 3600
_MESSAGE_LENGTH_MAX: Final = 1_000
# `wheelsched.django` sets this when Django starts. It takes a `NewJob` and the database's alias as `using`.
add_to_transaction: Callable[..., None] | None = None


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


class Task(Generic[R, P]):
    """A handler registered with `@app.task`. Use it to enqueue jobs for that handler, or call it with a `Job` like the original function.

    In annotations, write `Task[R]` or `Task[R, P]`, where `R` is what calling the handler returns and `P` is the payload's type. Each
    coroutine method has a twin for synchronous code, whose name ends in `_blocking`.

    Attributes:
        queue: The queue that it handles.
        name: Its name among the handlers of that queue, or None.
        handler: The original function.
        timeout_s: The time limit for each attempt of a job that has none of its own.
        soft_timeout_s: When `SoftTimeout` is raised in the handler, or None.
        reserved_slots: How many slots only this queue may use.
        ignore_result: Whether the handler's return value is discarded.
        options: The default options for jobs created through this task.
        queue_settings: The settings that a starting worker stores for the queue.
        schedule: The schedule that is stored when the worker starts, or None.
    """

    def __init__(
        self,
        queue: str,
        handler: Callable[[Job[P]], R],
        kind: Kind,
        *,
        name: str | None = None,
        timeout_s: float | None = None,
        soft_timeout_s: float | None = None,
        reserved_slots: int = 0,
        ignore_result: bool = False,
        options: Mapping[str, Any] | None = None,
        queue_settings: Mapping[str, Any] | None = None,
        schedule: NewSchedule | None = None,
        producer: Producer | None = None,
        types: HandlerTypes | None = None,
    ) -> None:
        self.queue = queue
        self.name = name
        self.handler = handler
        self.kind = kind
        self.timeout_s = timeout_s
        self.soft_timeout_s = soft_timeout_s
        self.reserved_slots = reserved_slots
        self.ignore_result = ignore_result
        self.options = dict(options or {})
        self.queue_settings = dict(queue_settings or {})
        self.schedule = schedule
        self._title = title_of(queue, name)
        self._shares_queue = name is not None
        self._producer = producer or Producer(urls_of(None), {})
        self._types = types or HandlerTypes(self._title, handler)
        functools.update_wrapper(self, handler, updated=())

    if not TYPE_CHECKING:

        def __class_getitem__(cls, arguments):
            return super().__class_getitem__(arguments if isinstance(arguments, tuple) else (arguments, Any))

    def __call__(self, job: Job[Any]) -> R:
        if isinstance(job, Job):  # a unit test may pass a stand-in
            self._bind(job)
        result = self.handler(job)
        return _discard(result) if self.ignore_result else result

    def _bind(self, job: Job[Any]) -> None:
        """Give the job this task's client, and convert its payload. Raise `Fatal` if the payload has the wrong type."""
        job._producer = self._producer
        if (schema := self._types.payload) is not None:
            try:
                job._payload = (schema.decode(job.payload_raw),)
            except ValueError as error:
                raise Fatal({"type": "InvalidPayload", "message": self._mismatch(error)}) from None

    def __repr__(self) -> str:
        return f"<Task {self._title}: {self.handler!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle by name for a pool process. The function's name refers to this task, so pickle cannot find the function itself."""
        reference = f"{getattr(self.handler, '__module__', '')}:{getattr(self.handler, '__qualname__', '')}"
        source: Any = self.handler
        with suppress(ImportError, AttributeError, ValueError):
            if isinstance(found := resolve_name(reference), Task) and found.handler is self.handler:
                source = reference
        return _unpickle, (source, self.queue, self.name, self.kind, self.ignore_result)

    def _members(self) -> tuple[Task[Any], ...]:
        """Return the tasks that handle this queue's jobs. Only a `Router` has several."""
        return (self,)

    def _for_job(self, claimed: ClaimedJob) -> Task[Any]:
        """Return the task that handles this job of the queue."""
        return self

    def new(self, payload: P = _NO_PAYLOAD, **options: Unpack[JobOptions]) -> NewJob:
        """Return an unsent `NewJob` for this task with the given `payload`, for `client.jobs.create_many` or an outbox.

        Options override those given to `@app.task`. Raises `InvalidPayload` if the handler declares a type that the payload does not
        match, and TypeError for an unknown option.
        """
        check_names(self._title, options, JobOptions.__annotations__)
        merged: dict[str, Any] = {**self.options, **options}
        if seconds(options.get("timeout_s")) == SERVER_TIMEOUT_S and (self.timeout_s or SERVER_TIMEOUT_S) < SERVER_TIMEOUT_S:
            # The worker would take this value for the server's default, and apply the task's shorter timeout.
            merged["timeout_s"] = SERVER_TIMEOUT_S + 0.001
        if self.name is not None:
            merged["labels"] = {**(merged.get("labels") or {}), NAME_LABEL: self.name}
        is_elsewhere = payload is None and (merged.get("payload_ref") or merged.get("tasks"))
        if (schema := self._types.payload) is not None and not is_elsewhere:
            try:
                payload = schema.prepare(payload)
            except (TypeError, ValueError) as error:
                raise InvalidPayload(self._mismatch(error)) from None
        return NewJob(self.queue, payload, **merged)

    def _mismatch(self, error: Exception) -> str:
        assert self._types.payload is not None
        return f"task {self._title!r}: the payload is not a valid {self._types.payload.name}: {error}"[:_MESSAGE_LENGTH_MAX]

    async def create(self, payload: P = _NO_PAYLOAD, **options: Unpack[JobOptions]) -> client.Job:
        """Enqueue a job for this task with the given `payload`, like `client.jobs.create`. The arguments are checked as by `new`.

        If this call is cancelled, the job may still have been created.
        """
        return await self._producer.call(_creating(self.new(payload, **options)))

    def create_blocking(self, payload: P = _NO_PAYLOAD, **options: Unpack[JobOptions]) -> client.Job:
        """Enqueue a job for this task with the given `payload`, and block until it is stored. In async code, use `create`."""
        return self._producer.call_blocking("create", _creating(self.new(payload, **options)))

    def create_on_commit(self, payload: P = _NO_PAYLOAD, *, using: str | None = None, **options: Unpack[JobOptions]) -> None:
        """In a Django project, enqueue a job with the given `payload` if and only if the current transaction commits.

        The job is written to the outbox of the database with the alias `using`, which defaults to `default`.
        """
        if add_to_transaction is None:
            raise RuntimeError("create_on_commit needs wheelsched.django in INSTALLED_APPS; without Django, use wheelsched.outbox")
        add_to_transaction(self.new(payload, **options), using=using)

    async def find(self, *, job_key: str) -> list[client.Job]:
        """Return this task's unfinished jobs that have the given `job_key`, in order of `fire_at`. This needs the `read` scope."""
        return await self._producer.call(lambda client: self._find(client, job_key))

    def find_blocking(self, *, job_key: str) -> list[client.Job]:
        """Return this task's unfinished jobs that have the given `job_key`, like `find`, in synchronous code."""
        return self._producer.call_blocking("find", lambda client: self._find(client, job_key))

    async def _find(self, client: AsyncClient, job_key: str) -> list[client.Job]:
        jobs = client.jobs.iterate(queue=self.queue, job_key=self._checked_key(job_key))
        return [job async for job in jobs if not self._shares_queue or job.labels.get(NAME_LABEL) == self.name]

    async def cancel(self, *, job_key: str) -> int:
        """Cancel this task's unfinished jobs that have the given `job_key`, and return how many there were, which may be 0.

        This needs the `produce` scope, and also `read` if the queue has named handlers.
        """
        return await self._producer.call(lambda client: self._cancel(client, job_key))

    def cancel_blocking(self, *, job_key: str) -> int:
        """Cancel this task's unfinished jobs that have the given `job_key`, like `cancel`, in synchronous code."""
        return self._producer.call_blocking("cancel", lambda client: self._cancel(client, job_key))

    async def _cancel(self, client: AsyncClient, job_key: str) -> int:
        if not self._shares_queue:
            return await client.jobs.cancel_by_key(self.queue, self._checked_key(job_key))
        # Other handlers' jobs may have the same key, and a bulk cancellation that filters by label needs the `operate` scope.
        count = 0
        for job in await self._find(client, job_key):
            with suppress(JobFinished, NotFound):
                await client.jobs.cancel(job.job_id)
                count += 1
        return count

    def _checked_key(self, job_key: str) -> str:
        # The client omits a filter that is None, and would then select every job of the queue.
        if not isinstance(job_key, str):
            raise TypeError(f"task {self._title!r}: job_key must be a string, not {type(job_key).__name__}")
        return job_key

    @overload
    async def wait(self: Task[Coroutine[Any, Any, T], Any], job: client.Job | str, *, timeout_s: Seconds | None = None) -> T: ...
    @overload
    async def wait(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> R: ...
    async def wait(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> Any:
        """Wait until a job has succeeded, and return its result as the type that the handler declares. This needs the `read` scope.

        Raises `JobFailed` if the job finishes in any other way, TimeoutError if it is still unfinished after `timeout_s`, and
        `ResultUnavailable` if its result was not stored or has another type. A timeout does not cancel the job.

        Args:
            job: The job, or its id.
            timeout_s: How long to wait. The default is no limit.
        """
        return await self._producer.call_long(self._waiting(job, timeout_s))

    @overload
    def wait_blocking(self: Task[Coroutine[Any, Any, T], Any], job: client.Job | str, *, timeout_s: Seconds | None = None) -> T: ...
    @overload
    def wait_blocking(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> R: ...
    def wait_blocking(self, job: client.Job | str, *, timeout_s: Seconds | None = None) -> Any:
        """Wait up to `timeout_s` for `job` to succeed and return its result, like `wait`, in synchronous code."""
        return self._producer.call_blocking("wait", self._waiting(job, timeout_s))

    def _waiting(self, job: client.Job | str, timeout_s: Seconds | None) -> Call[Any]:
        schema = None if self.ignore_result else self._types.result

        async def wait(client: AsyncClient) -> Any:
            finished = await client.jobs.wait(job, timeout_s=timeout_s)
            return None if schema is None else result_of(finished, schema)

        return wait


def title_of(queue: str, name: str | None) -> str:
    """Return how messages and schedules refer to a task."""
    return queue if name is None else f"{queue}.{name}"


def _creating(new: NewJob) -> Call[client.Job]:
    options = {name: getattr(new, name) for name in JobOptions.__annotations__}
    return lambda client: client.jobs.create(new.queue, new.payload, **options)


def _discard(result: Any) -> Any:
    async def finish(awaitable: Awaitable[Any]) -> Any:
        return _discard(await awaitable)

    if inspect.isawaitable(result):
        return finish(result)
    # A generator is kept, so that the worker notices that its body has not run.
    return result if inspect.isgenerator(result) or inspect.isasyncgen(result) else None


def _unpickle(source: Any, queue: str, name: str | None, kind: Kind, ignore_result: bool) -> Task[Any]:
    if not isinstance(source, str):
        return Task(queue, source, kind, name=name, ignore_result=ignore_result)
    found: Task[Any] = resolve_name(source)
    if (found.queue, found.name) == (queue, name):
        return found
    # One function handles several queues, and its name refers to the task that was registered last.
    return Task(queue, found.handler, kind, name=name, ignore_result=ignore_result, producer=found._producer, types=found._types)
