"""Tracks the tasks, threads and programs that a handler starts inside the worker, so that stopping the handler can stop them too.

Python has no notion of who started what. While a worker runs, its loop has a task factory, and `install` wraps the few functions of the
standard library that start threads and programs. The wrappers only take notes, and only when a handler calls them.
"""

from __future__ import annotations

import asyncio
import functools
import multiprocessing.pool
import multiprocessing.process
import os
import signal
import subprocess
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, Generic, TypeVar

from wheelsched.worker import system
from wheelsched.worker.job import Job
from wheelsched.worker.outcomes import Stopped, message_of

T = TypeVar("T")

# How long a program has between SIGTERM and SIGKILL.
TERMINATE_S: Final = 2.0
_FRAMES_MAX: Final = 20
_STACKS_MAX: Final = 5
_PRUNE_AT: Final = 64

_CURRENT: Final[ContextVar[Scope | None]] = ContextVar("wheelsched_scope", default=None)
# A new thread starts with an empty context, so its scope is looked up here.
_OF_THREAD: Final[weakref.WeakKeyDictionary[threading.Thread, Scope]] = weakref.WeakKeyDictionary()
_OF_EXECUTOR: Final[weakref.WeakKeyDictionary[Executor, Scope]] = weakref.WeakKeyDictionary()
_UNSET: Final[Any] = object()


def current() -> Scope | None:
    """Return the scope of the attempt that the calling code belongs to, or None if there is none or the attempt has ended."""
    scope = _CURRENT.get(_UNSET)
    if scope is _UNSET:
        scope = _OF_THREAD.get(threading.current_thread())
    return None if scope is None or scope.is_closed else scope


class DefaultExecutor(ThreadPoolExecutor):
    """The executor behind `asyncio.to_thread`, in a loop that the worker owns."""


