"""Adds what a handler logs with `logging` or structlog to its job's log."""

from __future__ import annotations

import functools
import logging
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

from structlog.typing import EventDict, WrappedLogger

from wheelsched.core.schemas.enums import LogLevelName
from wheelsched.worker import scope
from wheelsched.worker.job import Job
from wheelsched.worker.outcomes import SoftTimeout

# The job that a pool process is running. Elsewhere, the current scope has the job.
POOL_JOB: Final[ContextVar[Job | None]] = ContextVar("wheelsched_pool_job", default=None)

_LEVELS: Final[tuple[LogLevelName, ...]] = ("debug", "debug", "info", "warning", "error", "critical")  # by tens of `logging`'s levels
_NOT_IN_MESSAGE: Final = frozenset({"event", "level", "timestamp", "exc_info", "job_id", "queue", "attempt"})


@functools.cache
def capture_logging() -> None:
    """From now on, add each record of standard `logging` to the log of the job whose handler logs it.

    A handler on the root logger would miss loggers that do not propagate, and would make the application's `basicConfig` do nothing. This
    sees a record after the application's handlers, so that their filters have already masked its secrets.
    """
    call_handlers = logging.Logger.callHandlers

    @functools.wraps(call_handlers)
    def call_handlers_and_capture(self: logging.Logger, record: logging.LogRecord) -> None:
        call_handlers(self, record)
        if (job := _current_job()) is not None:
            with _suppressing_errors():
                job.log(_message_of(record), level=_level_name(record.levelno))

    logging.Logger.callHandlers = call_handlers_and_capture  # type: ignore[method-assign]


def _message_of(record: logging.LogRecord) -> str:
    message = record.getMessage()
    if record.exc_text:
        return f"{message}\n{record.exc_text}"
    if record.exc_info and record.exc_info[1] is not None:
        return f"{message}\n{''.join(traceback.format_exception(record.exc_info[1])).rstrip()}"
    return message


def capture_event(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Add a structlog event to the log of the job whose handler logs it. This is a processor that leaves the event as it is."""
    if (job := _current_job()) is not None:
        with _suppressing_errors():
            fields = [f"{name}={value!r}" for name, value in event.items() if name not in _NOT_IN_MESSAGE]
            message = " ".join([str(event.get("event")), *fields])
            error = event.get("exc_info")
            if error := sys.exception() if error is True else error:
                message += "\n" + "".join(traceback.format_exception(error[1] if isinstance(error, tuple) else error)).rstrip()
            job.log(message, level=event["level"] if event.get("level") in _LEVELS else "info")
    return event


def _current_job() -> Job | None:
    return POOL_JOB.get() if (current := scope.current()) is None else current.job


def _level_name(number: int) -> LogLevelName:
    return _LEVELS[max(0, min(number // 10, len(_LEVELS) - 1))]


@contextmanager
def _suppressing_errors() -> Iterator[None]:
    """Keep a value that cannot be formatted from failing the job. A soft timeout can strike anywhere, and must reach the handler."""
    try:
        yield
    except SoftTimeout:
        raise
    except Exception:
        pass
