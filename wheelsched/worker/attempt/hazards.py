"""Warns about handlers that may lose work in ways that the worker cannot prevent."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Protocol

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


def check_transactions(job: _Job, state: object) -> bool:
    """Warn and return True if a checkpoint would outlive the rollback of a transaction on the job's `state`."""
    for name, value in vars(state).copy().items():
        if _is_in_transaction(value):
            remedy = "a rollback, as in a shutdown, would undo the work but keep the checkpoint; commit inside the step"
            log.warning("checkpoint_in_transaction", job_id=job.job_id, queue=job.queue, database=f"job.state.{name}", remedy=remedy)
            return True
    return False


def _is_in_transaction(value: Any) -> bool:
    """Ask a session or connection of SQLAlchemy, sqlite3, asyncpg or psycopg. Looking at its class first leaves lazy objects alone."""
    with suppress(Exception):  # It may be closed.
        for name in ("in_transaction", "is_in_transaction"):
            if hasattr(type(value), name):
                found = getattr(value, name)
                return (found() if callable(found) else found) is True
        if type(value).__module__.startswith("psycopg"):
            return not value.closed and bool(value.info.transaction_status)
    return False


def warn_of_repeat(job: _Job, step: str) -> None:
    """Warn that a step runs again although only its save has failed."""
    log.warning("unsaved_step_repeated", job_id=job.job_id, queue=job.queue, step=step[:100])
