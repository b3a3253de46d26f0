"""Adds what a handler logs with `logging` or structlog to its job's log.

Any token with the `read` scope can see a job's log, and the worker cannot know what the application's own log handlers hide. So a record
is added only if the worker alone prints it, or through a `JobLogHandler`.
"""

from __future__ import annotations

import logging
import sys
import traceback
from contextlib import suppress
from typing import Any, Final

import structlog
from structlog.typing import EventDict, WrappedLogger

from wheelsched.core.schemas.enums import LogLevelName
from wheelsched.worker.attempt.scope import running_job

_LEVELS: Final[tuple[LogLevelName, ...]] = ("debug", "debug", "info", "warning", "error", "critical")  # by tens of `logging`'s levels
_NOT_IN_MESSAGE: Final = frozenset({"event", "level", "timestamp", "exc_info", "job_id", "queue", "attempt"})


class JobLogHandler(logging.Handler):
    """A log handler that adds records to the log of the running job, with its own level, filters and formatter.

    Add it if your application has log handlers of its own, or starts the worker with `app.run` or `app.serve`.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Add `record` to the job's log, or do nothing outside a job."""
        if (job := running_job()) is not None:
            with suppress(Exception):  # A value that cannot be formatted must not fail the job.
                job.log(self.format(record), level=_level_name(record.levelno))


def handlers_of(logger: logging.Logger) -> list[logging.Handler]:
    """Return the handlers that get the records of `logger`, except those that do nothing."""
    inherited = handlers_of(logger.parent) if logger.propagate and logger.parent is not None else []
    return [handler for handler in logger.handlers if not isinstance(handler, logging.NullHandler)] + inherited


def capture_record(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """In the worker's own formatter, add a record to its job's log, unless the application has another handler for it."""
    if (job := running_job()) is not None:
        with suppress(Exception):  # A value that cannot be formatted must not fail the job.
            record = event["_record"]
            if len(handlers_of(logging.getLogger(record.name))) <= 1:
                job.log(_text_of({"event": event["event"], "exc_info": event.get("exc_info")}), level=_level_name(record.levelno))
    return event


class EventCapture:
    """A structlog processor that adds each event to the log of the job whose handler logs it, and leaves the event as it is.

    It stops once the application changes what follows it, because a later processor or another logger may hide something.
    """

    def __init__(self) -> None:
        self._following: list[Any] = []

    def note_configuration(self) -> None:
        """Remember the processors that the worker has put after this one."""
        self._following = self._processors_after()

    def _processors_after(self) -> list[Any]:
        processors = list(structlog.get_config()["processors"])
        return processors[processors.index(self) + 1 :]

    def __call__(self, logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        if (job := running_job()) is not None:
            with suppress(Exception):  # A value that cannot be formatted must not fail the job.
                if type(logger) is structlog.WriteLogger and self._processors_after() == self._following:
                    job.log(_text_of(event), level=event["level"] if event.get("level") in _LEVELS else "info")
        return event


def _text_of(event: EventDict) -> str:
    fields = [f"{name}={value!r}" for name, value in event.items() if name not in _NOT_IN_MESSAGE]
    message = " ".join([str(event.get("event")), *fields])
    error = event.get("exc_info")
    if error := sys.exception() if error is True else error[1] if isinstance(error, tuple) else error:
        message += "\n" + "".join(traceback.format_exception(error)).rstrip()
    return message


def _level_name(number: int) -> LogLevelName:
    return _LEVELS[max(0, min(number // 10, len(_LEVELS) - 1))]
