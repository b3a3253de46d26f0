"""The `Job` that a handler receives, and the signals that tell it to stop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import multiprocessing.pool
import threading
import time
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, Generic, overload

from msgspec import Raw
from msgspec.structs import replace

from wheelsched import client
from wheelsched.client import Children, ClaimedJob, DataInterval
from wheelsched.client.encoding import encode_json
from wheelsched.core.limits import PAGE_MAX, PROGRESS_BYTES_MAX
from wheelsched.worker.outcomes import SoftTimeout, Stopped
from wheelsched.worker.producer import Call, Producer
from wheelsched.worker.results import upstream_result
from wheelsched.worker.schema import Schema
from wheelsched.worker.waits import PROGRAMS

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    P_co = TypeVar("P_co", covariant=True, default=Any)
else:  # Before Python 3.13, a type variable cannot have a default at run time.
    from typing import TypeVar

    P_co = TypeVar("P_co", covariant=True)

T = TypeVar("T")

_OWNABLE: Final = (asyncio.Future, concurrent.futures.Future, threading.Thread, multiprocessing.pool.Pool, *PROGRAMS)
_OWNING: Final = threading.Lock()

# Counts suspend, where the system can say so: a lease does not wait for a laptop lid.
_CLOCK: Final = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def mono_ms() -> int:
    """Milliseconds since an arbitrary start; the same for all processes of a machine."""
    return time.clock_gettime_ns(_CLOCK) // 1_000_000


class Signs:
    """What the worker tells a handler. Written from the loop and the heartbeat thread, read anywhere; each turns true once."""

    __slots__ = ("cancel_requested", "deadline_ms", "lease_lost", "on_progress", "owned", "shutting_down", "soft_deadline_ms")

    def __init__(self, deadline_ms: int | None = None, on_progress: Callable[[bytes], None] | None = None) -> None:
        self.cancel_requested = False
        self.lease_lost = False
        self.shutting_down = False
        self.deadline_ms = deadline_ms
        self.on_progress = on_progress
        self.soft_deadline_ms: int | None = None
        # What the handler has passed to `Job.own`.
        self.owned: list[Any] | None = None

    def is_stopping(self) -> bool:
        is_late = self.deadline_ms is not None and self.deadline_ms <= mono_ms()
        return self.cancel_requested or self.lease_lost or self.shutting_down or is_late

    def take_soft_timeout(self) -> bool:
        """Clear the soft deadline, and return whether there was one. `SoftTimeout` is raised only once, so that the cleanup can finish."""
        deadline_ms, self.soft_deadline_ms = self.soft_deadline_ms, None
        return deadline_ms is not None


class _Told:
    """The answer of `Job.progress`: nothing to wait for, whether awaited or not."""

    def __await__(self) -> Generator[None, None, None]:
        return
        yield


class Job(Generic[P_co]):
    """One attempt of a job, as passed to a handler.

    Annotate the handler's parameter as `Job[Reminder]` to have the payload checked and converted to that type. A job whose payload does not
    match becomes DEAD without the handler being called.

    A handler with `processes=True` receives a copy. Its `cancel_requested` and `lease_lost` stay False, because the process is killed
    instead.
    """

    __slots__ = ("_claimed", "_payload", "_producer", "_signs", "_state")

    def __init__(self, claimed: ClaimedJob, signs: Signs) -> None:
        self._claimed = claimed
        self._signs = signs
        self._payload: tuple[Any, ...] = ()  # the decoded payload, once it is needed
        self._producer: Producer | None = None
        self._state: SimpleNamespace | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        return (_copy, (self._claimed, self._signs.deadline_ms, self._signs.soft_deadline_ms))

    def __repr__(self) -> str:
        return f"<Job {self.job_id} of {self.queue}, attempt {self.attempt}>"

    @property
    def payload(self) -> P_co:
        """The payload, as the type that the handler declares, or else as plain JSON values. Integers of any size are exact."""
        if not self._payload:
            self._payload = (self._claimed.payload,)
        payload: P_co = self._payload[0]
        return payload

    def replace_payload(self, payload: Any) -> None:
        """In an `@app.around` hook, give the handler another `payload`, such as a decrypted one. Bytes are taken as encoded JSON.

        The stored job does not change.
        """
        self._claimed, self._payload = replace(self._claimed, payload_raw=Raw(encode_json(payload))), ()

    @property
    def state(self) -> SimpleNamespace:
        """A namespace for this attempt alone, in which an `@app.around` hook can leave objects for the handler."""
        if self._state is None:
            self._state = SimpleNamespace()
        return self._state

    @property
    def payload_raw(self) -> bytes:
        """The payload as the bytes that were sent. Use this for a blob that is not JSON."""
        return bytes(self._claimed.payload_raw)

    @property
    def payload_ref(self) -> str | None:
        """The reference of the blob that holds the payload, or None for an inline payload."""
        return self._claimed.payload_ref

    @property
    def job_id(self) -> str:
        """The job's id."""
        return self._claimed.job_id

    @property
    def queue(self) -> str:
        """The name of the job's queue."""
        return self._claimed.queue

    @property
    def attempt(self) -> int:
        """The number of this attempt, starting at 1."""
        return self._claimed.attempt

    @property
    def max_attempts(self) -> int | None:
        """How many attempts the job's retry policy allows."""
        return self._claimed.max_attempts

    @property
    def idempotency_key(self) -> str:
        """A key that is the same on every attempt of one run. Pass it to other services, such as a payment provider, to avoid duplicates.

        This is not the `idempotency_key` that was passed when the job was created.
        """
        return self._claimed.idempotency_key

    @property
    def fencing_token(self) -> int:
        """A number that increases with every claim of the job. A database can use it to reject writes from an earlier attempt."""
        return self._claimed.fencing_token

    @property
    def lease_token(self) -> str:
        """The token that identifies this attempt's lease in the HTTP API."""
        return self._claimed.lease_token

    @property
    def labels(self) -> Mapping[str, str]:
        """The labels that the job was created with."""
        return self._claimed.labels

    @property
    def run_at(self) -> datetime | None:
        """The due time that was requested."""
        return self._claimed.run_at

    @property
    def fire_at(self) -> datetime | None:
        """When the job actually became due, after applying any window or jitter."""
        return self._claimed.fire_at

    @property
    def schedule(self) -> str | None:
        """The name of the schedule that created the job, or None."""
        return self._claimed.schedule

    @property
    def scheduled_for(self) -> datetime | None:
        """The scheduled time that this run is for. None for a one-off job or a manual run."""
        return self._claimed.scheduled_for

    @property
    def data_interval(self) -> DataInterval | None:
        """The period that this run should process: from the previous run's scheduled time up to its own.

        A manual run has one only if it was given one.
        """
        return self._claimed.data_interval

    @property
    def trigger(self) -> str | None:
        """Why the schedule created this run: `on_time`, `catch_up`, `manual` or `backfill`. None for a one-off job."""
        return self._claimed.trigger

    @property
    def scheduled_local(self) -> str | None:
        """The run's local time, such as `2026-03-08T02:30`, if a DST transition skipped that time. Otherwise None."""
        return self._claimed.scheduled_local

    @property
    def flow_run(self) -> str | None:
        """The `job_id` of the flow if this job is one of its tasks. Otherwise None."""
        return self._claimed.flow_run

    @property
    def flow_task(self) -> str | None:
        """The task's name if this job is part of a flow. Otherwise None."""
        return self._claimed.flow_task

    @property
    def job_key(self) -> str | None:
        """The key that the job was created with, or None."""
        return self._claimed.job_key

    @property
    def parent(self) -> str | None:
        """The id of the job's parent, or None. Pass it as `parent` when you create a job, and the parent waits for that job too."""
        return self._claimed.parent

    @property
    def children(self) -> Children | None:
        """How many children the job has, by status, or None if it is not a parent."""
        return self._claimed.children

    @property
    def traceparent(self) -> str | None:
        """The W3C trace context of the request that created the job, or None."""
        return self._claimed.traceparent

    @property
    def remaining_s(self) -> float | None:
        """Seconds until the attempt times out, never below 0. None if it has no timeout."""
        if self._signs.deadline_ms is None:
            return None
        return max(0, self._signs.deadline_ms - mono_ms()) / 1000

    @property
    def deadline(self) -> datetime | None:
        """When the attempt times out, by this machine's clock. None if it has no timeout."""
        remaining_s = self.remaining_s
        return None if remaining_s is None else datetime.fromtimestamp(time.time() + remaining_s, UTC)

    @property
    def cancel_requested(self) -> bool:
        """True if the job has been cancelled. Return to report success anyway, or raise to confirm the cancellation.

        An `async def` handler also receives `CancelledError`.
        """
        return self._signs.cancel_requested

    @property
    def lease_lost(self) -> bool:
        """True if the lease has been lost and another worker may have the job. Stop, because this attempt will not be reported."""
        return self._signs.lease_lost

    @property
    def timed_out(self) -> bool:
        """True if the attempt has exceeded its timeout."""
        return self.remaining_s == 0

    @property
    def should_stop(self) -> bool:
        """True after a cancellation, a lost lease, a timeout, or the end of the worker's shutdown grace period."""
        return self._signs.is_stopping()

    def raise_if_stopped(self) -> None:
        """Raise `Stopped` if `should_stop` is True. Threads cannot be interrupted, so a plain `def` handler should call this regularly.

        The first call after the task's `soft_timeout_s` raises `SoftTimeout`.
        """
        if self.should_stop:
            raise Stopped
        if (soft_ms := self._signs.soft_deadline_ms) is not None and soft_ms <= mono_ms() and self._signs.take_soft_timeout():
            raise SoftTimeout

    def own(self, work: T) -> T:
        """Make `work` end with this attempt, however the attempt ends, and return it. Do not pass anything that other jobs share.

        A task or future is cancelled. A program or a `multiprocessing` pool is terminated with its descendants. A thread cannot be
        stopped. The attempt keeps its slot and its lease until all of them have ended, or until it is abandoned.

        Args:
            work: An asyncio task, future or subprocess, a `subprocess.Popen`, a `concurrent.futures.Future`, a `threading.Thread`, or a
                `multiprocessing` process or pool.
        """
        if not isinstance(work, _OWNABLE):
            raise TypeError(f"job.own needs a task, future, thread, process or pool, not {type(work).__name__}")
        with _OWNING:
            if self._signs.owned is None:
                self._signs.owned = []
            self._signs.owned.append(work)
        return work

    def progress(self, value: Any) -> _Told:
        """Report `value`, any JSON of up to 4 KiB, as the attempt's progress. This never blocks, and awaiting it is optional.

        The latest value is sent within half a second. Raises ValueError or TypeError if the value is too large or is not JSON.
        """
        raw = encode_json(value)
        if len(raw) > PROGRESS_BYTES_MAX:
            raise ValueError(f"progress has {len(raw)} bytes; the limit is {PROGRESS_BYTES_MAX}")
        if self._signs.on_progress is None:
            raise RuntimeError("a copy of a job cannot report progress; call progress on the job that the handler received")
        self._signs.on_progress(raw)
        return _Told()

    @overload
    async def upstream(self, task: str) -> Any: ...
    @overload
    async def upstream(self, task: str, kind: type[T]) -> T: ...
    async def upstream(self, task: str, kind: Any = Any) -> Any:
        """Return the result of another task of this job's flow, or None if that task has no result. This needs the `read` scope.

        Raises `NotFound` for an unknown task, `ResultUnavailable` if the result was not stored, has been deleted or is not a `kind`, and
        RuntimeError if the job is not part of a flow.

        Args:
            task: The task's name in the flow.
            kind: The type to convert the result to. The default is plain JSON values.
        """
        producer, call = self._upstream(task, kind)
        return await producer.call(call)

    @overload
    def upstream_blocking(self, task: str) -> Any: ...
    @overload
    def upstream_blocking(self, task: str, kind: type[T]) -> T: ...
    def upstream_blocking(self, task: str, kind: Any = Any) -> Any:
        """Return the result of the flow's `task` as a `kind`, like `upstream`, in a plain function."""
        producer, call = self._upstream(task, kind)
        return producer.call_blocking("upstream", call)

    async def iterate_children(self, *, status: str | None = None, queue: str | None = None) -> AsyncIterator[client.Job]:
        """Iterate over this parent's children in order of creation, with their `result` and `last_error`. This needs the `read` scope.

        Args:
            status: Only children with this status, such as `DEAD`.
            queue: Only children in this queue. A token that is restricted to some queues must pass it.
        """
        page = None
        while page is None or page.next_cursor is not None:
            producer, call = self._next_children(status, queue, page)
            page = await producer.call(call)
            for child in page.items:
                yield child

    def iterate_children_blocking(self, *, status: str | None = None, queue: str | None = None) -> Iterator[client.Job]:
        """Iterate over this parent's children with the given `status` and `queue`, like `iterate_children`, in a plain function."""
        page = None
        while page is None or page.next_cursor is not None:
            producer, call = self._next_children(status, queue, page)
            page = producer.call_blocking("iterate_children", call)
            yield from page.items

    def _next_children(
        self, status: str | None, queue: str | None, previous: client.Page[client.Job] | None
    ) -> tuple[Producer, Call[client.Page[client.Job]]]:
        if self.children is None or self._producer is None:
            raise RuntimeError(f"{self.job_id} is not running as a parent, so it has no children")
        cursor = None if previous is None else previous.next_cursor
        return self._producer, lambda sdk: sdk.jobs.list(parent=self.job_id, status=status, queue=queue, limit=PAGE_MAX, cursor=cursor)

    def _upstream(self, task: str, kind: Any) -> tuple[Producer, Call[Any]]:
        if (flow_run := self.flow_run) is None or self._producer is None:
            raise RuntimeError(f"{self.job_id} is not running as a task of a flow, so it has no upstream task {task!r}")
        schema = Schema(kind)
        return self._producer, lambda client: upstream_result(client, flow_run, task, schema)


def _copy(claimed: ClaimedJob, deadline_ms: int | None, soft_deadline_ms: int | None = None) -> Job:
    signs = Signs(deadline_ms)
    signs.soft_deadline_ms = soft_deadline_ms
    return Job(claimed, signs)
