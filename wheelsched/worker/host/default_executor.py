"""The executor behind `asyncio.to_thread`, in a loop that the worker owns."""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

T = TypeVar("T")

# The running calls that nobody is waiting for any more, and since when. Enough of them would leave no thread for other jobs.
GIVEN_UP_AT_S: dict[Future[Any], float] = {}


class _Call(Future[Any]):
    """A call that notes when its caller gives up on it, as happens after `asyncio.timeout` around `asyncio.to_thread`."""

    def cancel(self) -> bool:
        is_cancelled = super().cancel()
        if not is_cancelled and self not in GIVEN_UP_AT_S:
            GIVEN_UP_AT_S[self] = time.monotonic()
            self.add_done_callback(lambda call: GIVEN_UP_AT_S.pop(call, None))
        return is_cancelled


class DefaultExecutor(ThreadPoolExecutor):
    def allow(self, threads: int) -> None:
        """Raise the limit on threads to at least this many. The base class has no public way to do so."""
        self._max_workers = max(self._max_workers, threads)

    def submit(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        call = super().submit(function, *args, **kwargs)
        call.__class__ = _Call  # The base class offers no way to choose the class of its futures.
        return call
