"""A write-through cache of the jobs that are running or about to run, so that claims and completions need not read the store.

The cache never affects a result: replicas may cache different jobs, and any job may be evicted between log entries.

The invariant `cache_agrees` says that a cached job equals what the store holds. `Transaction` maintains it by updating the cached state on
each state write and by evicting a job whose job row is written. `CompiledRules` in `native/rows.pyx` does likewise. Code that replaces rows
in any other way, such as installing a snapshot, must clear the cache. A leader also adds jobs between entries:
`scheduler/firing/timer_loader.py` ahead of their due time or their claim, `scheduler/claims/reserved_job_rows.py` for a claim, and
`services/jobs/service.py` for a bulk action.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, Protocol

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model import keys
from wheelsched.model.rows import JobState, decode_state, job_key_of

# A new job is cached if it is due within `NEAR_MS` and the cache is below `CAPACITY_BYTES`, which is about 70,000 jobs with payloads of 500
# bytes.
NEAR_MS: Final = 300_000
CAPACITY_BYTES: Final = 96 * 1024 * 1024
# Jobs that are read for a claim or a completion are always cached. Above this size, older jobs are evicted for them.
BYTES_MAX: Final = 128 * 1024 * 1024
OVERHEAD_BYTES: Final = 900  # memory per job besides its row: the decoded state and two dictionary entries
# A full cache evicts this many of its oldest jobs each second. Otherwise jobs that nobody claims would fill it forever.
EVICTION_BATCH: Final = 1_000


class MultigetReader(Protocol):
    """The one store operation that the job cache needs."""

    def multiget(self, family: str, keys: Sequence[bytes], /) -> Sequence[bytes | None]: ...


class CachedJob(msgspec.Struct, gc=False):
    """The decoded state and the encoded job row of an unfinished job."""

    state: JobState
    row: bytes


class JobCache:
    """Write-through cache of running and soon-due jobs, shared by all groups on a node.

    Jobs are indexed by id, oldest first, and by serial number, which is how timers refer to them. If a machine runs several node
    processes, each has an equal share of the capacity. A machine with little memory has only `scale` times the usual capacity.
    """

    __slots__ = ("_aged_s", "_ahead_bytes_max", "_share", "by_id", "by_serial", "free_bytes")

    def __init__(self, processes: int = 1, scale: float = 1.0) -> None:
        self._share = scale / processes
        self.by_id: dict[bytes, CachedJob] = {}
        self.by_serial: dict[int, CachedJob] = {}
        self.free_bytes = int(CAPACITY_BYTES * self._share)
        self._aged_s = 0
        self._ahead_bytes_max = self.free_bytes // 3

    def add(self, state: JobState, row: bytes) -> None:
        if state.job_id not in self.by_id:
            self.by_id[state.job_id] = self.by_serial[state.serial] = CachedJob(state, row)
            self.free_bytes -= OVERHEAD_BYTES + len(row)

    def add_rows(self, reader: MultigetReader, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Cache the jobs of these `(key, job row)` pairs, which must have just been read. Their states are fetched from `reader`."""
        states = reader.multiget(keys.STATE, [key[:2] + key[-16:] for key, _ in rows])  # a state key is the group and the job id
        for state, (_, row) in zip(states, rows, strict=True):
            if state is not None:
                self.add(decode_state(state), row)

    def can_hold_ahead(self, count: int, row_bytes: int) -> bool:
        """Return whether one ready queue may cache `count` jobs of this size before their claims. Several may be doing so at once."""
        return count * (OVERHEAD_BYTES + row_bytes) <= self._ahead_bytes_max

    def drop(self, job_id: bytes) -> None:
        cached = self.by_id.pop(job_id, None)
        if cached is not None:
            self.by_serial.pop(cached.state.serial, None)
            self.free_bytes += OVERHEAD_BYTES + len(cached.row)

    def age(self, now_ms: int) -> None:
        """If the cache is full, evict its oldest jobs to make space for new ones, at most once a second."""
        if self.free_bytes <= 0 and self._aged_s != now_ms // 1_000:
            self._aged_s = now_ms // 1_000
            self._drop_oldest()

    def trim(self) -> None:
        """Evict the oldest jobs until the cache is within its hard size limit, `BYTES_MAX`.

        Code that adds jobs without checking `free_bytes` must call this afterwards. Any job may be evicted, so call it only when nothing
        relies on a job staying cached.
        """
        while -self.free_bytes > (BYTES_MAX - CAPACITY_BYTES) * self._share:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        for job_id in [*islice(self.by_id, EVICTION_BATCH)]:
            self.drop(job_id)

    def clear(self) -> None:
        self.by_id.clear()
        self.by_serial.clear()
        self.free_bytes = int(CAPACITY_BYTES * self._share)

    def check(self, reader: MultigetReader, group_of: Callable[[bytes], int]) -> None:
        """Verify the `cache_agrees` invariant against the store. This reads every cached job, so it is meant for tests."""
        for job_id, cached in self.by_id.items():
            (state,) = reader.multiget(keys.STATE, [keys.state_key(group_of(job_id), job_id)])
            (row,) = reader.multiget(keys.JOBS, [job_key_of(group_of(job_id), cached.state)])
            invariant(state is not None and decode_state(state) == cached.state and row == cached.row, "cache_agrees", state=cached.state)
        invariant(self.by_serial == {cached.state.serial: cached for cached in self.by_id.values()}, "cache_agrees", of="serials")
        invariant(
            self.free_bytes == int(CAPACITY_BYTES * self._share) - sum(OVERHEAD_BYTES + len(cached.row) for cached in self.by_id.values()),
            "cache_agrees",
            of="bytes",
        )
