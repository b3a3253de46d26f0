"""Job ids, partitions, groups and lease tokens.

A job id is 16 bytes. Its low 10 bits are the partition, hashed, random or taken in turn, so that load spreads whatever clients do.
A group is a run of neighbouring partitions and the unit of ownership. Text form: a prefix and lower-case hexadecimal, URL-safe and of
fixed length (base32 would be six letters shorter and, written in Python, fifteen times as slow: every answer writes several).
"""

from __future__ import annotations

import hashlib
import struct

from wheelsched.core.clock import Clock, Rng
from wheelsched.core.limits import ENTRY_COMMANDS_MAX

ID_BYTES = 16
PARTITION_COUNT = 1024
GROUP_COUNT_DEFAULT = 32

_TOKEN = struct.Struct(">16sIQ")
_JOB, _ATTEMPT, _SCHEDULE = "job_", "att_", "sch_"
_KEYED = hashlib.blake2b(digest_size=ID_BYTES, person=b"ws-idem-key")
_PARTITION_MASK = PARTITION_COUNT - 1
_STRIDE = 633  # the golden section of all partitions: even a few steps fall evenly into the groups
_ORDER_MS_MAX = (1 << 44) - 1  # the year 2527


def new_job_id(now_ms: int, rng: Rng) -> bytes:
    """A time-ordered random id: 48 bits of Unix milliseconds, 80 random bits (the layout of RFC 9562 UUIDv7, without its marks)."""
    return ((now_ms & 0xFFFF_FFFF_FFFF) << 80 | rng.getrandbits(80)).to_bytes(ID_BYTES, "big")


class PartitionPicker:
    """Such ids for jobs that are made together: they share a partition, and so one entry of one log when they are made, and mostly
    when they are claimed and end. An entry costs as much as ten jobs in it. Kafka's producers do the same (KIP-480)."""

    MOST = ENTRY_COMMANDS_MAX

    def __init__(self, rng: Rng) -> None:
        self._rng = rng
        self._left = self._partition = self._round = 0

    def take(self, count: int, now_ms: int, round_number: int) -> list[bytes]:
        """Together are those of one `round_number`, `MOST` at most."""
        if count > (most := self.MOST):
            return [job_id for left in range(count, 0, -most) for job_id in self.take(min(left, most), now_ms, round_number)]
        if count > self._left or (count and round_number != self._round):
            self._left, self._round, self._partition = most, round_number, (self._partition + _STRIDE) & _PARTITION_MASK
        self._left -= count
        moment, partition = (now_ms & 0xFFFF_FFFF_FFFF).to_bytes(6), self._partition.to_bytes(2)
        chances = struct.unpack(count * "8s", self._rng.getrandbits(64 * count).to_bytes(8 * count))
        return [moment + chance + partition for chance in chances]


def keyed_job_id(tenant: str, key: str) -> bytes:
    """The id that an idempotency key stands for: the duplicate meets the first in its own partition and row."""
    # NUL cannot occur in a tenant's name, so (tenant, key) -> bytes is injective.
    hashing = _KEYED.copy()  # half the time of a new one
    hashing.update(f"{tenant}\0{key}".encode())
    return hashing.digest()


def keyed_call_id(tenant: str, path: str, key: str) -> bytes:
    """What an idempotency key stands for that was sent with a call for many jobs: it counts within that call."""
    text = b"\0".join((tenant.encode(), path.encode(), key.encode()))
    return hashlib.blake2b(text, digest_size=ID_BYTES, person=b"ws-call-key").digest()


def key_digest(tenant: str, queue: str, job_key: str) -> bytes:
    """Return the 16 bytes that stand for a job key. Their partition is that of all jobs with this key."""
    return hashlib.blake2b(f"{tenant}\0{queue}\0{job_key}".encode(), digest_size=ID_BYTES, person=b"ws-job-key").digest()


def job_id_for_key(digest: bytes, idempotency_key: str, random_id: bytes) -> bytes:
    """Return an id in a job key's partition: derived from both keys if there is an idempotency key, or else from `random_id`."""
    job_id = random_id
    if idempotency_key:
        job_id = hashlib.blake2b(digest + idempotency_key.encode(), digest_size=ID_BYTES, person=b"ws-both-keys").digest()
    return _in_partition(int.from_bytes(job_id, "big"), partition_of(digest))


def schedule_partition(tenant: str, name: str) -> int:
    """Where a schedule lives: its name alone leads to its group."""
    digest = hashlib.blake2b(tenant.encode() + b"\0" + name.encode(), digest_size=2, person=b"ws-schedule").digest()
    return int.from_bytes(digest, "big") & _PARTITION_MASK


def new_schedule_id(tenant: str, name: str, rng: Rng) -> bytes:
    """Random, in the partition of the name: a schedule made anew under an old name has other occurrences."""
    return _in_partition(rng.getrandbits(128), schedule_partition(tenant, name))


