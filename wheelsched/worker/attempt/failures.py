"""Logs each failed attempt through standard `logging`, with its exception attached, because that is where error trackers listen."""

from __future__ import annotations

import asyncio
import logging
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from types import TracebackType
from typing import Any, Final

from wheelsched.client import AsyncClient, ClaimedJob, Completed, Completion
from wheelsched.client.lost_results import lost_result_reason
from wheelsched.core.errors import NotFound, WheelschedError
from wheelsched.core.tracebacks import without_variables
from wheelsched.leasing.error_text import fit_traceback, shortened
from wheelsched.worker.attempt.concealed_errors import DESCRIPTION_ATTRIBUTE, describe_without_data
from wheelsched.worker.outcomes import GiveBack, Retry, Snooze, Stopped, deciding_error, describe

log = logging.getLogger("wheelsched.worker")

# Only the server knows whether a failure makes the job dead. If it takes longer than this to say so, the failure is logged anyway.
STATUS_WAIT_S: Final = 2.0
_TRACEBACK_BYTES_MAX: Final = 65_536
_FAILED: Final = ("retryable_failure", "fatal_failure")
_LEASE_LOST: Final = "its lease expired"
_NOT_RECORDED: Final = "its lease or its timeout ended before its outcome was recorded"


class ProcessTraceback(Exception):
    """The traceback of an exception in a pool process, as text."""


class PortableError(Exception):
    """Carries an exception out of a pool process. It is unpickled as a stand-in with the same type name, message and traceback text."""

    def __init__(self, error: BaseException) -> None:
        described = describe(error)
        trace = described["traceback"]
        with suppress(Exception):  # formatting reads attributes that a subclass may have changed
            trace = fit_traceback("".join(traceback.format_exception(error)), _TRACEBACK_BYTES_MAX)
        super().__init__(described["type"], described["message"], trace, _is_deliberate(error), describe_without_data(error))

    def __reduce__(self) -> tuple[Any, ...]:
        return _stand_in, self.args


@lru_cache(maxsize=256)
def _class_named(name: str) -> type[Exception]:
    module, _, qualified = name.rpartition(".")
    return type(qualified, (Exception,), {"__module__": module or "builtins"})


def _stand_in(name: str, message: str, trace: str, is_deliberate: bool, without_data: dict[str, str]) -> Exception:
    stand_in = Retry(None, message) if is_deliberate else _class_named(name)(message)
    stand_in.__cause__ = ProcessTraceback(f"\n{trace.rstrip()}")
    setattr(stand_in, DESCRIPTION_ATTRIBUTE, without_data)
    return stand_in


def _is_deliberate(error: BaseException | None) -> bool:
    return error is not None and isinstance(deciding_error(error), Retry | Snooze)


class _HeldError(tuple[type[BaseException], BaseException, TracebackType | None]):
    """The `exc_info` of a handler's exception. It frees the handler's variables once neither the worker nor a log record holds it.

    The exception's tracebacks refer to them, and often form a cycle with them. The garbage collector would free that only much later,
    because it counts objects and not bytes.
    """

    __slots__ = ()

    def __del__(self) -> None:
        without_variables(self[1])


def _hold(error: BaseException | None) -> _HeldError | None:
    # The traceback is noted now, because another attempt that has raised the same exception may replace it first.
    return None if error is None else _HeldError((type(error), error, error.__traceback__))


@dataclass(slots=True)
class _Failure:
    claimed: ClaimedJob
    completion: Completion
    error: _HeldError | None
    timer: asyncio.TimerHandle | None = None  # set until the failure has been logged


