"""Follows each task through a Celery worker's pool, so that its job has the task's real outcome."""

from __future__ import annotations

import time
import weakref
from collections.abc import Callable
from typing import Any, Final

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from billiard.pool import ApplyResult
from celery.concurrency import solo, thread
from celery.exceptions import Ignore, Reject, Retry, TimeLimitExceeded, WorkerLostError
from celery.worker import state

from wheelsched.celery import redrives
from wheelsched.celery.consumer import JobConsumer
from wheelsched.celery.leases import Delivery
from wheelsched.celery.messages import describe_failure

# An attempt's time limit counts from its claim. A task that has waited this long in the worker is claimed afresh.
_PREFETCHED_S_MAX: Final = 3_600.0
# A snooze returns a job even if its attempt was acknowledged, whereas a plain release would end it.
_AT_ONCE_S: Final = 0.001


def runs_in_worker_process(pool: Any) -> bool:
    return bool(pool.is_green) or isinstance(pool, solo.TaskPool | thread.TaskPool)


class Execution:
    """One task on its way through the pool.

    `target` and `options` are the arguments of the pool's `apply_async`, whose callbacks are the request's methods. `on_end` is called
    when the task no longer needs a slot.
    """

    def __init__(self, request: Any, target: Callable[..., Any], options: dict[str, Any], on_end: Callable[[Execution], None]) -> None:
        self.request = request
        self.delivery: Delivery = request.message.delivery
        self.delivery.is_dispatched = True
        self.is_submitted = False
        self.is_accepted = False
        self.is_stopping = False
        self._jobs: JobConsumer = request.message.channel.jobs
        self._leases = self._jobs.leases
        self._target = target
        self._options = options
        self._on_end = on_end
        self._is_requeued = False
        self._is_killed = False
        self._is_interrupted = False
        self._is_expected = False
        # Celery sends a rejection to kombu later, from its event loop. The outcome needs to know of it at once.
        self._reject, request.on_reject = request.on_reject, self._on_reject
        request.cancel = self._cancel
        if self.delivery.has_failed_chord:
            options["args"] = redrives.without_chord(request, options["args"])

    def begin(self, lease_s: float) -> bool:
        """Return whether the task may start, and if so, keep its job from being released."""
        delivery, now_s = self.delivery, time.monotonic()
        if delivery.is_lost or now_s - delivery.renewed_s >= lease_s or now_s - delivery.claimed_s > _PREFETCHED_S_MAX:
            return False
        return delivery.cancel_seen_s is None and "revoked" not in delivery.job.labels and self._leases.begin(delivery)

    def submit(self, pool: Any, apply_async: Callable[..., Any]) -> None:
        """Give the task to the pool, unless it was revoked or has expired while it waited."""
        if self.request.revoked():
            self._finish(None, "")
            return
        callbacks = {
            "accept_callback": self._on_accepted,
            "callback": self._on_returned,
            "error_callback": self._on_error,
            "timeout_callback": self._on_timeout,
        }
        self.is_submitted = True
        result = apply_async(self._run if runs_in_worker_process(pool) else self._target, **self._options | callbacks)
        if hasattr(result, "terminate"):
            self.request._apply_result = weakref.ref(result)
        if isinstance(result, ApplyResult):
            result.discard = self._discard_unless_sent

    def _discard_unless_sent(self) -> None:
        """When its consumer stops, the prefork pool discards each task whose acceptance it has not read, even if a process will run it."""
        result = self.request._apply_result()
        if result._write_to is None:
            ApplyResult.discard(result)
            self.give_back()

    def _run(self, *args: Any, **kwargs: Any) -> Any:
        try:
            return self._target(*args, **kwargs)
        except (Exception, SystemExit) as error:  # These pools call no callback for an exception that Celery's tracer lets through.
            self._is_requeued = isinstance(error, Reject) and error.requeue and self.request.task.acks_late
            self._finish(error, ExceptionInfo().traceback)
            raise

    def _on_reject(self, logger: Any, errors: Any, requeue: bool) -> None:
        self._is_requeued = requeue
        self._reject(logger, errors, requeue)

    def _cancel(self, *args: Any, **kwargs: Any) -> None:
        """Note that the worker is stopping a task that was not revoked. A greenlet can end before its request has noted that."""
        self._is_interrupted = True
        type(self.request).cancel(self.request, *args, **kwargs)

    def _on_accepted(self, *args: Any, **kwargs: Any) -> None:
        self.is_accepted = True
        if not self.request.task.acks_late:
            self._jobs.make_room(self.delivery.message.delivery_tag)
        self._options["accept_callback"](*args, **kwargs)

    def _on_returned(self, result: Any, **kwargs: Any) -> None:
        # The thread and green pools pass a bare description if the task raised something like SystemExit.
        failure = result if isinstance(result, ExceptionInfo) else result[1] if result[0] else None
        # A green pool returns this for a greenlet that was killed, which may be before the request has noted why.
        self._is_killed = failure is None and result[0] is False
        self._is_expected = failure is not None and issubclass(failure.type, self.request.task.throws or ())
        try:
            self._options["callback"](result, **kwargs)
        finally:
            self._finish(*((None, "") if failure is None else _cause_of(failure)))

    def _on_error(self, failure: Any, **kwargs: Any) -> None:
        # When a process dies, Celery may retry its task or find that it had succeeded. Only the request's event reveals that.
        error: BaseException | None
        error, traceback = _cause_of(failure)
        send_event = self.request.send_event

        def note_event(type: str, **fields: Any) -> None:
            nonlocal error
            if type == "task-succeeded":
                error = None
            elif type == "task-retried":
                error = Retry(str(error))
            send_event(type, **fields)

        self.request.send_event = note_event
        try:
            self._options["error_callback"](failure, **kwargs)
        finally:
            del self.request.send_event
            self._finish(error, traceback)

    def _on_timeout(self, soft: bool, timeout: float) -> None:
        try:
            self._options["timeout_callback"](soft, timeout)
        finally:
            if not soft:
                self._finish(TimeLimitExceeded(timeout), "")

    def give_back(self) -> None:
        """Return the job of a task that has not started, and will not start here."""
        self._leases.release(self.delivery, _AT_ONCE_S if self.delivery.may_be_running else None)
        self._end()

    def _end(self) -> None:
        if self.request in state.reserved_requests:
            state.task_ready(self.request)
        self.request.on_reject = self._reject  # Without these cycles, the task's arguments are freed at once.
        vars(self.request).pop("cancel", None)
        self._jobs.make_room(self.delivery.message.delivery_tag)
        self._on_end(self)

    def _finish(self, error: BaseException | None, traceback: str) -> None:
        """Report the task's outcome. `error` is None if it returned."""
        request, delivery = self.request, self.delivery
        self._end()
        # A soft shutdown also cancels the tasks that have finished during it, because Celery reads their results only afterwards.
        is_cancelled = request._already_cancelled and not isinstance(error, Retry | Ignore | None) and not self._is_expected
        if request._already_revoked or (self._is_killed and not (self._is_interrupted or state.should_terminate)):
            self._leases.complete(delivery, "cancelled")
        elif is_cancelled or self._is_killed or (state.should_terminate and isinstance(error, WorkerLostError)):
            self.interrupt()
        elif error is None:
            self._leases.complete(delivery, "succeeded")
        elif isinstance(error, Retry):
            self._leases.complete(delivery, "succeeded", result={"state": "RETRY", "reason": str(error)[:500]})
        elif isinstance(error, Ignore):
            self._leases.complete(delivery, "succeeded", result={"state": "IGNORED"})
        elif self._is_expected and not self._is_requeued:
            reason = f"{_name_of(error)}: {_message_of(error)}"
            self._leases.complete(delivery, "succeeded", result={"state": "FAILURE", "reason": reason[:500]})
        else:
            described = describe_failure(_name_of(error), _message_of(error), traceback)
            self._leases.complete(delivery, "retryable_failure" if self._is_requeued else "fatal_failure", error=described)

    def interrupt(self) -> None:
        """Settle a task that the worker has stopped or abandoned, as in a cold shutdown."""
        # A warm shutdown has read all that the pool had to report, so a task that was not accepted never started.
        is_unstarted = not self.is_accepted and state.should_terminate is None
        if self.request.task.acks_late or is_unstarted:
            self._leases.release(self.delivery, _AT_ONCE_S if self.delivery.is_acknowledged else None)
        elif self.is_accepted:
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
