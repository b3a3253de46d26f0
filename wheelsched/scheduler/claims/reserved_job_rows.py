"""Looks up the jobs that a claim has reserved from a ready queue, and builds the worker's results once they are claimed.

A ready queue holds only a small packed record for each job, so the job's row must be found before it can be claimed.

The three functions here are the specification of their compiled copies in `native/rows.pyx`. `fast_path.py` chooses which to use.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgspec

from wheelsched.core.ids import group_of_serial
from wheelsched.engine.job_cache import CachedJob
from wheelsched.model import keys
from wheelsched.model.rows import TIMER, ClaimedJob, JobSpec, JobState, split_job

if TYPE_CHECKING:
    from wheelsched.scheduler.parking.concurrency_caps import JobConcurrencyLimit


class ReservedJob(msgspec.Struct, frozen=True, gc=False):
    """A job that was taken from a ready queue and is about to be claimed, with its packed queue record and its stored row."""

    job_id: bytes
    version: int
    lane: int
    record: bytes
    row: bytes
    cap: JobConcurrencyLimit | None = None  # the schedule's or job key's cap that admitted it


Records = Sequence[tuple[int, bytes]]  # (lane, packed records)


def seeks_of(reservation: Records, by_serial: dict[int, CachedJob], group_count: int, /) -> list[bytes]:
    """Return the sorted key prefixes of the job rows that must be read from the store for a claim.

    Those are the rows of the reserved jobs that are not in the job cache (`by_serial`).
    """
    return sorted(
        keys.job_seek(group_of_serial(serial, group_count), lane, fire_at_ms, serial)
        for lane, records in reservation
        for fire_at_ms, serial, _, _ in TIMER.iter_unpack(records)
        if serial not in by_serial
    )


def found_in(
    reservation: Records, by_serial: dict[int, CachedJob], group_count: int, kind: type[ReservedJob], /
) -> tuple[dict[int, list[ReservedJob]], list[ReservedJob], int]:
    """Look up the jobs that a claim has taken from ready queues in the job cache (`by_serial`).

    `kind` is `ReservedJob`. It is passed in so that the compiled version of this function need not import it.

    Returns:
        - The jobs that can be claimed directly, by Raft group.
        - The jobs that must first be checked against the concurrency limit of a schedule or job key.
        - The number of entries in `reservation` that no longer match a job.
    """
    by_group: dict[int, list[ReservedJob]] = {}
    runs: list[ReservedJob] = []
    stale = 0
    for lane, records in reservation:
        for fire_at_ms, serial, version, flags in TIMER.iter_unpack(records):
            cached = by_serial.get(serial)
            if cached is None or cached.state.fire_at_ms != fire_at_ms or cached.state.lane != lane:
                stale += 1
                continue
            job = kind(cached.state.job_id, version, lane, TIMER.pack(fire_at_ms, serial, version, flags), cached.row)
            (by_group.setdefault(group_of_serial(serial, group_count), []) if cached.state.run is None else runs).append(job)
    return by_group, runs, stale


def hand_over(
    jobs: Sequence[ReservedJob],
    states: Sequence[JobState | None],
    rank: int,
    decode_spec: Callable[[bytes], JobSpec],
    kind: type[ClaimedJob],
    handed: list[ClaimedJob],
    order: list[tuple[int, int]],
    /,
) -> int:
    """Append each job whose claim succeeded to `handed`, and return how many claims failed.

    Args:
        states: The state of each job after the claim, or None if it was not claimed.
        rank: The position of the jobs' queue in the worker's order of preference.
        kind: `ClaimedJob`, passed in so that the compiled copy need not import it.
        order: Receives a sort key for each job: (rank, lane, priority and fire_at packed into one integer, serial).
    """
    dropped = 0
    for job, state in zip(jobs, states, strict=True):
        if state is None:
            dropped += 1
            continue
        spec, payload = split_job(job.row)
        order.append(((rank << 3 | state.lane << 2 | state.priority) << 48 | state.fire_at_ms, state.serial))
        handed.append(kind(state, decode_spec(spec), payload))
    return dropped
