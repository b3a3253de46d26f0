"""The book: a write-through cache of jobs that are about to run, or run. A page is one job: its state decoded, and its row.

A job is claimed and ended from its page, so neither reads the store. The book decides nothing: replicas may hold different pages, and any
page may be dropped at any time between entries.

`cache_agrees`: a page is what the store holds. `Transaction` keeps it so: a new state goes onto the page, and whoever writes a job's row
drops it; `CompiledRules` in `native/rows.pyx` does the same. Where rows are replaced behind its back, as by a snapshot, the book is
cleared. A leader also reads pages in between entries: `scheduler/loader.py` ahead of time, `scheduler/claim_lookup.py` for a claim.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Final, Protocol

import msgspec

from wheelsched.core.invariants import invariant
from wheelsched.model import keys
from wheelsched.model.rows import JobState, decode_state, job_key_of

# A new job gets a page where it is due so soon, and while the book has room: some 70,000 with payloads of 500 bytes.
NEAR_MS: Final = 300_000
CAPACITY_BYTES: Final = 96 * 1024 * 1024
# What is read for a claim or an end gets one in any case, and others go for it.
BYTES_MAX: Final = 128 * 1024 * 1024
OVERHEAD_BYTES: Final = 900  # beside its row: state, numbers, two entries of dictionaries
# Where there is no room so many of the oldest go each second, or jobs that nobody claims would fill it for good.
EVICTION_BATCH: Final = 1_000


class RowReader(Protocol):
    def multiget(self, family: str, keys: Sequence[bytes], /) -> Sequence[bytes | None]: ...


class CachedJob(msgspec.Struct, gc=False):
    """An unfinished job."""

    state: JobState
    row: bytes


class JobCache:
    """Of all groups of a node. `pages` by job id, oldest first; `by_serial`, as a timer names a job."""

    __slots__ = ("_aged_s", "by_id", "by_serial", "free_bytes")

    def __init__(self) -> None:
        self.by_id: dict[bytes, CachedJob] = {}
        self.by_serial: dict[int, CachedJob] = {}
        self.free_bytes = CAPACITY_BYTES
        self._aged_s = 0

    def add(self, state: JobState, row: bytes) -> None:
        if state.job_id not in self.by_id:
            self.by_id[state.job_id] = self.by_serial[state.serial] = CachedJob(state, row)
            self.free_bytes -= OVERHEAD_BYTES + len(row)

    def add_rows(self, reader: RowReader, rows: Sequence[tuple[bytes, bytes]]) -> None:
        """Job rows that were just read, with their keys; their states are read here."""
        states = reader.multiget(keys.STATE, [key[:2] + key[-16:] for key, _ in rows])  # group and id
        for state, (_, row) in zip(states, rows, strict=True):
            if state is not None:
                self.add(decode_state(state), row)

    def drop(self, job_id: bytes) -> None:
        cached = self.by_id.pop(job_id, None)
        if cached is not None:
            self.by_serial.pop(cached.state.serial, None)
            self.free_bytes += OVERHEAD_BYTES + len(cached.row)

    def age(self, now_ms: int) -> None:
        """Where there is no room for new jobs, make some, once a second."""
        if self.free_bytes <= 0 and self._aged_s != now_ms // 1_000:
            self._aged_s = now_ms // 1_000
            self._drop_oldest()

    def trim(self) -> None:
        """Come back under `BYTES_MAX`. For whoever adds pages without asking for room, at a moment when none is counted on."""
        while CAPACITY_BYTES - self.free_bytes > BYTES_MAX:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        for job_id in [*islice(self.by_id, EVICTION_BATCH)]:
            self.drop(job_id)

    def clear(self) -> None:
        self.by_id.clear()
        self.by_serial.clear()
        self.free_bytes = CAPACITY_BYTES

    def check(self, reader: RowReader, group_of: Callable[[bytes], int]) -> None:
        """Hold `cache_agrees` against the store. For tests: it reads every page."""
        for job_id, cached in self.by_id.items():
            (state,) = reader.multiget(keys.STATE, [keys.state_key(group_of(job_id), job_id)])
            (row,) = reader.multiget(keys.JOBS, [job_key_of(group_of(job_id), cached.state)])
            invariant(state is not None and decode_state(state) == cached.state and row == cached.row, "cache_agrees", state=cached.state)
        invariant(self.by_serial == {cached.state.serial: cached for cached in self.by_id.values()}, "cache_agrees", of="serials")
        invariant(
            self.free_bytes == CAPACITY_BYTES - sum(OVERHEAD_BYTES + len(cached.row) for cached in self.by_id.values()),
            "cache_agrees",
            of="bytes",
        )
