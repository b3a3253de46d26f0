"""Holds *parked* jobs: due jobs that a limit keeps from starting.

They wait outside their ready queues, so that claims do not examine them again and again.
"""

from __future__ import annotations

import heapq
from collections import OrderedDict
from itertools import islice
from typing import Final, NamedTuple

from wheelsched.model.rows import TIMER, TIMER_BYTES
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.structures import without_partitions

# Jobs are parked in order of their due times, except within one claim. So the newest is among this many that were parked last.
_UNORDERED_MAX: Final = 512


class ReadyQueueRef(NamedTuple):
    """Identifies one of a queue's ready queues.

    `lane` is precise or flexible. `ready_index` encodes the priority, and whether the jobs are HTTP callbacks. `is_untried` keeps
    parked callbacks that have never been claimed apart from the others.
    """

    queue: QueueState
    lane: int
    ready_index: int
    is_untried: bool = False


class _ParkedInOrder(bytearray):
    """Packed records in the order in which they were parked. Its length is in bytes."""

    __slots__ = ()

    def add(self, record: bytes, _job_key: str | None) -> None:
        self.extend(record)

    def take(self, count: int) -> bytes:
        taken = bytes(self[: count * TIMER_BYTES])
        del self[: len(taken)]
        return taken

    def take_newest(self, count: int) -> bytes:
        start = -(count + _UNORDERED_MAX) * TIMER_BYTES
        self[start:] = b"".join([TIMER.pack(*record) for record in sorted(TIMER.iter_unpack(self[start:]))])
        taken = bytes(self[-count * TIMER_BYTES :])
        del self[-len(taken) :]
        return taken

    def newest(self) -> tuple[int, ...]:
        return max(TIMER.iter_unpack(self[-_UNORDERED_MAX * TIMER_BYTES :]))

    @property
    def front(self) -> bytearray:
        return self

    def forget_partitions(self, first: int, last: int) -> None:
        self[:] = without_partitions(bytes(self), first, last)


class _ParkedByKey:
    """A `_ParkedInOrder` for each job key, with the same methods. The keys take turns."""

    __slots__ = ("_lines", "_recent", "_size")

    def __init__(self) -> None:
        self._lines: OrderedDict[str | None, _ParkedInOrder] = OrderedDict()
        self._recent: dict[str | None, _ParkedInOrder] = {}  # the same, in the order of their latest additions
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, record: bytes, job_key: str | None) -> None:
        self._recent.pop(job_key, None)
        line = self._recent[job_key] = self._lines.setdefault(job_key, _ParkedInOrder())
        line.extend(record)
        self._size += len(record)

    def take(self, count: int) -> bytes:
        taken, lines = bytearray(), self._lines
        is_all = count * TIMER_BYTES >= self._size
        while lines and (left := count - len(taken) // TIMER_BYTES):
            job_key = next(iter(lines))
            taken += self._end_turn(job_key, lines[job_key].take(left if is_all or len(lines) == 1 else 1))
        return bytes(taken)

    def take_newest(self, count: int) -> bytes:
        job_keys = self._newest_keys(count)
        return b"".join([self._end_turn(job_key, self._lines[job_key].take_newest(count // len(job_keys))) for job_key in job_keys])

    def newest(self) -> tuple[int, ...]:
        return self._lines[self._newest_keys(1)[0]].newest()

    def _newest_keys(self, count: int) -> list[str | None]:
        recent = islice(reversed(self._recent), count + _UNORDERED_MAX)
        return heapq.nlargest(count, recent, key=lambda job_key: TIMER.unpack(self._lines[job_key][-TIMER_BYTES:]))

    def _end_turn(self, job_key: str | None, taken: bytes) -> bytes:
        self._size -= len(taken)
        self._lines.move_to_end(job_key)
        if not self._lines[job_key]:
            del self._lines[job_key], self._recent[job_key]
        return taken

    @property
    def front(self) -> bytearray:
        """The records of the key whose turn is next."""
        return next(iter(self._lines.values()))

    def forget_partitions(self, first: int, last: int) -> None:
        for line in self._lines.values():
            line.forget_partitions(first, last)
        self._lines = OrderedDict(item for item in self._lines.items() if item[1])
        self._recent = {job_key: line for job_key, line in self._recent.items() if line}
        self._size = sum(map(len, self._lines.values()))


class LimitBlockedJobs(dict[ReadyQueueRef, _ParkedInOrder | _ParkedByKey]):
    """Due jobs that were taken out of their ready queues because a limit keeps them from starting.

    Each key is the ready queue that jobs came from. Its value has their packed records, and is never empty.
    """

    @property
    def count(self) -> int:
        return sum(map(len, self.values())) // TIMER_BYTES

    def add(self, ref: ReadyQueueRef, record: bytes, job_key: str | None = None) -> None:
        """Park a job. Pass its `job_key`, even an empty one, if the keys of its queue take turns."""
        if (records := self.get(ref)) is None:
            records = self[ref] = _ParkedInOrder() if job_key is None else _ParkedByKey()
        records.add(record, job_key)

    def unpark(self, ref: ReadyQueueRef, count: int) -> int:
        """Move up to `count` records back to the ready queue `ref`, in the order in which they were added. Return how many were moved."""
        return self._requeue(ref, self[ref].take(count))

    def unpark_newest(self, ref: ReadyQueueRef, count: int) -> int:
        """Move up to `count` records back to the ready queue `ref`, latest due time first. Return how many were moved."""
        return self._requeue(ref, self[ref].take_newest(count))

    def _requeue(self, ref: ReadyQueueRef, taken: bytes) -> int:
        requeue = ref.queue.requeue
        if type(self[ref]) is _ParkedByKey:
            requeue, self[ref] = ref.queue.resume, self.pop(ref)  # see `rank`
        if not self[ref]:
            del self[ref]
        requeue(ref.lane, ref.ready_index, taken)
        return len(taken) // TIMER_BYTES

    def newest(self, ref: ReadyQueueRef) -> tuple[int, ...]:
        """Return the unpacked record with the latest due time, among those that came from the ready queue `ref`."""
        return self[ref].newest()

    def first(self, ref: ReadyQueueRef) -> tuple[int, int]:
        """Return (fire_at, serial) of the job that was set aside first, among those that came from the ready queue `ref`."""
        at_ms, serial, _, _ = TIMER.unpack_from(self[ref].front)
        return at_ms, serial

    def rank(self, ref: ReadyQueueRef) -> tuple[int, int]:
        """Return a sort key that puts the oldest jobs first.

        Where keys take turns, tried and untried jobs rank equally and so alternate. Otherwise one key's retries could delay all others.
        """
        if type(self[ref]) is _ParkedByKey and (other := ref._replace(is_untried=not ref.is_untried)) in self:
            return min(self.first(ref), self.first(other))
        return self.first(ref)

    def drop_first(self, ref: ReadyQueueRef) -> None:
        """Drop the job that was set aside first from the ready queue `ref`. Call this if that job is no longer QUEUED."""
        self[ref].take(1)
        if not self[ref]:
            del self[ref]

    def forget_partitions(self, first: int, last: int) -> None:
        """Drop the records in partitions `first` to `last`, whose group this node no longer leads."""
        for ref, records in list(self.items()):
            records.forget_partitions(first, last)
            if not records:
                del self[ref]
