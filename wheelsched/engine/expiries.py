"""Keeps the expiry index (`model/expiries.py`) in step with the finished jobs."""

from __future__ import annotations

from wheelsched.engine.transaction import Transaction
from wheelsched.model import keys
from wheelsched.model.effects import Effect, ExpiryAdded
from wheelsched.model.expiries import expiry_key, expiry_ms
from wheelsched.model.rows import JobState


def add(txn: Transaction, effects: list[Effect], job: JobState, job_row: bytes) -> None:
    """Give a finished job its entry, if it has a retention of its own."""
    if (at_ms := expiry_ms(job, job_row)) is not None:
        add_at(txn, effects, job.job_id, at_ms)


def add_at(txn: Transaction, effects: list[Effect], job_id: bytes, at_ms: int) -> None:
    txn.put(keys.SCHEDULES, expiry_key(txn.group, at_ms, job_id), b"")
    effects.append(ExpiryAdded(at_ms))


def remove(txn: Transaction, job: JobState, job_row: bytes) -> None:
    """Delete a finished job's entry, if it has one."""
    if (at_ms := expiry_ms(job, job_row)) is not None:
        txn.delete(keys.SCHEDULES, expiry_key(txn.group, at_ms, job.job_id))
