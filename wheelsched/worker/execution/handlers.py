"""Starting and stopping handlers: coroutines on the loop and functions in threads. For processes, see `pool.py`."""

from __future__ import annotations

import asyncio
import contextvars
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from types import CoroutineType
from typing import Any, Protocol

from wheelsched.core.tracebacks import without_variables
from wheelsched.worker.attempt import soft_timeout
from wheelsched.worker.attempt.hooks import Hooks, resolve
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.scope import Scope, contain, containing, create_contained_task
from wheelsched.worker.host import system

Handler = Callable[[Job], Any]


@dataclass(slots=True)
class Running:
    """A running handler. `future` gets its outcome, `stop` asks it to end, and `scope` holds what it owns in this process."""

    future: asyncio.Future[Any]
    stop: Callable[[], object]
    scope: Scope = field(default_factory=Scope)


def failed_to_start(error: Exception) -> Running:
    """Return a handler that has already ended with `error`."""
    failed = asyncio.get_running_loop().create_future()
    failed.set_exception(error)
    return Running(failed, lambda: None)


class Starter(Protocol):
    def start(self, handler: Handler, job: Job) -> Running:
        """Raises what the system says where it has no thread left."""
        ...

    def close(self) -> None:
        """Let go of idle threads and processes; those at work are the caller's to have ended."""
        ...


class Coroutines:
    """`async def` handlers, on the worker's loop."""

    def __init__(self, hooks: Hooks | None = None) -> None:
        self._hooks = hooks or Hooks()
        self._loop = asyncio.get_running_loop()

    async def _call(self, handler: Handler, job: Job, scope: Scope) -> Any:
        scope.enter()
        with containing():
            result = self._hooks.call(handler, job) if self._hooks.around else handler(job)
            if job._signs.soft_deadline_ms is not None:
                return await soft_timeout.in_coroutine(resolve(result), job._signs)
            if type(result) is CoroutineType:  # the usual case, without the cost of `resolve`
                result = await result
            return None if result is None else await resolve(result)

    def start(self, handler: Handler, job: Job) -> Running:
        scope = Scope(job)
        task = scope.handler_task = create_contained_task(self._loop, self._call(handler, job, scope), f"handler {job._claimed.job_id}")
        return Running(task, scope.cancel_handler, scope)

    def close(self) -> None:
        pass


class Threads:
    """Plain functions, in threads that do not keep the process alive.

    `concurrent.futures` joins its threads at exit, so one handler that hangs would hold up a shutdown for ever. Threads are
    reused, what a handler keeps in `threading.local` is there for the next; there are never more than handlers at work at once.
    """

    def __init__(self, hooks: Hooks | None = None) -> None:
        self._hooks = hooks or Hooks()
        self._loop = asyncio.get_running_loop()
        self._calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)
        self._count = 0

    def start(self, handler: Handler, job: Job) -> Running:
        future: Future[Any] = Future()
        context, scope = contextvars.copy_context(), Scope(job)
        if not self._idle.acquire(blocking=False):
            threading.Thread(target=self._work, name=f"wheelsched handler {self._count + 1}", daemon=True).start()
            self._count += 1
        self._calls.put(partial(self._call, future, context, handler, job, scope))
        return Running(asyncio.wrap_future(future), scope.interrupt, scope)

    def close(self) -> None:
        for _ in range(self._count):
            self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()
            del call  # An idle thread must not keep its last job's payload in memory.

    def _call(self, future: Future[Any], context: contextvars.Context, handler: Handler, job: Job, scope: Scope) -> None:
        if not future.set_running_or_notify_cancel():
            self._idle.release()
            return  # left behind before it began
        result: Any = None
        error: BaseException | None = None
        try:
            with system.forks_exit():
                result = context.run(scope.run, self._hooks.call_blocking, handler, job, lambda: self._loop)
        except BaseException as raised:  # it is handed on
            error = contain(raised)
        # Idle before the news are out: who hears them may start the next handler at once.
        self._idle.release()
        if error is None:
            future.set_result(result)
        else:
            # The attempt of an abandoned handler has ended, so nobody will log this error.
            future.set_exception(without_variables(error) if scope.is_closed else error)
        del error, future  # The error's traceback refers to this frame, so either would form a cycle with the handler's variables.
