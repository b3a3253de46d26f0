"""`client.jobs`: create, look at and change jobs."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, Final, Literal, TypedDict, Unpack

import msgspec

from wheelsched import tracing
from wheelsched.client.blobs import as_sent, by_reference, holding
from wheelsched.client.calls import BatchFailed, Calls, at_version, given, item_error, paging
from wheelsched.client.encoding import encode_json, encode_object, format_instant, path_segment
from wheelsched.client.insight import BulkResult, Waiting
from wheelsched.client.transport import Repeat
from wheelsched.client.types import Attempt, Event, Job, Page
from wheelsched.contract.names import BulkVerb, PriorityName
from wheelsched.core.errors import NotFound, WheelschedError
from wheelsched.core.limits import BATCH_ITEMS_MAX, PAGE_MAX


class RetryPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """How often an attempt that failed is repeated; what is None is left to the server (6 attempts, 10 s, 600 s)."""

    max_attempts: int | None = None
    initial_backoff_s: float | None = None
    max_backoff_s: float | None = None


class WorkOptions(TypedDict, total=False):
    """What a job and each run of a schedule may say. `window_s` makes a job flexible: it starts inside that window.

    `tasks` makes it a flow. Each of them may have `after`, `when`, `queue`, `payload` and the other options here."""

    payload_ref: str | None  # instead of a payload: what `put_blob` gave
    window_s: float | None
    priority: PriorityName | None
    target: Mapping[str, Any] | None
    tasks: Mapping[str, Mapping[str, Any]] | None
    retry: RetryPolicy | Mapping[str, Any] | None
    timeout_s: float | None
    start_deadline_s: float | None
    labels: Mapping[str, str] | None


class JobOptions(WorkOptions, total=False):
    """`NewJob` has the same. `run_at` and `delay_s` exclude each other; neither: now."""

    run_at: datetime | str | None
    delay_s: float | None
    idempotency_key: str | None


class JobChanges(TypedDict, total=False):
    """What may be changed of a job that is SCHEDULED. None, where a field takes it, is its default."""

    payload: Any
    payload_ref: str
    run_at: datetime | str
    delay_s: float
    window_s: float | None
    priority: PriorityName | None
    retry: RetryPolicy | Mapping[str, Any]
    timeout_s: float
    labels: Mapping[str, str] | None


class _Filter(TypedDict, total=False):
    """Which jobs: `from_at` (inclusive) and `to_at` (exclusive) bound `fire_at`."""

    queue: str | None
    status: str | Sequence[str] | None
    labels: Mapping[str, str] | None
    schedule: str | None
    from_at: datetime | str | None
    to_at: datetime | str | None


class Listed(_Filter, total=False):
    """`desc`: the newest first. `basic`: `error_summary` in place of payload, result, progress and error."""

    order: Literal["asc", "desc"] | None
    view: Literal["full", "basic"] | None


class Chosen(_Filter, total=False):
    """`error_group`: as `dead_letters.errors` gives it."""

    error_group: str | None


class Work(msgspec.Struct, frozen=True, kw_only=True):
    """`WorkOptions` as a value; None: the server's default."""

    payload_ref: str | None = None
    window_s: float | None = None
    priority: PriorityName | None = None
    target: Mapping[str, Any] | None = None
    tasks: Mapping[str, Mapping[str, Any]] | None = None
    retry: RetryPolicy | Mapping[str, Any] | None = None
    timeout_s: float | None = None
    start_deadline_s: float | None = None
    labels: Mapping[str, str] | None = None


class _TimedWork(Work, frozen=True, kw_only=True):
    run_at: datetime | str | None = None
    delay_s: float | None = None
    idempotency_key: str | None = None


class NewJob(_TimedWork, frozen=True):
    """A job to be created: what `create` takes, as a value for `create_many`. None: the server's default."""

    queue: str
    payload: Any = None

    def body(self) -> dict[str, Any]:
        """The members of the request, without the key; raises ValueError or TypeError for what must not be sent."""
        timed = time_of(self.run_at, self.delay_s)
        return {"queue": self.queue, **timed, **work_of({name: getattr(self, name) for name in WORK}), **payload_of(self.payload)}


WORK: Final = Work.__struct_fields__
# At a rate, so many seconds' worth are sent at a time: whoever stops leaves the rest as it is.
_RATE_STEP_S: Final = 10
_DEFAULTS: Final = {"window_s": 0, "priority": "default", "labels": {}}


