"""`Producer`: the client through which an app's tasks and jobs send their requests."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, ClassVar, Final, Protocol, TypeAlias, TypeVar

import structlog

from wheelsched.client import AsyncClient, Client, Codec, Job, NewJob
from wheelsched.client.access import AccessOptions
from wheelsched.client.blocking_transport import finished
from wheelsched.client.enqueue_deadline import ENQUEUE_TIMEOUT_S_DEFAULT
from wheelsched.client.fan_out_repeats import job_with_same_work
from wheelsched.core.errors import IdempotencyKeyReused
from wheelsched.worker.payloads.enqueue_hooks import EnqueueHook

log = structlog.get_logger("wheelsched.worker")

T = TypeVar("T")

LOOP_CHECK_S: Final = 10.0

# One or more requests, written once for both kinds of client. It must await nothing but the client's methods.
Call: TypeAlias = Callable[[AsyncClient], Coroutine[Any, Any, T]]


class PayloadReader(Protocol):
    """Reads stored payloads through an app's hooks. `StoredJobs` describes the methods."""

    async def original_of(self, client: AsyncClient, new: NewJob, error: IdempotencyKeyReused) -> Job | None: ...

    def payload_blocking(self, job: Job, raw: bytes) -> bytes: ...

    def replaces_payloads(self) -> bool: ...


class Producer:
    """Sends requests from synchronous and asynchronous code alike.

    It need not be closed. By default, synchronous callers share blocking sockets, and each event loop gets a client of its own.

    Attributes:
        on_enqueue: The hooks that may change each new job, in order.
        codec: The app's codec, which every request uses, whichever client sends it.
        eager: In eager mode, a function that returns a stand-in for the client. Its argument says whether the caller is synchronous.
    """

    # In a pool process, the worker's codec, for the tasks of an app that the process cannot import.
    default_codec: ClassVar[Codec | None] = None

    def __init__(
        self,
        base_urls: Sequence[str],
        access: AccessOptions,
        on_enqueue: Sequence[EnqueueHook] = (),
        reader: PayloadReader | None = None,
        codec: Codec | None = None,
        enqueue_timeout_s: float | None = None,
    ) -> None:
        self.codec = codec
        self._enqueue_timeout_s = enqueue_timeout_s
        self.turn_to(base_urls, access)
        self._given: tuple[AsyncClient, asyncio.AbstractEventLoop] | None = None
        self._thread_id = 0
        self.on_enqueue = on_enqueue
        self.reader = reader
        self.eager: Callable[[bool], AsyncClient] | None = None

    async def create(self, client: AsyncClient, new: NewJob) -> Job:
        """Create a job that has passed the hooks. A repeat with the same idempotency key returns the first job, however it is encoded."""
        try:
            return await client.jobs._create(new)
        except IdempotencyKeyReused as error:
            if (original := await self.original_of(client, new, error)) is None:
                raise
            return original

    async def original_of(self, client: AsyncClient, new: NewJob, error: IdempotencyKeyReused) -> Job | None:
        """Return the job that `new` repeats, if they differ only in how the hooks have encoded them, or in a fan-out's options."""
        if (job := await job_with_same_work(client.jobs, new, error)) is not None:
            return job
        return None if self.reader is None else await self.reader.original_of(client, new, error)

    def turn_to(self, base_urls: Sequence[str], access: AccessOptions) -> None:
        """Send later requests to these nodes."""
        self._base_urls, self._access = base_urls, access
        self._client = Client(base_urls, enqueue_timeout_s=self._enqueue_timeout_s or ENQUEUE_TIMEOUT_S_DEFAULT, codec=self.codec, **access)
        # A thread keeps only the client of its latest event loop, so loops that are never closed do not pile up.
        self._of_thread = threading.local()

    @contextmanager
    def using(self, client: AsyncClient) -> Iterator[None]:
        """Send requests through `client`, which belongs to the running event loop, for the duration of the block."""
        if self.codec is not None or self._enqueue_timeout_s is not None:
            client = client._copy(self.codec, self._enqueue_timeout_s)
        before, self._given = self._given, (client, asyncio.get_running_loop())
        self._thread_id = threading.get_ident()
        try:
            yield
        finally:
            self._given = before

    async def call(self, call: Call[T]) -> T:
        """Run a call in async code. It holds no thread while it waits, and sends nothing more once it is cancelled."""
        if self.eager is not None:
            return await call(self.eager(False))
        if self._given is None:
            return await call(self._client_of_loop())
        client, loop = self._given
        if loop is asyncio.get_running_loop():
            return await call(client)
        future, check = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(client), loop)), _loop_check(loop)
        try:
            while not (await asyncio.wait([future], timeout=LOOP_CHECK_S))[0]:
                check()
            return future.result()
        finally:
            future.cancel()

    def _client_of_loop(self) -> AsyncClient:
        owner, kept = (asyncio.get_running_loop(), os.getpid()), self._of_thread
        if getattr(kept, "owner", None) != owner:
            from wheelsched.client.loop_client import client_for_running_loop  # A program that only blocks does without it.

            kept.client, kept.owner = client_for_running_loop(self._base_urls, self._client), owner
        client: AsyncClient = kept.client
        return client

    def call_blocking(self, method: str, call: Call[T], *, blocking_method: str | None = None) -> T:
        """Run a call in synchronous code. `method` and `blocking_method` name its two forms for the error message."""
        if self.eager is not None:
            return finished(call(self.eager(True)))
        if self._given is None:
            return finished(call(self._client._noun))
        client, loop = self._given
        if threading.get_ident() == self._thread_id:
            raise RuntimeError(
                f"{blocking_method or method + '_blocking'} would deadlock the event loop; await `{method}`, or call it in a thread"
            )
        return _result_from(loop, asyncio.run_coroutine_threadsafe(call(client), loop))


def _result_from(loop: asyncio.AbstractEventLoop, future: concurrent.futures.Future[T]) -> T:
    """Wait for a call on another thread's loop."""
    done, check = threading.Event(), _loop_check(loop)
    future.add_done_callback(lambda _: done.set())
    while not done.wait(LOOP_CHECK_S):
        check()
    return future.result()


def _loop_check(loop: asyncio.AbstractEventLoop) -> Callable[[], None]:
    """Return a periodic check that warns if another thread's loop stalls, and raises if it is closed. A call's timeouts need that loop."""
    responded = threading.Event()
    responded.set()

    def check() -> None:
        if loop.is_closed():
            raise RuntimeError("the event loop of the client in app.using was closed during this call, which may have taken effect")
        if not responded.is_set():
            log.warning("client_loop_blocked", waited_s=LOOP_CHECK_S)
        responded.clear()
        loop.call_soon_threadsafe(responded.set)

    return check