def occurrence_id(schedule_id: bytes, at_ms: int) -> bytes:
    """The job of a schedule's occurrence: computing it twice names the same job, in the schedule's own partition."""
    digest = hashlib.blake2b(schedule_id + at_ms.to_bytes(8, "big"), digest_size=ID_BYTES, person=b"ws-occurrence").digest()
    return _in_partition(int.from_bytes(digest, "big"), partition_of(schedule_id))


def new_run_id(tenant: str, name: str, now_ms: int, rng: Rng) -> bytes:
    """A run by hand: time-ordered and random as any job, in its schedule's partition."""
    return _in_partition(int.from_bytes(new_job_id(now_ms, rng), "big"), schedule_partition(tenant, name))


def keyed_run_id(tenant: str, name: str, key: str) -> bytes:
    """A run by hand with an idempotency key, which counts within its schedule."""
    text = b"\0".join((tenant.encode(), name.encode(), key.encode()))
    digest = hashlib.blake2b(text, digest_size=ID_BYTES, person=b"ws-run-key").digest()
    return _in_partition(int.from_bytes(digest, "big"), schedule_partition(tenant, name))


def moved_to_group(job_id: bytes, group: int, group_count: int) -> bytes:
    """The same id but for its partition, which is the first of the group."""
    return _in_partition(int.from_bytes(job_id, "big"), group * PARTITION_COUNT // group_count)


def flow_task_id(flow_id: bytes, serial: int, number: int) -> bytes:
    """The `number`th job of a flow, in its partition. An idempotency key gives a flow's id again after the purge, while jobs of the earlier
    flow may still be there: the flow's serial tells the two apart."""
    digest = hashlib.blake2b(flow_id + struct.pack(">QQ", serial, number), digest_size=ID_BYTES, person=b"ws-flow-task").digest()
    return _in_partition(int.from_bytes(digest, "big"), partition_of(flow_id))


def _in_partition(number: int, partition: int) -> bytes:
    return (number & ~_PARTITION_MASK | partition).to_bytes(ID_BYTES, "big")


def spread_hash(job_id: bytes) -> int:
    """A stable 64-bit hash of an id, independent of its partition: where in its window a flexible job falls."""
    return int.from_bytes(hashlib.blake2b(job_id, digest_size=8, person=b"ws-spread").digest(), "big")


def partition_of(job_id: bytes) -> int:
    """0 to 1,023."""
    return (job_id[14] << 8 | job_id[15]) & (PARTITION_COUNT - 1)


def serial_of(order: int, job_id: bytes) -> int:
    """A job's serial: its place in the order of creation (54 bits), and its partition in the low 10.

    No two jobs of a cluster share one: within a group no order comes twice, and a partition is of one group. So (fire_at, serial) leads to
    the job's row (model/keys.py), and jobs of one instant stand in the order in which they were made.
    """
    return order << 10 | partition_of(job_id)


def order_of(serial: int) -> int:
    """The place in the order of creation."""
    return serial >> 10


def order_at(now_ms: int) -> int:
    """The first place in the order of creation at an instant: 1,024 a millisecond. Whoever makes more runs ahead of the clock."""
    return min(now_ms, _ORDER_MS_MAX) << 10


class CreationOrder:
    """Places in the order of creation, as one node gives them to the jobs it is asked for: each after those given before."""

    __slots__ = ("_clock", "_next")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._next = 0

    def take(self, count: int = 1) -> int:
        """The first of `count` that follow one another."""
        first = max(self._next, order_at(self._clock.wall_ms()))
        self._next = first + count
        return first


def group_of(job_id: bytes, group_count: int) -> int:
    """0 to `group_count` - 1; `group_count` is a power of two of at most 1,024."""
    # `partition_of`, written out: every command passes here.
    return ((job_id[14] << 8 | job_id[15]) & (PARTITION_COUNT - 1)) * group_count // PARTITION_COUNT


def group_of_serial(serial: int, group_count: int) -> int:
    """The group, from a job's serial alone: the partition lies in it."""
    return (serial & (PARTITION_COUNT - 1)) * group_count // PARTITION_COUNT


def format_job_id(job_id: bytes) -> str:
    """`job_` and 32 letters."""
    return _JOB + job_id.hex()


def parse_job_id(text: str) -> bytes | None:
    """The id, or None where the text is none; only the one canonical spelling counts."""
    return _parse(text, _JOB, ID_BYTES)


def format_schedule_id(schedule_id: bytes) -> str:
    """`sch_` and 32 letters."""
    return _SCHEDULE + schedule_id.hex()


def format_token(job_id: bytes, attempt: int, fencing: int) -> str:
    """A lease token: any node can route it, and only the attempt it names accepts it."""
    return _ATTEMPT + _TOKEN.pack(job_id, attempt, fencing).hex()


def parse_token(text: str) -> tuple[bytes, int, int] | None:
    """(job id, attempt, fencing token), or None where the text is no token."""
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
    # `fromhex` takes capitals and blanks too.
    return raw if raw.hex() == text[len(prefix) :] else None