def time_of(run_at: datetime | str | None, delay_s: float | None) -> dict[str, Any]:
    if run_at is not None and delay_s is not None:
        raise ValueError("run_at and delay_s exclude each other; give one of them")
    return given(run_at=None if run_at is None else format_instant(run_at), delay_s=delay_s)


def payload_of(payload: Any) -> dict[str, Any]:
    return {} if payload is None else {"payload": msgspec.Raw(encode_json(payload))}


def work_of(options: Mapping[str, Any]) -> dict[str, Any]:
    """The contract's members of `WorkOptions`; what is None is left out."""
    body = given(**options)
    if (window_s := body.pop("window_s", None)) is not None:
        body["timing"] = {"class": "flexible", "window_s": window_s} if window_s else {"class": "precise"}
    if isinstance(retry := body.get("retry"), RetryPolicy):
        body["retry"] = given(**{name: getattr(retry, name) for name in RetryPolicy.__struct_fields__})
    if "tasks" in body:
        body["tasks"] = msgspec.Raw(encode_object({name: _task(task) for name, task in body["tasks"].items()}))
    return body


def _task(task: Mapping[str, Any]) -> msgspec.Raw:
    # A payload of None is one: left out, the task would have the flow's.
    payload = {"payload": msgspec.Raw(encode_json(task["payload"]))} if "payload" in task else {}
    return msgspec.Raw(encode_object(work_of(task) | payload))


class _JobPage(msgspec.Struct):
    jobs: tuple[Job, ...]
    next_cursor: str | None = None


class _Attempts(msgspec.Struct):
    attempts: tuple[Attempt, ...]


class _Events(msgspec.Struct):
    events: tuple[Event, ...]


class _Created(msgspec.Struct):
    status: int
    job: Job | None = None
    problem: dict[str, Any] | None = None

    def value(self) -> Job | WheelschedError:
        return self.job if self.job is not None else item_error(self.status, self.problem)


async def job_page(calls: Calls, path: str, query: Sequence[tuple[str, str]]) -> Page[Job]:
    page = await calls.ask("GET", path, _JobPage, query=query)
    return Page(items=page.jobs, next_cursor=page.next_cursor)


def _path(job_id: str) -> str:
    return "/v1/jobs/" + path_segment(job_id)


