"""Holds *parked* jobs: due jobs that a limit keeps from starting.

They wait outside their ready queues, so that claims do not examine them again and again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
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

    @property
    def front(self) -> bytearray:
        return self

    def forget_partitions(self, first: int, last: int) -> None:
        self[:] = without_partitions(bytes(self), first, last)


class _ParkedByKey:
    """A `_ParkedInOrder` for each job key, with the same methods. The keys take turns."""

    __slots__ = ("_lines", "_size")

    def __init__(self) -> None:
        self._lines: OrderedDict[str | None, _ParkedInOrder] = OrderedDict()
        self._size = 0

    def __len__(self) -> int:
        return self._size

    def add(self, record: bytes, job_key: str | None) -> None:
        self._lines.setdefault(job_key, _ParkedInOrder()).extend(record)
        self._size += len(record)

    def take(self, count: int, take_of: Callable[[_ParkedInOrder, int], bytes] = _ParkedInOrder.take) -> bytes:
        taken, lines = bytearray(), self._lines
        is_all = count * TIMER_BYTES >= self._size
        while lines and (left := count - len(taken) // TIMER_BYTES):
            job_key, line = lines.popitem(last=False)
            taken += take_of(line, left if is_all or not lines else 1)
            if line:
                lines[job_key] = line
        self._size -= len(taken)
        return bytes(taken)

    def take_newest(self, count: int) -> bytes:
        return self.take(count, _ParkedInOrder.take_newest)

    @property
    def front(self) -> bytearray:
        """The records of the key whose turn is next."""
        return next(iter(self._lines.values()))

    def forget_partitions(self, first: int, last: int) -> None:
        for line in self._lines.values():
            line.forget_partitions(first, last)
        self._lines = OrderedDict(item for item in self._lines.items() if item[1])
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
        requeue = ref.queue.resume if type(self[ref]) is _ParkedByKey else ref.queue.requeue
        if not self[ref]:
            del self[ref]
        requeue(ref.lane, ref.ready_index, taken)
        return len(taken) // TIMER_BYTES

    def newest(self, ref: ReadyQueueRef) -> tuple[int, ...]:
        """Return the unpacked record with the latest due time, among those that came from the ready queue `ref`."""
        return max(TIMER.iter_unpack(self[ref].front[-_UNORDERED_MAX * TIMER_BYTES :]))

    def first(self, ref: ReadyQueueRef) -> tuple[int, int]:
        """Return (fire_at, serial) of the job that was set aside first, among those that came from the ready queue `ref`."""
        at_ms, serial, _, _ = TIMER.unpack_from(self[ref].front)
        return at_ms, serial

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
