"""Group commit: a thread runs one fsync at a time, and all callers that arrive during an fsync share the next one."""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue

from wheelsched.store.errors import StoreFailed
from wheelsched.store.fail_stop import DiskErrorHandler

SYNCS_REMEMBERED = 256


class GroupCommitSyncer:
    """Runs fsyncs on a background thread, and lets concurrent callers of `sync` share one (group commit).

    `flush` is the blocking function that does the fsync. After one failure, no sync succeeds again.
    """

    def __init__(self, flush: Callable[[], None], failure: DiskErrorHandler, on_sync_s: Callable[[float], None] | None = None) -> None:
        """Start the thread. `on_sync_s` is called on that thread with the duration of each flush."""
        self._flush, self._failure = flush, failure
        self._on_sync_s = on_sync_s
        self._waiting: SimpleQueue[asyncio.Future[None] | None] = SimpleQueue()  # None stops the thread
        self._stopping = False
        self._started_at = 0.0  # when the current flush began, or 0
        self.count = 0
        self.recent_ms: deque[float] = deque(maxlen=SYNCS_REMEMBERED)
        # The thread is a daemon so that it cannot keep alive a process that fails before it closes the store.
        self._thread = threading.Thread(target=self._run, name="store sync", daemon=True)
        self._thread.start()

    async def sync(self) -> None:
        """Wait for an fsync that starts after this call to finish. Raise `StoreFailed` if it fails or the store is closed."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self._stopping:
            raise StoreFailed("the store is closed")
        self._waiting.put(waiter)
        await waiter

    def pending_ms(self) -> float:
        """Return how long the current flush has been running, or 0 if none is."""
        started_at = self._started_at
        return (time.monotonic() - started_at) * 1_000 if started_at else 0.0

    def stop(self) -> None:
        """Complete the pending syncs, then stop the thread and wait for it."""
        self._stopping = True
        self._waiting.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (first := self._waiting.get()) is not None:
            others = [self._waiting.get() for _ in range(self._waiting.qsize())]
            error = self._flush_once()
            for waiter in (first, *others):
                if waiter is None:
                    return
                with suppress(RuntimeError):  # the waiter's event loop is closed
                    waiter.get_loop().call_soon_threadsafe(_settle, waiter, error)

    def _flush_once(self) -> BaseException | None:
        """Run one fsync. Return its error, or None if it succeeded."""
        try:
            self._failure.check()
            self._started_at = time.monotonic()
            self._flush()
        except StoreFailed as error:
            return error
        except BaseException as error:
            try:
                return self._failure.fail("sync of the store failed", error)
            except BaseException:  # a test's `fatal` may raise; the real one exits
                return StoreFailed(self._failure.message)
        else:
            took_s = time.monotonic() - self._started_at
            self.recent_ms.append(took_s * 1_000)
            self.count += 1
            if self._on_sync_s is not None:
                self._on_sync_s(took_s)
            return None
        finally:
            self._started_at = 0.0


def _settle(waiter: asyncio.Future[None], error: BaseException | None) -> None:
    if waiter.done():  # cancelled meanwhile
        return
    if error is None:
        waiter.set_result(None)
    else:
        waiter.set_exception(error)
