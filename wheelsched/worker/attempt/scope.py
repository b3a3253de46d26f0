"""What belongs to an attempt, and how it is stopped.

An attempt owns its handler's task or thread, whatever that is waiting for when it is stopped (see `waits.py`), its running steps, and
whatever the handler has passed to `Job.own`. It does not own everything that starts while it runs, because libraries start shared tasks,
threads and processes on first use.
"""

from __future__ import annotations

import asyncio
import asyncio.subprocess
import multiprocessing.pool
import multiprocessing.process
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, TypeVar

from wheelsched.leasing.clock import mono_ms
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.steps import RunningStep
from wheelsched.worker.host import system, waits
from wheelsched.worker.host.wait_interrupts import interrupt_waits
from wheelsched.worker.host.waits import Waits
from wheelsched.worker.outcomes import Stopped, message_of

T = TypeVar("T")

# How long a program has between SIGTERM and SIGKILL.
TERMINATE_S: Final = 2.0
_FRAMES_MAX: Final = 20
_STACKS_MAX: Final = 5
_LOOK_AGAIN_S: Final = 0.01

_CURRENT: Final[ContextVar[Scope | None]] = ContextVar("wheelsched_scope", default=None)
# The job that a pool process is running. Elsewhere, the current scope has the job.
POOL_JOB: Final[ContextVar[Job | None]] = ContextVar("wheelsched_pool_job", default=None)


def current() -> Scope | None:
    """Return the scope of the attempt that the calling code belongs to, or None if there is none or the attempt has ended."""
    scope = _CURRENT.get()
    return None if scope is None or scope.is_closed else scope


def running_job() -> Job | None:
    """Return the job of the attempt that the calling code belongs to, or None."""
    return POOL_JOB.get() if (scope := current()) is None else scope.job


