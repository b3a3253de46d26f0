"""Keeps the expiry index (`model/expiries.py`) in step with the finished jobs."""

from __future__ import annotations

from wheelsched.engine.transaction import Transaction
from wheelsched.model import keys
from wheelsched.model.effects import Effect, ExpiryAdded
from wheelsched.model.expiries import expiry_key, expiry_ms
from wheelsched.model.idempotency import kept_until_ms
from wheelsched.model.rows import JobState


def due_ms(format_version: int, job: JobState, job_row: bytes) -> int | None:
    """Return when a finished job with a retention of its own is deleted, or None. Before format 9, it stays for its keys."""
    at_ms = expiry_ms(job, job_row)
    return at_ms if at_ms is None or format_version >= 9 else max(at_ms, kept_until_ms(job))


def add(txn: Transaction, format_version: int, effects: list[Effect], job: JobState, job_row: bytes) -> None:
    """Give a finished job its entry, if it has a retention of its own."""
    if (at_ms := due_ms(format_version, job, job_row)) is not None:
        add_at(txn, effects, job.job_id, at_ms)


def add_at(txn: Transaction, effects: list[Effect], job_id: bytes, at_ms: int) -> None:
    txn.put(keys.SCHEDULES, expiry_key(txn.group, at_ms, job_id), b"")
    effects.append(ExpiryAdded(at_ms))


def remove(txn: Transaction, format_version: int, job: JobState, job_row: bytes) -> None:
    """Delete a finished job's entry, if it has one. A job that finished in format 8 has it at that format's time."""
    if (at_ms := due_ms(format_version, job, job_row)) is not None:
        for entry_ms in (at_ms, max(at_ms, kept_until_ms(job))):
            txn.delete(keys.SCHEDULES, expiry_key(txn.group, entry_ms, job.job_id))