class _OnFirstUse(Generic[T]):
    """A collection of a `Scope` that is created when it is first used, by any thread. Most handlers start nothing, and need none."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, scope: Scope | None, _owner: type) -> T:
        if scope is None:  # a tool is inspecting the class
            raise AttributeError(self._name)
        scope._has_collections = True
        collection: T = vars(scope).setdefault(self._name, self._make())
        return collection


class Scope:
    """Everything that one attempt has started. Any thread may add to it, and the loop stops it."""

    is_closed = False
    # The task that runs the coroutine which a handler in a thread has returned, if there is one.
    main_task: asyncio.Task[Any] | None = None
    is_interrupted = False
    # Whether a program was killed while the handler ran. What the handler makes of that is not a real outcome.
    lost_programs = False
    # The task of an `async def` handler.
    handler_task: asyncio.Task[Any] | None = None
    _has_collections = False
    _tasks = _OnFirstUse[set[asyncio.Task[Any]]](set)
    _calls = _OnFirstUse[dict[Future[Any], Executor]](dict)
    _threads = _OnFirstUse[list[weakref.ref[threading.Thread]]](list)
    _borrowed_threads = _OnFirstUse[set[int]](set)
    _programs = _OnFirstUse[dict[system.ProcessId, weakref.ref[Any]]](dict)
    _pools = _OnFirstUse[list[weakref.ref[multiprocessing.pool.Pool]]](list)
    # For each thread inside `os.system`, the children that it had before.
    _shell_calls = _OnFirstUse[dict[int, list[int]]](dict)
    _terminated = _OnFirstUse[set[system.ProcessId]](set)
    _prune_at = _PRUNE_AT
    _interrupted_on: asyncio.AbstractEventLoop | None = None

    def __init__(self, job: Job | None = None) -> None:
        self.job = job

    def enter(self) -> None:
        """Make this the scope of the current context."""
        _CURRENT.set(self)

    def run(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call `function` as part of the attempt, in a thread that the attempt has only borrowed from a pool."""
        token, thread_id = _CURRENT.set(self), threading.get_ident()
        self._borrowed_threads.add(thread_id)
        try:
            return function(*args, **kwargs)
        finally:
            self._borrowed_threads.discard(thread_id)
            _CURRENT.reset(token)

    def add_task(self, task: asyncio.Task[Any]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def close(self) -> None:
        """Mark the attempt as ended. What its code starts from now on is not tracked."""
        self.is_closed = True
        if self.handler_task is not None and self.handler_task.done():
            self.handler_task = None  # Its context refers to this scope.

    def _live_tasks(self) -> list[asyncio.Task[Any]]:
        return [task for task in (self.handler_task, *self._tasks) if task is not None and not task.done()]

    def is_active(self) -> bool:
        """Return True if any code or program of the attempt is still running."""
        return bool(
            self._borrowed_threads
            or self._calls
            or self._live_tasks()
            or self._live_threads()
            or self._live_programs()
            or any(map(system.is_running, self._terminated))
        )

    def blocks_exit(self) -> bool:
        """Return True if a thread is left that Python would wait for when it exits."""
        return bool(self._calls) or any(not thread.daemon for thread in self._live_threads())

    def outlives_attempt(self) -> bool:
        return self._has_collections and (self.blocks_exit() or bool(self._live_programs()))

    def holds_default_executor(self) -> bool:
        return any(isinstance(executor, DefaultExecutor) and call.running() for call, executor in self._calls.copy().items())

    def interrupt(self) -> None:
        """Stop whatever a handler in a thread may be waiting for: its programs, and the coroutine that it has returned."""
        self.is_interrupted = True
        if self.main_task is not None:
            self.main_task.cancel()
        else:
            self._interrupted_on = asyncio.get_running_loop()
            pids = self._live_programs()
            self.lost_programs |= bool(pids)
            self._terminate(pids)

    def stop(self) -> None:
        """Cancel the tasks and the executor calls that have not begun, and terminate the programs. Threads cannot be stopped."""
        for task in self._live_tasks():
            task.cancel()
        for call in self._calls.copy():
            call.cancel()
        self._terminate(self._live_programs())

    def kill_programs(self) -> None:
        self._terminated |= system.process_tree(self._live_programs())
        self._kill_terminated()

    def terminate_leftovers(self) -> None:
        """Terminate the programs that a finished handler has left, except those that it detached by starting a new session."""
        for process, handle in self._programs.copy().items():
            with suppress(OSError):
                # Python ends `multiprocessing` children itself, and a pool would deadlock on workers that were killed under it.
                is_managed = isinstance(handle(), multiprocessing.process.BaseProcess)
                if not is_managed and _is_running(process, handle) and os.getsid(process.pid) != process.pid:
                    system.send_signal(system.process_tree([process.pid]), signal.SIGTERM)

    async def wait_inactive(self) -> None:
        pause_s = 0.001
        while self.is_active():
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.05)

    def stacks(self) -> str:
        """Return where the attempt's threads and tasks are now, in the format of a traceback."""
        frames = sys._current_frames()
        threads = [*self._borrowed_threads, *(thread.ident for thread in self._live_threads())]
        stacks = [traceback.extract_stack(frames[thread], _FRAMES_MAX) for thread in threads[:_STACKS_MAX] if thread in frames]
        stacks += [_stack_of(task) for task in self._live_tasks()[:_STACKS_MAX]]
        return "\n".join("Still running (most recent call last):\n" + "".join(stack.format()) for stack in stacks)

    def _terminate(self, pids: list[int]) -> None:
        if not pids:
            return
        # The tree is recorded first, because the children of a program that has exited can no longer be found.
        tree = system.process_tree(pids)
        self._terminated |= tree
        # A pool must end its workers itself. It would replace those that are killed, or deadlock on a lock that one of them held.
        pools, self._pools = self._pools, []
        for reference in pools:
            if (pool := reference()) is not None:
                threading.Thread(target=_terminate_pool, args=(pool,), name="wheelsched pool terminator", daemon=True).start()
        workers = {process for process, handle in self._programs.copy().items() if "PoolWorker" in getattr(handle(), "name", "")}
        system.send_signal(tree - workers, signal.SIGTERM)
        asyncio.get_running_loop().call_later(TERMINATE_S, self._kill_terminated)

    def _kill_terminated(self) -> None:
        running = [process.pid for process in self._terminated if system.is_running(process)]
        system.send_signal(self._terminated | system.process_tree(running), signal.SIGKILL)

    def _live_threads(self) -> list[threading.Thread]:
        return [thread for reference in self._threads[:] if (thread := reference()) is not None and thread.is_alive()]

    def _live_programs(self) -> list[int]:
        pids = [process.pid for process, handle in self._programs.copy().items() if _is_running(process, handle)]
        for thread, before in self._shell_calls.copy().items():
            pids += [pid for pid in system.children_of_thread(thread) if pid not in before]
        return pids

    @contextmanager
    def _starting_program(self) -> Iterator[None]:
        """Repeat an interruption that came too early to find the new program. Programs that a handler starts later may be its cleanup."""
        was_interrupted = self._interrupted_on is not None
        yield
        if not was_interrupted and self._interrupted_on is not None:
            with suppress(RuntimeError):  # The loop is closed.
                self._interrupted_on.call_soon_threadsafe(self.interrupt)

    def _add_program(self, handle: Any) -> None:
        self._programs[system.identify(handle.pid)] = weakref.ref(handle)
        self._prune()

    def _add_thread(self, thread: threading.Thread) -> None:
        self._threads.append(weakref.ref(thread))
        self._prune()

    def _prune(self) -> None:
        """Forget what has ended, so that a handler may start any number of programs or threads one after another."""
        if len(self._programs) + len(self._threads) < self._prune_at:
            return
        for process, handle in self._programs.copy().items():
            if not _is_running(process, handle):
                self._programs.pop(process, None)
        for reference in self._threads[:]:
            if (thread := reference()) is None or not thread.is_alive():
                with suppress(ValueError):
                    self._threads.remove(reference)
        self._prune_at = _PRUNE_AT + 2 * (len(self._programs) + len(self._threads))


