"""Keys of every column family. All begin with the group, big-endian: a group is one range for snapshots, one scan for the loader.

Times are unsigned 64-bit big-endian, so that bytes sort as instants do. Where a key holds a job's time, its serial comes next: jobs of
one instant lie in the order in which they were made, and (group, lane, fire_at, serial), which a timer carries, leads to the row by one
seek. For a job's state `model/rows.py` has these keys whole.
"""

from __future__ import annotations

import struct
from functools import lru_cache
from typing import Final

JOBS: Final = "jobs"
STATE: Final = "state"
ATTEMPTS: Final = "attempts"
DONE: Final = "done"
INDEX: Final = "index"
COUNTS: Final = "counts"
SCHEDULES: Final = "schedules"
META: Final = "meta"  # by a letter behind the group: the meta group's settings; of any group its audit and feed
RAFT_LOG: Final = "raft_log"
RAFT_META: Final = "raft_meta"

STATE_FAMILIES: Final = (JOBS, STATE, ATTEMPTS, DONE, INDEX, COUNTS, SCHEDULES, META)
FAMILIES: Final = (*STATE_FAMILIES, RAFT_LOG, RAFT_META)
META_GROUP: Final = 65_535

_GROUP = struct.Struct(">H")
_JOBS = struct.Struct(">HBQQ16s")
_JOBS_SEEK = struct.Struct(">HBQQ")
_JOBS_RANGE = struct.Struct(">HBQ")
_STATE = struct.Struct(">H16s")
_ATTEMPTS = struct.Struct(">H16sI")
_PLACE = struct.Struct(">QQ16s")
_RUN = struct.Struct(">H1s16sQQ16s")
_SKIP = struct.Struct(">H1s16sQI")
_OF_SCHEDULE = struct.Struct(">H1s16s")
_TIME = struct.Struct(">Q")
_LOG = struct.Struct(">HQ")


def group_prefix(group: int) -> bytes:
    return _GROUP.pack(group)


def job_key(group: int, lane: int, fire_at_ms: int, serial: int, job_id: bytes) -> bytes:
    return _JOBS.pack(group, lane, fire_at_ms, serial, job_id)


def job_seek(group: int, lane: int, fire_at_ms: int, serial: int) -> bytes:
    """What the key of a timer's row begins with."""
    return _JOBS_SEEK.pack(group, lane, fire_at_ms, serial)


def job_range(group: int, lane: int, from_ms: int) -> bytes:
    """The first key of a lane at or after an instant."""
    return _JOBS_RANGE.pack(group, lane, from_ms)


def parse_job_key(key: bytes) -> tuple[int, int, int, int, bytes]:
    """(group, lane, fire_at ms, serial, job id)."""
    return _JOBS.unpack(key)


def state_key(group: int, job_id: bytes) -> bytes:
    return _STATE.pack(group, job_id)


def attempt_key(group: int, job_id: bytes, version: int) -> bytes:
    return _ATTEMPTS.pack(group, job_id, version)


def attempt_version(key: bytes) -> int:
    return int.from_bytes(key[18:22], "big")


@lru_cache(maxsize=8_192)
def queue_prefix(group: int, tenant: str, queue: str) -> bytes:
    """Names hold no NUL, so the terminators keep `a` and `ab` apart."""
    return b"%b%b\0%b\0" % (_GROUP.pack(group), tenant.encode(), queue.encode())


counts_key = queue_prefix


def counts_prefix(group: int, tenant: str) -> bytes:
    return b"%b%b\0" % (_GROUP.pack(group), tenant.encode())


def parse_counts_key(key: bytes) -> tuple[str, str]:
    """(tenant, queue)."""
    tenant, queue, _ = key[2:].split(b"\0")
    return tenant.decode(), queue.decode()


PLACE_BYTES: Final = _PLACE.size


