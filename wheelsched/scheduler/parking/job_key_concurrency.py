"""Enforces `max_concurrency_per_key`, `ordered_keys` and `rate_per_key_per_s`, and keeps the backlog of a job key out of the ready queues.

The key's index (`model/job_keys.py`) says how many of its jobs are leased, when the last one started and which are next. So a key's limits
and order hold from the moment that a node leads its group, and parking a job just drops its ready record: `JobKeyConcurrencyLimit.unpark`
makes new records from the index. A job may then have two records, and the second is stale by the time that it is taken.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container
from typing import Final, NamedTuple

from wheelsched.core.ids import PARTITION_COUNT, group_of, group_of_serial, key_digest
from wheelsched.engine import JobCache
from wheelsched.model import job_keys, keys
from wheelsched.model.fan_out import is_waiting_parent
from wheelsched.model.flows import is_flow
from wheelsched.model.job_keys import FRESH, RETRIES, UNFINISHED, JobKeySummary
from wheelsched.model.rows import TIMER, TIMER_BYTES, JobState, decode_state, place_of, ready_index_of, status_of
from wheelsched.model.states import Priority, Status
from wheelsched.scheduler.parking.concurrency_caps import ConcurrencyLimitRegistry, JobConcurrencyLimit
from wheelsched.scheduler.parking.job_key_rate import JobKeyRateTimers
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.structures import without_partitions
from wheelsched.scheduler.timers.wheels import pack
from wheelsched.store import Store

# The jobs of a key with more unfinished jobs than this are parked as they become due, so that other keys never queue behind them.
LARGE_KEY_JOBS: Final = 256
# The same under `ordered_keys`. It is lower, because only parked jobs are sure to be left out of the demand for workers.
LARGE_ORDERED_KEY_JOBS: Final = 8
# The most jobs of one key and priority that are unparked at a time.
UNPARKED_MAX: Final = 128
# Retries are indexed by the time of their next attempt. The order of `fire_at` holds among this many due ones of a key and priority.
RETRIES_COMPARED: Final = 256
# How many of a key's first jobs are searched for one that is due but has yet to be fired.
_UNFIRED_SEARCHED: Final = 16
# How many records of a batch are sampled for large keys, and how many are sorted in one loop iteration.
_SAMPLES_MAX, _SORTED_AT_ONCE = 4, 128


class JobKeyIndexReader:
    """Reads from the store how many jobs of a job key are leased, and which of its waiting jobs come next.

    Args:
        must_wait: Given a group and a job, returns whether the job must not be claimed until `TimerLoader` has loaded it.
        led: The groups that this node leads.
    """

    def __init__(
        self,
        store: Store,
        watermark_ms: Callable[[int], int],
        must_wait: Callable[[int, JobState], bool],
        rates: JobKeyRateTimers,
        wall_ms: Callable[[], int],
        *,
        led: Container[int],
        group_count: int,
    ) -> None:
        self.led = led
        self.rates = rates
        self._wall_ms = wall_ms
        self._store = store
        self._watermark_ms = watermark_ms
        self._must_wait = must_wait
        self._group_count = group_count

    def new_cap(self, queue: QueueState, state: JobState) -> JobKeyConcurrencyLimit:
        return JobKeyConcurrencyLimit(self, queue, state, group_of(state.job_id, self._group_count))

    def row_of(self, state: JobState) -> JobKeySummary:
        """Return the stored row of a job's key, which counts the key's leased and waiting jobs."""
        return self.row(group_of(state.job_id, self._group_count), key_digest(state.tenant, state.queue, state.job_key))

    def row(self, group: int, digest: bytes) -> JobKeySummary:
        return job_keys.decode_key_row(self._store.get(keys.SCHEDULES, job_keys.key_row_key(group, digest)))

    def queued(self, group: int, digest: bytes, row: JobKeySummary, priority: int, count: int) -> list[bytes]:
        """Return the sort keys of the first `count` QUEUED jobs of a job key and priority, in order of `fire_at` and creation."""
        retries = self._due(group, digest, row, RETRIES + priority, max(RETRIES_COMPARED, count))
        return sorted(self._due(group, digest, row, FRESH + priority, count) + retries)[:count]

    def state(self, job_id: bytes) -> JobState | None:
        row = self._store.get(keys.STATE, keys.state_key(group_of(job_id, self._group_count), job_id))
        return None if row is None else decode_state(row)

    def unfired(self, group: int, digest: bytes, row: JobKeySummary) -> bytes:
        """Return the id of a job of the key that is due but still marked `held`, or empty bytes.

        After the clock has gone back, such jobs are fired one by one and in no particular order, so a later job may be QUEUED first.
        """
        first, end = row.firsts[UNFINISHED], keys.time_prefix(self._wall_ms() + 1)
        if not row.held_count or first >= end:
            return b""
        prefix = job_keys.section_prefix(group, digest, UNFINISHED)
        for key, _ in self._store.scan(keys.SCHEDULES, prefix + first, prefix + end, _UNFIRED_SEARCHED):
            job = self.state(keys.parse_place(key[len(prefix) :])[2])
            if job is not None and job.held and job.status == Status.SCHEDULED and not is_flow(job) and not is_waiting_parent(job):
                return job.job_id
        return b""

    def is_queued(self, group: int, state: JobState) -> bool:
        return status_of(state, self._watermark_ms(group)) is Status.QUEUED

    def claimable(self, group: int, sort_keys: list[bytes]) -> list[JobState]:
        """Return the states of the jobs with these sort keys. Leave out the jobs that must wait for `TimerLoader`."""
        rows = self._store.multiget(keys.STATE, [keys.state_key(group, keys.parse_place(sort_key)[2]) for sort_key in sort_keys])
        return [state for row in rows if row is not None and not self._must_wait(group, state := decode_state(row))]

    def _due(self, group: int, digest: bytes, row: JobKeySummary, section: int, count: int) -> list[bytes]:
        first, end = row.firsts[section], keys.time_prefix(self._watermark_ms(group) + 1)
        count = min(count, row.counts[section])
        if not count or first >= end:
            return []
        if count == 1:
            return [first[-keys.PLACE_BYTES :]]
        prefix = job_keys.section_prefix(group, digest, section)
        return [key[-keys.PLACE_BYTES :] for key, _ in self._store.scan(keys.SCHEDULES, prefix + first, prefix + end, count)]


class JobKeyConcurrencyLimit(JobConcurrencyLimit):
    """Enforces `max_concurrency_per_key`, `ordered_keys` and `rate_per_key_per_s` for one job key.

    While any of them is set, it also makes the key's jobs of equal priority start in order.
    """

    __slots__ = ("_digest", "_has_parked", "_queue", "_reader", "_reserved_ids", "unparked", "was_held")

    def __init__(self, reader: JobKeyIndexReader, queue: QueueState, state: JobState, group: int) -> None:
        super().__init__((state.tenant, state.queue, state.job_key), group)
        self._reader = reader
        self._queue = queue
        self._digest = key_digest(state.tenant, state.queue, state.job_key)
        self._reserved_ids: dict[bytes, int] = {}  # with the version that is being claimed
        self.was_held = True  # whether the key may have had a holder when its row was last read
        self._has_parked = False  # whether some QUEUED job may have no record
        self.unparked: set[bytes] = set()  # the ids of jobs whose records `unpark` has made, and that have not changed since

    @property
    def limit(self) -> int:
        return self._queue.settings.leases_per_key_max

    @property
    def has_parked(self) -> bool:
        return self._has_parked

    def count_leased(self) -> int:
        return self.read_row().leased

    def capacity(self) -> int:
        """Return how many more jobs may be admitted. If the key must wait for its rate, also arrange to unpark its jobs afterwards."""
        interval_ms, rates = self._queue.settings.key_interval_ms, self._reader.rates
        if not interval_ms:
            return super().capacity()
        if self.reserved:
            return 0  # a start is recorded only when its claim is applied
        if (next_start_ms := rates.next_start_ms(self.read_row(), interval_ms)) is not None:
            rates.wake_at(self, next_start_ms)
            return 0
        return min(super().capacity(), 1)

    def reserve(self, queue: QueueState, state: JobState, record: bytes) -> bool:
        if TIMER.unpack(record)[2] != state.version:
            return False  # a stale record
        self.unparked.discard(state.job_id)
        if self.is_reserved(state.job_id):
            # This is usually a duplicate record, but the job may be QUEUED again before its claim completes.
            if queue.settings.limits_keys or self._reserved_ids[state.job_id] != state.version:
                self.park(queue, state, record)
            return False
        if queue.settings.limits_keys and not self._is_next(state):
            self.park(queue, state, record)
            # Only the next job: any other could be taken ahead of it, be parked again, and keep a worker spinning.
            self._unpark(1)
            return False
        if not super().reserve(queue, state, record):
            return False
        self._reserved_ids[state.job_id] = state.version
        return True

    def unreserve(self, job_id: bytes) -> None:
        super().unreserve(job_id)
        self._reserved_ids.pop(job_id, None)

    def is_reserved(self, job_id: bytes) -> bool:
        return job_id in self._reserved_ids

    def park(self, queue: QueueState, state: JobState, record: bytes) -> None:
        self._has_parked = True

    def unpark(self) -> list[QueueState]:
        return [self._queue] if self._has_parked and self._unpark(UNPARKED_MAX) else []

    def forget_parked(self) -> None:
        self._has_parked = False
        self.unparked.clear()

    def read_row(self) -> JobKeySummary:
        row = self._reader.row(self.group, self._digest)
        self.was_held = bool(row.leased or row.holder) or any(row.counts[RETRIES:])
        return row

    def first_due_behind_holder_ms(self, row: JobKeySummary) -> int | None:
        """Return the earliest `fire_at` of the key's QUEUED jobs other than its holder, or None if it has none."""
        places = [keys.parse_place(sort_key) for priority in Priority for sort_key in self._next(row, priority, 2)]
        return min((at_ms for at_ms, _, job_id in places if job_id != row.waiting_holder), default=None)

    def _awaited(self, row: JobKeySummary) -> bytes:
        """Return the id of the waiting job that no other may pass under `ordered_keys`, or empty bytes."""
        return row.waiting_holder or self._reader.unfired(self.group, self._digest, row)

    def _is_next(self, state: JobState) -> bool:
        row = self.read_row()
        if row.job_count == 1:
            return True
        if self._queue.settings.ordered_keys and (holder := self._awaited(row)):
            return holder == state.job_id
        return self._next(row, state.priority, 1) == [place_of(state)]

    def _next(self, row: JobKeySummary, priority: int, count: int) -> list[bytes]:
        sort_keys = self._reader.queued(self.group, self._digest, row, priority, count + len(self._reserved_ids))
        return [sort_key for sort_key in sort_keys if keys.parse_place(sort_key)[2] not in self._reserved_ids][:count]

    def _unpark(self, count_max: int) -> bool:
        """Put the job key's next waiting jobs into their ready queues, and return whether any was added.

        For each priority, add at most `count_max` jobs, and no more than the key's concurrency limit has room for.
        """
        if self.group not in self._reader.led:
            # A claim that was under way has parked a job after the group was lost. Requeueing it would repeat that for ever.
            self.forget_parked()
            return False
        count = min(self.capacity(), count_max)
        if count <= 0:
            return False
        row = self.read_row()
        if self._queue.settings.ordered_keys and (holder_id := self._awaited(row)):
            holder = self._reader.state(holder_id)
            return holder is not None and self._reader.is_queued(self.group, holder) and self._requeue([place_of(holder)])
        by_priority = [self._next(row, priority, count + 1) for priority in Priority]
        has_added = self._requeue([sort_key for sort_keys in by_priority for sort_key in sort_keys[:count]])
        if all(len(sort_keys) <= count for sort_keys in by_priority):
            self.forget_parked()
        return has_added

    def _requeue(self, sort_keys: list[bytes]) -> bool:
        sort_keys = [sort_key for sort_key in sort_keys if keys.parse_place(sort_key)[2] not in self.unparked]
        states, queue = self._reader.claimable(self.group, sort_keys) if sort_keys else [], self._queue
        for state in states:
            self.unparked.add(state.job_id)
            if not (queue.settings.fair_keys and queue.add_to_line(state)):
                queue.requeue(state.lane, ready_index_of(state), pack([(state, queue)]))
        return bool(states)


