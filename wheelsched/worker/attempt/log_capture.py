"""Adds what a handler logs with `logging` or structlog to its job's log, without anything that the application's logging hides.

Any token with the `read` scope can see a job's log. So a record is added only after the application's log handlers have dealt with it, and
only as far as all of them show it. Where that cannot be known, the record is left out.
"""

from __future__ import annotations

import copy
import functools
import json
import logging
import logging.handlers
import re
import sys
import traceback
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final
from weakref import WeakSet

import structlog
from structlog.typing import EventDict, WrappedLogger

from wheelsched.core.schemas.enums import LogLevelName
from wheelsched.worker.attempt.scope import running_job
from wheelsched.worker.outcomes import SoftTimeout

# The formatters that the worker itself has installed. They hide nothing.
WORKER_FORMATTERS: Final[WeakSet[logging.Formatter]] = WeakSet()

_LEVELS: Final[tuple[LogLevelName, ...]] = ("debug", "debug", "info", "warning", "error", "critical")  # by tens of `logging`'s levels
_NOT_IN_MESSAGE: Final = frozenset({"event", "level", "timestamp", "exc_info", "job_id", "queue", "attempt"})
# These pass records on to further handlers, whose filters and formatters run later.
_FORWARDING: Final = (logging.handlers.QueueHandler, logging.handlers.MemoryHandler)
_WITHHELD: Final = "(withheld, because the application's log handlers hide different parts of this line)"
# While a job's record is being handled, this collects the record that each log handler's filters have let through.
_ACCEPTED: Final[ContextVar[dict[logging.Handler, logging.LogRecord] | None]] = ContextVar("wheelsched_accepted", default=None)


class JobLogHandler(logging.Handler):
    """A log handler that adds records to the log of the running job, with its own level, filters and formatter.

    A record that reaches this handler is added only through it. Use it if the automatic capture leaves out lines that you want.
    """

    def emit(self, record: logging.LogRecord) -> None:
        """Add `record` to the job's log, or do nothing outside a job."""
        if (job := running_job()) is not None:
            with _suppressing_errors():
                job.log(self.format(record), level=_level_name(record.levelno))


@functools.cache
def capture_logging() -> None:
    """From now on, add each record of standard `logging` to the log of the job whose handler logs it.

    A handler on the root logger could not see what the other handlers make of a record. Their filters are observed instead of being called
    again, because a filter may count or sample the records.
    """
    call_handlers, handle = logging.Logger.callHandlers, logging.Handler.handle

    @functools.wraps(handle)
    def handle_and_note(self: logging.Handler, record: logging.LogRecord) -> Any:
        verdict: Any = handle(self, record)
        if verdict and (accepted := _ACCEPTED.get()) is not None:
            # Later handlers may change the record. Since Python 3.12, a filter may also return another one.
            accepted[self] = copy.copy(verdict if isinstance(verdict, logging.LogRecord) else record)
        return verdict

    @functools.wraps(call_handlers)
    def call_handlers_and_capture(self: logging.Logger, record: logging.LogRecord) -> None:
        if (job := running_job()) is None:
            call_handlers(self, record)
            return
        accepted: dict[logging.Handler, logging.LogRecord] = {}
        original, token = copy.copy(record), _ACCEPTED.set(accepted)
        try:
            call_handlers(self, record)
        finally:
            _ACCEPTED.reset(token)
        with _suppressing_errors():
            if (text := _shown_text(original, _handlers_of(self), accepted)) is not None:
                job.log(text, level=_level_name(record.levelno))

    logging.Handler.handle = handle_and_note  # type: ignore[method-assign]
    logging.Logger.callHandlers = call_handlers_and_capture  # type: ignore[method-assign]


def _handlers_of(logger: logging.Logger) -> list[logging.Handler]:
    return logger.handlers + (_handlers_of(logger.parent) if logger.propagate and logger.parent is not None else [])


def _shown_text(
    record: logging.LogRecord, handlers: Sequence[logging.Handler], accepted: Mapping[logging.Handler, logging.LogRecord]
) -> str | None:
    """Return what the job's log may show of a record that was offered to `handlers`, or None."""
    if not handlers and not logging.root.handlers:  # The application has not set up logging.
        return _message_of(record)
    # A handler that takes only errors raises alerts. It does not say that the other records are secret.
    deciding = [each for each in handlers if each.level < logging.ERROR or each.level <= record.levelno]
    if not accepted or any(isinstance(each, (JobLogHandler, *_FORWARDING)) for each in handlers):
        return None
    if any(each not in accepted and not isinstance(each, logging.NullHandler) and not _is_fallback(each) for each in deciding):
        return None
    # A handler that has neither a stream nor a formatter, such as a bridge to another library, does not reveal what it writes.
    if not any(isinstance(each, logging.StreamHandler) or each.formatter is not None for each in accepted):
        return None
    whole = _message_of(record)
    masked = [text for handler, seen in accepted.items() if not _shows_all(text := _text_shown_by(handler, seen), whole)]
    if not masked:
        return whole
    kept = [_words(whole) & _words(_readable(text)) for text in masked]
    return next((text for text, words in zip(masked, kept, strict=True) if all(words <= other for other in kept)), _WITHHELD)


def _text_shown_by(handler: logging.Handler, record: logging.LogRecord) -> str:
    """Return a record's message and traceback, or the handler's whole text if its formatter changes those."""
    message = _message_of(record)
    return message if handler.formatter in WORKER_FORMATTERS or _shows_all(text := handler.format(record), message) else text


def _is_fallback(handler: logging.Handler) -> bool:
    """Return whether the worker has added this handler. It skips the records that the application handles, to avoid duplicates."""
    return getattr(handler, "is_wheelsched_fallback", False)


def _shows_all(text: str, plain: str) -> bool:
    readable = _readable(text)
    return all(line.strip() in readable for line in plain.splitlines())


def _readable(text: str) -> str:
    """Return a formatted record without the escapes of a JSON formatter."""
    if text.startswith("{"):
        with suppress(ValueError):
            return "\n".join(map(str, json.loads(text).values()))
    return text


def _words(text: str) -> set[tuple[str, int]]:
    """Return the words of a text, numbered so that a word counts as often as it occurs."""
    return {(word, index) for word, count in Counter(re.findall(r"\w+", text)).items() for index in range(count)}


def _message_of(record: logging.LogRecord) -> str:
    message = record.getMessage()
    if record.exc_text:
        return f"{message}\n{record.exc_text}"
    if record.exc_info and record.exc_info[1] is not None:
        return f"{message}\n{''.join(traceback.format_exception(record.exc_info[1])).rstrip()}"
    return message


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
            with _suppressing_errors():
                if type(logger) is structlog.WriteLogger and self._processors_after() == self._following:
                    job.log(_text_of(event), level=event["level"] if event.get("level") in _LEVELS else "info")
        return event


def _text_of(event: EventDict) -> str:
    fields = [f"{name}={value!r}" for name, value in event.items() if name not in _NOT_IN_MESSAGE]
    message = " ".join([str(event.get("event")), *fields])
    error = event.get("exc_info")
    if error := sys.exception() if error is True else error:
        message += "\n" + "".join(traceback.format_exception(error[1] if isinstance(error, tuple) else error)).rstrip()
    return message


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