def place(at_ms: int, serial: int, job_id: bytes) -> bytes:
    """The tail of index and done keys, `PLACE_BYTES` long: a job's place among all, by (instant, order of creation)."""
    return _PLACE.pack(at_ms, serial, job_id)


def parse_place(tail: bytes) -> tuple[int, int, bytes]:
    """(instant ms, serial, job id)."""
    return _PLACE.unpack(tail)


def time_prefix(at_ms: int) -> bytes:
    return _TIME.pack(at_ms)


def done_prefix(group: int, tenant: str, queue: str, status: int) -> bytes:
    return queue_prefix(group, tenant, queue) + bytes((status,))


def prefix_end(prefix: bytes) -> bytes:
    """The first key after every key that begins with `prefix`; empty where there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else b""


# META family: there as long as a restored cluster is on hold (nothing is dispatched); a format byte, and the backup's id.
HOLD_KEY: Final = _GROUP.pack(META_GROUP) + b"h"


def queue_row_key(tenant: str, queue: str) -> bytes:
    """META family: one row per known queue."""
    return b"%bq%b\0%b" % (_GROUP.pack(META_GROUP), tenant.encode(), queue.encode())


# SCHEDULES: after the group a letter tells the kind of row: `d` definition, `c` course, `r` run (empty), `k` left out, `f` flow,
# `x` a `Cancel` that `overlap: replace` has left to a later entry,
# `g` the slots of `engine/flow_slots.py` (both from format 2 on). `i`, `j` and `l` are the index of job keys (job_keys.py).


def definition_key(group: int, tenant: str, name: str) -> bytes:
    return b"%bd%b\0%b" % (_GROUP.pack(group), tenant.encode(), name.encode())


def definitions_prefix(group: int, tenant: str | None = None) -> bytes:
    """`tenant` None: those of all."""
    return _GROUP.pack(group) + b"d" + (b"" if tenant is None else tenant.encode() + b"\0")


def course_key(group: int, tenant: str, name: str) -> bytes:
    return b"%bc%b\0%b" % (_GROUP.pack(group), tenant.encode(), name.encode())


def courses_prefix(group: int, tenant: str | None = None) -> bytes:
    """`tenant` None: those of all."""
    return _GROUP.pack(group) + b"c" + (b"" if tenant is None else tenant.encode() + b"\0")


def parse_schedule_key(key: bytes) -> tuple[str, str]:
    """(tenant, name) of a definition's or a course's key."""
    tenant, name = key[3:].split(b"\0")
    return tenant.decode(), name.decode()


def run_key(group: int, schedule_id: bytes, fire_at_ms: int, instant_ms: int, job_id: bytes) -> bytes:
    """Runs stand in the order of their fire_at; those of one moment, as at a recovery, in that of their instants."""
    return _RUN.pack(group, b"r", schedule_id, fire_at_ms, instant_ms, job_id)


def runs_prefix(group: int, schedule_id: bytes) -> bytes:
    return _OF_SCHEDULE.pack(group, b"r", schedule_id)


def parse_run_key(key: bytes) -> tuple[int, bytes]:
    """(fire_at ms, job id)."""
    _, _, _, fire_at_ms, _, job_id = _RUN.unpack(key)
    return fire_at_ms, job_id


def skip_key(group: int, schedule_id: bytes, from_ms: int, version: int = 0) -> bytes:
    """`version`: the definition's. Where the clock was set back, two of them may leave out the same instants."""
    return _SKIP.pack(group, b"k", schedule_id, from_ms, version)


def skips_prefix(group: int, schedule_id: bytes) -> bytes:
    return _OF_SCHEDULE.pack(group, b"k", schedule_id)


def pending_cancel_key(group: int, job_id: bytes = b"") -> bytes:
    """Without `job_id`, the prefix of all such rows of the group."""
    return _GROUP.pack(group) + b"x" + job_id


def log_key(group: int, index: int) -> bytes:
    return _LOG.pack(group, index)
