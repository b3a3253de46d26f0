"""Job ids, partitions, groups and lease tokens.

A job id is 16 bytes, and its low 10 bits are its partition. The partition is hashed, random or chosen in rotation, so load is spread
whatever clients do. A Raft group owns a range of adjacent partitions.

As text, an id is a prefix followed by lower-case hexadecimal, so it is URL-safe and has a fixed length. Base32 would be six characters
shorter, but fifteen times slower in Python, and every response formats several ids.
"""

from __future__ import annotations

import hashlib
import struct
from functools import lru_cache

from wheelsched.core.clock import Clock, Rng
from wheelsched.core.limits import ENTRY_COMMANDS_MAX
from wheelsched.core.placed_keys import PLACE_IN_KEY, is_placed

ID_BYTES = 16
PARTITION_COUNT = 1024
GROUP_COUNT_DEFAULT = 32

_TOKEN = struct.Struct(">16sIQ")
_JOB, _ATTEMPT, _SCHEDULE = "job_", "att_", "sch_"
_KEYED = hashlib.blake2b(digest_size=ID_BYTES, person=b"ws-idem-key")
_PARTITION_MASK = PARTITION_COUNT - 1
_STRIDE = 633  # 1,024 divided by the golden ratio, so that even a few steps are spread evenly over the groups
_ORDER_MS_MAX = (1 << 44) - 1  # the year 2527


def new_job_id(now_ms: int, rng: Rng) -> bytes:
    """Return a time-ordered id with 48 bits of Unix milliseconds and 80 random bits, like a UUIDv7 (RFC 9562) without version bits."""
    return ((now_ms & 0xFFFF_FFFF_FFFF) << 80 | rng.getrandbits(80)).to_bytes(ID_BYTES, "big")


class StickyJobIdGenerator:
    """A generator of job ids that puts jobs created together in the same partition, like Kafka's sticky partitioner (KIP-480).

    Jobs in one partition share a log entry when they are created, and usually when they are claimed and completed. That saves work, because
    the fixed overhead of an entry costs as much as ten jobs.
    """

    MOST = ENTRY_COMMANDS_MAX

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._left = self._partition = self._round = 0

    def take(self, count: int, now_ms: int, round_number: int) -> list[bytes]:
        """Return `count` new job ids.

        Consecutive calls with the same `round_number` get ids in the same partition. The generator moves to another partition when the
        number changes, or when the current partition would get more ids than fit in one log entry (`MOST`).
        """
        if count > (most := self.MOST):
            return [job_id for left in range(count, 0, -most) for job_id in self.take(min(left, most), now_ms, round_number)]
        if count > self._left or (count and round_number != self._round):
            self._left, self._round, self._partition = most, round_number, (self._partition + _STRIDE) & _PARTITION_MASK
        self._left -= count
        moment, partition = (now_ms & 0xFFFF_FFFF_FFFF).to_bytes(6), self._partition.to_bytes(2)
        chances = struct.unpack(count * "8s", self._rng.getrandbits(64 * count).to_bytes(8 * count))
        return [moment + chance + partition for chance in chances]


def tenant_key_hash(tenant: str) -> hashlib.blake2b:
    """Return a new hash object for deriving a job id from one of the tenant's idempotency keys.

    The tenant's name is already hashed in. The caller adds the key with `update`.
    """
    hashing = _KEYED.copy()  # twice as fast as creating a new hash object
    # A tenant's name cannot contain NUL, so different (tenant, key) pairs never give the same bytes.
    hashing.update(f"{tenant}\0".encode())
    return hashing


def keyed_job_id(tenant: str, key: str) -> bytes:
    """Derive a job id from an idempotency key, so that a duplicate request reaches the same partition and row as the original.

    The id is normally a hash of the tenant and key. A "placed" key is one in which the client included a time and a partition that the
    server suggested. For such a key, the id consists of that time, 64 bits of the hash, and that partition.
    """
    hashing = tenant_key_hash(tenant)
    hashing.update(key.encode())
    if " " not in key or not is_placed(key):
        return hashing.digest()
    place = bytes.fromhex(key[PLACE_IN_KEY])
    return place[:6] + hashing.digest()[:8] + place[6:]


def keyed_call_id(tenant: str, path: str, key: str) -> bytes:
    """Derive an id from the idempotency key of a request that affects many jobs. The key is scoped to the tenant and path."""
    text = b"\0".join((tenant.encode(), path.encode(), key.encode()))
    return hashlib.blake2b(text, digest_size=ID_BYTES, person=b"ws-call-key").digest()


