"""`App`: registers a handler for each queue, runs the worker and handles shutdown signals."""

from __future__ import annotations

import asyncio
import inspect
import multiprocessing
import os
import re
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from dataclasses import replace
from functools import partial
from types import FrameType
from typing import Any, Final, Literal, ParamSpec, TypeVar, Unpack, cast, overload

import structlog
from msgspec import UNSET, UnsetType

from wheelsched.client import AsyncClient, Codec, NewJob, RetryPolicy
from wheelsched.client.access import AccessOptions, mask_token
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.enqueue_deadline import checked_enqueue_timeout
from wheelsched.client.schedules import ScheduleOptions
from wheelsched.client.transport import urls_of
from wheelsched.core.limits import LEASE_S_MAX, LEASE_S_MIN, NAME_LENGTH_MAX, WAIT_S_MAX
from wheelsched.core.masking import masked_url
from wheelsched.core.platforms import use_utf8_output
from wheelsched.worker import framework_defaults, handover
from wheelsched.worker.app_options import check_access_names
from wheelsched.worker.attempt.hooks import Hooks
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.links import JOB_LOGS, JobLogs
from wheelsched.worker.execution.eager import Eager
from wheelsched.worker.execution.loading import LoadableApp, load
from wheelsched.worker.framework_defaults import FrameworkDefaults
from wheelsched.worker.host import system
from wheelsched.worker.host.async_methods import on_call
from wheelsched.worker.host.default_executor import DefaultExecutor
from wheelsched.worker.own_node import note_app_address, running_own_node
from wheelsched.worker.running.lanes import lanes_of
from wheelsched.worker.running.runner import STOP_S, RestartNeeded, Runner, WorkerStatistics
from wheelsched.worker.running.settings import Limits, WorkerSettings
from wheelsched.worker.running.throttle import Throttle, check_outside_pool, check_slots
from wheelsched.worker.tasks import dead_jobs
from wheelsched.worker.tasks.arguments import FunctionTypes
from wheelsched.worker.tasks.batch_task import BatchTask
from wheelsched.worker.tasks.function import Function, default_name, handler_for
from wheelsched.worker.tasks.registration import FunctionOptions, Registration, RetryOn, check_task, read_batch_types, read_handler_types
from wheelsched.worker.tasks.router import check_vacant, joined, members_of
from wheelsched.worker.tasks.schedules import SchedulePolicy
from wheelsched.worker.tasks.stored_jobs import StoredJobs
from wheelsched.worker.tasks.task import Kind, Producer, Task, kind_of
from wheelsched.worker.tasks.task_options import checked_task_options

log = structlog.get_logger("wheelsched.worker")

_FUNCTION_OPTIONS: Final = FunctionOptions.__annotations__.keys() - ScheduleOptions.__annotations__.keys()
_THREADS_SPARE: Final = 8
_CLEAN_UP_S_MIN: Final = 0.1
# A signal to a process group arrives twice if a launcher such as `uv run` also forwards it. A repeat this soon is the same request.
SAME_SIGNAL_S: Final = 0.5
_REPEAT_WAIT_S: Final = 0.05

A = ParamSpec("A")
P = TypeVar("P")
R = TypeVar("R")
F = TypeVar("F", bound=Callable[..., Any])
EnqueueHook = TypeVar("EnqueueHook", bound=Callable[[NewJob], NewJob | None])