class Jobs:
    """`client.jobs`."""

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    async def create(self, queue: str, payload: Any = None, **options: Unpack[JobOptions]) -> Job:
        """Create a job; when this returns it is on disk on a majority. `NewJob` names the options.

        With an `idempotency_key` used before for the same job the answer is that job; for another job `IdempotencyKeyReused`.
        A payload above 64 KiB goes as a blob, here and in every call that takes one.
        """
        new = NewJob(queue, payload, **options)
        body = await by_reference(self._calls, encode_object(new.body()))
        with tracing.creating((queue,)):
            job = await self._calls.ask("POST", "/v1/jobs", Job, body=body, **self._calls.once(new.idempotency_key))
            tracing.created(job.job_id)
        return as_sent(job, payload)

    async def create_many(
        self, jobs: Iterable[NewJob | Mapping[str, Any]], *, spread_s: float | None = None, return_errors: bool = False
    ) -> tuple[Job | WheelschedError, ...]:
        """Create many jobs, 1,000 items or 32 MiB a request, and give them back in order. A mapping has `NewJob`'s fields.

        Each job stands for itself: what was refused for the moment is tried again alone. Raises `BatchFailed`, with all results,
        if any was not created; with `return_errors` the error stands in the job's place instead. A request that failed as a whole
        ends the call: its jobs and the ones after it have that error. `spread_s` spreads the start of the jobs over a window.
        """
        wanted = [job if isinstance(job, NewJob) else NewJob(**job) for job in jobs]
        keys = [self._calls.key(job.idempotency_key) for job in wanted]
        items = [encode_object({**job.body(), **given(idempotency_key=key)}) for job, key in zip(wanted, keys, strict=True)]
        items = [await by_reference(self._calls, item) for item in items]
        tail = b"" if spread_s is None else b',"spread_s":' + encode_json(spread_s)
        repeat = Repeat.REFUSED if None in keys else Repeat.ALWAYS
        with tracing.creating((job.queue for job in wanted), count=len(wanted)):
            results = await self._calls.send_many("/v1/jobs:batch", "jobs", items, _Created, tail=tail, repeat=repeat)
        results = tuple(as_sent(job, new.payload) if isinstance(job, Job) else job for job, new in zip(results, wanted, strict=True))
        if not return_errors and any(isinstance(result, WheelschedError) for result in results):
            raise BatchFailed(results)
        return results

    async def get(self, job_id: str, *, fetch_blob: bool = True) -> Job:
        """The job, never stale: it shows every write answered before. With its payload, also where that is a blob. Raises `NotFound`."""
        job = await self._calls.ask("GET", _path(job_id), Job)
        return holding(job, await self.payload(job_id)) if job.payload_ref and fetch_blob else job

    async def set(self, job_id: str, *, if_version: int | None = None, **changes: Unpack[JobChanges]) -> Job:
        """Change a job that is SCHEDULED; what is not named stays, also of `retry`, and None returns a field to its default.

        Raises `JobNotScheduled` past that state and `VersionMismatch` where the job's version is not `if_version`.
        """
        members: dict[str, Any] = {name: _DEFAULTS.get(name) if value is None else value for name, value in changes.items()}
        body = time_of(members.pop("run_at", None), members.pop("delay_s", None))
        if "payload" in members:
            body["payload"] = msgspec.Raw(encode_json(members.pop("payload")))
        sent = await by_reference(self._calls, encode_object({**body, **work_of(members)}))
        return as_sent(await self._calls.ask("PATCH", _path(job_id), Job, body=sent, **at_version(if_version)), changes.get("payload"))

    async def cancel(self, job_id: str) -> Job:
        """Cancel a job: CANCELLED if it had not started, CANCEL_REQUESTED if it runs. Raises `JobFinished` past that."""
        return await self._calls.ask("DELETE", _path(job_id), Job)

    async def run(self, job_id: str) -> Job:
        """Fire a waiting job now. Raises `JobFinished`."""
        return await self._calls.ask("POST", _path(job_id) + ":run", Job)

    async def redrive(self, job_id: str) -> Job:
        """Make a DEAD job run again. Raises `JobFinished` for a job in another state."""
        # Repeated after an unknown outcome it would be refused: the job is no longer DEAD.
        return await self._calls.ask("POST", _path(job_id) + ":redrive", Job, repeat=Repeat.REFUSED)

    async def clear(self, job_id: str, tasks: Sequence[str] | None = None, *, following: bool = True) -> Job:
        """Run tasks of a flow again, and with `following` all that come after them; without `tasks` all that did not succeed.

        Raises `TaskRunning` where one of them has not ended.
        """
        body = encode_object(given(tasks=tasks, following=following))
        # Repeated after an unknown outcome, it might run a task a third time.
        return await self._calls.ask("POST", _path(job_id) + ":clear", Job, body=body, repeat=Repeat.REFUSED)

    async def task_result(self, flow_run: str, task: str) -> Any:
        """The result of a flow's task; None where it has none, or no more. Raises `NotFound` without such a flow or task."""
        found = (await self.get(flow_run, fetch_blob=False)).tasks.get(task)
        if found is None:
            raise NotFound(f"{flow_run} has no task {task}")
        if found.job_id is None or found.finished_at is None:
            return None
        try:
            return (await self.get(found.job_id, fetch_blob=False)).result
        except NotFound:
            return None

    async def discard(self, job_id: str) -> None:
        """Remove a DEAD job for good. Raises `JobFinished` for a job in another state."""
        await self._calls.transport.call("POST", _path(job_id) + ":discard", echo=NotFound)

    async def change_many(
        self,
        verb: BulkVerb,
        job_ids: Sequence[str] | None = None,
        *,
        dry_run: bool = False,
        rate_per_s: float | None = None,
        on_progress: Callable[[BulkResult], object] | None = None,
        **chosen: Unpack[Chosen],
    ) -> BulkResult:
        """Cancel, run, redrive or discard these jobs, or all that match a filter now; `dry_run` only counts.

        `rate_per_s`: of a redrive, so many a second; it returns when the last have been sent. `on_progress` is told the sums so far.
        """
        total, next_s = BulkResult(), 0.0
        options = {"dry_run": True} if dry_run else _paced(verb, rate_per_s)
        for choice in _choices(job_ids, chosen):
            while True:
                if (wait_s := next_s - time.monotonic()) > 0:
                    await self._calls.transport.pause(wait_s)
                began_s, body = time.monotonic(), encode_object(choice | options | given(cursor=total.next_cursor))
                # Without a cursor a repetition would begin anew, and take what has died again meanwhile.
                repeat = Repeat.ALWAYS if dry_run or total.next_cursor else Repeat.REFUSED
                step = await self._calls.ask("POST", f"/v1/jobs:{verb}", BulkResult, body=body, repeat=repeat, timeout_s=self._calls.long_s)
                total, next_s = total + step, began_s + (options.get("spread_s", 0) if step.changed else 0)
                if on_progress is not None:
                    on_progress(total)
                if total.next_cursor is None:
                    break
        return total

    async def waiting(self, job_id: str) -> Waiting:
        """Why the job does not run."""
        return await self._calls.ask("GET", _path(job_id) + "/waiting", Waiting)

    async def payload(self, job_id: str) -> bytes:
        """The job's payload, byte for byte."""
        return (await self._calls.transport.call("GET", _path(job_id) + "/payload", timeout_s=self._calls.long_s)).body

    async def result(self, job_id: str) -> bytes:
        """The same of its result. Raises `NotFound` where there is none."""
        return (await self._calls.transport.call("GET", _path(job_id) + "/result")).body

    async def attempts(self, job_id: str) -> tuple[Attempt, ...]:
        """The job's attempts, oldest first."""
        return (await self._calls.ask("GET", _path(job_id) + "/attempts", _Attempts)).attempts

    async def events(self, job_id: str) -> tuple[Event, ...]:
        """Every transition of the job, oldest first."""
        return (await self._calls.ask("GET", _path(job_id) + "/events", _Events)).events

    async def list(self, *, limit: int | None = None, cursor: str | None = None, **listed: Unpack[Listed]) -> Page[Job]:
        """One page of jobs in the order of `fire_at`."""
        return await job_page(self._calls, "/v1/jobs", _query(**listed) + paging(limit, cursor))

    async def iterate(self, *, page_size: int = PAGE_MAX, **listed: Unpack[Listed]) -> AsyncIterator[Job]:
        """All jobs `list` would give, page by page as they are asked for."""
        cursor: str | None = None
        while True:
            page = await self.list(**listed, limit=page_size, cursor=cursor)
            for job in page.items:
                yield job
            if (cursor := page.next_cursor) is None:
                return