@lru_cache(maxsize=1_024)  # the API and the state machine need the same hash in quick succession
def key_digest(tenant: str, queue: str, job_key: str) -> bytes:
    """Return a 16-byte hash of a tenant, a queue and a job key (the client's name for what a job is about).

    The hash also determines the partition of all jobs with this key.
    """
    return hashlib.blake2b(f"{tenant}\0{queue}\0{job_key}".encode(), digest_size=ID_BYTES, person=b"ws-job-key").digest()


def job_id_for_key(digest: bytes, idempotency_key: str, random_id: bytes) -> bytes:
    """Return the id for a new job that has a job key (the client's name for what the job is about).

    `digest` is the hash of the job key, from `key_digest`, and determines the id's partition. The rest of the id is a hash of `digest` and
    `idempotency_key`. If `idempotency_key` is empty, the rest comes from `random_id` instead.
    """
    job_id = random_id
    if idempotency_key:
        job_id = hashlib.blake2b(digest + idempotency_key.encode(), digest_size=ID_BYTES, person=b"ws-both-keys").digest()
    return _in_partition(int.from_bytes(job_id, "big"), partition_of(digest))


def schedule_partition(tenant: str, name: str) -> int:
    """Return a schedule's partition. It depends only on the tenant and name, so any node can route a request by name."""
    digest = hashlib.blake2b(tenant.encode() + b"\0" + name.encode(), digest_size=2, person=b"ws-schedule").digest()
    return int.from_bytes(digest, "big") & _PARTITION_MASK


def new_schedule_id(tenant: str, name: str, rng: Rng) -> bytes:
    """Return a random id for a new schedule, in the partition that its tenant and name determine.

    The job ids of a schedule's occurrences are derived from this id. Because it is random, a schedule that is deleted and recreated under
    the same name does not reuse the old job ids.
    """
    return _in_partition(rng.getrandbits(128), schedule_partition(tenant, name))


def occurrence_id(schedule_id: bytes, at_ms: int) -> bytes:
    """Return the job id of a schedule's occurrence. It is deterministic, and in the schedule's partition."""
    digest = hashlib.blake2b(schedule_id + at_ms.to_bytes(8, "big"), digest_size=ID_BYTES, person=b"ws-occurrence").digest()
    return _in_partition(int.from_bytes(digest, "big"), partition_of(schedule_id))


def new_run_id(tenant: str, name: str, now_ms: int, rng: Rng) -> bytes:
    """Return a time-ordered random id for a manual run, in its schedule's partition."""
    return _in_partition(int.from_bytes(new_job_id(now_ms, rng), "big"), schedule_partition(tenant, name))


def keyed_run_id(tenant: str, name: str, key: str) -> bytes:
    """Derive the id of a manual run from its idempotency key, which is scoped to the schedule."""
    text = b"\0".join((tenant.encode(), name.encode(), key.encode()))
    digest = hashlib.blake2b(text, digest_size=ID_BYTES, person=b"ws-run-key").digest()
    return _in_partition(int.from_bytes(digest, "big"), schedule_partition(tenant, name))


