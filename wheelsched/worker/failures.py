"""Logs each failed attempt through standard `logging`, with its exception attached, because that is where error trackers listen."""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, Final, TypeVar

from wheelsched.client import ClaimedJob, Completed, Completion
from wheelsched.worker.outcomes import GiveBack, Retry, Snooze, Stopped, describe, lost_result_reason

log = logging.getLogger("wheelsched.worker")

E = TypeVar("E", bound=BaseException)

# Only the server knows whether a failure makes the job dead. If it takes longer than this to say so, the failure is logged anyway.
STATUS_WAIT_S: Final = 2.0
_CAUSE_LENGTH_MAX: Final = 1_000
_TRACEBACK_LENGTH_MAX: Final = 65_536
_ORIGIN: Final = "_wheelsched_origin"
_FAILED: Final = ("retryable_failure", "fatal_failure")


class ProcessTraceback(Exception):
    """The traceback of an exception in a pool process, as text."""


def with_origin(substitute: E, error: BaseException | None) -> E:
    """Return `substitute`, which a pool process raises in place of `error`, with a description of `error` that survives pickling."""
    if error is not None and not _is_deliberate(error):
        described = describe(error)
        trace = described["traceback"]
        with suppress(Exception):  # formatting reads attributes that a subclass may have changed
            trace = "".join(traceback.format_exception(error))[-_TRACEBACK_LENGTH_MAX:]
        setattr(substitute, _ORIGIN, (described["type"], described["message"], trace))
    return substitute


@lru_cache(maxsize=256)
def _class_named(name: str) -> type[Exception]:
    module, _, qualified = name.rpartition(".")
    return type(qualified, (Exception,), {"__module__": module or "builtins"})


def _raised_by(future: asyncio.Future[Any]) -> BaseException | None:
    """Return what the handler raised. For a pool process this is a stand-in with the same type name, message and traceback text."""
    try:
        error = future.exception()
    except asyncio.CancelledError as cancelled:
        return cancelled  # its traceback shows where the coroutine was waiting
    if error is None or (origin := vars(error).get(_ORIGIN)) is None:
        return error
    name, message, trace = origin
    stand_in = _class_named(name)(message)
    stand_in.__cause__ = ProcessTraceback(f"\n{trace.rstrip()}")
    return stand_in


def _is_deliberate(error: BaseException | None) -> bool:
    return isinstance(error, Retry | Snooze)


@dataclass(slots=True)
class _Failure:
    claimed: ClaimedJob
    completion: Completion
    error: BaseException | None
    timer: asyncio.TimerHandle | None = None  # set until the failure has been logged


class FailureLog:
    """Logs a failed attempt at WARNING, or at ERROR if it made the job dead. `Snooze` and `Retry` are logged only in the second case."""

    def __init__(self) -> None:
        self._unreported: dict[str, _Failure] = {}

    def on_ended(self, claimed: ClaimedJob, future: asyncio.Future[Any], end: Completion | GiveBack | None) -> None:
        """Take note of a handler that has ended. `future` holds its exception, and `end` is what the worker tells the server."""
        error = _raised_by(future)
        if isinstance(end, Completion) and end.outcome in _FAILED:
            self._unreported[claimed.lease_token] = failure = _Failure(claimed, end, error)
            if not _is_deliberate(error):
                failure.timer = asyncio.get_running_loop().call_later(STATUS_WAIT_S, _log_without_status, failure)
        elif error is not None and not _is_deliberate(error) and not _is_stop(error, end):
            # The job was cancelled or its lease was lost, so no failure is reported. The exception is still worth knowing.
            _write(claimed, _cause_of(describe(error)), error, dead=False)

    def on_reported(self, claimed: ClaimedJob, completion: Completion, answer: object) -> None:
        """Log the attempt if it failed, now that the server has responded or the worker has given up on a response."""
        failure = self._unreported.pop(claimed.lease_token, None)
        dead = isinstance(answer, Completed) and answer.status == "DEAD"
        if failure is None:
            if (reason := lost_result_reason(completion.error)) is not None:
                with suppress(Exception):
                    facts = {"job_id": claimed.job_id, "queue": claimed.queue, "attempt": claimed.attempt}
                    log.warning("job %s in queue %s succeeded without its result: %s", claimed.job_id, claimed.queue, reason, extra=facts)
        elif dead or failure.timer is not None:
            if failure.timer is not None:
                failure.timer.cancel()
            _write(claimed, _cause_of(failure.completion.error), failure.error, dead=dead)

    def close(self) -> None:
        """Log the failures that are still waiting for the server's response."""
        while self._unreported:
            _log_without_status(self._unreported.popitem()[1])


def _is_stop(error: BaseException, end: Completion | GiveBack | None) -> bool:
    """Return True if `error` only shows that the worker stopped the handler."""
    if isinstance(end, Completion):
        return end.error is None
    return end is not None or isinstance(error, asyncio.CancelledError | Stopped) or type(error).__module__.startswith("wheelsched.worker")


def _log_without_status(failure: _Failure) -> None:
    if failure.timer is not None:
        failure.timer.cancel()
        failure.timer = None
        _write(failure.claimed, _cause_of(failure.completion.error), failure.error, dead=False)


def _cause_of(error: object) -> str:
    if isinstance(error, Mapping) and "type" in error:
        error = f"{error['type']}: {error['message']}" if error.get("message") else error["type"]
    # Half a surrogate pair, as in a file name that is not UTF-8, would make a handler that writes UTF-8 drop the record.
    return str(error)[:_CAUSE_LENGTH_MAX].encode(errors="backslashreplace").decode()


def _write(claimed: ClaimedJob, cause: str, error: BaseException | None, *, dead: bool) -> None:
    # An application's filter or handler that raises must not end the worker.
    with suppress(Exception):
        log.log(
            logging.ERROR if dead else logging.WARNING,
            "job %s in queue %s is dead after attempt %d: %s" if dead else "job %s in queue %s failed on attempt %d: %s",
            claimed.job_id,
            claimed.queue,
            claimed.attempt,
            cause,
            exc_info=None if error is None else (type(error), error, error.__traceback__),
            extra={"job_id": claimed.job_id, "queue": claimed.queue, "attempt": claimed.attempt},
        )
