"""A worker's logging: the command's options apply to the application's loggers, and each line that a handler logs names its job.

The application's own setup wins, so the work has two steps. `before_import` adds no handler, because that would make the application's
`logging.basicConfig` do nothing. `after_import` fills in whatever the application has left open.
"""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterable
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, TextIO
from weakref import WeakSet

import structlog
from structlog.typing import EventDict, WrappedLogger

from wheelsched.client import ClaimedJob
from wheelsched.logformat import LEVELS, configure_structlog, formatter, lasting
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.log_capture import EventCapture, JobLogHandler, capture_record, handlers_of

log = structlog.get_logger("wheelsched.worker")

# Holds "LEVEL:FORMAT", which is how pool processes learn the command's options. Without it, logging is left alone.
_VARIABLE: Final = "_WHEELSCHED_WORKER_LOGS"
_NO_JOB: Final[dict[str, Any]] = {"job_id": None, "queue": None, "attempt": None}
_JOB: Final[ContextVar[tuple[str, str, int] | None]] = ContextVar("wheelsched_job", default=None)
_RECORD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}
_CAPTURING_FORMATTERS: Final[WeakSet[logging.Formatter]] = WeakSet()


class JobFieldsFilter(logging.Filter):
    """A filter for a log handler that gives each record the attributes `job_id`, `queue` and `attempt`, which are None outside a job.

    The worker command adds it to the handlers that exist when the worker starts.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Set the attributes that `record` lacks, and let it pass."""
        for name, value in _current_fields().items():
            vars(record).setdefault(name, value)
        return True


_JOB_FIELDS: Final = JobFieldsFilter()


def bind(job: Job) -> None:
    """Add the job's id, queue and attempt to what is logged from the current context. Call this wherever an attempt starts."""
    _JOB.set((job.job_id, job.queue, job.attempt))
    structlog.contextvars.bind_contextvars(**_fields_of(job))


def contexts_for(jobs: Iterable[ClaimedJob]) -> list[Context]:
    """Return a copy of the current context for each job, as `bind` would leave it. The fields that jobs share are bound only once."""
    contexts = []
    shared: dict[tuple[str, int], Context] = {}
    for job in jobs:
        if (base := shared.get(key := (job.queue, job.attempt))) is None:
            base = shared[key] = copy_context()
            job_id = base.run(structlog.contextvars.bind_contextvars, **_fields_of(job))["job_id"].var
        contexts.append(context := base.copy())
        context.run(job_id.set, job.job_id)
        context.run(_JOB.set, (job.job_id, *key))
    return contexts


def _fields_of(job: Job | ClaimedJob) -> dict[str, Any]:
    return {"job_id": job.job_id, "queue": job.queue, "attempt": job.attempt}


def _current_fields() -> dict[str, Any]:
    """Return the fields of the calling code's job."""
    if (values := _JOB.get()) is not None:
        return dict(zip(_NO_JOB, values, strict=True))
    return _NO_JOB


def choose(level: str | None, format: str) -> None:
    """Set the options for this process and its pool. With `level` None, the application's root level applies, or else `info`."""
    os.environ[_VARIABLE] = f"{level or ''}:{format}"


def before_import() -> None:
    """Prepare logging for the import of the application."""
    if _VARIABLE not in os.environ:
        return
    level, _, format = os.environ[_VARIABLE].partition(":")
    if not structlog.is_configured():
        configure_structlog(LEVELS[level or "info"], format, lasting(sys.stderr), adding=[capture := EventCapture()])
        capture.note_configuration()
    if level or (logging.root.level == logging.WARNING and not logging.root.handlers):
        logging.root.setLevel(LEVELS[level or "info"])
    logging.lastResort = _handler(format)


def after_import() -> None:
    """Apply the options to whatever the application has not configured itself."""
    if _VARIABLE not in os.environ:
        return
    level, _, format = os.environ[_VARIABLE].partition(":")
    if level:
        logging.root.setLevel(LEVELS[level])
    # `dictConfig` disables existing loggers by default, which would hide every failed attempt.
    logging.getLogger("wheelsched.worker").disabled = False
    if all(isinstance(handler, JobLogHandler) for handler in logging.root.handlers):
        fallback = _handler(format)
        fallback.addFilter(_is_printed_nowhere_else)
        logging.root.addHandler(fallback)
    for handler in logging.root.handlers:
        # A bare `basicConfig(level=...)` chooses a level, not a format.
        is_bare = type(handler.formatter) is logging.Formatter and handler.formatter._fmt == logging.BASIC_FORMAT
        if type(handler) is logging.StreamHandler and is_bare:
            # A stream of the application's own may mask what is written to it.
            handler.setFormatter(_formatter(format, handler.stream, captures=handler.stream in (sys.__stderr__, sys.__stdout__)))
    add_job_fields()


def after_start(*, keeps_job_logs: bool) -> None:
    """Cover the handlers that the start hooks have added, and say so if the application's records do not reach the jobs' logs."""
    add_job_fields()
    handlers = _all_handlers()
    root_handlers = handlers_of(logging.root)
    is_automatic = len(root_handlers) == 1 and root_handlers[0].formatter in _CAPTURING_FORMATTERS
    if keeps_job_logs and not is_automatic and not any(isinstance(handler, JobLogHandler) for handler in handlers):
        log.info("job_logs_without_logging", remedy="to store the records of logging with a job, add a wheelsched.worker.JobLogHandler")


def add_job_fields() -> None:
    """Under the worker command, give every log handler that exists now a `JobFieldsFilter`."""
    for handler in _all_handlers() if _VARIABLE in os.environ else ():
        if _JOB_FIELDS not in handler.filters:
            handler.filters = [_JOB_FIELDS, *handler.filters]  # The application's own filters may read the fields.


def _all_handlers() -> list[logging.Handler]:
    loggers = (logging.root, *logging.root.manager.loggerDict.values())
    return [handler for logger in loggers if isinstance(logger, logging.Logger) for handler in logger.handlers]


def _handler(format: str) -> logging.Handler:
    stream = lasting(sys.stderr)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(_formatter(format, stream, captures=True))
    handler.addFilter(_JOB_FIELDS)
    return handler


def _formatter(format: str, stream: TextIO, *, captures: bool) -> logging.Formatter:
    if not captures:
        return formatter(format, stream, adding=[_add_extras])
    _CAPTURING_FORMATTERS.add(made := formatter(format, stream, adding=[capture_record, _add_extras]))
    return made


def _is_printed_nowhere_else(record: logging.LogRecord) -> bool:
    """Return False for a record that the application handles on a logger of its own, where it would otherwise appear twice."""
    return all(
        handler in logging.root.handlers or isinstance(handler, JobLogHandler) for handler in handlers_of(logging.getLogger(record.name))
    )


def _add_extras(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    for name, value in vars(event["_record"]).items():
        if name not in _RECORD_ATTRIBUTES and (value is not None or name not in _NO_JOB):
            event.setdefault(name, value)
    return event
