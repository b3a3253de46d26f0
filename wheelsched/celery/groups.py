"""Publishes the members of a group in batches, while Celery is still preparing the later ones.

A thread sends whatever has accumulated, so a member never waits for a slow generator. `apply_async` returns only when all are durable.
Only this transport's channel uses a `GroupSender`, so a group on another broker is not affected.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from typing import Any, Final

import msgspec
from celery import Task, signals
from celery.exceptions import SoftTimeLimitExceeded
from kombu.exceptions import OperationalError
from kombu.utils.functional import retry_over_time

from wheelsched.celery.broker import Broker
from wheelsched.celery.publishing import BrokerUnavailable, OutgoingJob, kombu_errors
from wheelsched.celery.sending import with_deadline
from wheelsched.client.blocking_transport import finished
from wheelsched.client.creating import batch_items

log = logging.getLogger("wheelsched.celery")

# With payloads of at most 64 KiB, this many always fit in one request.
_WAITING_MAX: Final = 250
# Starting a thread does not pay for fewer members. An error that affects every member also surfaces before any is deferred.
_SENT_ALONE: Final = 2
# How long an interrupted call waits for the members that it has already taken.
_LAST_BATCH_S: Final = 2.0
_PUBLISH_LIMITS: Final = ("retry", "retry_policy", "timeout")

_current: ContextVar[GroupSender | None] = ContextVar("wheelsched_group", default=None)


class _Result(msgspec.Struct):
    status: int


class _Results(msgspec.Struct):
    results: list[_Result]


class GroupSender:
    """Serves one call of a group's `apply_async`. After any failure, the caller's thread sends each unconfirmed member alone."""

    def __init__(self, group: Any, options: Mapping[str, Any]) -> None:
        self._group = group
        self._options = options
        self.owner: tuple[int, int] | None = _this_thread()
        self._broker: Broker | None = None
        self._count = 0
        self._waiting: list[tuple[OutgoingJob, bytes]] = []  # including those that are being sent
        self._changed = threading.Condition()
        self._is_sending = False
        self._error: Exception | None = None

    def defer(self, job: OutgoingJob) -> bool:
        """Take a member for the next batch. If this returns False, the caller must call `flush` and then create the job."""
        self._count += 1
        if self._count == _SENT_ALONE + 1 and self._may_batch():
            self._broker, self._is_sending = job.broker, True
            try:
                threading.Thread(target=self._send_batches, args=(job.broker,), name="wheelsched group", daemon=True).start()
            except RuntimeError:  # No thread can be started while the interpreter exits.
                self._is_sending = False
        if not self._is_sending or self._error is not None or job.broker is not self._broker:
            return False
        if self._has_own_apply_async(job.task_name) or (body := job.plain_body()) is None:
            return False
        with self._changed:
            self._waiting.append((job, body))
            self._changed.notify_all()
            while len(self._waiting) >= _WAITING_MAX and self._is_sending:
                with self._failing_for_good():
                    self._changed.wait()
        return True

    @contextmanager
    def _failing_for_good(self) -> Iterator[None]:
        """Take no more members after an exception. It may be a time limit that has interrupted a wait, which `flush` must not resume."""
        try:
            yield
        except Exception as error:
            self._error = error
            raise

    def _has_own_apply_async(self, task_name: str | None) -> bool:
        """Return whether a task overrides `apply_async`. It may need to see a failure, as celery-singleton does to free its lock."""
        task = self._group.app.tasks.get(task_name)
        return task is not None and getattr(task.apply_async, "__func__", None) is not Task.apply_async

    def _may_batch(self) -> bool:
        # Those who are told that a task was sent may rely on its being stored. A caller's own limits apply to each publish.
        is_observed = signals.after_task_publish.receivers or signals.task_sent.receivers or self._group.app.conf.task_send_sent_event
        return not is_observed and not any(name in self._options or name in self._group.options for name in _PUBLISH_LIMITS)

    def _send_batches(self, broker: Broker) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._waiting or not self._is_sending)
                if not self._is_sending:
                    return
                failed = batch = self._waiting[:]
            try:
                items = batch_items([body for _, body in batch], [job.key for job, _ in batch])
                with broker.within():
                    response = finished(broker.transport.call("POST", "/v1/jobs:batch", body=b'{"jobs":[%b]}' % b",".join(items)))
                results = msgspec.json.decode(response.body, type=_Results).results
                failed = [member for member, result in zip(batch, results, strict=True) if result.status not in (200, 201)]
            except Exception as error:
                log.debug("The rest of a group is sent one task at a time, because a batch has failed: %s", error)
            finally:
                with self._changed:
                    self._waiting[: len(batch)] = failed
                    self._is_sending &= not failed
                    self._changed.notify_all()

    def flush(self) -> None:
        """Wait until every deferred member is durable. If one cannot be created, this and every later call raises its error."""
        if self._error is not None:
            raise self._error
        with self._failing_for_good():
            with self._changed:
                self._changed.wait_for(lambda: not (self._waiting and self._is_sending))
            while self._waiting:
                _send_alone(self._group.app, self._waiting.pop(0)[0])

    def close(self) -> None:
        """End the thread. After an interruption, first give it a moment to send the deferred members."""
        with self._changed:
            try:
                self._changed.wait_for(lambda: not (self._waiting and self._is_sending), _LAST_BATCH_S)
            finally:
                self.owner, self._is_sending = None, False
                self._changed.notify_all()


@with_deadline
def _send_alone(app: Any, job: OutgoingJob) -> None:
    """Create a member's job. kombu's call has already returned, so this applies the application's retry policy itself."""

    def create() -> None:
        with kombu_errors(), job.broker.within():
            job.create()

    policy = app.conf.task_publish_retry_policy if app.conf.task_publish_retry else {"max_retries": 0}
    limits = {name: policy[name] for name in ("max_retries", "interval_start", "interval_step", "interval_max") if name in policy}
    try:
        retry_over_time(create, BrokerUnavailable, **limits)
    except BrokerUnavailable as error:
        raise OperationalError(str(error)) from error


def _this_thread() -> tuple[int, int]:
    return os.getpid(), threading.get_ident()


def _own_sender() -> GroupSender | None:
    """Return the sender of the group that this thread is publishing. Another thread or process may have a copy of the context."""
    sender = _current.get()
    return sender if sender is not None and sender.owner == _this_thread() else None


def defer(job: OutgoingJob) -> bool:
    """Return whether a group's member will be sent in a batch."""
    return (sender := _own_sender()) is not None and sender.defer(job)


def flush() -> None:
    """Wait for this thread's deferred members, so that another message does not overtake them."""
    if (sender := _own_sender()) is not None:
        sender.flush()


def in_batches(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `group.apply_async`."""

    @wraps(apply_async)
    def apply_in_batches(self: Any, *args: Any, **options: Any) -> Any:
        flush()
        token = _current.set(sender := GroupSender(self, options))
        try:
            result = apply_async(self, *args, **options)
        except SoftTimeLimitExceeded:
            raise
        except Exception:
            sender.flush()  # The members before the one that failed are sent, as they are without batches.
            raise
        else:
            sender.flush()
            return result
        finally:
            _current.reset(token)
            sender.close()

    return apply_in_batches
