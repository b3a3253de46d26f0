"""How long a job's idempotency key is remembered.

A client generates a key only to cover its own retries, and says so with a prefix (`limits.RETRY_KEY_PREFIX`). From format 2 on, the API
then appends a mark to the request's fingerprint. Rules that only copy a fingerprint, including the compiled ones, need not know about it.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from wheelsched.core.limits import KEEP_RETRY_KEYED_MS
from wheelsched.model.rows import JobState

_DIGEST_BYTES: Final = 16
SHORT_LIVED_MARK: Final = b"r"
# Replaces `SHORT_LIVED_MARK` on a job that another request's key refers to as well. Its `keep_until_ms` then applies (format 3).
_EXTENDED_MARK: Final = b"e"


def is_short_lived(fingerprint: bytes) -> bool:
    return fingerprint[_DIGEST_BYTES:] == SHORT_LIVED_MARK


def is_extended(fingerprint: bytes) -> bool:
    return fingerprint[_DIGEST_BYTES:] == _EXTENDED_MARK


def is_same_request(fingerprint: bytes, other: bytes) -> bool:
    """Return whether two fingerprints (hashes of a request body) match.

    A fingerprint may end in `SHORT_LIVED_MARK`, which says that its idempotency key is kept only briefly. The comparison ignores this mark.
    Only data format 2 adds it, so a request and its retry differ in the mark if the cluster switched formats in between.
    """
    return fingerprint[:_DIGEST_BYTES] == other[:_DIGEST_BYTES]


def kept_until_ms(job: JobState) -> int:
    """Return the earliest time at which a finished or discarded job may be purged.

    Until then its idempotency key must be remembered, even if its queue's retention is shorter.
    """
    return job.created_at_ms + KEEP_RETRY_KEYED_MS if is_short_lived(job.fingerprint) else job.keep_until_ms


def kept_at_least_until(job: JobState, until_ms: int) -> JobState:
    """Return a job's state, changed if necessary so that the job is not purged before `until_ms`."""
    if kept_until_ms(job) >= until_ms:
        return job
    fingerprint = job.fingerprint[:_DIGEST_BYTES] + _EXTENDED_MARK if is_short_lived(job.fingerprint) else job.fingerprint
    return replace(job, fingerprint=fingerprint, keep_until_ms=until_ms)


def kept_for_its_occurrence(run: JobState) -> JobState:
    """Return a schedule's run or its task, kept until the time of its occurrence, so that even a rewind does not repeat it (format 8)."""
    assert run.run is not None
    return kept_at_least_until(run, run.run.scheduled_for_ms)
