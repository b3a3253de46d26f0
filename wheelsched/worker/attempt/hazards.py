"""Warns about handlers that may lose work in ways that the worker cannot prevent."""

from __future__ import annotations

from typing import Protocol

import structlog

from wheelsched.worker.attempt.steps import Steps

log = structlog.get_logger("wheelsched.worker")


class _Job(Protocol):
    @property
    def job_id(self) -> str: ...
    @property
    def queue(self) -> str: ...
    @property
    def should_stop(self) -> bool: ...
    @property
    def lease_lost(self) -> bool: ...


def check_success(job: _Job, steps: Steps | None) -> None:
    """Warn if a handler has returned although it was interrupted. It may have taken the interruption for one item's error."""
    check_return(job)
    if steps is not None and (undone := tuple(steps.soft_timed_out)):
        log.warning("succeeded_without_step", job_id=job.job_id, queue=job.queue, step=min(undone)[:100], step_count=len(undone))


def check_return(job: _Job, step: str | None = None) -> None:
    """Warn if a handler or one of its steps has returned after it was told to stop."""
    if job.should_stop and not job.lease_lost:
        log.warning("returned_after_stop", job_id=job.job_id, queue=job.queue, step=step and step[:100])


def warn_of_repeat(job: _Job, step: str) -> None:
    """Warn that a step runs again although only its save has failed."""
    log.warning("unsaved_step_repeated", job_id=job.job_id, queue=job.queue, step=step[:100])
