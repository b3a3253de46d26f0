"""The steps that an attempt is running, and which cancellations may interrupt them.

A step that is cut in half runs again, so another task's failure must not cancel it. The handler's own `asyncio.timeout` or `Task.cancel`
still has to. asyncio does not say who cancels a task, so a step waits on a future of its own, which sees the caller of `cancel`.
Running the step in a shielded task would disable those timeouts, and take it away from its task's database session and context.
"""

from __future__ import annotations

import asyncio
import sys
import types
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from wheelsched.leasing.clock import mono_ms

T = TypeVar("T")

# The steps that the calling code is part of, from the outermost.
ENCLOSING: Final[ContextVar[tuple[RunningStep, ...]]] = ContextVar("wheelsched_steps", default=())
# These cancel a task because another one has ended, or because its step was refused.
_CANCEL_SIBLINGS: Final = ("asyncio.taskgroups", "asyncio.runners", __name__)
PATIENCE_S_MAX: Final = 30.0


def cancel_between_steps(task: asyncio.Task[Any]) -> None:
    """Cancel a handler, but let its running steps finish first."""
    if not task.cancelling():
        task.cancel()


class RunningStep:
    """A step, from just before its function is called until its result is saved or it has failed."""

    task: asyncio.Task[Any] | None = None  # None for a blocking step, and once the step has ended
    is_saving = False
    is_waiting = False  # It has not started, because of the soft timeout or a shutdown.
    is_late = False  # It was called after the soft timeout had passed.
    is_refused = False
    has_context = True  # False in a thread that has not inherited the job's context variables
    outer_steps: Sequence[RunningStep] = ()
    _cancel_message: Any = None
    is_cut_short = False  # It has learnt of a timeout or a shutdown, or an inner step was skipped.
    deferred_cancellations = 0
    is_given_up = False
    _timer: asyncio.TimerHandle | None = None

    def __init__(self, name: str, steps: Steps, is_stopping: Callable[[], bool]) -> None:
        self.name = name
        self._steps = steps
        self._failures_before = steps.failure_count
        self._is_stopping = is_stopping

    async def guard(self, work: Coroutine[Any, Any, T]) -> T:
        """Await the step's work, and then deliver the cancellations that have had to wait for it."""
        self.task = asyncio.current_task()
        try:
            return await self._drive(work)
        finally:
            if self._timer is not None:
                self._timer.cancel()
            if self.task is not None and self.deferred_cancellations and not isinstance(sys.exception(), GeneratorExit):
                while self.deferred_cancellations:
                    self.deferred_cancellations -= 1
                    self.task.cancel(self._cancel_message)
                await asyncio.sleep(0)

    @types.coroutine
    def _drive(self, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
        error: BaseException | None = None
        while True:
            try:
                awaited = coroutine.send(None) if error is None else coroutine.throw(error)
            except StopIteration as end:
                result: T = end.value
                return result
            try:
                error = None
                yield from _GuardedWait(self, awaited)
            except BaseException as thrown:
                error = thrown

    def defer(self, canceller: str, message: Any) -> bool:
        """Hold back a cancellation that comes from the module `canceller`, or return False if it applies at once."""
        if self.task is None or not (self.is_saving or self._is_due_to_sibling(canceller)):
            return False
        self.task.uncancel()  # Otherwise the step's own timeouts and task groups would act on it.
        # anyio recognises its own cancellations by their message. It must not also swallow one that had none.
        if not self.deferred_cancellations or message is None:
            self._cancel_message = message
        self.deferred_cancellations += 1
        self._timer = self._timer or self.task.get_loop().call_later(self._steps.patience_s(), self.give_up)
        return True

    def can_continue(self) -> bool:
        """Return False if the step's event loop has stopped. Any thread may call this."""
        return (task := self.task) is None or task.get_loop().is_running()

    def give_up(self) -> None:
        """Stop waiting for the step, and cancel it if possible, unless only its save is left. Any thread may call this."""
        if not self.is_saving and not self.is_given_up:
            self.is_given_up = True
            if (task := self.task) is not None:
                task.get_loop().call_soon_threadsafe(self._cancel_now)

    def _cancel_now(self) -> None:
        if self.task is not None and self in self._steps.running:
            self.deferred_cancellations = max(0, self.deferred_cancellations - 1)
            self.task.cancel()

    def _is_due_to_sibling(self, canceller: str) -> bool:
        if self.is_given_up or self._is_stopping() or self in ENCLOSING.get():
            return False
        if isinstance(sys.exception(), asyncio.CancelledError):
            # The canceller is only passing on its own cancellation, as a nested task group does.
            return self._steps.failure_count > self._failures_before
        return canceller in _CANCEL_SIBLINGS


class _GuardedWait(asyncio.Future[None]):
    """Stands between a task and the future that its step awaits, which is None for `asyncio.sleep(0)`."""

    def __init__(self, step: RunningStep, awaited: asyncio.Future[Any] | None) -> None:
        super().__init__()
        self._step = step
        self._cancel_awaited: Callable[[Any], bool] = (lambda _: False) if awaited is None else awaited.cancel
        self._children = () if awaited is None else (awaited,)  # `waits.py` follows this name, which `asyncio.gather` uses too.
        if awaited is None:
            self.get_loop().call_soon(self.set_result, None)
        elif awaited.get_loop() is not self.get_loop():
            raise RuntimeError(f"step {step.name[:100]!r} awaits a future that is attached to a different loop")
        else:
            awaited._asyncio_future_blocking = False
            awaited.add_done_callback(self._on_done)

    def _on_done(self, awaited: asyncio.Future[Any]) -> None:
        try:
            awaited.result()
        except BaseException as error:  # The task has to throw it, so that `soft_timeout.py` sees a cancellation.
            self.set_exception(error)
        else:
            self.set_result(None)

    def cancel(self, msg: Any = None) -> bool:
        frame = sys._getframe()
        while frame.f_back is not None and frame.f_code.co_name == "cancel":
            frame = frame.f_back
        return self._step.defer(frame.f_globals.get("__name__", ""), msg) or self._cancel_awaited(msg)


class Steps:
    """The steps of one attempt.

    Attributes:
        skipped: The steps that the worker has refused or interrupted, so that the attempt cannot succeed.
    """

    def __init__(self, deadline_ms: int | None = None) -> None:
        self._deadline_ms = deadline_ms
        self.running: list[RunningStep] = []
        self.failure_count = 0
        self.skipped: set[str] = set()

    def patience_s(self) -> float:
        """Return how long to wait for a step that the handler no longer needs. It may hang, and the outcome must precede the timeout."""
        return PATIENCE_S_MAX if self._deadline_ms is None else min(PATIENCE_S_MAX, (self._deadline_ms - mono_ms()) / 2000)

    def live(self) -> list[RunningStep]:
        """Return the running steps, except those that were given up or whose event loop has stopped."""
        return [step for step in self.running[:] if not step.is_given_up and step.can_continue()]

    def progressing(self) -> set[RunningStep]:
        """Return the steps that could still finish while the waiting ones are held back."""
        live = self.live()
        held_back = {each for step in live if step.is_waiting for each in (step, *step.outer_steps)}
        return set(live) - held_back
