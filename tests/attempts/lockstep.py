"""Lets real threads and anyio's cancellations run in virtual time, with the same result in every run."""

import asyncio
import contextvars
import threading
import time
from concurrent.futures import Future
from contextlib import contextmanager
from unittest.mock import patch

from tests.harness.virtual_loop import VirtualLoop

POLL_S = 0.016


class AnyioLoop(VirtualLoop):
    """anyio repeats a cancellation in every iteration until its tasks have ended, which would keep virtual time from passing."""

    _spin_count = 0

    def jump(self, timeout):
        is_spinning = any(getattr(handle._callback, "__name__", "") == "_deliver_cancellation" for handle in self._ready)
        self._spin_count = self._spin_count + 1 if is_spinning else 0
        if self._spin_count % 8 == 7:
            self.call_later(0.02, int)  # This limits the jump, because other callbacks may be ready too.
            timeout = 0.02
        super().jump(timeout)


class LockstepThread(threading.Thread):
    """Runs only while the event loop waits for it."""

    def __init__(self, function):
        super().__init__(daemon=True)
        self._function, self._copied = function, contextvars.copy_context()
        self._loop, self._may_run, self._has_paused = asyncio.get_running_loop(), threading.Semaphore(0), threading.Semaphore(0)
        self.future = Future()
        self.future.set_running_or_notify_cancel()

    def run(self):
        self._may_run.acquire()
        try:
            self.future.set_result(self._copied.run(self._function))
        except BaseException as error:
            self.future.set_exception(error)
        self._has_paused.release()

    def resume(self):
        self._may_run.release()
        self._has_paused.acquire()

    def sleep(self, seconds):
        self._loop.call_later(seconds, self.resume)
        self._has_paused.release()
        self._may_run.acquire()


async def to_thread(function):
    """Do what `asyncio.to_thread` does, inside `virtual_waits`."""
    (thread := LockstepThread(function)).start()
    asyncio.get_running_loop().call_soon(thread.resume)
    return await asyncio.wrap_future(thread.future)


@contextmanager
def virtual_waits():
    """Make the blocking calls of a `LockstepThread` wait in virtual time."""

    def polling(wait, is_over):
        def poll(awaited, *args, **options):
            while isinstance(threading.current_thread(), LockstepThread) and not is_over(awaited):
                time.sleep(POLL_S)
            return wait(awaited, *args, **options)

        return poll

    with (
        patch("time.sleep", lambda seconds, sleep=time.sleep: getattr(threading.current_thread(), "sleep", sleep)(seconds)),
        patch.object(Future, "result", polling(Future.result, Future.done)),
        patch.object(threading.Event, "wait", polling(threading.Event.wait, threading.Event.is_set)),
    ):
        yield