def _is_running(process: system.ProcessId, reference: weakref.ref[Any]) -> bool:
    if process.started is not None:
        return system.is_running(process)
    # Without a start time, only the program's Python object can tell that the pid has not been reused.
    if (handle := reference()) is None:
        return False
    with suppress(ValueError):  # A closed multiprocessing.Process raises it.
        return (handle.poll() if isinstance(handle, subprocess.Popen) else handle.exitcode) is None
    return False


def _terminate_pool(pool: multiprocessing.pool.Pool) -> None:
    pool.terminate()
    # A terminated pool leaves its callers waiting for ever, and has no public way to wake them.
    for result in list(getattr(pool, "_cache", {}).values()):
        with suppress(AttributeError):
            result._success, result._value = False, Stopped()
            result._event.set()


def _stack_of(task: asyncio.Task[Any]) -> traceback.StackSummary:
    frames = []
    awaited: Any = task.get_coro()
    while (frame := getattr(awaited, "cr_frame", None)) is not None:
        frames.append((frame, frame.f_lineno))
        awaited = awaited.cr_await
    return traceback.StackSummary.extract(frames[-_FRAMES_MAX:])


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


@contextmanager
def tracking(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Attribute new tasks on `loop`, threads and programs to the attempt that starts them."""
    install()
    previous: Any = loop.get_task_factory()

    def create(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        context = options.get("context")
        scope = _CURRENT.get() if context is None else context.get(_CURRENT)
        # Even after its attempt has ended, a handler's task must not end the loop with sys.exit().
        wrapped: Any = coroutine
        if scope is not None and asyncio.iscoroutine(coroutine):
            wrapped = contained(coroutine)
            wrapped.__qualname__ = getattr(coroutine, "__qualname__", wrapped.__qualname__)
        task = asyncio.Task(wrapped, loop=loop, **options) if previous is None else previous(loop, wrapped, **options)
        if scope is not None:
            # A task that is cancelled before its first step never awaits the inner coroutine, which Python would warn about.
            task.add_done_callback(lambda _: coroutine.close())
            if not scope.is_closed:
                scope.add_task(task)
        return task

    loop.set_task_factory(create)
    try:
        yield
    finally:
        if loop.get_task_factory() is create:
            loop.set_task_factory(previous)


@contextmanager
def _outside() -> Iterator[None]:
    token = _CURRENT.set(None)
    try:
        yield
    finally:
        _CURRENT.reset(token)


def _wraps(owner: Any, name: str) -> Callable[[Callable[..., Any]], None]:
    """Replace `owner.name`, so that a handler's call goes to the decorated function with the scope and the original in front."""

    def replace(tracked: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        @functools.wraps(original)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            scope = current()
            return original(*args, **kwargs) if scope is None else tracked(scope, original, *args, **kwargs)

        if owner is os:
            wrapper.__module__ = "os"  # Pickle must find it there, and not the original in `posix`.
        setattr(owner, name, wrapper)

    return replace


@functools.cache
def install() -> None:
    """Wrap the standard library's ways to start a thread or a program. The wrappers stay, and do nothing outside a handler."""

    @_wraps(subprocess.Popen, "__init__")
    def popen(scope: Scope, original: Any, program: Any, /, *args: Any, **kwargs: Any) -> None:
        with scope._starting_program():
            original(program, *args, **kwargs)
            scope._add_program(program)

    @_wraps(multiprocessing.process.BaseProcess, "start")
    def start_process(scope: Scope, original: Any, process: Any) -> None:
        with scope._starting_program():
            original(process)
            scope._add_program(process)

    @_wraps(multiprocessing.pool.Pool, "__init__")
    def create_pool(scope: Scope, original: Any, pool: multiprocessing.pool.Pool, /, *args: Any, **kwargs: Any) -> None:
        original(pool, *args, **kwargs)
        scope._pools = [*(reference for reference in scope._pools if reference() is not None), weakref.ref(pool)]

    @_wraps(os, "system")
    def shell(scope: Scope, original: Any, command: Any) -> Any:
        thread = threading.get_native_id()
        scope._shell_calls[thread] = system.children_of_thread(thread)
        try:
            return original(command)
        finally:
            del scope._shell_calls[thread]

    @_wraps(threading.Thread, "start")
    def start_thread(scope: Scope, original: Any, thread: threading.Thread) -> None:
        _OF_THREAD[thread] = scope
        original(thread)
        scope._add_thread(thread)

    @_wraps(ThreadPoolExecutor, "submit")
    def submit_call(scope: Scope, original: Any, executor: Executor, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        # The call belongs to the attempt. A thread that the executor starts for it belongs to the executor.
        with _outside():
            call = original(executor, scope.run, function, *args, **kwargs)
        scope._calls[call] = executor
        call.add_done_callback(scope._calls.pop)
        return call

    @_wraps(ProcessPoolExecutor, "__init__")
    def create_executor(scope: Scope, original: Any, executor: Executor, /, *args: Any, **kwargs: Any) -> None:
        original(executor, *args, **kwargs)
        _OF_EXECUTOR[executor] = scope

    @_wraps(ProcessPoolExecutor, "submit")
    def submit_to_process(scope: Scope, original: Any, executor: Executor, /, *args: Any, **kwargs: Any) -> Any:
        if _OF_EXECUTOR.get(executor) is scope:
            return original(executor, *args, **kwargs)
        # A shared executor starts its processes on demand, and killing one would break it for every later job.
        with _outside():
            call = original(executor, *args, **kwargs)
        scope._calls[call] = executor
        call.add_done_callback(scope._calls.pop)
        return call
