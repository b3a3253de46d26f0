"""Eager mode: runs each new job in place, for tests that have no node. The payload and the result still make the trip through JSON."""

from __future__ import annotations

import asyncio
import contextvars
import sys
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Literal, NoReturn

import msgspec
from msgspec.structs import replace

from wheelsched import client
from wheelsched.client import Children, ClaimedJob, NewJob
from wheelsched.client.blocking_transport import finished
from wheelsched.client.codec import unseal
from wheelsched.client.encoding import encode_json
from wheelsched.core.errors import NotFound
from wheelsched.worker.attempt.current import CURRENT, local_claim, local_job
from wheelsched.worker.attempt.hooks import Hooks
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.execution.pool_process import _event_loop
from wheelsched.worker.outcomes import Stopped, deciding_error, succeeded
from wheelsched.worker.tasks.batch_task import BatchTask, only_result
from wheelsched.worker.tasks.task import Kind, Task

# How many finished jobs `wait` can find by their id.
_JOBS_KEPT_MAX: Final = 1_000


class Eager:
    """Runs the jobs of one app. Calling it returns a stand-in for the client, whose coroutines never suspend if it `is_blocking`."""

    def __init__(self, tasks: Mapping[str, Task[Any]], hooks: Hooks) -> None:
        self.tasks, self.hooks = tasks, hooks
        self.finished: dict[str, client.Job] = {}
        self.open_parents: dict[str, ClaimedJob] = {}
        self.strict_parents: set[str] = set()  # the open parents that run only if their children succeed
        self.children: dict[str, list[client.Job]] = {}  # by the id of a parent that has not finished

    def __call__(self, is_blocking: bool) -> Any:
        return _EagerClient(self, is_blocking)

    def run_as(self, job_id: str, task: Task[Any], new: NewJob) -> None:
        """Run a job of a task that is not registered on the app, and keep it in `finished` under `job_id`."""
        claimed = local_claim(new.replace(payload=unseal(task._producer.codec, new.payload_raw)))
        finished(_EagerClient(self, True)._finish(replace(claimed, job_id=job_id), task))