class _JobsAwaitingKeyCheck(NamedTuple):
    """Records of due jobs that stay out of their ready queue until it is known whether their job key has a large backlog."""

    queue: QueueState
    group: int
    lane: int
    ready_index: int
    records: memoryview


class JobKeyBacklogParker:
    """Keeps the backlog of a job key with many jobs out of the ready queues, where other keys' jobs would have to wait behind it.

    A key is *large* if it has more than `LARGE_KEY_JOBS` unfinished jobs. Its due jobs are *parked*: they stay on disk until the key's
    concurrency limit has room for them.

    A timer does not say which key its job has, and looking up a million jobs takes seconds. So only a few jobs of each batch of due timers
    are looked up. If one has a large key, the batch's other jobs in the same partition may have that key too. They are set aside and looked
    up in the background.
    """

    def __init__(
        self,
        store: Store,
        job_cache: JobCache,
        caps: ConcurrencyLimitRegistry,
        reader: JobKeyIndexReader,
        *,
        on_ready: Callable[[QueueState], None],
        group_count: int,
    ) -> None:
        self._on_ready = on_ready
        self._store = store
        self._job_cache = job_cache
        self._caps = caps
        self._reader = reader
        self._group_count = group_count
        self._unsorted: deque[_JobsAwaitingKeyCheck] = deque()
        self._unreviewed: dict[QueueState, list[JobConcurrencyLimit]] = {}  # keys whose queue has new limits
        self.changed: dict[JobConcurrencyLimit, None] = {}  # caps that `unpark_changed` has to look at

    def on_change(self, state: JobState) -> None:
        """Note that a job with a job key has changed, so that `unpark_changed` checks whether the key's next jobs may now start.

        The change may have freed capacity under the key's concurrency limit, or made another job the next in order.
        """
        if isinstance(cap := self._caps.get(state), JobKeyConcurrencyLimit):
            cap.unparked.discard(state.job_id)
            self.changed[cap] = None

    def on_limits_changed(self, queue: QueueState) -> None:
        """Check a queue's waiting keys against its new limits: a few in the next `unpark_changed`, and the rest through `sort_slice`."""
        caps = self._caps.of_keys(queue)
        if queue.settings.fair_keys and not queue.settings.limits_keys and any(cap.has_parked for cap in caps):
            for cap in caps:
                cap.forget_parked()
            queue.rebuild_ready(rereads=True)  # the keys' lines take over their backlogs
        self._review(queue, caps)

    def _review(self, queue: QueueState, caps: list[JobConcurrencyLimit]) -> None:
        self.changed.update(dict.fromkeys(caps[:_SORTED_AT_ONCE]))
        del caps[:_SORTED_AT_ONCE]
        self._unreviewed.pop(queue, None)
        if caps:
            self._unreviewed[queue] = caps

    def diverts(self, queue: QueueState, state: JobState, *, is_loading: bool = False) -> bool:
        """Park a QUEUED job as `parks` does, or add it to its key's line under `fair_keys`. Return False if it still needs a record."""
        if not queue.settings.fair_keys:
            return queue.settings.limits_keys and self.parks(queue, state, is_loading=is_loading)
        self._on_ready(queue)
        return bool(state.job_key) and (self.parks(queue, state, is_loading=is_loading) or queue.add_to_line(state))

    def parks(self, queue: QueueState, state: JobState, *, is_loading: bool = False) -> bool:
        """Keep a QUEUED job out of its ready queue if its job key has a large backlog, and return whether it was kept out.

        While its group `is_loading`, a job is also kept out if its key must wait for the rate, since thousands may be doing so.
        Call `unpark_changed` before the next await, so that the key's next jobs become ready.
        """
        if not queue.settings.limits_keys or not state.job_key:
            return False
        cap, large = self._caps.get(state), LARGE_ORDERED_KEY_JOBS if queue.settings.ordered_keys else LARGE_KEY_JOBS
        if (cap is None or not cap.has_parked) and (row := self._reader.row_of(state)).job_count <= large:
            interval_ms = queue.settings.key_interval_ms if is_loading else 0
            if not interval_ms or self._reader.rates.next_start_ms(row, interval_ms) is None:
                return False
        return self.park(queue, state)

    def park(self, queue: QueueState, state: JobState) -> bool:
        """Leave a QUEUED job on disk until its key's limit has room, unless that has just happened. Return whether it was left."""
        cap = self._caps.ensure(queue, state)
        assert isinstance(cap, JobKeyConcurrencyLimit)
        if state.job_id in cap.unparked:
            return False  # its record may have been spilled
        cap.park(queue, state, b"")
        self.changed[cap] = None
        return True

    def unpark_changed(self) -> list[QueueState]:
        """Requeue the next waiting jobs of the job keys whose jobs have changed, as far as their concurrency limits allow.

        Return the queues that received jobs.
        """
        caps, self.changed = self.changed, {}
        return [queue for cap in caps for queue in self._caps.unpark(cap)]

    def without_large_keys(self, queue: QueueState, lane: int, ready_index: int, records: bytes) -> bytes:
        """Filter a batch of due jobs (packed `records`), and return those that may enter their ready queue now.

        Jobs whose job key may have a large backlog are set aside, and `sort_slice` later checks them one by one. Call `unpark_changed`
        before the next await, so that the next jobs of such a key become ready.
        """
        for _ in range(_SAMPLES_MAX):
            middle = len(records) // TIMER_BYTES // 2 * TIMER_BYTES
            sample = self.states(lane, records[middle : middle + TIMER_BYTES])
            if not sample or not self.parks(queue, sample[0]):
                break
            partition = sample[0].serial % PARTITION_COUNT
            others = without_partitions(records, partition, partition)
            if others:
                records = without_partitions(without_partitions(records, 0, partition - 1), partition + 1, PARTITION_COUNT - 1)
            group = group_of_serial(sample[0].serial, self._group_count)
            self._unsorted.append(_JobsAwaitingKeyCheck(queue, group, lane, ready_index, memoryview(records)))
            records = others
        return records

    def sort_slice(self) -> QueueState | None:
        """Check one batch of the due jobs that were set aside because their job key might have a large backlog.

        Requeue the jobs whose keys turn out not to have one. Return the batch's queue, or None if no jobs are left to check.
        Also continue the work of `on_limits_changed`.
        """
        if (reviewed := next(iter(self._unreviewed), None)) is not None:
            self._review(reviewed, self._unreviewed[reviewed])
        if not self._unsorted:
            return reviewed
        batch, size = self._unsorted.popleft(), _SORTED_AT_ONCE * TIMER_BYTES
        if len(batch.records) > size:
            self._unsorted.append(batch._replace(records=batch.records[size:]))
        queue, states = batch.queue, self.states(batch.lane, bytes(batch.records[:size]))
        queue.requeue(batch.lane, batch.ready_index, pack([(state, queue) for state in states if not self.parks(queue, state)]))
        return queue

    def has_unsorted(self, group: int) -> bool:
        return any(batch.group == group for batch in self._unsorted)

    def forget(self, group: int | None = None) -> None:
        """Drop the due jobs that were set aside to have their job keys checked, in a group that this node no longer leads.

        If `group` is None, drop those of all groups.
        """
        self._unsorted = deque(batch for batch in self._unsorted if group not in (None, batch.group))

    def states(self, lane: int, records: bytes) -> list[JobState]:
        """Return the states of the jobs in `records`, leaving out those that have changed since their record was made.

        They are not added to the job cache, since they may wait for hours.
        """
        versions, states, seeks = set(), [], []
        for fire_at_ms, serial, version, _ in TIMER.iter_unpack(records):
            versions.add((serial, version))
            if (cached := self._job_cache.by_serial.get(serial)) is not None:
                states.append(cached.state)
            else:
                seeks.append(keys.job_seek(group_of_serial(serial, self._group_count), lane, fire_at_ms, serial))
        if seeks:
            found = self._store.find(keys.JOBS, sorted(seeks))
            rows = self._store.multiget(keys.STATE, [key[:2] + key[-16:] for key, _ in found])  # group and id
            states += [decode_state(row) for row in rows if row is not None]
        return [state for state in states if (state.serial, state.version) in versions]
