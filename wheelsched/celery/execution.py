"""Follows each task through a Celery worker's pool, so that its job has the task's real outcome.

Celery acknowledges an ordinary task when it starts, and does not run it again if the worker dies. The node must know of that before the
task has any effect, so the thread or process that runs the task first acknowledges its attempt. An `acks_late` task skips this step.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery.concurrency import solo, thread
from celery.exceptions import Ignore, Reject, Retry, TimeLimitExceeded
from celery.worker import state

from wheelsched.celery.broker import Broker
from wheelsched.celery.consumer import JobConsumer
from wheelsched.celery.leases import Delivery
from wheelsched.celery.messages import describe_failure
from wheelsched.core.errors import NotFound, StaleLease

log = logging.getLogger("wheelsched.celery")

# An attempt's time limit counts from its claim. A task that has waited this long in the worker is claimed afresh.
_PREFETCHED_S_MAX: Final = 3_600.0
# The delay before a task is offered again if its attempt could not be acknowledged.
_UNACKNOWLEDGED_DELAY_S: Final = 2.0


@dataclass(frozen=True, slots=True)
class _NotStarted:
    """What the pool returns for a task that must not run now. `problem` says why its attempt could not be acknowledged."""

    problem: str = ""


@dataclass(frozen=True, slots=True)
class _AcknowledgeFirst:
    """Runs a task once its attempt has been acknowledged. It is pickled for a pool process."""

    broker: Broker
    token: str
    target: Callable[..., Any]

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        try:
            if self.broker.client.acknowledge(self.token).cancel_requested:
                return _NotStarted()
        except (StaleLease, NotFound):
            return _NotStarted()
        except Exception as error:  # This includes the task's soft time limit.
            return _NotStarted(str(error) or type(error).__name__)
        return self.target(*args, **kwargs)


def _skip(*args: Any, **kwargs: Any) -> _NotStarted:
    return _NotStarted()


class Execution:
    """One task in the pool. `options` are the arguments of the pool's `apply_async`, whose callbacks are the request's methods."""

    def __init__(self, request: Any, delivery: Delivery, jobs: JobConsumer, broker: Broker, options: dict[str, Any]) -> None:
        self.request = request
        self.delivery = delivery
        self._jobs = jobs
        self._leases = jobs.leases
        self._broker = broker
        self._options = options
        self._is_accepted = False
        self._is_requeued = False
        self._is_killed = False
        # Celery sends a rejection to kombu later, from its event loop. The outcome needs to know of it at once.
        self._reject, request.on_reject = request.on_reject, self._on_reject

    def submit(self, pool: Any, apply_async: Callable[..., Any], target: Callable[..., Any]) -> Any:
        self.delivery.is_dispatched = True
        if not self.request.task.acks_late:
            target = _AcknowledgeFirst(self._broker, self.delivery.job.lease_token, target)
        if pool.is_green or isinstance(pool, solo.TaskPool | thread.TaskPool):
            target = self._checked(target)  # These pools keep a task waiting after they have been given it.
        elif not self._begin():
            target = _skip
        callbacks = {
            "accept_callback": self._on_accepted,
            "callback": self._on_returned,
            "error_callback": self._on_error,
            "timeout_callback": self._on_timeout,
        }
        return apply_async(target, **self._options | callbacks)

    def _checked(self, target: Callable[..., Any]) -> Callable[..., Any]:
        def run(*args: Any, **kwargs: Any) -> Any:
            if not self._begin():
                return _NotStarted()
            try:
                return target(*args, **kwargs)
            except (Exception, SystemExit) as error:  # These pools call no callback for an exception that Celery's tracer lets through.
                self._is_requeued = isinstance(error, Reject) and error.requeue and self.request.task.acks_late
                self._finish(error, ExceptionInfo().traceback)
                raise

        return run

    def _begin(self) -> bool:
        """Return whether the task may start, and if so, keep its job from being released."""
        delivery, now_s = self.delivery, time.monotonic()
        if delivery.is_lost or now_s - delivery.renewed_s >= self._broker.lease_s or now_s - delivery.claimed_s > _PREFETCHED_S_MAX:
            return False
        if delivery.cancel_seen_s is not None or "revoked" in delivery.job.labels or self.request.id in state.revoked:
            return False
        return self._leases.begin(delivery)

    def _on_reject(self, logger: Any, errors: Any, requeue: bool) -> None:
        self._is_requeued = requeue
        self._reject(logger, errors, requeue)

    def _on_accepted(self, *args: Any, **kwargs: Any) -> None:
        self._is_accepted = True
        if not self.request.task.acks_late:
            self._jobs.make_room(self.delivery.message.delivery_tag)
        self._options["accept_callback"](*args, **kwargs)

    def _on_returned(self, result: Any, **kwargs: Any) -> None:
        if isinstance(result, _NotStarted):
            self._give_back(result.problem)
            return
        # The thread and green pools pass a bare description if the task raised something like SystemExit.
        failure = result if isinstance(result, ExceptionInfo) else result[1] if result[0] else None
        # A green pool returns this for a greenlet that was killed, which may be before the request has noted why.
        self._is_killed = failure is None and result[0] is False
        try:
            self._options["callback"](result, **kwargs)
        finally:
            self._finish(*((None, "") if failure is None else _cause_of(failure)))

    def _on_error(self, failure: Any, **kwargs: Any) -> None:
        try:
            self._options["error_callback"](failure, **kwargs)
        finally:
            self._finish(*_cause_of(failure))

    def _on_timeout(self, soft: bool, timeout: float) -> None:
        try:
            self._options["timeout_callback"](soft, timeout)
        finally:
            if not soft:
                self._finish(TimeLimitExceeded(timeout), "")

    def _give_back(self, problem: str) -> None:
        state.task_ready(self.request)
        self._jobs.make_room(self.delivery.message.delivery_tag)
        if problem:
            log.warning("Task %s will be delivered again, because it could not be acknowledged: %s", self.request.humaninfo(), problem)
        # The acknowledgement may have arrived after all. A snooze returns the job even then, whereas a plain release would end it.
        self._leases.release(self.delivery, _UNACKNOWLEDGED_DELAY_S if problem else None)

    def _finish(self, error: BaseException | None, traceback: str) -> None:
        """Report the task's outcome. `error` is None if it returned."""
        request, delivery = self.request, self.delivery
        self._jobs.make_room(delivery.message.delivery_tag)
        request.on_reject = self._reject  # Without this cycle, the task's arguments are freed at once.
        if request._already_revoked or (self._is_killed and not state.should_terminate):
            self._leases.complete(delivery, "cancelled")
        elif request._already_cancelled or self._is_killed:
            self.interrupt()
        elif error is None:
            self._leases.complete(delivery, "succeeded")
        elif isinstance(error, Retry):
            self._leases.complete(delivery, "succeeded", result={"state": "RETRY", "reason": str(error)[:500]})
        elif isinstance(error, Ignore):
            self._leases.complete(delivery, "succeeded", result={"state": "IGNORED"})
        else:
            described = describe_failure(_name_of(error), _message_of(error), traceback)
            self._leases.complete(delivery, "retryable_failure" if self._is_requeued else "fatal_failure", error=described)

    def interrupt(self) -> None:
        """Settle a task that the worker has stopped or abandoned, as in a cold shutdown."""
        if self.request.task.acks_late:
            self._leases.release(self.delivery)
        elif self._is_accepted:
            error = describe_failure("worker_lost", "the worker shut down while the task was running")
            self._leases.complete(self.delivery, "fatal_failure", error=error)
        else:
            self._leases.abandon(self.delivery)


def _cause_of(failure: Any) -> tuple[BaseException, str]:
    """Return the exception and traceback in billiard's description of a failure."""
    error = failure.exception
    return error.exc if isinstance(error, ExceptionWithTraceback) else error, failure.traceback or ""


def _name_of(error: BaseException) -> str:
    kind = type(error)
    return kind.__qualname__ if kind.__module__ == "builtins" else f"{kind.__module__}.{kind.__qualname__}"


def _message_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(the exception's message could not be formatted)"