class App(LoadableApp):
    """A worker application. Register handlers with `@app.task`, then start it with `run` or `wheelsched worker module:app`.

    Args:
        base_url: A node's URL, or a list of URLs for failover. The default is `WHEELSCHED_URL`, or else `http://127.0.0.1:8080`.
            `wheelsched worker --url` overrides it.
        data_dir: A data directory, instead of `base_url`. The worker command and `run` keep a node running there, and producers find
            it there. The default is `WHEELSCHED_DATA_DIR`.
        slots: How many jobs run at once. The attribute `slots` changes it while the worker runs.
        lease_s: How soon a crashed worker's jobs are retried. It does not limit a handler, because the worker extends the lease after each
            third of this time.
        wait_s: How long each poll waits for a job.
        grace_s: How long running handlers may take to finish during a shutdown.
        worker: The worker's name in job histories. The default is the host name and process id.
        processes: Run plain functions in the process pool, unless their task says `processes=False`. Each `async def` handler must then
            have its own `processes`.
        strict_order: Always prefer the queues that were registered earlier. By default the queues take turns.
        max_jobs_per_process: Replace a pool process after this many jobs.
        max_memory_mb_per_process: Replace a pool process that uses more than this many MiB after a job.
        max_jobs: Restart the worker after this many jobs.
        max_memory_mb: Restart the worker when its own process uses more than this many MiB.
        max_abandoned: Restart the worker when more than this many handlers that could not be stopped are still running.
        retry: The retry policy of tasks that have none of their own.
        time_zone: The time zone of each `cron` that has none of its own, also in a schedule that is stored with a call. The default is
            Django's `TIME_ZONE`, or else UTC.
        job_logs: Which attempts send what their handler has logged to the node: `failed`, `always` or `never`. The default is
            `failed`, or with a codec `never`, because a log is stored as plain text.
        enqueue_timeout_s: How long enqueueing a job may take, while it waits for a node. The default is 30, or in `using`, that client's.
        eager: Run each new job in place, as `running_eagerly` does. This is for test settings.
        codec: Encodes and decodes the payloads, results and checkpoints of the app's jobs, usually to encrypt them. A node then gets
            only the type and the frames of an error. The default is Django's `WHEELSCHED["CODEC"]`, or else none.
    """

    def __init__(
        self,
        base_url: str | Sequence[str] | None = None,
        *,
        data_dir: str | os.PathLike[str] | None = None,
        slots: int = 10,
        lease_s: Seconds = 45.0,
        wait_s: Seconds = 20.0,
        grace_s: Seconds = 30.0,
        worker: str | None = None,
        processes: bool = False,
        strict_order: bool = False,
        max_jobs_per_process: int | None = None,
        max_memory_mb_per_process: float | None = None,
        max_jobs: int | None = None,
        max_memory_mb: float | None = None,
        max_abandoned: int = 20,
        retry: RetryPolicy | Mapping[str, Any] | None = None,
        time_zone: str | None = None,
        job_logs: JobLogs | None = None,
        enqueue_timeout_s: Seconds | None = None,
        eager: bool = False,
        codec: Codec | UnsetType | None = UNSET,
        **access: Unpack[AccessOptions],
    ) -> None:
        mask_token(access)
        self._names_url, self._names_codec, self._job_logs = (base_url, data_dir) != (None, None), codec is not UNSET, job_logs
        codec = None if codec is UNSET else codec
        base_url = urls_of(base_url, data_dir)  # This masks any password.
        note_app_address(base_url)
        check_access_names(App, access)
        enqueue_timeout_s = None if enqueue_timeout_s is None else checked_enqueue_timeout(enqueue_timeout_s)
        lease_s, wait_s, grace_s = seconds(lease_s), seconds(wait_s), seconds(grace_s)
        if slots < 1:
            raise ValueError(f"slots must be at least 1, not {slots}")
        if not LEASE_S_MIN <= lease_s <= LEASE_S_MAX:
            raise ValueError(f"lease_s {lease_s:g} is not between {LEASE_S_MIN} and {LEASE_S_MAX}; heartbeats extend it for longer jobs")
        if not 0 <= wait_s <= WAIT_S_MAX:
            raise ValueError(f"wait_s {wait_s:g} is not between 0 and {WAIT_S_MAX}")
        if grace_s < 0:
            raise ValueError(f"grace_s must be at least 0, not {grace_s:g}")
        if job_logs is not None and job_logs not in JOB_LOGS:
            raise ValueError(f"unknown job_logs {job_logs!r}; expected one of {', '.join(JOB_LOGS)}")
        self._settings = WorkerSettings(
            base_urls=tuple(base_url),
            worker=worker or _default_worker(),
            slots=slots,
            lease_s=lease_s,
            wait_s=wait_s,
            grace_s=grace_s,
            # A call that takes longer than a third of the lease has to be given up while there is time for another.
            timeout_s=max(1.0, min(30.0, lease_s / 3)),
            access=access,
            codec=codec,
            strict_order=strict_order,
            job_logs=job_logs or ("failed" if codec is None else "never"),
            limits=Limits(
                max_jobs_per_process=max_jobs_per_process,
                max_memory_mb_per_process=max_memory_mb_per_process,
                max_jobs=max_jobs,
                max_memory_mb=max_memory_mb,
                max_abandoned=max_abandoned,
            ),
        )
        self._tasks: dict[str, Task[Any]] = {}
        self._hooks = Hooks()
        self._producer = Producer(
            self._settings.base_urls, access, self._hooks.on_enqueue, StoredJobs(self._hooks), codec, enqueue_timeout_s
        )
        self._runner: Runner | None = None
        self._throttle = Throttle(slots)
        self._executor: DefaultExecutor | None = None
        self._is_stop_requested = False
        # Between runs, a call of `stop` is meant for the last one, and must not end the next.
        self._has_run_ended = False
        self._signalled = False
        self._first_signal = (0, 0.0)
        self._loop: asyncio.AbstractEventLoop | None = None
        # The worker command sets this. Running the command line again is safe only if it is known to do nothing else.
        self._restart_command: handover.Command | None = None
        # A framework may set this. The worker command calls it with the outboxes that it will relay and a client, and it may raise.
        self._check_relays: Callable[[Any, Any], None] | None = None
        self._processes = processes
        self._undecided: list[Task[Any]] = []  # The coroutines that have not said whether the app's `processes` applies to them.
        self._on_dead: list[dead_jobs.DeadHook] = []
        self._retry, self._time_zone = checked_task_options("*", {"retry": retry})["retry"], time_zone
        if eager:
            self._producer.eager = Eager(self._tasks, self._hooks)
        self._loaded_as: str | None = None
        self._created_in: str = sys._getframe(1).f_globals.get("__name__", "")
        framework_defaults.apply_to(self)

    def _use_defaults(self, defaults: FrameworkDefaults) -> None:
        """Take a framework's time zone and codec, unless the app has its own."""
        self._framework_zone = defaults.time_zone
        self._give_zone(members_of(self._tasks.values()))
        if (codec := defaults.codec) is None or self._settings.codec is not None:
            return
        if not defaults.covers(urls := self._settings.base_urls, is_default_url=not self._names_url):
            if self._names_codec:
                return
            raise ValueError(
                f"the project's CODEC is for {', '.join(sorted(defaults.urls))}, and this App is for {', '.join(urls)}; "
                "pass it codec=..., or codec=None to store its data as plain text"
            )
        self._settings = replace(self._settings, codec=codec, job_logs=self._job_logs or "never")
        self._producer.codec = codec
        self._producer.turn_to(self._producer._base_urls, self._producer._access)

    def task(
        self,
        queue: str,
        *,
        name: str | None = None,
        processes: bool | None = None,
        reserved_slots: int = 0,
        ignore_result: bool = False,
        max_concurrency_per_key: int | None = None,
        soft_timeout_s: Seconds | None = None,
        retry_on: RetryOn | None = None,
        other_queues: Sequence[str] = (),
        **options: Unpack[ScheduleOptions],
    ) -> Callable[[Callable[[Job[P]], R]], Task[R, P]]:
        """Register the decorated function as a handler for a queue. The function takes a `Job`, and becomes a `Task` that can enqueue
        jobs.

        An `async def` handler runs on the event loop, and a plain function runs in a thread. Raises ValueError or TypeError for an invalid
        option, a handler that cannot be called with a job, a payload type that cannot be decoded, or a second handler with the same name.

        Job options such as `priority` apply only to jobs created through the task or its schedule, not to those from
        `client.jobs.create`. But `timeout_s`, `retry` and the retentions also apply to any job that has none of its own. On a timeout, a
        coroutine is cancelled and a process is killed. A thread cannot be interrupted, so it must call `job.raise_if_stopped()` regularly.

        Schedule options such as `cron` or `every_s` make the task periodic. A schedule named `QUEUE`, or `QUEUE.NAME`, is stored when the
        worker starts.

        Args:
            queue: The queue to take jobs from.
            name: Lets several handlers share the queue. This one receives the jobs whose label `task` has this value.
            processes: Run the handler in a separate process, for CPU-bound work. It must be at the top level of a module. The default
                for a plain function is the app's `processes`.
            reserved_slots: How many of the app's slots only this queue may use.
            ignore_result: Discard what the handler returns, instead of storing it as the job's result.
            max_concurrency_per_key: How many jobs with the same `job_key` may run at once, across all workers. A starting worker stores it
                as a setting of the queue.
            soft_timeout_s: Raise `SoftTimeout` in the handler after this long, so that it can clean up before `timeout_s` stops it.
            retry_on: The exceptions that are retried. Any other makes the job DEAD at once, except `Retry` and `Snooze`.
            other_queues: Further queues on which the task is served. `create(queue=...)` chooses one.
        """
        registration = Registration(
            queue,
            self._with_defaults(options),
            name=name,
            reserved_slots=reserved_slots,
            ignore_result=ignore_result,
            max_concurrency_per_key=max_concurrency_per_key,
            soft_timeout_s=soft_timeout_s,
            retry_on=retry_on,
            other_queues=other_queues,
        )
        check_vacant(self._tasks.get(queue), name)

        def register(handler: Callable[[Job[P]], R]) -> Task[R, P]:
            return self._register(registration, handler, processes, partial(read_handler_types, local_names=sys._getframe(1).f_locals))

        return register

    def batch(
        self,
        queue: str,
        *,
        max_size: int,
        max_wait_s: Seconds = 0.1,
        name: str | None = None,
        processes: Literal[False] | None = None,
        reserved_slots: int = 0,
        ignore_result: bool = False,
        max_concurrency_per_key: int | None = None,
        retry_on: RetryOn | None = None,
        other_queues: Sequence[str] = (),
        **options: Unpack[ScheduleOptions],
    ) -> Callable[[Callable[[list[Job[P]]], Any]], Task[Any, P]]:
        """Register the decorated function as a handler that takes a list of jobs. It becomes a `Task`, which enqueues one job at a time.

        If the function returns None, every job succeeds. It may instead return a list with a result or an exception for each job. If it
        raises, it is called again with each job alone, so it must either write in one transaction or be idempotent.

        `name`, `reserved_slots`, `ignore_result`, `max_concurrency_per_key`, `retry_on`, `other_queues` and the options are as for `task`.

        Args:
            queue: The queue to take jobs from.
            max_size: The most jobs in one call, up to 1,000. Each job takes a slot, so the app needs at least this many.
            max_wait_s: How long a job may wait for others, up to 60 seconds.
            processes: A batch cannot run in the process pool. In an app with `processes=True`, pass False.
        """
        if "soft_timeout_s" in options:
            raise TypeError(f"task {queue!r}: a batch has no soft_timeout_s; use timeout_s, and read job.remaining_s")
        registration = Registration(
            queue,
            self._with_defaults(options),
            name=name,
            reserved_slots=reserved_slots,
            ignore_result=ignore_result,
            max_concurrency_per_key=max_concurrency_per_key,
            retry_on=retry_on,
            other_queues=other_queues,
        )
        registration.take_batches(max_size, max_wait_s)
        check_vacant(self._tasks.get(queue), name)

        def register(handler: Callable[[list[Job[P]]], Any]) -> Task[Any, P]:
            if processes or (processes is None and self._processes and kind_of(cast(Any, handler), processes=False) is Kind.THREAD):
                raise ValueError(f"task {registration.title!r}: a batch cannot run in the process pool; pass processes=False for a thread")
            return self._register(registration, handler, processes, partial(read_batch_types, local_names=sys._getframe(1).f_locals))

        return register

    @overload
    def function(self, queue: Callable[A, R], /) -> Function[A, R]: ...
    @overload
    def function(
        self, queue: str = "default", *, name: str | None = None, **options: Unpack[FunctionOptions]
    ) -> Callable[[Callable[A, R]], Function[A, R]]: ...
    def function(self, queue: Any = "default", *, name: str | None = None, **options: Unpack[FunctionOptions]) -> Any:
        """Register the decorated function, which has ordinary parameters, and return a `Function` whose `delay` enqueues calls of it.

        Its annotations restore the arguments' types in the worker. The options are those of `task`. Without any, write `@app.function`.

        Args:
            queue: The queue for its jobs, which any number of functions can share.
            name: The name by which jobs refer to it. The default is `module.function`.
        """

        def register(function: Callable[A, R], local_names: Mapping[str, Any] | None = None) -> Function[A, R]:
            # A second name for a function shares its handler, which a pool process finds under the first.
            handler, rest = function.task.handler if isinstance(function, Function) else handler_for(function), dict(options)
            own: dict[str, Any] = {key: rest.pop(key) for key in options.keys() & _FUNCTION_OPTIONS}
            processes = own.pop("processes", None)
            registration = Registration(queue, self._with_defaults(rest), name=name or default_name(function), **own)
            read_types = partial(FunctionTypes, local_names=sys._getframe(1).f_locals if local_names is None else local_names)
            return Function(function, self._register(registration, handler, processes, read_types))

        if not callable(queue):
            return register
        decorated, queue = queue, "default"
        return register(decorated, sys._getframe(1).f_locals)

    def _with_defaults(self, options: Mapping[str, Any]) -> dict[str, Any]:
        """Return a task's options, with the app's `retry` and `time_zone` where it has none."""
        has_cron = isinstance(cron := options.get("cron"), str) and "TZ=" not in cron
        defaults = {"retry": None if options.get("tasks") else self._retry, "time_zone": self._time_zone if has_cron else None}
        return {**options, **{name: value for name, value in defaults.items() if value is not None and options.get(name) is None}}

    def _register(self, registration: Registration, handler: Any, processes: bool | None, read_types: Callable[..., Any]) -> Task[Any]:
        tasks = registration.tasks_for(handler, lambda function: self._kind_of(function, processes), self._producer, read_types)
        if self._processes and processes is None and tasks[0].kind is Kind.COROUTINE:
            self._undecided.append(tasks[0])
        self._give_zone(tasks)
        self._tasks.update({task.queue: joined(self._tasks.get(task.queue), task) for task in tasks})
        return tasks[0]

    def _give_zone(self, tasks: Sequence[Task[Any]]) -> None:
        if (zone := self._time_zone or self._framework_zone) is not None:
            for task in tasks:
                task._use_zone(zone)

    def _kind_of(self, handler: Callable[[Job], Any], processes: bool | None) -> Kind:
        if processes is None:
            processes = self._processes and kind_of(handler, processes=False) is Kind.THREAD
        return kind_of(handler, processes=processes)

    def on_start(self, hook: F) -> F:
        """Register `hook`, a plain or async function without arguments, to run once in the worker and once in each pool process.

        Hooks run in the order of registration, before the first job. If one raises in the worker, the worker does not start.
        """
        self._hooks.add("on_start", hook)
        return hook

    def on_stop(self, hook: F) -> F:
        """Register `hook`, a plain or async function without arguments, to run when the worker or a pool process stops.

        Hooks run in the reverse order of registration, after the last job. They do not run in a process that is killed.
        """
        self._hooks.add("on_stop", hook)
        return hook

    @overload
    def around(self, hook: F, *, replaces_payload: bool = False) -> F: ...
    @overload
    def around(self, *, replaces_payload: bool = False) -> Callable[[F], F]: ...
    def around(self, hook: Any = None, *, replaces_payload: bool = False) -> Any:
        """Register `hook`, a plain or async generator function that takes the `Job` and yields once, to wrap every attempt.

        The handler runs at the `yield`, which returns its result or raises its exception. The hook registered first is the outermost. A
        plain hook runs in the handler's own thread, process or task. An async hook runs on the event loop of the handler's process.

        Args:
            replaces_payload: Lets the hook call `job.replace_payload`. It then also runs alone, to read the jobs that `on_dead` receives.
        """
        if hook is None:
            return partial(self.around, replaces_payload=replaces_payload)
        self._hooks.add("around", hook, replaces_payload=replaces_payload)
        return hook

    def on_dead(self, hook: F) -> F:
        """Register `hook`, a plain or async function, to run when a job in one of the app's queues has died, whatever the cause.

        It receives the dead `wheelsched.client.Job`. The hooks run at least once for each death, on any one worker, as a job in the queue
        `QUEUE.on-dead`. That job is retried if a hook raises. The worker's token needs the scopes `read` and `produce`.
        """
        dead_jobs.check_hook(hook)
        self._on_dead.append(hook)
        return hook

    def on_enqueue(self, hook: EnqueueHook) -> EnqueueHook:
        """Register `hook`, a plain function that takes each `NewJob` of the app's tasks and returns `job.replace(...)`, or None to keep it.

        Hooks run in the order of registration, in the code that enqueues, after the payload has been checked. If one raises, no job is
        created. They also see the children of a task's fan-out and the payloads of a flow's tasks, but not the runs of a schedule or jobs
        that are created through a client. To encrypt payloads, use the app's `codec`.
        """
        if not callable(hook) or inspect.iscoroutinefunction(hook) or inspect.isgeneratorfunction(hook):
            raise TypeError(f"the on_enqueue hook {hook!r} must be a plain function, because synchronous code enqueues too")
        self._hooks.on_enqueue.append(hook)
        return hook

    @contextmanager
    def running_eagerly(self) -> Iterator[None]:
        """Return a context manager in which each job that a task enqueues runs in place, so that a test needs no node.

        The payload is encoded and decoded, and the `on_enqueue` and `around` hooks run. Delays, keys, timeouts and retries are ignored, and
        the handler's exception reaches the caller.
        """
        before, self._producer.eager = self._producer.eager, Eager(self._tasks, self._hooks)
        try:
            yield
        finally:
            self._producer.eager = before

    @property
    def _worker_name(self) -> str:
        return (self._settings if self._runner is None else self._runner._settings).worker

    def _import_name(self) -> str | None:
        """Return the `MODULE:APP` under which a pool process can import this app, or None if there is none."""
        if self._loaded_as is not None:
            return self._loaded_as
        module = sys.modules.get(self._created_in)
        if module is None:
            return None
        return next((f"{self._created_in}:{name}" for name, value in vars(module).items() if value is self), None)

    def using(self, client: AsyncClient) -> AbstractContextManager[None]:
        """Return a context manager in which tasks enqueue jobs through `client`, which must belong to the running event loop.

        Wrap a web app's lifespan in it to choose the client's options, or use it to send a test's jobs to a test node.
        """
        return self._producer.using(client)

    @property
    def tasks(self) -> Mapping[str, Task[Any]]:
        """The registered tasks, by queue name. A queue with named handlers has one task that chooses among them."""
        return self._tasks

    @property
    def queues(self) -> tuple[str, ...]:
        """The queues that have a handler, in the order of registration."""
        return tuple(self._tasks)

    def _configure(
        self, *, slots: int | None, grace_s: float | None, schedules: SchedulePolicy, job_logs: str | None = None
    ) -> WorkerSettings:
        """Apply the worker command's options to later runs, which leave out `schedules.other_queues`. Return the resulting settings."""
        options = {"slots": slots, "grace_s": grace_s, "job_logs": job_logs}
        given: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
        self._settings = replace(self._settings, schedules=schedules, **given)
        self._throttle.slots = slots or self._throttle.slots
        return self._settings

    def _check_isolation(self) -> None:
        """Raise ValueError if jobs would share a process or a context although the app does not expect that."""
        for task in self._undecided:
            in_pool = "" if isinstance(task, BatchTask) else "processes=True to run it in the process pool, or "
            raise ValueError(
                f"task {task._title!r} is a coroutine in an app with processes=True; "
                f"give it {in_pool}processes=False to run it on the worker's event loop"
            )
        if sys.flags.thread_inherit_context:
            raise ValueError(
                "threads inherit context variables in this Python, so a shared thread would keep its first job for ever; "
                "start the worker with PYTHON_THREAD_INHERIT_CONTEXT=0 or -X thread_inherit_context=0"
            )

    def _check_hooks(self) -> None:
        if self._settings.codec is None:
            self._hooks.check_without_codec()
        for task in members_of(self._tasks.values()) if self._hooks.replacing else ():
            if isinstance(task, BatchTask):
                raise ValueError(
                    f"task {task._title!r}: hooks run once for a whole batch, so they cannot replace its payloads; "
                    "convert them in the handler, or register it on an app without a replaces_payload hook"
                )

    @property
    def slots(self) -> int:
        """How many jobs run at once. Assign it from any thread to change that. Running jobs always finish, even above a new limit."""
        return self._throttle.slots

    @slots.setter
    def slots(self, slots: int) -> None:
        check_outside_pool()
        check_slots(slots)
        if (runner := self._runner) is None:
            lanes_of(self._tasks.values(), slots)
        else:
            runner.check_slots(slots)
        self._throttle.slots = slots
        self._on_throttled()

    @property
    def concurrency(self) -> int:
        """The same as `slots`, under the name that `run` and `serve` use. It can be assigned too."""
        return self.slots

    @concurrency.setter
    def concurrency(self, concurrency: int) -> None:
        self.slots = concurrency

    @property
    def is_paused(self) -> bool:
        """True between `pause` and `resume`."""
        return self._throttle.is_paused

    def pause(self) -> None:
        """Make this worker take no more jobs until `resume`. Running jobs finish, and this does not wait for them.

        It is safe to call from any thread, from a handler, and before the worker has started.
        """
        check_outside_pool()
        self._throttle.is_paused = True
        self._on_throttled()

    def resume(self) -> None:
        """Let this worker take jobs again after `pause`. It is safe to call from any thread."""
        check_outside_pool()
        self._throttle.is_paused = False
        self._on_throttled()

    def _on_throttled(self) -> None:
        if (executor := self._executor) is not None:
            executor.allow(self._threads_for(self.slots))
        if (runner := self._runner) is not None:
            runner.on_throttled()

    def _threads_for(self, slots: int) -> int:
        return slots + self._settings.limits.max_abandoned + _THREADS_SPARE

    def statistics(self) -> WorkerStatistics:
        """Return the counters of the current or most recent run."""
        return WorkerStatistics() if self._runner is None else self._runner.statistics()

    def stop(self) -> None:
        """Start a graceful shutdown, as SIGTERM does. It is safe to call from any thread, and before the worker has started.

        Once a run has ended, this does nothing until `serve` or `run` is called again.
        """
        self._is_stop_requested = not self._has_run_ended
        if (runner := self._runner) is not None:
            runner.stop()

    def _expect_run(self) -> None:
        if self._has_run_ended:
            self._is_stop_requested = self._has_run_ended = False

    @on_call(_expect_run)  # A `stop` may come before the task that awaits this has started.
    async def serve(
        self, *, url: str | None = None, concurrency: int | None = None, name: str | None = None, **access: Unpack[AccessOptions]
    ) -> None:
        """Run the worker on the current event loop until `stop` is called, then let running handlers finish.

        This installs no signal handlers. If it is cancelled, running jobs are retried when their leases expire. Raises
        `RestartNeeded` when the worker has reached `max_jobs`, `max_memory_mb` or `max_abandoned`.

        Args:
            url: Overrides the app's `base_url`.
            concurrency: Overrides the app's `slots`.
            name: Overrides the app's `worker` name.
        """
        mask_token(access)
        url = url and masked_url(url)
        check_access_names(App.serve, access)
        if not self._tasks:
            raise ValueError("the app has no handlers; register one with @app.task(queue)")
        for task in members_of(self._tasks.values()):
            check_task(task)
        self._check_hooks()
        self._check_isolation()
        if getattr(multiprocessing.current_process(), "_inheriting", False):
            # A process for handlers imports the module that started the worker. It would become a worker as well, and never begin.
            raise RuntimeError("the worker was started when its module was imported; start it under if __name__ == '__main__':")
        settings = replace(
            self._settings,
            base_urls=self._settings.base_urls if url is None else tuple(urls_of(url)),
            slots=self.slots if concurrency is None else concurrency,
            worker=self._settings.worker if name is None else name,
            access=_access_with(access, self._settings.access),
            application=self._import_name(),
        )
        if url is not None or access:
            self._producer.turn_to(settings.base_urls, settings.access)
        tasks = {name: task for name, task in self._tasks.items() if task.queue not in settings.schedules.other_queues}
        self._loop = asyncio.get_running_loop()  # the liveness probe watches it
        runner, slots_before = Runner(settings, tasks, self._hooks, self._on_dead, self._throttle), self.slots
        if concurrency is not None:
            self._throttle.slots = concurrency
        self._runner = runner
        if self._is_stop_requested:
            self._runner.stop()
        try:
            await self._runner.run()
        finally:
            self._has_run_ended = True
            if concurrency is not None:
                self._throttle.slots = slots_before
            if self._runner.unreleased and not self._signalled:
                handover.release_after_exit(self._runner.handover())

    def run(
        self, *, url: str | None = None, concurrency: int | None = None, name: str | None = None, **access: Unpack[AccessOptions]
    ) -> None:
        """Run the worker until SIGTERM or SIGINT, then let running handlers finish. A second signal exits at once.

        If a handler cannot be stopped after a signal, this ends the process instead of returning. When the worker has reached `max_jobs`,
        `max_memory_mb` or `max_abandoned`, it exits with status 75, so that a service manager starts it again.

        Args:
            url: Overrides the app's `base_url`.
            concurrency: Overrides the app's `slots`.
            name: Overrides the app's `worker` name.
        """
        mask_token(access)
        url = url and masked_url(url)
        check_access_names(App.run, access)
        if _is_loop_running():
            raise RuntimeError("App.run cannot be called from a running event loop; await App.serve instead")
        self._expect_run()
        use_utf8_output()
        # asyncio has six threads on two cores. Handlers that use `asyncio.to_thread` would wait for one while their time runs out, and
        # so would the worker itself, which has to look up the node's address now and then.
        threads = self._threads_for(max(self.slots if concurrency is None else concurrency, self._throttle.inherited_slots))
        self._executor = DefaultExecutor(threads, thread_name_prefix="wheelsched asyncio")
        urls = self._settings.base_urls if url is None else urls_of(url)
        # This does not use `asyncio.run`, which would wait for ever for a task or a thread that does not stop.
        with running_own_node(urls), self._signals(), closing(asyncio.new_event_loop()) as loop:
            loop.set_default_executor(self._executor)
            asyncio.set_event_loop(loop)
            status, self._runner = 1, None
            try:
                loop.run_until_complete(self.serve(url=url, concurrency=concurrency, name=name, **access))
                status = 0
            except RestartNeeded:
                if threading.current_thread() is not threading.main_thread():
                    raise
                status = system.EX_TEMPFAIL
            finally:
                self._finish(loop, status)
                asyncio.set_event_loop(None)
        if status:
            sys.exit(status)

    def _finish(self, loop: asyncio.AbstractEventLoop, status: int) -> None:
        """Clean up after `run`. If the process is meant to end or restart and Python cannot do that, this does not return."""
        if (runner := self._runner) is None:
            return
        is_exiting = self._restart_command is not None or self._signalled or status == system.EX_TEMPFAIL
        # A handler that still runs would take the end of its program for a failure. The handover ends its thread first.
        has_abandoned = runner.leftovers.has_abandoned()
        if is_exiting and not has_abandoned:
            runner.leftovers.terminate_programs()
        is_clean = loop.run_until_complete(_clean_up(runner)) and not runner.unreleased
        restart = self._restart_command if status == system.EX_TEMPFAIL and not self._signalled else None
        if restart:
            self._throttle.pass_on(restart.environment)
        if restart or (not is_clean and (self._signalled or status == system.EX_TEMPFAIL)):
            handover.replace_process(runner.handover(), status=status, restart=restart, is_stopping=lambda: self._signalled)
        if is_exiting and has_abandoned:
            runner.leftovers.terminate_programs()

    @contextmanager
    def _signals(self) -> Iterator[None]:
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        # Not the loop's own signal handlers: those wait for a loop that a handler may be blocking.
        self._runner, self._signalled = None, False
        try:
            with system.handling_shutdown_signals(self._on_signal):
                yield
                if self._signalled:  # An idle worker stops at once, and the repeat of its signal would then kill the process.
                    time.sleep(max(0.0, self._first_signal[1] + _REPEAT_WAIT_S - time.monotonic()))
        finally:
            self._signalled = False

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if self._signalled and number == self._first_signal[0] and time.monotonic() - self._first_signal[1] < SAME_SIGNAL_S:
            return
        if self._signalled or self._runner is None:
            try:
                if self._runner is not None:
                    self._runner.kill_children()
                sys.stderr.write(f"wheelsched worker: {signal.Signals(number).name} received, exiting immediately\n")
                sys.stderr.flush()
            finally:
                os._exit(128 + number)
        self._first_signal, self._signalled = (number, time.monotonic()), True
        self._runner.stop()


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