class Scope:
    """The code and programs of one attempt. Most attempts are never stopped and own nothing, so the defaults are class attributes."""

    is_closed = False
    # The task of an `async def` handler, and the thread of a plain one while it runs.
    handler_task: asyncio.Task[Any] | None = None
    handler_thread: threading.Thread | None = None
    # The task that runs the coroutine which a handler in a thread has returned, if there is one.
    main_task: asyncio.Task[Any] | None = None
    is_interrupted = False
    _gives_up_at_ms = 0.0
    # The executor calls and the programs that the handler was waiting for when it was stopped.
    calls: tuple[Future[Any], ...] = ()
    _programs: tuple[Any, ...] = ()
    _terminated: frozenset[system.ProcessId] = frozenset()

    def __init__(self, job: Job | None = None) -> None:
        self.job = job

    def enter(self) -> None:
        """Make this the scope of the current context."""
        _CURRENT.set(self)

    def run(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a plain handler in the current thread."""
        token, self.handler_thread = _CURRENT.set(self), threading.current_thread()
        try:
            return function(*args, **kwargs)
        finally:
            self.handler_thread = None
            _CURRENT.reset(token)

    def close(self) -> None:
        """Mark the attempt as ended."""
        self.is_closed = True
        if self.handler_task is not None and self.handler_task.done():
            self.handler_task = None  # Its context refers to this scope.

    def is_active(self) -> bool:
        """Return True if any code or program of the attempt is still running."""
        return bool(
            self.handler_thread is not None
            or self._live_steps()
            or self._live_tasks()
            or self._live_calls()
            or any(thread.is_alive() for thread in self._owned(threading.Thread))
            or self._live_pids()
            or any(map(system.is_running, self._terminated))
            or any(map(_workers_of, self._owned(multiprocessing.pool.Pool)))
        )

    def cancel_handler(self) -> None:
        """Cancel an `async def` handler. What it is waiting for is stopped only after it has ended, so that it can do that itself."""
        if self.handler_task is not None:
            self._cancel_handler_task(self.handler_task)
        self._cancel_spared_steps()

    def interrupt(self) -> None:
        """Stop whatever a handler in a thread may be waiting for: its programs, or the coroutine that it has returned."""
        self.is_interrupted = True
        if self.main_task is not None:
            self._cancel_handler_task(self.main_task)
        elif self.handler_thread is not None:
            self._terminate_programs()
        self._cancel_spared_steps()

    def _cancel_handler_task(self, task: asyncio.Task[Any]) -> None:
        if self.job is not None and not task.done():
            self.job._signs.tell_handler()
        self._cancel(task)

    def _cancel_spared_steps(self) -> None:
        """Cancel the steps that have outlived a sibling's failure. Their task group would not cancel them a second time."""
        self._cancel_steps([step for step in self._live_steps() if step.deferred_cancellations])

    def _cancel_steps(self, steps: list[RunningStep]) -> None:
        for step in steps:
            if (task := step.task) is not None and not task.cancelling() and not step.is_saving:
                self._cancel(task)

    def stop(self) -> None:
        """Cancel the tasks and the executor calls that have not begun, and terminate the programs. Threads cannot be stopped."""
        for task in self._live_tasks():
            self._cancel(task)
        self._cancel_steps(self._live_steps())
        for call in self._live_calls():
            call.cancel()
        self._terminate_programs()

    def kill_programs(self) -> None:
        """Kill the attempt's programs at once. This is safe in a signal handler."""
        for task in self._live_tasks():
            self._note_waits(task)
        tree = system.process_tree([*self._note_threads_waits().pids, *self._live_pids()])
        if tree - self._terminated:
            self._interrupt_waits()
        self._terminated |= tree
        self._kill_terminated()

    async def wind_up(self, on_stopping: Callable[[], object]) -> None:
        """Once the handler has ended, let its steps finish. Then call `on_stopping`, stop whatever is left, and wait for that."""
        await _wait_while(self.waits_for_steps)
        if self.is_active():
            on_stopping()
            self.stop()
            await _wait_while(self.is_active)

    def waits_for_steps(self) -> bool:
        """Return whether steps are running that may still finish. Give up those that have outlived the handler for too long."""
        if self.job is None or (steps := self.job._signs.steps) is None or self.job._signs.is_stopping():
            return False
        self._gives_up_at_ms = self._gives_up_at_ms or mono_ms() + steps.patience_s() * 1000
        if mono_ms() >= self._gives_up_at_ms:
            for step in steps.live():
                step.give_up()
        return bool(steps.live())

    def wait_steps_blocking(self) -> None:
        while self.waits_for_steps():
            time.sleep(_LOOK_AGAIN_S)

    def wind_up_blocking(self) -> None:
        """Wind the attempt up, like `wind_up`, in a pool process."""
        self.wait_steps_blocking()
        if self.is_active():
            self.stop()
        while self.is_active():
            time.sleep(_LOOK_AGAIN_S)

    def stacks(self) -> str:
        """Return where the attempt's threads and tasks are now, in the format of a traceback."""
        frames = sys._current_frames()
        thread_ids = [thread.ident for thread in self._live_threads()[:_STACKS_MAX]]
        stacks = [traceback.extract_stack(frames[ident], _FRAMES_MAX) for ident in thread_ids if ident in frames]
        frames.clear()  # One of them is this function's own, and that cycle would keep every thread's variables.
        stacks += [_stack_of(task) for task in self._live_tasks()[:_STACKS_MAX] if isinstance(task, asyncio.Task)]
        return "\n".join("Still running (most recent call last):\n" + "".join(stack.format()) for stack in stacks)

    def _owned(self, kind: Any) -> list[Any]:
        return [] if self.job is None else [thing for thing in self.job._signs.owned or () if isinstance(thing, kind)]

    def _live_steps(self) -> list[RunningStep]:
        return [] if self.job is None else self.job._signs.live_steps()

    def _live_tasks(self) -> list[asyncio.Future[Any]]:
        tasks = (self.handler_task, *self._owned(asyncio.Future))
        return [task for task in tasks if task is not None and not task.done() and not task.get_loop().is_closed()]

    def _live_calls(self) -> list[Future[Any]]:
        return [call for call in (*self.calls, *self._owned(Future)) if not call.done()]

    def _live_threads(self) -> list[threading.Thread]:
        calls = self._live_calls()
        running = waits.threads_by_call() if calls else {}
        threads = (self.handler_thread, *map(running.get, calls), *self._owned(threading.Thread))
        return [thread for thread in threads if thread is not None and thread.is_alive()]

    def _live_programs(self) -> list[Any]:
        return [program for program in (*self._programs, *self._owned(waits.PROGRAMS)) if _is_running(program)]

    def _live_pids(self) -> list[int]:
        return [program.pid for program in self._live_programs()]

    def _interrupt_waits(self) -> None:
        """Keep the attempt's threads from seeing a failure in the programs that are about to be terminated."""
        if self.handler_thread is not None and self.job is not None:
            self.job._signs.lost_programs = True
        interrupt_waits(self._live_threads, self._live_programs())

    def _cancel(self, task: asyncio.Future[Any]) -> None:
        self._note_waits(task)
        if task.get_loop() is asyncio._get_running_loop():
            task.cancel()
        else:
            task.get_loop().call_soon_threadsafe(task.cancel)

    def _note_waits(self, task: asyncio.Future[Any]) -> None:
        found = Waits()
        found.add_future(task)
        self.calls += tuple(found.calls)
        self._programs += tuple(found.programs)

    def _note_threads_waits(self) -> Waits:
        found, seen = Waits(), set[threading.Thread]()
        # A thread that runs its own event loop may be waiting for calls in further threads.
        while threads := set(self._live_threads()) - seen:
            seen |= threads
            for thread in threads:
                found.add_thread(thread)
            self.calls = tuple({*self.calls, *found.calls})
        self._programs += tuple(found.programs)
        return found

    def _terminate_programs(self) -> None:
        """Terminate the programs that are owned or waited for now. One that the handler starts later may be part of its cleanup."""
        found = self._note_threads_waits()
        # The trees are recorded first, because the children of a program that has exited can no longer be found.
        pools = {pool: workers for pool in self._owned(multiprocessing.pool.Pool) if (workers := _workers_of(pool))}
        workers = [pid for pids in pools.values() for pid in pids]
        tree = system.process_tree([*found.pids, *self._live_pids(), *workers]) - self._terminated
        if tree:
            self._interrupt_waits()
            self._terminated |= tree
            # A pool must end its workers itself. It would replace those that are killed, or deadlock on a lock that one of them held.
            for pool in pools:
                _run_later(0, lambda pool=pool: _terminate_pool(pool))  # type: ignore[misc]
            system.send_signal((process for process in tree if process.pid not in workers), signal.SIGTERM)
            _run_later(TERMINATE_S, self._kill_terminated)
        elif found.is_starting_program and not self._terminated:
            _run_later(_LOOK_AGAIN_S, self._terminate_programs)

    def _kill_terminated(self) -> None:
        running = [process.pid for process in self._terminated if system.is_running(process)]
        system.send_signal(self._terminated | system.process_tree(running), system.KILL_SIGNAL)


async def _wait_while(condition: Callable[[], bool]) -> None:
    pause_s = 0.001
    while condition():
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.05)


