"""Group commit: a thread runs one fsync at a time, and all callers that arrive during an fsync share the next one.

On a quick disk, handing an fsync to the thread and back costs more than the fsync, so the event loop may run it instead. Each of the two
watches the other for a hung disk: the thread in `_next_waiter`, and the event loop in `node/health_checks.py`.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from wheelsched.store.errors import StoreFailed
from wheelsched.store.fail_stop import DiskErrorHandler, exit_stalled

SYNCS_REMEMBERED = 256
# The event loop runs an fsync if the last one took at most this long. One of more bytes would take longer than the last suggests.
QUICK_MS = 0.5
_QUICK_BYTES_MAX = 32 * 1024
# After a write of at most this size the loop has little else to do, so it may wait this many times as long. If requests pile up
# meanwhile, the next write is larger and goes to the thread.
_LONE_BYTES_MAX = 16 * 1024
_LONE_FACTOR = 4
# The limit for an fsync that blocks the event loop. The node must report it before systemd's watchdog or a liveness probe kills the
# silent process, which they do after 25 to 30 s.
BLOCKED_S_MAX = 20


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
        self._asked_count = self._served_count = 0  # calls of `sync`; the thread is idle if both are equal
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
        self._asked_count += 1
        self._waiting.put(waiter)
        await waiter

    def is_quick(self, unsynced_bytes: int) -> bool:
        """Return whether the thread is idle, and an fsync of this many bytes would be quick enough for `sync_here`."""
        if self._asked_count != self._served_count or self._stopping or not self.recent_ms or unsynced_bytes > _QUICK_BYTES_MAX:
            return False
        return self.recent_ms[-1] <= (QUICK_MS * _LONE_FACTOR if unsynced_bytes <= _LONE_BYTES_MAX else QUICK_MS)

    def run_watched(self, call: Callable[[], None]) -> None:
        """Make a call that a hung disk could block, under the same time limit as `sync_here`. The thread must be idle."""
        self._started_at = time.monotonic()
        try:
            call()
        finally:
            self._started_at = 0.0

    def sync_here(self) -> float:
        """Run an fsync on the caller's thread, and return its milliseconds."""
        if (error := self._flush_once()) is not None:
            raise error
        return self.recent_ms[-1]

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
        while (first := self._next_waiter()) is not None:
            others = [self._waiting.get() for _ in range(self._waiting.qsize())]
            error = self._flush_once()
            self._served_count += 1 + len(others)
            for waiter in (first, *others):
                if waiter is None:
                    return
                with suppress(RuntimeError):  # the waiter's event loop is closed
                    waiter.get_loop().call_soon_threadsafe(_settle, waiter, error)

    def _next_waiter(self) -> asyncio.Future[None] | None:
        """Wait for the next call of `sync` or `stop`. Meanwhile, exit the process if an fsync of `sync_here` hangs.

        The seconds are counted and not measured, so that the time for which a process was suspended is not blamed on its disk.
        """
        watched, blocked_s = 0.0, 0
        while True:
            try:
                return self._waiting.get(timeout=1)
            except Empty:
                started_at = self._started_at
                blocked_s = blocked_s + 1 if started_at and started_at == watched else 0
                watched = started_at
                if blocked_s >= BLOCKED_S_MAX:
                    exit_stalled(BLOCKED_S_MAX)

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