class _EagerClient:
    """Has the part of `AsyncClient.jobs` that tasks use, and is its own `jobs`."""

    def __init__(self, eager: Eager, is_blocking: bool) -> None:
        self.jobs, self._eager, self._is_blocking = self, eager, is_blocking

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError(f"jobs.{name} needs a node, and the app is in eager mode")

    async def create(self, queue: str, payload: Any = None, **options: Any) -> client.Job:
        new = NewJob(queue, payload, **options)
        if queue not in self._eager.tasks or new.tasks or new.target or new.payload_ref:
            raise RuntimeError(f"eager mode cannot run this job in queue {queue!r}: it needs a handler, and no flow, callback or blob")
        if new.parent is not None and new.parent not in self._eager.open_parents:
            raise NotFound(f"{new.parent} is not an open parent, and in eager mode a parent runs as soon as it is closed")
        claimed = local_claim(new.replace(payload=unseal(self._eager.tasks[queue]._producer.codec, new.payload_raw)))
        if not new.wait_for_children:
            return await self._finish(claimed)
        self._eager.open_parents[claimed.job_id], self._eager.children[claimed.job_id] = claimed, []
        if new.when != "ended":
            self._eager.strict_parents.add(claimed.job_id)
        return client.Job(job_id=claimed.job_id, queue=queue, status="SCHEDULED", fire_at=datetime.now(UTC), children=Children())

    async def _create(self, new: NewJob) -> client.Job:
        return await self.create(**msgspec.structs.asdict(new))

    async def create_many(self, jobs: Iterable[NewJob | Mapping[str, Any]], **_: Any) -> tuple[client.Job, ...]:
        return tuple([await self.create(**(msgspec.structs.asdict(job) if isinstance(job, NewJob) else job)) for job in jobs])

    async def close(self, job_id: str) -> client.Job:
        """Run a parent, whose children have already run."""
        if (claimed := self._eager.open_parents.pop(job_id, None)) is None:
            return await self.wait(job_id)
        statuses = [child.status for child in self._eager.children[job_id]]
        counts = Children(total=len(statuses), succeeded=statuses.count("SUCCEEDED"), dead=statuses.count("DEAD"))
        try:
            if counts.dead and job_id in self._eager.strict_parents:
                error = {"code": "children_failed", "message": f"{counts.dead} of {counts.total} children did not succeed"}
                return self._store(replace(claimed, children=counts), "DEAD", None, error)
            return await self._finish(replace(claimed, children=counts))
        finally:
            self._eager.strict_parents.discard(job_id)
            del self._eager.children[job_id]

    async def cancel(self, job_id: str) -> None:
        self._eager.open_parents.pop(job_id, None)
        self._eager.children.pop(job_id, None)
        self._eager.strict_parents.discard(job_id)

    async def list(self, *, parent: str, status: str | None, queue: str | None, **_: Any) -> client.Page[client.Job]:
        children = (job for job in self._eager.children[parent] if status in (None, job.status) and queue in (None, job.queue))
        return client.Page(items=tuple(children), next_cursor=None)

    async def _finish(self, claimed: ClaimedJob, task: Task[Any] | None = None) -> client.Job:
        task, job = task or self._eager.tasks[claimed.queue]._for_job(claimed), local_job(claimed)
        token = CURRENT.set(job)
        try:
            end = succeeded(claimed.lease_token, await self._run(task, job))
        except BaseException as error:
            if job._signs.verdict is None or not isinstance(deciding_error(error), Stopped):
                raise
        finally:
            CURRENT.reset(token)
        if job._signs.verdict is not None:
            raise job._signs.verdict
        return self._store(claimed, "SUCCEEDED" if end.outcome == "succeeded" else "DEAD", end.result, end.error)

    def _store(self, claimed: ClaimedJob, status: Literal["SUCCEEDED", "DEAD"], result: Any, error: Any) -> client.Job:
        kept = self._eager.finished
        kept[claimed.job_id] = done = client.Job(
            **{name: getattr(claimed, name) for name in ("job_id", "queue", "attempt", "fire_at", "payload_raw", "labels", "job_key")},
            parent=claimed.parent,
            children=claimed.children,
            status=status,
            result_raw=msgspec.Raw(encode_json(result)),
            last_error_raw=msgspec.Raw(encode_json(error)),
        )
        if claimed.parent in self._eager.children:
            self._eager.children[claimed.parent].append(done)
        if len(kept) > _JOBS_KEPT_MAX:
            del kept[next(iter(kept))]
        return done

    async def _run(self, task: Task[Any], job: Job[Any]) -> Any:
        if isinstance(task, BatchTask):  # As in a worker, the hooks do not see an exception that the handler has listed.
            return only_result(await self._call(task.kind, partial(task._outcomes_of, [job]), job) or [None])
        return await self._call(task.kind, task, job)

    async def _call(self, kind: Kind, handler: Callable[[Job[Any]], Any], job: Job[Any]) -> Any:
        hooks = self._eager.hooks
        if kind is Kind.COROUTINE:
            return _run_to_completion(lambda: hooks.call(handler, job)) if self._is_blocking else await hooks.call(handler, job)
        if self._is_blocking:
            return contextvars.copy_context().run(hooks.call_blocking, handler, job, _event_loop)
        loop = asyncio.get_running_loop()
        return await asyncio.to_thread(hooks.call_blocking, handler, job, lambda: loop)

    async def wait(self, job: client.Job | str, **_: Any) -> client.Job:
        if (found := self._eager.finished.get(job) if isinstance(job, str) else job) is None:
            raise NotFound(f"{job} is not among the last {_JOBS_KEPT_MAX} jobs that ran in eager mode")
        if found.status != "SUCCEEDED":
            raise client.JobFailed(found)
        return found

    # No job is ever unfinished, so there is none to find or cancel.

    async def iterate(self, **_: Any) -> AsyncIterator[client.Job]:
        return
        yield

    async def cancel_by_key(self, _queue: str, _job_key: str) -> int:
        return 0


def _run_to_completion(start: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    """Run a coroutine for synchronous code, even if this thread has an event loop."""

    async def run() -> Any:
        return await start()

    if "django.db" in sys.modules and asyncio._get_running_loop() is None:
        from asgiref.sync import async_to_sync

        return async_to_sync(run)()  # hands the ORM's queries back to this thread, which has the test's transaction
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(contextvars.copy_context().run, asyncio.run, run()).result()