def _paced(verb: BulkVerb, rate_per_s: float | None) -> dict[str, Any]:
    if rate_per_s is None:
        return {}
    if verb != "redrive" or rate_per_s <= 0:
        raise ValueError("rate_per_s is for a redrive, and above 0")
    limit = min(max(int(rate_per_s * _RATE_STEP_S), 1), BATCH_ITEMS_MAX)
    return {"limit": limit, "spread_s": limit / rate_per_s}


def _choices(job_ids: Sequence[str] | None, chosen: Chosen) -> list[dict[str, Any]]:
    members = given(**chosen)
    if (job_ids is None) != bool(members) or isinstance(job_ids, str):
        raise ValueError("give either a list of job_ids or a filter, such as queue=")
    if job_ids is not None:
        return [{"job_ids": job_ids[start : start + BATCH_ITEMS_MAX]} for start in range(0, len(job_ids), BATCH_ITEMS_MAX)]
    if isinstance(members.get("status"), str):
        members["status"] = [members["status"]]
    bounds = {name: format_instant(members.pop(f"{name}_at")) for name in ("from", "to") if f"{name}_at" in members}
    return [{"filter": members | bounds}]


def _query(**listed: Unpack[Listed]) -> list[tuple[str, str]]:
    status, labels = listed.get("status") or (), listed.get("labels") or {}
    query = [("status", name) for name in ([status] if isinstance(status, str) else status)]
    query += [("label", f"{key}:{value}") for key, value in labels.items()]
    query += [(name, value) for name in ("queue", "schedule", "order", "view") if (value := listed.get(name)) is not None]  # type: ignore[misc]
    bounds = (("from", listed.get("from_at")), ("to", listed.get("to_at")))
    return query + [(name, format_instant(at)) for name, at in bounds if at is not None]
