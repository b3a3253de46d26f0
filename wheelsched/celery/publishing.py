"""Creates the jobs for a message, once each, however often Celery or kombu tries to publish it."""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

import msgspec
from kombu.exceptions import OperationalError

from wheelsched import tracing
from wheelsched.celery import messages
from wheelsched.celery.broker import TEMPORARY, Broker
from wheelsched.celery.compatibility import is_in_task
from wheelsched.celery.messages import Envelope
from wheelsched.client import JobOptions
from wheelsched.client.blocking_transport import finished
from wheelsched.core.errors import IdempotencyKeyReused, JobFinished, PayloadTooLarge, WheelschedError
from wheelsched.core.limits import PAYLOAD_BYTES_DEFAULT
from wheelsched.core.names import valid_name
from wheelsched.core.placed_keys import new_key
from wheelsched.core.schemas.enums import PriorityName


class BrokerUnavailable(ConnectionError):
    """No node could serve a request. kombu retries after this error, as far as the application's retry policy allows."""


class kombu_errors:  # a context manager, and a class because it is entered for every message
    """Turn the client's errors into those that Celery applications catch."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        if not isinstance(error, WheelschedError):
            return
        if isinstance(error, TEMPORARY):
            raise BrokerUnavailable(error.detail) from error
        if isinstance(error, PayloadTooLarge):
            raise OperationalError(f"the message is too large for wheelsched: {error.detail}") from error
        raise OperationalError(f"wheelsched rejected the request: {error.detail}") from error


class OutgoingJob:
    """The job for a message in one queue. It has its own idempotency key, so `create` is safe to repeat."""

    def __init__(self, broker: Broker, queue: str, message: Envelope, priority: PriorityName) -> None:
        self.broker = broker
        self.key = new_key("")
        task = messages.task_of(message)
        self.task_name = task.name
        self._queue = valid_name(queue)
        self._payload, self._options = messages.to_job(message, task, priority)
        self._options["timeout_s"] = broker.attempt_s

    def plain_body(self) -> bytes | None:
        """Return the JSON that `jobs.create` would send, or None if the job needs a blob, a span or an escape.

        This saves validating the payload again, and lets the caller skip decoding the new job.
        """
        try:
            body = msgspec.json.encode({"queue": self._queue, **self._options, "payload": msgspec.Raw(self._payload)})
        except UnicodeError:
            return None
        return None if len(body) > PAYLOAD_BYTES_DEFAULT or tracing.is_in_use() else body

    def create(self) -> None:
        try:
            self._send()
        except PayloadTooLarge as error:
            # Celery catches the error if the message is a chord's body, so no task would fail.
            if is_in_task() and "job_key" in self._options:
                self._leave_dead_letter(error.detail)
            raise

    def _send(self) -> None:
        if (body := self.plain_body()) is None:
            options: JobOptions = {**self._options, "idempotency_key": self.key}
            self.broker.client.jobs.create(self._queue, self._payload, **options)
            return
        finished(self.broker.transport.call("POST", "/v1/jobs", body=body, headers={"Idempotency-Key": self.key}))

    def _leave_dead_letter(self, reason: str) -> None:
        """Create one job in place of a task that was too large, however often Celery tries. The idempotency key is scoped to the task."""
        with suppress(IdempotencyKeyReused, JobFinished):
            payload, job = messages.unsent_payload(reason), self._options
            self.broker.client.jobs.create(self._queue, payload, job_key=job["job_key"], labels=job["labels"], idempotency_key="unsent")


@dataclass(frozen=True, slots=True)
class _FailedPublish:
    headers: Any
    properties: Any
    task_id: str | None
    jobs: dict[str, OutgoingJob]


_last_failure: ContextVar[_FailedPublish | None] = ContextVar("wheelsched_failed_publish", default=None)


def remember_failure(message: Envelope, jobs: dict[str, OutgoingJob]) -> None:
    """Keep a message's jobs, by queue, for this thread's next try. Some may exist already, and must not get new keys."""
    _last_failure.set(_FailedPublish(message["headers"], message["properties"], messages.task_of(message).id, jobs))


def take_earlier_jobs(broker: Broker, message: Envelope) -> dict[str, OutgoingJob]:
    """Return the jobs of this message's previous try on this broker, if it has had one.

    kombu's tries share their properties. Celery's tries share only their headers, which an application may reuse for other messages.
    """
    if (failed := _last_failure.get()) is None:
        return {}
    _last_failure.set(None)
    is_same_task = failed.headers is message["headers"] and failed.task_id is not None and failed.task_id == messages.task_of(message).id
    is_same_message = is_same_task or failed.properties is message["properties"]
    return {queue: job for queue, job in failed.jobs.items() if is_same_message and job.broker == broker}
