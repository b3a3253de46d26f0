"""A worker's logging: the command's options apply to the application's loggers, and each line that a handler logs names its job.

The application's own setup wins, so the work has two steps. `before_import` adds no handler, because that would make the application's
`logging.basicConfig` do nothing. `after_import` fills in whatever the application has left open.
"""

from __future__ import annotations

import functools
import logging
import os
import sys
from collections.abc import Iterable
from contextvars import Context, ContextVar, copy_context
from typing import Any, Final, TextIO

import structlog
from structlog.typing import EventDict, WrappedLogger

from wheelsched.client import ClaimedJob
from wheelsched.logformat import LEVELS, configure_structlog, formatter, lasting
from wheelsched.worker.attempt.job import Job
from wheelsched.worker.attempt.log_capture import WORKER_FORMATTERS, EventCapture

# Holds "LEVEL:FORMAT", which is how pool processes learn the command's options. Without it, logging is left alone.
_VARIABLE: Final = "_WHEELSCHED_WORKER_LOGS"
_NO_JOB: Final[dict[str, Any]] = {"job_id": None, "queue": None, "attempt": None}
_JOB: Final[ContextVar[tuple[str, str, int] | None]] = ContextVar("wheelsched_job", default=None)
_RECORD_ATTRIBUTES: Final = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime"}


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
    _add_job_to_records()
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
    if not logging.root.handlers:
        fallback = _handler(format)
        fallback.addFilter(_has_no_other_handler)
        fallback.is_wheelsched_fallback = True  # type: ignore[attr-defined]
        logging.root.addHandler(fallback)
    for handler in logging.root.handlers:
        # A bare `basicConfig(level=...)` chooses a level, not a format.
        is_bare = type(handler.formatter) is logging.Formatter and handler.formatter._fmt == logging.BASIC_FORMAT
        if type(handler) is logging.StreamHandler and is_bare:
            handler.setFormatter(_formatter(format, handler.stream))


def _handler(format: str) -> logging.Handler:
    stream = lasting(sys.stderr)
    handler = logging.StreamHandler(stream)
    handler.setFormatter(_formatter(format, stream))
    return handler


def _formatter(format: str, stream: TextIO) -> logging.Formatter:
    WORKER_FORMATTERS.add(made := formatter(format, stream, adding=[_add_extras]))
    return made


def _has_no_other_handler(record: logging.LogRecord) -> bool:
    """Return False for a record that the application handles on a logger of its own, where it would otherwise appear twice."""
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        if any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers):
            return False
        logger = logger.parent
    return True


def _add_extras(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    for name, value in vars(event["_record"]).items():
        if name not in _RECORD_ATTRIBUTES and (value is not None or name not in _NO_JOB):
            event.setdefault(name, value)
    return event


@functools.cache
def _add_job_to_records() -> None:
    """Give every record the attributes `job_id`, `queue` and `attempt`, so that any formatter or error tracker can use them.

    A record factory cannot do this: it runs before `extra` is applied, and `extra={"job_id": ...}` would then raise KeyError.
    """
    make_record = logging.Logger.makeRecord

    @functools.wraps(make_record)
    def make_record_with_job(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        for name, value in _current_fields().items():
            vars(record).setdefault(name, value)
        return record

    logging.Logger.makeRecord = make_record_with_job  # type: ignore[method-assign]
