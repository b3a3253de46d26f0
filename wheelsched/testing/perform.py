"""Run a handler in a test, either on a made-up job or on a claimed one. Nothing here needs a node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.client import Children, ClaimedJob, Completion, DataInterval, LogLine, NewJob
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.core.schemas.enums import OutcomeName
from wheelsched.leasing.clock import mono_ms
from wheelsched.testing.threads import TestThreads
from wheelsched.testing.transactions import joining_test_transaction
from wheelsched.worker.attempt.current import local_claim
from wheelsched.worker.attempt.ending import choose_outcome, ending_of
from wheelsched.worker.attempt.hooks import Hooks
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.links import LocalLink
from wheelsched.worker.attempt.phases import Phase
from wheelsched.worker.attempt.retry_rules import attempts_of
from wheelsched.worker.attempt.state import Signs
from wheelsched.worker.execution.batches import Batches
from wheelsched.worker.execution.handlers import Coroutines, Starter
from wheelsched.worker.outcomes import Postponement, StopReason
from wheelsched.worker.payloads.stored_details import with_details
from wheelsched.worker.running.attempts import ABANDON_S, timeout_of
from wheelsched.worker.tasks.batch_task import BatchTask
from wheelsched.worker.tasks.function import Function
from wheelsched.worker.tasks.router import Router
from wheelsched.worker.tasks.task import Kind, Task, kind_of

_LEASE_S: Final = 45


@dataclass(frozen=True, slots=True, kw_only=True)
class Ended:
    """The outcome of an attempt in a test.

    Attributes:
        job: The job that the handler received.
        outcome: `succeeded`, `retryable_failure`, `fatal_failure` or `cancelled`.
        result: What the handler returned, after a round trip through JSON.
        error: The error that a worker would report.
        retry_after_s: The delay that the handler requested with `Retry` or `Snooze`.
        uses_attempt: False after `Snooze(count=False)`.
        exception: What the handler raised.
        progress: The last progress that the handler reported.
        log: The lines that the handler logged.
        status: The job's new status, such as `RETRYING`. Only `TestNode.work_off` sets it.
    """

    job: Job
    outcome: OutcomeName
    result: Any = None
    error: Any = None
    retry_after_s: float | None = None
    uses_attempt: bool = True
    exception: BaseException | None = None
    progress: Any = None
    status: str | None = None
    log: tuple[LogLine, ...] = ()


async def perform(
    handler: Callable[[Job], Any] | Function[..., Any],
    payload: Any = None,
    *,
    blob: bytes | None = None,
    attempt: int = 1,
    max_attempts: int | None = None,
    queue: str = "test",
    labels: Mapping[str, str] | None = None,
    timeout_s: Seconds | None = None,
    cancel_requested: bool = False,
    schedule: str | None = None,
    scheduled_for: datetime | None = None,
    data_interval: DataInterval | None = None,
    trigger: str | None = None,
    flow_run: str | None = None,
    flow_task: str | None = None,
    job_key: str | None = None,
    parent: str | None = None,
    children: Children | None = None,
    checkpoint: Any = None,
    signals: Mapping[str, Any] | None = None,
) -> Ended:
    """Run one handler on a made-up job, without a node, and return the outcome. Exceptions become outcomes, as in a worker.

    A handler runs in this process, even with `processes=True`, so that a test's patches apply. In a Django test, it shares the test's
    transaction. The arguments `attempt`, `max_attempts`, `queue`, `labels`, `cancel_requested`, `schedule`, `scheduled_for`,
    `data_interval`, `trigger`, `flow_run`, `flow_task`, `job_key`, `parent` and `children` set the `Job` properties of the same names.

    Args:
        handler: A `Task`, any function that takes a `Job`, or a `Function`, whose payload is `{"args": [...], "kwargs": {...}}`.
        payload: The job's payload.
        blob: A payload as bytes that need not be JSON, instead of `payload`.
        checkpoint: What an earlier attempt has saved.
        signals: The value of each signal that the job has received, by name. Any other wait or sleep times out at once.
        max_attempts: The default is the task's.
        timeout_s: The attempt's time limit, in real time.
    """
    if isinstance(handler, Function):
        handler = handler.task
    task = handler if isinstance(handler, Task) else Task(queue, handler, kind_of(handler, processes=False))
    if blob is None:
        payload, labels = _as_sent(task, payload, labels)
    now = datetime.now(UTC)
    claimed = ClaimedJob(
        job_id="job_test",
        queue=queue,
        attempt=attempt,
        lease_token="att_test",
        lease_expires_at=now + timedelta(seconds=_LEASE_S),
        idempotency_key="job_test@" + now.strftime("%Y-%m-%dT%H:%M:%SZ"),
        fencing_token=attempt,
        payload_raw=msgspec.Raw(encode_json(payload) if blob is None else blob),
        payload_ref=None if blob is None else "blob_test",
        run_at=now,
        fire_at=now,
        timeout_s=seconds(timeout_s),
        max_attempts=attempts_of(task._retry.policy) if max_attempts is None else max_attempts,
        labels=labels or {},
        defaulted=(),
        schedule=schedule,
        scheduled_for=scheduled_for,
        data_interval=data_interval,
        trigger=trigger,
        flow_run=flow_run,
        flow_task=flow_task,
        job_key=job_key,
        parent=parent,
        children=children,
        checkpoint_raw=msgspec.Raw(encode_json(checkpoint)),
        redelivered=attempt > 1,
    )
    link = LocalLink("always", {name: encode_json(value) for name, value in (signals or {}).items()})
    task = task._for_job(claimed) if isinstance(task, Router) else task
    return await run_attempt(task, claimed, cancel_requested=cancel_requested, link=link)


async def perform_batch(handler: Task[Any], payloads: Iterable[Any]) -> list[Ended]:
    """Run a batch handler on made-up jobs, without a node, and return each job's outcome. If it raises, they run alone, as in a worker.

    Args:
        handler: A task that was registered with `@app.batch`.
        payloads: The payload of each job. More than the task's `max_size` make several batches.
    """
    if not isinstance(handler, BatchTask):
        raise TypeError(f"perform_batch needs a task that was registered with @app.batch, not {handler!r}; use perform")
    claims = []
    for payload in payloads:
        sent, labels = _as_sent(handler, payload, None)
        claimed = local_claim(NewJob(handler.queue, sent, labels=labels))
        claims.append(replace(claimed, max_attempts=attempts_of(handler._retry.policy), defaulted=()))
    return await run_batch(handler, claims)


def _as_sent(task: Task[Any], payload: Any, labels: Mapping[str, str] | None) -> tuple[Any, Mapping[str, str] | None]:
    """Return the payload and the labels that a job would have if `task` had enqueued it."""
    if (schema := task._types.payload) is not None:
        with suppress(TypeError, ValueError):  # A test may pass a payload that only another producer could send.
            payload, details = schema.prepare(payload)
            if details:
                new = with_details(NewJob(task.queue, payload, labels=labels), details, payload, has_codec=False)
                return new.payload, new.labels
    return payload, labels


async def run_batch(
    task: BatchTask, claims: Sequence[ClaimedJob], *, hooks: Hooks | None = None, link: LocalLink | None = None
) -> list[Ended]:
    """Run a batch handler on claimed jobs without waiting for more, and leave it to the caller to report them."""
    async with joining_test_transaction():
        with (
            closing(_starter_for(task, hooks)) as starter,
            closing(Batches({task.kind: starter}, lambda *_: True, has_hooks=bool(hooks and hooks.around))) as batches,
        ):
            return await asyncio.gather(*(_run_with(batches, task, claimed, link=link) for claimed in claims))


async def run_attempt(
    task: Task[Any], claimed: ClaimedJob, *, cancel_requested: bool = False, hooks: Hooks | None = None, link: LocalLink | None = None
) -> Ended:
    """Run the handler of a claimed job, and leave it to the caller to report that."""
    async with joining_test_transaction():
        with closing(_starter_for(task, hooks)) as starter:
            return await _run_with(starter, task, claimed, cancel_requested=cancel_requested, link=link)


def _starter_for(task: Task[Any], hooks: Hooks | None) -> Starter:
    # One that would have a process to itself runs in this one, where a test's patches apply.
    kind = kind_of(task.handler, processes=False) if task.kind is Kind.PROCESS else task.kind
    return Coroutines(hooks) if kind is Kind.COROUTINE else TestThreads(hooks)


async def _run_with(
    starter: Starter, task: Task[Any], claimed: ClaimedJob, *, cancel_requested: bool = False, link: LocalLink | None = None
) -> Ended:
    timeout_s = timeout_of(claimed, task.timeout_s)
    shown: list[bytes] = []
    signs = Signs(None if timeout_s is None else mono_ms() + round(timeout_s * 1000), shown.append, link := link or LocalLink("always"))
    signs.cancel_requested = cancel_requested
    if task.soft_timeout_s is not None:
        signs.soft_deadline_ms = mono_ms() + round(task.soft_timeout_s * 1000)
    job = Job(claimed, signs)
    running = starter.start(task, job)
    try:
        await asyncio.wait({running.future}, timeout=timeout_s)
        if not running.future.done():
            signs.stopped_for = signs.stop_reason(mono_ms()) or StopReason.TIMEOUT
            running.stop()
            await asyncio.wait({running.future})
        signs.enter(Phase.WINDING_UP)
        with suppress(TimeoutError):
            async with asyncio.timeout(None) as limit:
                await running.scope.wind_up(lambda: limit.reschedule(asyncio.get_running_loop().time() + ABANDON_S))
    finally:
        signs.enter(Phase.ENDED)
        running.future.cancel()
    ending = ending_of(job, running.future)
    # After a lost lease a worker reports nothing, but `Ended` needs an outcome.
    end = choose_outcome(job, ending, timeout_s) or Completion(claimed.lease_token, "retryable_failure", ending.completion.error)
    assert isinstance(end, Completion), "only a shutdown releases a job"
    end = task._retry.apply(end, claimed)
    return Ended(
        job=job,
        outcome=end.outcome,
        result=None if end.result is None else decode_json(end.result),
        error=end.error,
        retry_after_s=seconds(end.retry_after_s),
        uses_attempt=not isinstance(end, Postponement),
        exception=None if running.future.cancelled() else ending.error,
        progress=decode_json(shown[-1]) if shown else None,
        log=link.final_log(signs, has_failed=True),
    )