async def _clean_up(runner: Runner) -> bool:
    """Cancel the tasks that handlers have left, and wait a limited time for those and for their threads. Return True if all have ended."""
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    leftovers = runner.leftovers
    try:
        # An abandoned handler has had its time already.
        async with asyncio.timeout(_CLEAN_UP_S_MIN if leftovers.has_abandoned() else STOP_S):
            if tasks:
                await asyncio.wait(tasks)
            await asyncio.get_running_loop().shutdown_asyncgens()
            while leftovers.blocks_exit():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    except TimeoutError:
        return False
    return not leftovers.has_abandoned()


def _access_with(given: AccessOptions, own: AccessOptions) -> AccessOptions:
    if "token" in given or "token_file" in given:
        own = {name: value for name, value in own.items() if name not in ("token", "token_file")}  # type: ignore[assignment]
    return {**own, **given}


def _default_worker() -> str:
    # A name: letters, digits, dot, underscore, hyphen, starting with a letter or digit.
    host = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()).lstrip("._-") or "worker"
    suffix = f"-{os.getpid()}"
    return host[: NAME_LENGTH_MAX - len(suffix)] + suffix


def load_app(spec: str) -> App:
    """Import and return the `App` that `spec` names as `module:name`. The name may contain dots, and defaults to `app`.

    Raises ImportError if the module cannot be imported, and ValueError if it has no such app.
    """
    return load(spec, App)
