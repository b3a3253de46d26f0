"""Starting and stopping handlers: coroutines on the loop and functions in threads. For processes, see `pool.py`."""

from __future__ import annotations

import asyncio
import contextvars
import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any, Protocol

from wheelsched.worker.hooks import Hooks, contain, contained
from wheelsched.worker.job import Job

Handler = Callable[[Job], Any]


@dataclass(frozen=True, slots=True)
class Running:
    """A handler at work. `future` has its end; `stop` asks for it, and does nothing for a thread, which looks for itself."""

    future: asyncio.Future[Any]
    stop: Callable[[], object]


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

    async def _call(self, handler: Handler, job: Job) -> Any:
        return await contained(self._hooks.call(handler, job))

    def start(self, handler: Handler, job: Job) -> Running:
        task = asyncio.get_running_loop().create_task(self._call(handler, job), name=f"handler {job.job_id}")
        return Running(task, task.cancel)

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
        context = contextvars.copy_context()
        if not self._idle.acquire(blocking=False):
            threading.Thread(target=self._work, name=f"wheelsched handler {self._count + 1}", daemon=True).start()
            self._count += 1
        self._calls.put(lambda: self._call(future, context, handler, job))
        return Running(asyncio.wrap_future(future), lambda: None)

    def close(self) -> None:
        for _ in range(self._count):
            self._calls.put(None)

    def _work(self) -> None:
        while (call := self._calls.get()) is not None:
            call()

    def _call(self, future: Future[Any], context: contextvars.Context, handler: Handler, job: Job) -> None:
        if not future.set_running_or_notify_cancel():
            self._idle.release()
            return  # left behind before it began
        result: Any = None
        error: BaseException | None = None
        try:
            result = context.run(self._hooks.call_blocking, handler, job, lambda: self._loop)
        except BaseException as raised:  # it is handed on
            error = contain(raised)
        # Idle before the news are out: who hears them may start the next handler at once.
        self._idle.release()
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)
