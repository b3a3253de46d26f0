"""From ready records to jobs handed over: their pages are in the book, or are read into it.

`native/rows.pyx` has the three loops compiled, and takes their places where it could be built.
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
    from wheelsched.scheduler.schedule_limits import Cap


class ReservedJob(msgspec.Struct, frozen=True, gc=False):
    """A reserved record with its row."""

    job_id: bytes
    version: int
    lane: int
    record: bytes
    row: bytes
    cap: Cap | None = None  # that it was reserved under


Records = Sequence[tuple[int, bytes]]  # by lane, packed


def seeks_of(reservation: Records, by_serial: dict[int, CachedJob], group_count: int, /) -> list[bytes]:
    """How the keys begin of the jobs that have no page, sorted."""
    return sorted(
        keys.job_seek(group_of_serial(serial, group_count), lane, fire_at_ms, serial)
        for lane, records in reservation
        for fire_at_ms, serial, _, _ in TIMER.iter_unpack(records)
        if serial not in by_serial
    )


def found_in(
    reservation: Records, by_serial: dict[int, CachedJob], group_count: int, kind: type[ReservedJob], /
) -> tuple[dict[int, list[ReservedJob]], list[ReservedJob], int]:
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
    """Add every job that was claimed to `handed`, and by what it is sorted (rank of its queue, lane, priority, fire_at; serial) to
    `order`; returns how many were not. `kind`: ClaimedJob."""
    dropped = 0
    for job, state in zip(jobs, states, strict=True):
        if state is None:
            dropped += 1
            continue
        spec, payload = split_job(job.row)
        order.append(((rank << 3 | state.lane << 2 | state.priority) << 48 | state.fire_at_ms, state.serial))
        handed.append(kind(state, decode_spec(spec), payload))
    return dropped
