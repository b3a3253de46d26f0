"""Maintains the rows that record which jobs and schedules reference a blob. `model/blobs.py` explains how they protect it."""

from __future__ import annotations

from collections.abc import Iterable

from wheelsched.engine.transaction import Transaction
from wheelsched.model import keys
from wheelsched.model.blobs import NAMED_WITHIN_MS, cannot_be_named, named_by, naming_key, result_blob, uploaded_at_ms
from wheelsched.model.commands import Reply
from wheelsched.model.effects import Effect, ResultBlobFreed
from wheelsched.model.rows import FinishedJobRow, JobState, StepBlob


def keep_blobs(txn: Transaction, owner: bytes, spec: bytes) -> None:
    """Record that the job or schedule with the id `owner` references the blobs in `spec`."""
    for ref in named_by(spec):
        txn.put(keys.META, naming_key(txn.group, ref, owner), b"")


def free_blobs(txn: Transaction, owner: bytes, spec: bytes) -> None:
    """Delete the rows which record that the job or schedule with the id `owner` references the blobs in `spec`."""
    for ref in named_by(spec):
        txn.delete(keys.META, naming_key(txn.group, ref, owner))


def free_result_blob(txn: Transaction, effects: list[Effect], done: FinishedJobRow) -> None:
    """Delete the row which records that a job references the blob in its stored result, if that is one."""
    if (blob := result_blob(done.result)) is not None:
        txn.delete(keys.META, naming_key(txn.group, blob.ref, done.state.job_id))
        effects.append(ResultBlobFreed(done.state.tenant, blob.ref))


def free_step_blobs(txn: Transaction, effects: list[Effect], job: JobState, blobs: Iterable[StepBlob]) -> None:
    """Delete the rows which record that a job references these results of its steps."""
    for blob in blobs:
        txn.delete(keys.META, naming_key(txn.group, blob.ref, job.job_id))
        effects.append(ResultBlobFreed(job.tenant, blob.ref))


def refuse_old_blobs(stamp_ms: int, spec: bytes, *, before: bytes = b"", under: str = "") -> Reply | None:
    """Return a rejection if the job spec references a blob that is too old, and otherwise None.

    A blob accepts new references only for 24 hours after its upload.

    `stamp_ms`: the log entry's timestamp.
    `before`: the spec that `spec` replaces, if any. Blobs that `before` references are allowed at any age.
    `under`: the JSON pointer to the spec in the request body. The rejection uses it to point at the offending field.
    """
    for ref, pointer in named_by(spec).items():
        if stamp_ms >= (uploaded_at_ms(ref) or 0) + NAMED_WITHIN_MS and ref not in named_by(before):
            return Reply("invalid-request", cannot_be_named(ref), pointer=under + pointer)
    return None
