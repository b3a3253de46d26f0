"""Event loops in background threads, and a way to run plain handlers in the thread of a synchronous test."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import queue
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, TypeVar

from wheelsched.worker import Job
from wheelsched.worker.attempt.scope import Scope
from wheelsched.worker.execution.handlers import Handler, Running, Threads

T = TypeVar("T")
Call = Callable[[], None]

# Set while a synchronous test waits for its handlers. It hands a call to that test's thread.
_TO_TEST_THREAD: contextvars.ContextVar[Callable[[Call], object] | None] = contextvars.ContextVar("to_test_thread", default=None)


def _new_real_time_loop(monotonic: Callable[[], float] = time.monotonic) -> asyncio.AbstractEventLoop:
    """Return a loop whose timers fire while a test freezes time. freezegun replaces the clock in every module, but not in a default."""
    loop = asyncio.new_event_loop()
    if isinstance(loop, asyncio.BaseEventLoop):  # uvloop reads the system's clock itself
        loop.time = monotonic  # type: ignore[method-assign]
    return loop


class LoopThread:
    """An event loop that runs in its own thread for the duration of a `with` block."""

    def __init__(self, name: str) -> None:
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._started: concurrent.futures.Future[asyncio.AbstractEventLoop] = concurrent.futures.Future()
        self._stopping = asyncio.Event()

    def __enter__(self) -> None:
        self._thread.start()
        self._started.result()

    def __exit__(self, *_: object) -> None:
        self._started.result().call_soon_threadsafe(self._stopping.set)
        self._thread.join()

    @property
    def is_current(self) -> bool:
        """True in the loop's own thread."""
        return threading.current_thread() is self._thread

    def submit(self, call: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Start `call` on the loop, with a copy of the caller's context variables."""
        if not self._thread.is_alive():
            call.close()
            raise RuntimeError("the test node is not open; use it in a with block")
        return asyncio.run_coroutine_threadsafe(call, self._started.result())

    def _run(self) -> None:
        with asyncio.Runner(loop_factory=_new_real_time_loop) as runner:
            self._started.set_result(runner.get_loop())
            runner.run(self._stopping.wait())


class TestThreads(Threads):
    """Starts a plain function in the thread of the synchronous test that is waiting for it, or else in a thread of its own."""

    __test__ = False

    def start(self, handler: Handler, job: Job) -> Running:
        if (to_test_thread := _TO_TEST_THREAD.get()) is None:
            return super().start(handler, job)
        future: concurrent.futures.Future[Any] = concurrent.futures.Future()
        scope = Scope(job)
        to_test_thread(partial(self._call, future, contextvars.copy_context(), handler, job, scope))
        return Running(asyncio.wrap_future(future), scope.interrupt, scope)


def run_serving_handlers(work: Coroutine[Any, Any, T], loop: LoopThread) -> T:
    """Run `work` on `loop` and return its result. Meanwhile, this thread runs the plain handlers that it starts."""
    if "django.db" in sys.modules:
        return _run_with_asgiref(work)
    calls: queue.SimpleQueue[Call | None] = queue.SimpleQueue()
    working = loop.submit(_with_test_thread(work, calls.put))
    working.add_done_callback(lambda _: calls.put(None))
    try:
        for call in iter(calls.get, None):
            call()
        return working.result()
    finally:
        working.cancel()


def _run_with_asgiref(work: Coroutine[Any, Any, T]) -> T:
    """Run `work` on a loop of asgiref, which also hands this thread the ORM queries of `async def` handlers."""
    from asgiref.sync import async_to_sync

    async def run() -> T:
        with using_asgiref_thread():
            return await work

    return async_to_sync(run)()


def has_test_thread() -> bool:
    """Return True if plain handlers already go to a test's thread."""
    return _TO_TEST_THREAD.get() is not None


@contextmanager
def using_asgiref_thread() -> Iterator[None]:
    """Run the plain handlers that start in the block in the thread in which Django runs the queries of asynchronous code."""
    from asgiref.sync import sync_to_async

    handed_over: list[asyncio.Future[None]] = []
    token = _TO_TEST_THREAD.set(lambda call: handed_over.append(asyncio.ensure_future(sync_to_async(call)())))
    try:
        yield
    finally:
        _TO_TEST_THREAD.reset(token)


async def _with_test_thread(work: Coroutine[Any, Any, T], to_test_thread: Callable[[Call], object]) -> T:
    _TO_TEST_THREAD.set(to_test_thread)
    return await work