def moved_to_group(job_id: bytes, group: int, group_count: int) -> bytes:
    """Return `job_id` with its partition replaced by the first partition of `group`."""
    return _in_partition(int.from_bytes(job_id, "big"), group * PARTITION_COUNT // group_count)


def flow_task_id(flow_id: bytes, serial: int, number: int) -> bytes:
    """Return the id of the `number`-th job that a flow (a job made of dependent tasks) creates. The id is in the flow's partition.

    The flow's serial number, `serial`, is hashed in because `flow_id` can be reused. After a flow is purged, its idempotency key can create
    a new flow with the same id while the old flow's task jobs still exist.
    """
    digest = hashlib.blake2b(flow_id + struct.pack(">QQ", serial, number), digest_size=ID_BYTES, person=b"ws-flow-task").digest()
    return _in_partition(int.from_bytes(digest, "big"), partition_of(flow_id))


def next_task_id(previous_id: bytes, flow_at_ms: int, task: str) -> bytes:
    """Return the id of a task's job from format 4 on, given that of the task's previous job, or the flow's id for its first.

    `flow_at_ms` is the time in the flow's idempotency key. A restored cluster has the same inputs, and so derives the same id.
    """
    digest = hashlib.blake2b(previous_id + struct.pack(">q", flow_at_ms) + task.encode(), digest_size=ID_BYTES, person=b"ws-next-task")
    return _in_partition(int.from_bytes(digest.digest(), "big"), partition_of(previous_id))


def _in_partition(number: int, partition: int) -> bytes:
    return (number & ~_PARTITION_MASK | partition).to_bytes(ID_BYTES, "big")


def spread_hash(job_id: bytes) -> int:
    """Return a stable 64-bit hash of a job id, independent of its partition.

    A job with flexible timing may start anywhere in a time window. The hash spreads such jobs evenly over their windows.
    """
    return int.from_bytes(hashlib.blake2b(job_id, digest_size=8, person=b"ws-spread").digest(), "big")


def partition_of(job_id: bytes) -> int:
    """Return the partition of an id, from 0 to 1,023."""
    return (job_id[14] << 8 | job_id[15]) & (PARTITION_COUNT - 1)


def serial_of(order: int, job_id: bytes) -> int:
    """Return a job's serial number, which is unique in the cluster and sorts jobs by creation.

    The high 54 bits are `order`, the value of the job creation counter. The low 10 bits are the job's partition. The result is unique
    because a partition belongs to one group, and a group never uses an `order` twice.

    A job's row is keyed by (fire_at, serial) (`model/keys.py`), so jobs due at the same instant sort by creation.
    """
    return order << 10 | partition_of(job_id)


def order_of(serial: int) -> int:
    """Return the creation counter in a job's serial number, which is the number without its partition bits."""
    return serial >> 10


def order_at(now_ms: int) -> int:
    """Return the first value of the job creation counter for the millisecond `now_ms`.

    Each millisecond has 1,024 values. If jobs are created faster than that, the counter runs ahead of the clock.
    """
    return min(now_ms, _ORDER_MS_MAX) << 10


class CreationSequenceCounter:
    """A node's counter that numbers new jobs in the order of their creation. It follows the wall clock and always increases."""

    __slots__ = ("_clock", "_next")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._next = 0

    def take(self, count: int = 1) -> int:
        """Reserve `count` consecutive values and return the first."""
        first = max(self._next, order_at(self._clock.wall_ms()))
        self._next = first + count
        return first


def group_of(job_id: bytes, group_count: int) -> int:
    """Return the index of the group that owns an id. `group_count` must be a power of two, at most 1,024."""
    # `partition_of` is inlined, because every command passes through here.
    return ((job_id[14] << 8 | job_id[15]) & (PARTITION_COUNT - 1)) * group_count // PARTITION_COUNT


def group_of_serial(serial: int, group_count: int) -> int:
    """Return the index of the group that owns a job, using the partition in its serial number."""
    return (serial & (PARTITION_COUNT - 1)) * group_count // PARTITION_COUNT


def format_job_id(job_id: bytes) -> str:
    """Format a job id as `job_` and 32 hexadecimal digits."""
    return _JOB + job_id.hex()


def parse_job_id(text: str) -> bytes | None:
    """Parse a job id. Return None unless the text is exactly what `format_job_id` produces."""
    return _parse(text, _JOB, ID_BYTES)


def format_schedule_id(schedule_id: bytes) -> str:
    """Format a schedule id as `sch_` and 32 hexadecimal digits."""
    return _SCHEDULE + schedule_id.hex()


def format_token(job_id: bytes, attempt: int, fencing: int) -> str:
    """Format a lease token. It contains the job id, so any node can route it, and it is valid for only one attempt."""
    return _ATTEMPT + _TOKEN.pack(job_id, attempt, fencing).hex()


def parse_token(text: str) -> tuple[bytes, int, int] | None:
    """Parse a lease token into (job id, attempt, fencing token). Return None if the text is not a token."""
    packed = _parse(text, _ATTEMPT, _TOKEN.size)
    if packed is None:
        return None
    job_id, attempt, fencing = _TOKEN.unpack(packed)
    return job_id, attempt, fencing


def _parse(text: str, prefix: str, size: int) -> bytes | None:
    if len(text) != len(prefix) + 2 * size or not text.startswith(prefix):
        return None
    try:
        raw = bytes.fromhex(text[len(prefix) :])
    except ValueError:
        return None
    # `fromhex` also accepts upper case and spaces, which are not canonical.
    return raw if raw.hex() == text[len(prefix) :] else None
