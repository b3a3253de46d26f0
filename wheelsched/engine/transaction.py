"""Buffers the writes of one log entry on top of the store, so that each command sees the writes of the commands before it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, Protocol

from wheelsched.core.ids import ID_BYTES
from wheelsched.engine.job_cache import NEAR_MS, JobCache, MultigetReader
from wheelsched.model import keys
from wheelsched.model.rows import JobState, QueueCounts, decode_counts, decode_course, decode_state, encode_row, job_key_of
from wheelsched.model.schedules import Course
from wheelsched.model.states import Status

_UNFINISHED_MAX: Final = int(Status.CANCEL_REQUESTED)


class StateReader(MultigetReader, Protocol):
    """The read operations that the state machine needs from a store."""

    def get(self, family: str, key: bytes, /) -> bytes | None: ...

    def scan(self, family: str, start: bytes, end: bytes, limit: int, /) -> Sequence[tuple[bytes, bytes]]: ...

    def scan_back(self, family: str, start: bytes, end: bytes, limit: int, /) -> Sequence[tuple[bytes, bytes]]: ...


class Transaction:
    """A buffer for the writes of one log entry, layered over the store so that reads see those writes.

    To commit it, call `finish`, then pass `ranges` (the range deletions) and `writes` to `Store.write`.

    Do not read these kinds of row with `get`. Each has its own method:

    - Queue counts: `counts`.
    - A schedule's progress: `course`.
    - Job states: `state`, which looks in the job cache first.

    Queue counts and schedule progress stay decoded until `finish`, because several commands of an entry often change the same row.
    """

    __slots__ = (
        "_changed_courses",
        "_counts",
        "_courses",
        "_kept_counts",
        "_reader",
        "absent",
        "fresh",
        "group",
        "job_cache",
        "ranges",
        "writes",
    )

    def __init__(
        self,
        group: int,
        reader: StateReader,
        kept_counts: dict[tuple[str, str], QueueCounts] | None = None,
        job_cache: JobCache | None = None,
    ) -> None:
        """Start an empty transaction on top of the store `reader`.

        `kept_counts` caches queue counts by (tenant, queue), and `job_cache` caches jobs. Both outlive the transaction, which reads them
        and keeps them up to date.
        """
        self.group = group
        self.job_cache = job_cache or JobCache()
        self._reader = reader
        self._counts: dict[tuple[str, str], QueueCounts] = {}
        self._courses: dict[tuple[str, str], Course | None] = {}
        self._changed_courses: dict[tuple[str, str], None] = {}
        self._kept_counts = {} if kept_counts is None else kept_counts
        self.absent: set[bytes] = set()  # job ids that are known not to exist
        self.writes: defaultdict[str, dict[bytes, bytes | None]] = defaultdict(dict)
        self.fresh: list[tuple[str, list[bytes]]] = []  # keys that were never written before; see `Store.write_behind`
        self.ranges: list[tuple[str, bytes, bytes]] = []

    def read_ahead(self, job_ids: Sequence[bytes]) -> None:
        """Load these jobs into the job cache with two batched reads instead of two reads per job.

        Call this before any Python rule has written to the transaction. Earlier writes by the compiled fast path are allowed.
        """
        if not job_ids:
            return
        prefix, own = keys.group_prefix(self.group), self.writes[keys.STATE]
        if own:
            job_ids = [job_id for job_id in job_ids if prefix + job_id not in own]
        rows = self._reader.multiget(keys.STATE, [prefix + job_id for job_id in job_ids])
        self.absent.update(job_ids)
        if not any(rows):
            return
        found = [decode_state(row) for row in rows if row is not None]
        self.absent.difference_update([state.job_id for state in found])
        states = [state for state in found if state.status <= _UNFINISHED_MAX]
        for state, row in zip(states, self._reader.multiget(keys.JOBS, [job_key_of(self.group, state) for state in states]), strict=True):
            if row is not None:
                self.job_cache.add(state, row)

    def get(self, family: str, key: bytes) -> bytes | None:
        rows = self.writes[family]
        if key in rows:
            return rows[key]
        if self.ranges and self._is_cleared(family, key):
            return None
        if family == keys.JOBS and (cached := self.job_cache.by_id.get(key[-ID_BYTES:])) and job_key_of(self.group, cached.state) == key:
            return cached.row
        return self._reader.get(family, key)

    def put(self, family: str, key: bytes, value: bytes | None) -> None:
        self.writes[family][key] = value
        if family == keys.JOBS:
            self.job_cache.drop(key[-ID_BYTES:])

    def delete(self, family: str, key: bytes) -> None:
        self.put(family, key, None)

    def delete_range(self, family: str, start: bytes, end: bytes) -> None:
        """Delete all rows in [start, end), whether stored or written by this transaction. Rows that are written afterwards stay."""
        assert start < end
        assert family not in (keys.JOBS, keys.STATE), "this would bypass the job cache"
        rows = self.writes[family]
        # The store applies range deletions before puts, so earlier puts in this range must be removed here.
        for key in [key for key in rows if start <= key < end]:
            del rows[key]
        self.ranges.append((family, start, end))

    def scan(self, family: str, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """Return at most `limit` rows in [start, end), taking this transaction's writes into account."""
        own = {key: value for key, value in self.writes[family].items() if start <= key and (not end or key < end)}
        rows = {key: value for key, value in own.items() if value is not None}
        # This transaction's deletions hide stored rows, so keep reading until enough visible rows are found.
        wanted, position = limit + len(own), start
        while wanted > 0:
            chunk = self._reader.scan(family, position, end, wanted)
            seen = [row for row in chunk if row[0] not in own and not self._is_cleared(family, row[0])]
            rows.update(seen)
            if len(chunk) < wanted or len(seen) >= limit:
                break
            position = chunk[-1][0] + b"\0"
        return sorted(rows.items())[:limit]

    def state(self, job_id: bytes) -> JobState | None:
        if (cached := self.job_cache.by_id.get(job_id)) is not None:
            return cached.state
        if job_id in self.absent:
            return None
        key, rows = keys.state_key(self.group, job_id), self.writes[keys.STATE]
        row = rows[key] if key in rows else self._reader.get(keys.STATE, key)
        return None if row is None else decode_state(row)

    def put_state(self, job_id: bytes, state: JobState | None) -> None:
        """Write a job's state row, or delete it if `state` is None.

        Also cache the job if its job row was just written and it is due soon.
        """
        self.writes[keys.STATE][keys.state_key(self.group, job_id)] = None if state is None else encode_row(state)
        self.absent.discard(job_id)
        job_cache = self.job_cache
        cached = job_cache.by_id.get(job_id)
        if state is None or state.status > _UNFINISHED_MAX or (cached is not None and cached.state.serial != state.serial):
            job_cache.drop(job_id)
        elif cached is not None:
            cached.state = state
        elif job_cache.free_bytes > 0 and state.fire_at_ms <= state.updated_at_ms + NEAR_MS:
            row = self.writes[keys.JOBS].get(job_key_of(self.group, state))
            if row is not None:
                job_cache.add(state, row)

    def counts(self, tenant: str, queue: str) -> QueueCounts:
        """Return a queue's counts. The caller changes them in place, and `finish` writes them."""
        name = (tenant, queue)
        counts = self._counts.get(name)
        if counts is None:
            counts = self._kept_counts.get(name)
            if counts is None:
                row = self.get(keys.COUNTS, keys.counts_key(self.group, tenant, queue))
                counts = self._kept_counts[name] = QueueCounts() if row is None else decode_counts(row)
            self._counts[name] = counts
        return counts

    def course(self, tenant: str, name: str) -> Course | None:
        """Return a schedule's progress row, or None if it does not exist. After changing it in place, pass it to `put_course`."""
        schedule = (tenant, name)
        if schedule in self._courses:
            return self._courses[schedule]
        row = self._reader.get(keys.SCHEDULES, keys.course_key(self.group, tenant, name))
        course = self._courses[schedule] = None if row is None else decode_course(row)
        return course

    def put_course(self, tenant: str, name: str, course: Course | None) -> None:
        """Mark a schedule's progress row to be written by `finish`, or to be deleted if `course` is None."""
        self._courses[tenant, name] = course
        self._changed_courses[tenant, name] = None

    def newest(self, family: str, prefix: bytes, limit: int, *, end: bytes = b"") -> list[bytes]:
        """Return up to `limit` of the highest stored keys that start with `prefix`, in descending order.

        If `end` is given, search the range [prefix, end) instead. Keys that this transaction has added are not seen. Keys that it has
        deleted are left out of the result, but still count towards `limit`.
        """
        rows = self._reader.scan_back(family, prefix, end or keys.prefix_end(prefix), limit)
        own = self.writes[family]
        return [key for key, _ in rows if own.get(key, b"") is not None and not self._is_cleared(family, key)]

    def has_any(self, family: str, prefix: bytes) -> bool:
        """Return whether any key starts with `prefix`. It looks at the newest key first, because the oldest are deleted first."""
        return bool(self.newest(family, prefix, 1) or self.scan(family, prefix, keys.prefix_end(prefix), 1))

    def finish(self) -> None:
        """Encode the buffered queue counts and schedule progress rows into `writes`. Call this once, before the store gets `writes`."""
        group = self.group
        counts_rows = self.writes[keys.COUNTS]
        for (tenant, queue), counts in self._counts.items():
            # An empty queue has no counts row.
            counts_rows[keys.counts_key(group, tenant, queue)] = encode_row(counts) if any(counts.cells) else None
        for tenant, name in self._changed_courses:
            course = self._courses[tenant, name]
            row = None if course is None else encode_row(course)
            self.writes[keys.SCHEDULES][keys.course_key(group, tenant, name)] = row

    def _is_cleared(self, family: str, key: bytes) -> bool:
        return any(name == family and start <= key < end for name, start, end in self.ranges)
