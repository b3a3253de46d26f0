"""The thread pool for blocking calls to object storage. Its threads are daemons, so a call that hangs cannot delay the exit."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from functools import partial
from typing import Any, Final, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_IDLE_S: Final = 10.0


class DaemonThreadPool(Executor):
    """Runs calls on up to `size` daemon threads, which end after `_IDLE_S` without work.

    Python joins the threads of a `ThreadPoolExecutor` at exit, so a request that hangs would keep a stopped node alive until it times out.
    """

    def __init__(self, size: int, name: str) -> None:
        self._size = size
        self._name = name
        self._lock = threading.Condition()
        self._waiting: deque[tuple[Future[Any], Callable[[], Any]]] = deque()
        self._thread_count = 0
        self._idle_count = 0

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        future: Future[T] = Future()
        with self._lock:
            if self._idle_count <= len(self._waiting) and self._thread_count < self._size:
                threading.Thread(target=self._work, name=self._name, daemon=True).start()
                self._thread_count += 1
            self._waiting.append((future, partial(fn, *args, **kwargs)))
            self._lock.notify()
        return future

    def _work(self) -> None:
        while self._run_next():
            pass

    def _run_next(self) -> bool:
        with self._lock:
            self._idle_count += 1
            while not self._waiting and self._lock.wait(_IDLE_S):
                pass
            self._idle_count -= 1
            if not self._waiting:
                self._thread_count -= 1
                return False
            future, call = self._waiting.popleft()
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(call())
            except BaseException as error:
                future.set_exception(error)
        return True
