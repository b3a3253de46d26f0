"""The writes of one entry, over the state it started from: each command sees those of the commands before it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final, Protocol

from wheelsched.core.ids import ID_BYTES
from wheelsched.engine.job_cache import NEAR_MS, JobCache, RowReader
from wheelsched.model import keys
from wheelsched.model.rows import JobState, QueueCounts, decode_counts, decode_course, decode_state, encode_row, job_key_of
from wheelsched.model.schedules import Course
from wheelsched.model.states import Status

_UNFINISHED_MAX: Final = int(Status.CANCEL_REQUESTED)


class StateReader(RowReader, Protocol):
    """What the state machine needs of a store."""

    def get(self, family: str, key: bytes, /) -> bytes | None: ...

    def scan(self, family: str, start: bytes, end: bytes, limit: int, /) -> Sequence[tuple[bytes, bytes]]: ...

    def scan_back(self, family: str, start: bytes, end: bytes, limit: int, /) -> Sequence[tuple[bytes, bytes]]: ...


class Transaction:
    """Reads see the transaction's own writes; `writes` and `ranges` are what to hand to `Store.write`, ranges first.

    Counts and courses are kept decoded until `finish`, since several commands of an entry often touch the same ones, and states are in the
    book: go through `counts`, `course` and `state` for those, never through `get`.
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
        """`kept_counts` and `book` are kept by the caller from entry to entry, and brought up to date here."""
        self.group = group
        self.job_cache = job_cache or JobCache()
        self._reader = reader
        self._counts: dict[tuple[str, str], QueueCounts] = {}
        self._courses: dict[tuple[str, str], Course | None] = {}
        self._changed_courses: dict[tuple[str, str], None] = {}
        self._kept_counts = {} if kept_counts is None else kept_counts
        self.absent: set[bytes] = set()  # ids that are known to have no job
        self.writes: defaultdict[str, dict[bytes, bytes | None]] = defaultdict(dict)
        self.fresh: list[tuple[str, list[bytes]]] = []  # as of `Store.write_behind`
        self.ranges: list[tuple[str, bytes, bytes]] = []

    def read_ahead(self, job_ids: Sequence[bytes]) -> None:
        """Bring these jobs into the book by two reads instead of two each; before anything but a streak has written."""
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
        """Remove all rows of [start, end), stored and written so far; what is put there later stays."""
        assert start < end
        assert family not in (keys.JOBS, keys.STATE), "this would bypass the job cache"
        rows = self.writes[family]
        # The store clears ranges before it puts rows, so a row put earlier in the transaction has to go here.
        for key in [key for key in rows if start <= key < end]:
            del rows[key]
        self.ranges.append((family, start, end))

    def scan(self, family: str, start: bytes, end: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        """At most `limit` rows of [start, end), the transaction's own writes included."""
        own = {key: value for key, value in self.writes[family].items() if start <= key and (not end or key < end)}
        rows = {key: value for key, value in own.items() if value is not None}
        # Own deletions and cleared ranges hide stored rows, so read on until enough are seen.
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
        """Write the state row; None: delete it. A job whose row was just written gets a page, where it is near."""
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
        """The queue's counts, to be changed in place and written when the transaction ends."""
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
        """The course of a schedule, to be changed in place and handed to `put_course`."""
        place = (tenant, name)
        if place in self._courses:
            return self._courses[place]
        row = self._reader.get(keys.SCHEDULES, keys.course_key(self.group, tenant, name))
        course = self._courses[place] = None if row is None else decode_course(row)
        return course

    def put_course(self, tenant: str, name: str, course: Course | None) -> None:
        """Write the course (None: delete it) when the transaction ends."""
        self._courses[tenant, name] = course
        self._changed_courses[tenant, name] = None

    def newest(self, family: str, prefix: bytes, limit: int, *, end: bytes = b"") -> list[bytes]:
        """Keys of at most `limit` stored rows with this prefix (or from it up to `end`), the last first. The transaction's own new rows
        are not among them."""
        rows = self._reader.scan_back(family, prefix, end or keys.prefix_end(prefix), limit)
        own = self.writes[family]
        return [key for key, _ in rows if own.get(key, b"") is not None and not self._is_cleared(family, key)]

    def finish(self) -> None:
        """Encode what was kept decoded. Call once, before `writes` is handed on."""
        group = self.group
        counts_rows = self.writes[keys.COUNTS]
        for (tenant, queue), counts in self._counts.items():
            # A queue with nothing in it leaves no row behind.
            counts_rows[keys.counts_key(group, tenant, queue)] = encode_row(counts) if any(counts.cells) else None
        for tenant, name in self._changed_courses:
            course = self._courses[tenant, name]
            row = None if course is None else encode_row(course)
            self.writes[keys.SCHEDULES][keys.course_key(group, tenant, name)] = row

    def _is_cleared(self, family: str, key: bytes) -> bool:
        return any(name == family and start <= key < end for name, start, end in self.ranges)
