"""Chooses once, at import, between the compiled and the plain Python versions of a claim's hot loops.

The plain versions in `reserved_job_rows.py` are the specification. They run if `native/rows.pyx` is not available, and
`tests/contract/test_native_rows.py` compares the two. Import `find` and `hand_over` from here.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from wheelsched._native import compiled
from wheelsched.engine import JobCache
from wheelsched.model import keys
from wheelsched.scheduler.claims import reserved_job_rows
from wheelsched.scheduler.claims.reserved_job_rows import Records, ReservedJob
from wheelsched.store import Store

_ROWS = compiled("rows")

seeks_of, found_in, hand_over = reserved_job_rows.seeks_of, reserved_job_rows.found_in, reserved_job_rows.hand_over
if not TYPE_CHECKING and _ROWS is not None:
    seeks_of, found_in, hand_over = _ROWS.seeks_of, _ROWS.found_in, _ROWS.hand_over


def find(
    store: Store, job_cache: JobCache, reservation: Records, group_count: int
) -> tuple[dict[int, list[ReservedJob]], list[ReservedJob], int]:
    """Look up the jobs that a claim has taken from ready queues, reading from disk any that are not in the job cache.

    Returns:
        - The jobs that can be claimed directly, by Raft group.
        - The jobs that must first be checked against the concurrency limit of a schedule or job key.
        - The number of entries in `reservation` that no longer match a job.
    """
    # Log entries trim the cache, but jobs that are looked up and then parked cause no entry, so trim it here. Do it first: a job evicted
    # after the read would be mistaken for a stale record.
    job_cache.trim()
    if seeks := seeks_of(reservation, job_cache.by_serial, group_count):
        job_cache.add_rows(store, store.find(keys.JOBS, seeks))
    return found_in(reservation, job_cache.by_serial, group_count, ReservedJob)
