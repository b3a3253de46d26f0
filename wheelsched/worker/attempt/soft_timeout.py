"""Raises `SoftTimeout` in a coroutine or a pool process. A thread cannot be interrupted, and gets it from `Job.raise_if_stopped`."""

from __future__ import annotations

import asyncio
import signal
import threading
import time
import types
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import contextmanager
from typing import Any, Final

from wheelsched.leasing.clock import mono_ms
from wheelsched.worker.attempt.state import Signs
from wheelsched.worker.host import system
from wheelsched.worker.outcomes import SoftTimeout

_LOOK_AGAIN_S: Final = 0.05


class _SoftCancellation(SoftTimeout, asyncio.CancelledError):
    """Also a cancellation, so that the libraries through which it passes clean up as they do after one."""


def _left_s(signs: Signs) -> float:
    assert signs.soft_deadline_ms is not None
    return max(0, signs.soft_deadline_ms - mono_ms()) / 1000


def _waits_for_steps(signs: Signs) -> bool:
    """Return whether running steps hold the soft timeout back. They get half the time until the hard one, and the cleanup gets the rest."""
    if (soft_ms := signs.soft_deadline_ms) is None or signs.steps is None or not signs.steps.progressing():
        return False
    return signs.deadline_ms is not None and mono_ms() < (soft_ms + signs.deadline_ms) / 2


async def in_coroutine(coroutine: Coroutine[Any, Any, Any], signs: Signs) -> Any:
    """Await `coroutine`. At the soft deadline, cancel what it is waiting for, and raise `SoftTimeout` there."""
    task = asyncio.current_task()
    assert task is not None
    expired: list[bool] = []
    timer: asyncio.TimerHandle

    # It gets itself as an argument. In its closure, that cycle would keep the task and its exception.
    def expire(again: Callable[..., None]) -> None:
        nonlocal timer
        if _waits_for_steps(signs):
            timer = asyncio.get_running_loop().call_later(_LOOK_AGAIN_S, again, again)
        elif not signs.is_stopping() and signs.take_soft_timeout():
            expired.append(task.cancel())

    signs.is_interruptible = True
    timer = asyncio.get_running_loop().call_later(_left_s(signs), expire, expire)
    try:
        return await _replacing_cancellation(coroutine, task, expired)
    except _SoftCancellation as error:
        # asyncio would take this class for a cancelled task, and drop the exception.
        raise SoftTimeout(*error.args).with_traceback(error.__traceback__) from None
    finally:
        timer.cancel()


@types.coroutine
def _replacing_cancellation(coroutine: Coroutine[Any, Any, Any], task: asyncio.Task[Any], expired: list[bool]) -> Generator[Any, None, Any]:
    error: BaseException | None = None
    while True:
        try:
            awaited = coroutine.send(None) if error is None else coroutine.throw(error)
        except StopIteration as end:
            return end.value
        try:
            error = None
            yield awaited
        except asyncio.CancelledError as cancelled:
            # If someone else has cancelled the task as well, that cancellation wins.
            error = _SoftCancellation() if expired and expired.pop() and task.uncancel() == 0 else cancelled
        except BaseException as thrown:
            error = thrown


@contextmanager
def in_main_thread(signs: Signs) -> Iterator[None]:
    """Raise `SoftTimeout` in the enclosed code at the soft deadline, if there is one. A signal interrupts even a blocking call."""
    if signs.soft_deadline_ms is None:
        yield
        return

    def interrupt(_number: int, _frame: object) -> None:
        if signs.take_soft_timeout():
            raise SoftTimeout

    def expire(thread_id: int) -> None:
        while _waits_for_steps(signs):
            time.sleep(_LOOK_AGAIN_S)
        system.interrupt_main_thread(thread_id)

    signs.is_interruptible = True
    previous = signal.signal(system.INTERRUPT_SIGNAL, interrupt)
    timer = threading.Timer(_left_s(signs), expire, (threading.get_ident(),))
    try:
        timer.start()
        yield
    finally:
        try:
            signs.soft_deadline_ms = None
        finally:
            timer.cancel()
            timer.join()
            signal.signal(system.INTERRUPT_SIGNAL, signal.SIG_DFL if previous is None else previous)
