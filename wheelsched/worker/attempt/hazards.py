"""Warns about handlers that may lose work in ways that the worker cannot prevent."""

from __future__ import annotations

from typing import Protocol

import structlog

log = structlog.get_logger("wheelsched.worker")


class _Job(Protocol):
    @property
    def job_id(self) -> str: ...
    @property
    def queue(self) -> str: ...


def warn_of_repeat(job: _Job, step: str) -> None:
    """Warn that a step runs again although only its save has failed."""
    log.warning("unsaved_step_repeated", job_id=job.job_id, queue=job.queue, step=step[:100])
