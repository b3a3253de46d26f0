"""Run a handler in a test, either on a made-up job or on a claimed one. Nothing here needs a node."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import msgspec

from wheelsched.client import Children, ClaimedJob, Completion, DataInterval, LogLine, NewJob
from wheelsched.client.durations import Seconds, seconds
from wheelsched.client.encoding import decode_json, encode_json
from wheelsched.core.schemas.enums import OutcomeName
from wheelsched.leasing.clock import mono_ms
from wheelsched.testing.threads import TestThreads
from wheelsched.worker.attempt.ending import choose_outcome, ending_of
from wheelsched.worker.attempt.hooks import Hooks
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.links import LocalLink
from wheelsched.worker.attempt.phases import Phase
from wheelsched.worker.attempt.retry_rules import attempts_of
from wheelsched.worker.attempt.state import Signs
from wheelsched.worker.execution.handlers import Coroutines, Starter
from wheelsched.worker.outcomes import Postponement, StopReason
from wheelsched.worker.payloads.stored_details import with_details
from wheelsched.worker.running.attempts import ABANDON_S, timeout_of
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
) -> Ended:
    """Run one handler on a made-up job, without a node, and return the outcome. Exceptions become outcomes, as in a worker.

    A plain function runs in a thread, even with `processes=True`, so that a test's patches apply. The arguments `attempt`, `max_attempts`,
    `queue`, `labels`, `cancel_requested`, `schedule`, `scheduled_for`, `data_interval`, `trigger`, `flow_run`, `flow_task`,
    `job_key`, `parent` and `children` set the `Job` properties of the same names.

    Args:
        handler: A `Task`, any function that takes a `Job`, or a `Function`, whose payload is `{"args": [...], "kwargs": {...}}`.
        payload: The job's payload.
        blob: A payload as bytes that need not be JSON, instead of `payload`.
        checkpoint: What an earlier attempt has saved.
        max_attempts: The default is the task's.
        timeout_s: The attempt's time limit, in real time.
    """
    if isinstance(handler, Function):
        handler = handler.task
    task = handler if isinstance(handler, Task) else Task(queue, handler, kind_of(handler, processes=False))
    if blob is None and (schema := task._types.payload) is not None:
        with suppress(TypeError, ValueError):  # A test may pass a payload that only another producer could send.
            payload, details = schema.prepare(payload)
            if details:
                new = with_details(NewJob(queue, payload, labels=labels), details, payload, has_codec=False)
                payload, labels = new.payload, new.labels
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
    return await run_attempt(task._for_job(claimed) if isinstance(task, Router) else task, claimed, cancel_requested=cancel_requested)


async def run_attempt(
    task: Task[Any], claimed: ClaimedJob, *, cancel_requested: bool = False, hooks: Hooks | None = None, link: LocalLink | None = None
) -> Ended:
    """Run the handler of a claimed job, and leave it to the caller to report that."""
    timeout_s = timeout_of(claimed, task.timeout_s)
    shown: list[bytes] = []
    signs = Signs(None if timeout_s is None else mono_ms() + round(timeout_s * 1000), shown.append, link := link or LocalLink("always"))
    signs.cancel_requested = cancel_requested
    if task.soft_timeout_s is not None:
        signs.soft_deadline_ms = mono_ms() + round(task.soft_timeout_s * 1000)
    job = Job(claimed, signs)
    # One that would have a process to itself gets a thread: what a test has patched holds there, too.
    starter: Starter = Coroutines(hooks) if task.kind is Kind.COROUTINE else TestThreads(hooks)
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
        starter.close()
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
