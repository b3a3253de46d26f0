"""The expiry index: the finished jobs that have a retention of their own, in the order in which they may be deleted. Since format 8.

Other finished jobs expire in about the order of their rows, so they need no index. An entry is an empty row in the family `schedules`:

X time, job id

A job's entry is at its `expiry_ms`, and is deleted with the job. If the job is still needed at that time, the entry moves to a later one.
Nothing records where it went, so it may outlive the job until then.

From format 9 on, a job's keys do not postpone that time. If one must be remembered for longer, the job leaves a tombstone as a discarded
one does, which has an entry at its `keep_until_ms`.
"""

from __future__ import annotations

import struct
from typing import Final

from wheelsched.core.limits import JOB_RETENTION_MS_MIN
from wheelsched.model.idempotency import kept_until_ms
from wheelsched.model.rows import JobState, decode_spec, has_long_spec, split_job
from wheelsched.model.states import Status

# The `error` in the `FinishedJobRow` of such a tombstone.
EXPIRED: Final = b'"expired"'

_KEY: Final = struct.Struct(">H1sQ16s")


def expiry_key(group: int, at_ms: int, job_id: bytes = b"") -> bytes:
    """Return the key of a job's entry or, without `job_id`, the first possible key of that time."""
    return _KEY.pack(group, b"X", at_ms, job_id)


def parse_expiry_key(key: bytes) -> tuple[int, bytes]:
    """Return the `(at_ms, job_id)` of an entry."""
    _, _, at_ms, job_id = _KEY.unpack(key)
    return at_ms, job_id


def expiry_ms(job: JobState, job_row: bytes) -> int | None:
    """Return when a finished job's own retention ends, or None if its queue's applies. A tombstone has an empty `job_row`."""
    if not job_row or not has_long_spec(job_row):
        return None
    spec = decode_spec(split_job(job_row)[0])
    retention_ms = spec.dead_retention_ms if job.status == Status.DEAD else spec.retention_ms
    if retention_ms < 0:
        return None
    at_ms = job.finished_at_ms + max(retention_ms, JOB_RETENTION_MS_MIN)
    is_of_occurrence = job.run is not None and job.run.scheduled_for_ms >= 0
    return max(at_ms, kept_until_ms(job)) if is_of_occurrence else at_ms  # see `kept_for_its_occurrence`
