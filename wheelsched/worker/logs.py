"""A worker's logging: every line that a handler logs names its job."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, Final

import structlog

from wheelsched.worker.job import Job

_FIELDS: Final[ContextVar[dict[str, Any] | None]] = ContextVar("wheelsched_job", default=None)


def bind(job: Job) -> None:
    """Add the job's id, queue and attempt to what is logged from the current context. Call this wherever an attempt starts."""
    fields = {"job_id": job.job_id, "queue": job.queue, "attempt": job.attempt}
    _FIELDS.set(fields)
    structlog.contextvars.bind_contextvars(**fields)