class FailureLog:
    """Logs a failed attempt at WARNING, or at ERROR if it made the job dead. `Snooze` and `Retry` are logged only in the second case."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._unreported: dict[str, _Failure] = {}
        self._lookups: dict[asyncio.Task[None], Callable[[bool | None], None]] = {}

    def on_ended(self, claimed: ClaimedJob, error: BaseException | None, end: Completion | GiveBack | None) -> None:
        """Take note of a handler that has ended. `error` is its exception, and `end` is what the worker tells the server."""
        held = _hold(error)
        if isinstance(end, Completion) and end.outcome in _FAILED:
            self._unreported[claimed.lease_token] = failure = _Failure(claimed, end, held)
            if not _is_deliberate(error):
                failure.timer = asyncio.get_running_loop().call_later(STATUS_WAIT_S, _log_without_status, failure)
        elif error is not None and not _is_deliberate(error) and not _is_stop(error, end):
            # The job was cancelled or its lease was lost, so no failure is reported. The exception is still worth knowing.
            _write(claimed, _cause_of(describe(error)), held, dead=False)

    def on_lost(self, claimed: ClaimedJob, error: BaseException | None, timeout: object, *, is_cancelled: bool) -> None:
        """Take note of a handler that has ended without its lease. `timeout` is the error if the server has timed the attempt out."""
        is_own = error is not None and not _is_deliberate(error) and not _is_stop(error, None)
        cause = _cause_of(describe(error) if error is not None and is_own else timeout or _LEASE_LOST)
        held = _hold(error)
        if not is_cancelled:
            self._log_unconfirmed(claimed, cause, held, warns=is_own or timeout is not None)
        elif is_own:
            _write(claimed, cause, held, dead=False)

    def on_reported(self, claimed: ClaimedJob, completion: Completion, answer: object) -> None:
        """Log the attempt if it failed, now that the server has responded or the worker has given up on a response."""
        failure = self._unreported.pop(claimed.lease_token, None)
        dead = isinstance(answer, Completed) and answer.status == "DEAD"
        if not isinstance(answer, Completed | NotFound) and completion.outcome != "cancelled":
            if failure is not None and failure.timer is not None:
                failure.timer.cancel()
            cause, error = (_NOT_RECORDED, None) if failure is None else (_cause_of(failure.completion.error), failure.error)
            self._log_unconfirmed(claimed, cause, error, warns=failure is not None and failure.timer is not None)
        elif failure is None:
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
        while self._lookups:
            lookup, write = self._lookups.popitem()
            lookup.cancel()
            write(None)

    def _log_unconfirmed(self, claimed: ClaimedJob, cause: str, error: _HeldError | None, *, warns: bool) -> None:
        """Log an attempt that the server ends by itself, so that no response says whether the job is dead."""
        limit, used = claimed.max_attempts, claimed.attempt - claimed.attempt_base

        def write(dead: bool | None) -> None:
            dead = (limit is not None and used >= limit) if dead is None else dead
            if dead or warns:
                _write(claimed, cause, error, dead=dead)

        async def look_up() -> None:
            dead = await self._is_dead(claimed)
            self._lookups.pop(lookup)(dead)

        if limit is None or used < limit:
            write(False)
        else:
            lookup = asyncio.get_running_loop().create_task(look_up(), name=f"status of {claimed.job_id}")
            self._lookups[lookup] = write

    async def _is_dead(self, claimed: ClaimedJob) -> bool | None:
        """Ask the server whether this attempt was the job's last. Return None if it cannot say yet, or the token may not read jobs."""
        try:
            async with asyncio.timeout(STATUS_WAIT_S):
                job = await self._client.jobs.get(claimed.job_id, fetch_blob=False)
        except NotFound:
            return False
        except (WheelschedError, TimeoutError, RuntimeError):  # RuntimeError means that the worker has closed its client.
            return None
        return None if (job.status, job.attempt) == ("RUNNING", claimed.attempt) else (job.status, job.attempt) == ("DEAD", claimed.attempt)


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
    return shortened(str(error))


def _write(claimed: ClaimedJob, cause: str, error: _HeldError | None, *, dead: bool) -> None:
    # An application's filter or handler that raises must not end the worker.
    with suppress(Exception):
        log.log(
            logging.ERROR if dead else logging.WARNING,
            "job %s in queue %s is dead after attempt %d: %s" if dead else "job %s in queue %s failed on attempt %d: %s",
            claimed.job_id,
            claimed.queue,
            claimed.attempt,
            cause,
            exc_info=error,
            extra={"job_id": claimed.job_id, "queue": claimed.queue, "attempt": claimed.attempt},
        )
