"""Starting and stopping handlers: coroutines on the loop, functions in threads, functions in processes."""

from __future__ import annotations

import asyncio
import contextvars
import multiprocessing
import os
import queue
import signal
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import BrokenExecutor, Future, ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, Protocol, cast

from wheelsched import tracing
from wheelsched.worker import logs
from wheelsched.worker.failures import with_origin
from wheelsched.worker.job import Job
from wheelsched.worker.outcomes import Fatal, Retry, Stopped, WorkerProcessDied, failed, message_of, succeeded

Handler = Callable[[Job], Any]

# A process imports the application's main module before it does anything; a second is much.
START_S_MAX: Final = 60.0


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

    def start(self, handler: Handler, job: Job) -> Running:
        task = asyncio.get_running_loop().create_task(_awaited(handler, job), name=f"handler {job.job_id}")
        return Running(task, task.cancel)

    def close(self) -> None:
        pass


async def _awaited(handler: Handler, job: Job) -> Any:
    try:
        return await cast(Coroutine[Any, Any, Any], handler(job))
    except (SystemExit, KeyboardInterrupt) as error:
        raise _contained(error) from error


def _contained(error: BaseException) -> BaseException:
    """What a future can carry and a loop may take out of it. No future can carry a StopIteration; the others asyncio takes for the end
    of the loop, while sys.exit() in a handler is a failure of that handler."""
    if not isinstance(error, StopIteration | SystemExit | KeyboardInterrupt):
        return error
    contained = RuntimeError(f"the handler raised {type(error).__name__}({message_of(error)})")
    contained.__cause__ = error
    return contained


class Threads:
    """Plain functions, in threads that do not keep the process alive.

    `concurrent.futures` joins its threads at exit, so one handler that hangs would hold up a shutdown for ever. Threads are
    reused, what a handler keeps in `threading.local` is there for the next; there are never more than handlers at work at once.
    """

    def __init__(self) -> None:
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
            result = context.run(handler, job)
        except BaseException as raised:  # it is handed on
            error = _contained(raised)
        # Idle before the news are out: who hears them may start the next handler at once.
        self._idle.release()
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)


class Processes:
    """Functions for CPU-bound work, each in a process that has no other work meanwhile.

    One process a handler, and not one pool of them: a pool that loses a process fails everything in it (`BrokenProcessPool`), and
    the work of one process could not be stopped. Processes are spawned, so the handler is imported by name, and are reused.
    """

    def __init__(self) -> None:
        self._idle: list[_Process] = []

    def start(self, handler: Handler, job: Job) -> Running:
        run = _ProcessRun(self._idle)
        task = asyncio.get_running_loop().create_task(run.run(handler, job), name=f"handler {job.job_id}")
        return Running(task, run.stop)

    def close(self) -> None:
        while self._idle:
            self._idle.pop().close()


class _Process:
    def __init__(self) -> None:
        context = multiprocessing.get_context("spawn")
        self.executor = ProcessPoolExecutor(1, mp_context=context, initializer=_prepare)
        try:
            self._pid = self.executor.submit(os.getpid).result(START_S_MAX)
        except BaseException:
            # One that hangs would be waited for when the worker ends. The pool has no other way to it before it has said its id.
            for process in dict(getattr(self.executor, "_processes", None) or {}).values():
                process.kill()
            self.close()
            raise

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.kill(self._pid, signal.SIGKILL)

    def close(self) -> None:
        self.executor.shutdown(wait=False, cancel_futures=True)


class _ProcessRun:
    def __init__(self, idle: list[_Process]) -> None:
        self._idle = idle
        self._process: _Process | None = None
        self._stopped = False

    def stop(self) -> None:
        self._stopped = True
        if self._process is not None:
            self._process.kill()

    async def run(self, handler: Handler, job: Job) -> Any:
        process, future = await self._submit(handler, job)
        try:
            result = await asyncio.wrap_future(future)
        except BrokenExecutor as error:
            process.close()
            raise WorkerProcessDied("the handler's process exited without a result") from error
        except asyncio.CancelledError:
            process.kill()
            process.close()
            raise
        except BaseException:
            self._put_back(process)
            raise
        self._put_back(process)
        return result

    async def _submit(self, handler: Handler, job: Job) -> tuple[_Process, Future[Any]]:
        while True:
            was_idle = bool(self._idle)
            process = self._idle.pop() if was_idle else await _started_aside()
            if self._stopped:
                self._idle.append(process)
                raise WorkerProcessDied("the handler was stopped before it started")
            try:
                future = process.executor.submit(_run_apart, handler, job, tracing.traceparent(), tracing.is_exporting())
            except BrokenExecutor as error:
                # Killed while it had nothing to do: no fault of this job.
                process.close()
                if was_idle:
                    continue
                raise WorkerProcessDied("the handler's process exited during startup") from error
            self._process = process
            return process, future

    def _put_back(self, process: _Process) -> None:
        self._process = None
        if self._stopped:
            # The kill may still be on its way: what it hits is not to be the next handler.
            process.close()
        else:
            self._idle.append(process)


def _started_aside() -> asyncio.Future[_Process]:
    """Starting one takes a tenth of a second: not on the loop. Nor on asyncio's own threads, which are few: handlers that hold all of them
    would hold this up, and one that hangs the end of the worker."""
    future: Future[_Process] = Future()

    def start() -> None:
        future.set_running_or_notify_cancel()
        try:
            future.set_result(_started())
        except BaseException as error:  # it is handed on
            future.set_exception(error)

    threading.Thread(target=start, name="wheelsched process start", daemon=True).start()
    return asyncio.wrap_future(future)


def _started() -> _Process:
    try:
        return _Process()
    except BrokenExecutor as error:
        raise WorkerProcessDied("the handler's process exited during startup; can its module be imported?") from error
    except TimeoutError as error:
        raise WorkerProcessDied(f"the handler's process did not start within {START_S_MAX:g} s") from error


def _run_apart(handler: Handler, job: Job, traceparent: str | None, exports: bool) -> Any:
    """In the new process: the handler, and an end that travels. Many exceptions cannot be unpickled, many results not be pickled, and
    either would pass for the death of the process; so both are put into plain values here, as they are for the server."""
    if exports and not tracing.is_exporting():
        tracing.start_export("wheelsched-worker")
    logs.bind(job)
    raised: BaseException | None = None
    try:
        with tracing.continuing(traceparent):
            end = succeeded(job.lease_token, handler(job))
    except Stopped:
        raise Stopped from None
    except BaseException as error:
        raised = _contained(error)
        end = failed(job.lease_token, raised)
    match end.outcome:
        case "succeeded":
            return end.result
        case "fatal_failure":
            raise with_origin(Fatal(end.error or ""), raised) from None
        case _:
            raise with_origin(Retry(end.retry_after_s, end.error), raised) from None


def _prepare() -> None:
    """In the new process: Ctrl-C and SIGTERM are the worker's to handle; and it does not outlive the worker."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    threading.Thread(target=_end_with_parent, name="wheelsched parent watch", daemon=True).start()


def _end_with_parent() -> None:
    # A worker that was killed does not come back for the result, and its lease runs out: end, whatever is being computed.
    if (parent := multiprocessing.parent_process()) is not None:
        parent.join()
    os._exit(1)