def _run_later(delay_s: float, function: Callable[[], None]) -> None:
    """Call `function` in a thread. A pool process has no event loop for this, and a worker's may be blocked."""
    timer = threading.Timer(delay_s, function)
    timer.name, timer.daemon = "wheelsched terminator", True
    with suppress(RuntimeError):  # No thread can be started. The programs are still killed when the attempt is abandoned.
        timer.start()


def _is_running(program: Any) -> bool:
    if isinstance(program, subprocess.Popen):
        return program.poll() is None
    if isinstance(program, asyncio.subprocess.Process):
        # Its return code is set by its event loop, which may have been closed.
        return program.returncode is None and system.is_running(system.identify(program.pid))
    with suppress(ValueError):  # A closed multiprocessing.Process raises it.
        return program.pid is not None and program.exitcode is None
    return False


def _workers_of(pool: multiprocessing.pool.Pool) -> list[int]:
    """Return the pids of a pool's running workers. Those of a `ThreadPool` have none."""
    return [worker.pid for worker in getattr(pool, "_pool", [])[:] if hasattr(worker, "pid") and _is_running(worker)]


def _terminate_pool(pool: multiprocessing.pool.Pool) -> None:
    pool.terminate()
    # A terminated pool leaves its callers waiting for ever, and has no public way to wake them.
    for result in list(getattr(pool, "_cache", {}).values()):
        with suppress(AttributeError):
            result._success, result._value = False, Stopped()
            result._event.set()


def _stack_of(task: asyncio.Task[Any]) -> traceback.StackSummary:
    return traceback.StackSummary.extract([(frame, frame.f_lineno) for frame in waits.awaiting_frames(task)][-_FRAMES_MAX:])


def contain(error: BaseException) -> BaseException:
    """Return an exception that a future can carry in place of `error`.

    A future rejects StopIteration, and asyncio ends the loop on SystemExit or KeyboardInterrupt. In a handler, each is just a failure.
    """
    if not isinstance(error, StopIteration | SystemExit | KeyboardInterrupt | GeneratorExit):
        return error
    contained = RuntimeError(f"the handler raised {type(error).__name__}({message_of(error)})")
    contained.__cause__ = error
    return contained


class containing(system.forks_exit):  # a context manager
    """Turn an exception that would end the event loop into an ordinary one, and end a forked child as `forks_exit` does."""

    __slots__ = ()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        system.forks_exit.__exit__(self, kind, error, trace)
        if error is not None and isinstance(error, SystemExit | KeyboardInterrupt):
            raise contain(error) from error


async def contained(coroutine: Coroutine[Any, Any, T]) -> T:
    """Await `coroutine` inside `containing`."""
    with containing():
        return await coroutine


class _ContainingFactory:
    """A task factory that puts the tasks which handlers create inside `containing`. `previous` is the application's own, or None."""

    def __init__(self, previous: Any) -> None:
        self.previous = previous

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        context = options.get("context")
        scope = _CURRENT.get() if context is None else context.get(_CURRENT)
        wrapped: Any = coroutine
        if scope is not None and asyncio.iscoroutine(coroutine):
            wrapped = contained(coroutine)
            wrapped.__qualname__ = getattr(coroutine, "__qualname__", wrapped.__qualname__)
        task = asyncio.Task(wrapped, loop=loop, **options) if self.previous is None else self.previous(loop, wrapped, **options)
        if wrapped is not coroutine:
            # A task that is cancelled before its first step never awaits the inner coroutine, which Python would warn about.
            task.add_done_callback(lambda _: coroutine.close())
        return task


def create_contained_task(loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Start a coroutine that uses `containing` itself. It skips the worker's task factory, but never an application's."""
    if type(factory := loop.get_task_factory()) is _ContainingFactory and factory.previous is None:
        return asyncio.Task(coroutine, loop=loop, name=name)
    return loop.create_task(coroutine, name=name)


@contextmanager
def containing_exits(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Keep `sys.exit()` in a task that a handler has created from ending `loop`. The tasks are otherwise left alone."""
    factory = _ContainingFactory(loop.get_task_factory())
    loop.set_task_factory(factory)
    try:
        yield
    finally:
        if loop.get_task_factory() is factory:
            loop.set_task_factory(factory.previous)
