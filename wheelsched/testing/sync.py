"""`SyncTestNode`: a test node for synchronous tests, to which every client in the process is redirected."""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
from collections.abc import Coroutine, Iterable, Mapping
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from types import TracebackType
from typing import Any, Final, Self, TypeVar
from unittest.mock import ANY, patch

import structlog
from msgspec.structs import replace

from wheelsched.client import AsyncClient, Client, Job, NewJob
from wheelsched.client.async_transport import PooledTransport
from wheelsched.client.blocking_transport import BlockingTransport
from wheelsched.client.transport import Headers, Request
from wheelsched.core.data_dirs import DATA_DIR_VARIABLE
from wheelsched.core.settings import Settings
from wheelsched.core.urls import URL_VARIABLE, NodeEndpoint
from wheelsched.outbox import Outbox, Relay
from wheelsched.testing.direct import DirectTransport
from wheelsched.testing.matching import readable_payload
from wheelsched.testing.node import TestNode, work_off
from wheelsched.testing.perform import Ended
from wheelsched.testing.threads import LoopThread, run_serving_handlers
from wheelsched.worker import App, Function, Task
from wheelsched.worker.tasks.task import NAME_LABEL

T = TypeVar("T")

_SHOWN_JOBS_MAX: Final = 10


class SyncTestNode:
    """A real node in memory, on a virtual clock, for synchronous tests. Use it in `with`, or as the pytest fixture `wheelsched_sync`.

    While it is open, every `Client`, `AsyncClient` and `App` in the process talks to this node, whatever its URL and whenever it was
    created. `WHEELSCHED_URL` names the node for subprocesses. Jobs that the test adds to an outbox are relayed before each method of this
    class looks at jobs. Its `client` attribute is a blocking `Client`.

    Args:
        seed: Seeds all randomness.
        start: The clock's initial time. By default it starts at the real time, and never lags behind that when a request has a `run_at`.
            A `run_at` of three days after `datetime.now()` is then due after advancing three days.
        settings: Settings in the structure of the configuration file, as in `{"scheduler": {"horizon_s": 60}}`.
    """

    def __init__(
        self, *, seed: int = 0, start: datetime | str | None = None, settings: Settings | Mapping[str, Mapping[str, Any]] | None = None
    ) -> None:
        self._follows_real_time = start is None
        self._node = TestNode(seed=seed, start=datetime.now(UTC) if start is None else start, settings=settings, serve=True)
        self._direct = DirectTransport(self._node)
        # Handlers have a loop of their own, so that one that uses a blocking client does not block the node.
        self._node_loop, self._handler_loop = LoopThread("wheelsched test node"), LoopThread("wheelsched test handlers")
        self._used_outboxes: dict[Outbox, None] = {}
        self._cleanup = ExitStack()
        self.client = Client("http://127.0.0.1", retries=0)

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            processors: Any = structlog.get_config()["processors"]
            if isinstance(processors, list):
                processors.insert(0, self._drop_routine_logs)
                stack.callback(processors.remove, self._drop_routine_logs)
            stack.enter_context(self._node_loop)
            self._call(self._node.open())
            stack.callback(lambda: self._call(self._node.close()))
            self._redirect(stack)
            stack.enter_context(self._handler_loop)
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        self._cleanup.close()

    @property
    def url(self) -> str:
        """The node's HTTP address."""
        return self._node.url

    @property
    def now(self) -> datetime:
        """The current time on the virtual clock."""
        return self._node.now

    def advance(self, *, s: float | timedelta = 0.0, to: datetime | str | None = None) -> None:
        """Move the clock forward. Timers on the way fire in order, each at its own time.

        Args:
            s: How many seconds to advance.
            to: The time to advance to, instead of `s`.
        """
        self._relay()
        self._call(self._node.advance(s=s.total_seconds() if isinstance(s, timedelta) else s, to=to))

    def crash_and_restart(self) -> None:
        """Simulate a power failure and restart. No time passes, and acknowledged writes survive."""
        self._call(self._node.crash_and_restart())

    def work_off(self, app: App | None = None, *, schedules: bool = False) -> list[Ended]:
        """Run an app's handlers on every job that is due, one at a time, and return their outcomes. Jobs that they create also run if due.

        A plain function runs in the calling thread, so it shares the test's database transaction.

        Args:
            app: The app. In a Django project, the default is the app that `manage.py wheelsched worker` runs.
            schedules: First store the schedules and queue settings of the tasks, as a starting worker does.
        """
        app = _prepare(app)
        ended: list[Ended] = []
        self._relay()
        while True:
            ended += run_serving_handlers(work_off(AsyncClient(self.url), app, schedules=schedules, done=len(ended)), self._handler_loop)
            if not self._relay():
                return ended

    def jobs(self, task: Task[Any] | Function[..., Any] | str | None = None) -> list[Job]:
        """Return the jobs of a `task` or of the queue with that name, or all jobs. They have any status, and are in order of `fire_at`."""
        self._relay()
        task = task.task if isinstance(task, Function) else task
        queue, labels = (task.queue, _name_label(task)) if isinstance(task, Task) else (task, None)
        listed = self.client.jobs.iterate(queue=queue, labels=labels)
        return [self.client.jobs.get(job.job_id) if job.payload_ref else job for job in listed]

    def assert_created(
        self, task: Task[Any] | Function[..., Any] | NewJob | str, *, payload: Any = ANY, count: int | None = None, **fields: Any
    ) -> Job | None:
        """Fail unless a matching job exists, and return the last one. The failure lists the jobs that do exist.

        Args:
            task: The job's task, or the name of its queue. A `NewJob`, such as `function.new(7)`, gives both the task and the payload.
            payload: The job's payload, compared as JSON after the app's hooks have decoded it. A function's arguments are compared by
                parameter, whether they were passed by position, by keyword or by default.
            count: The exact number of matching jobs, which may be 0. The default is at least one.
            fields: Attributes of the job and their values, as in `status="SCHEDULED"`.
        """
        __tracebackhide__ = True
        task = task.task if isinstance(task, Function) else task
        if unknown := [name for name in fields if not hasattr(Job, name)]:
            raise TypeError(f"a job has no attribute {unknown[0]!r}")
        new: NewJob | None
        if isinstance(task, NewJob):
            if payload is not ANY:
                raise TypeError("pass either a NewJob or a payload, not both")
            owner, queue, new = getattr(task, "task", None), task.queue, task
            name = (task.labels or {}).get(NAME_LABEL)
            jobs = [job for job in self.jobs(queue) if name in (None, job.labels.get(NAME_LABEL))]
        else:
            owner, queue = (None, task) if isinstance(task, str) else (task, task.queue)
            new = None if payload is ANY else (NewJob(queue, payload) if owner is None else owner.new(payload))
            jobs = self.jobs(task)

        def payload_of(job: Job) -> Any:
            return readable_payload(owner, job, bytes(job.payload_raw))

        def wanted_of(job: Job) -> dict[str, Any]:
            if new is None:
                return fields
            labelled = replace(job, labels={**job.labels, **(new.labels or {})})
            return {"payload": readable_payload(owner, labelled, new.payload_raw), **fields}

        def values_of(job: Job, names: Iterable[str]) -> dict[str, Any]:
            return {name: payload_of(job) if name == "payload" else getattr(job, name) for name in names}

        matching = [job for job in jobs if (wanted := wanted_of(job)) == values_of(job, wanted)]
        if len(matching) == count or (count is None and matching):
            return matching[-1] if matching else None
        shown = "".join(f"\n  {values_of(job, ('payload', 'status', *fields))}" for job in jobs[:_SHOWN_JOBS_MAX])
        wanted = wanted_of(jobs[0] if jobs else Job(job_id="", queue=queue, status="SCHEDULED", fire_at=self.now))
        raise AssertionError(
            f"expected {'at least 1' if count is None else count} of the jobs in {queue!r} "
            f"to match {wanted}, but {len(matching)} of {len(jobs)} do{shown}"
        )

    def _call(self, call: Coroutine[Any, Any, T]) -> T:
        return self._node_loop.submit(call).result()

    def _drop_routine_logs(self, _logger: object, level: str, event: T) -> T:
        """Keep the node's start and stop out of the output of test runners that do not capture it."""
        if level in ("debug", "info") and self._node_loop.is_current:
            raise structlog.DropEvent
        return event

    def _relay(self) -> int:
        """Relay the outboxes that the test has added to, and return how many jobs that created."""
        created = 0
        for outbox in list(self._used_outboxes):
            created += Relay(outbox, self.client).flush()
            if rejected := outbox.rejected(limit=1):
                raise AssertionError(f"the server rejected a job in the outbox: {rejected[0].error}")
        return created

    def _redirect(self, stack: ExitStack) -> None:
        """Patch the transports' classes, which also reaches the clients that were created at import time."""

        async def exchange_blocking(_: object, address: NodeEndpoint, request: Request) -> tuple[int, Headers, bytes]:
            return self._submit(address, request).result()

        async def exchange(_: object, address: NodeEndpoint, request: Request) -> tuple[int, Headers, bytes]:
            return await asyncio.wrap_future(self._submit(address, request))

        def now_for(outbox: Outbox) -> datetime:
            self._used_outboxes[outbox] = None
            return self.now

        stack.enter_context(patch.object(BlockingTransport, "exchange", exchange_blocking))
        stack.enter_context(patch.object(PooledTransport, "exchange", exchange))
        stack.enter_context(patch.object(Outbox, "_now", now_for))
        if (data_dir := os.environ.pop(DATA_DIR_VARIABLE, None)) is not None:
            stack.callback(os.environ.update, {DATA_DIR_VARIABLE: data_dir})
        before = os.environ.get(URL_VARIABLE)
        os.environ[URL_VARIABLE] = self.url
        stack.callback(lambda: os.environ.pop(URL_VARIABLE, None) if before is None else os.environ.update({URL_VARIABLE: before}))

    def _submit(self, address: NodeEndpoint, request: Request) -> concurrent.futures.Future[tuple[int, Headers, bytes]]:
        async def exchange() -> tuple[int, Headers, bytes]:
            if self._follows_real_time and b'"run_at"' in (request.body or b"") and (real := datetime.now(UTC)) > self.now:
                await self._node.advance(to=real)
            # The node does not know the application's tokens.
            headers = {name: value for name, value in request.headers.items() if name != "Authorization"}
            return await self._direct.exchange(address, replace(request, headers=headers))

        return self._node_loop.submit(exchange())


def _prepare(app: App | None) -> App:
    """Return the app to run. A Django project first gets its tasks imported and its hooks added, as in a worker."""
    if "wheelsched.django.apps" in sys.modules:
        from wheelsched.django.conf import get_app
        from wheelsched.django.worker import load_project

        if app is None or app is get_app():
            project = load_project()
            return app or project
    if app is None:
        raise TypeError("work_off needs an app, unless wheelsched.django is in INSTALLED_APPS")
    return app


def _name_label(task: Task[Any]) -> dict[str, str] | None:
    return None if task.name is None else {NAME_LABEL: task.name}
