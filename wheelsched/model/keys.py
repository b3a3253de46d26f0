"""The key layouts of all column families.

Every key starts with the big-endian group number, so a group is one contiguous range for snapshots and for the loader. Times are unsigned
64-bit big-endian integers, so byte order equals time order. In a key, a job's time is followed by its serial number. Jobs with the same
time thus sort in creation order, and the (group, lane, fire_at, serial) of a timer finds the row with one seek. `model/rows.py` builds
these keys from a `JobState`.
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
META: Final = "meta"  # the meta group's settings, and every group's audit log and feed; a letter after the group gives the kind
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
    """Return a job row's key without its final job id. A timer does not hold the id, so it finds its job by this prefix."""
    return _JOBS_SEEK.pack(group, lane, fire_at_ms, serial)


def job_range(group: int, lane: int, from_ms: int) -> bytes:
    """Return the key at which to start scanning for jobs that fire at or after `from_ms`, in one lane (precise or flexible)."""
    return _JOBS_RANGE.pack(group, lane, from_ms)


def parse_job_key(key: bytes) -> tuple[int, int, int, int, bytes]:
    """Return the `(group, lane, fire_at_ms, serial, job_id)` of a job row's key."""
    return _JOBS.unpack(key)


def state_key(group: int, job_id: bytes) -> bytes:
    return _STATE.pack(group, job_id)


def attempt_key(group: int, job_id: bytes, version: int) -> bytes:
    return _ATTEMPTS.pack(group, job_id, version)


def attempt_version(key: bytes) -> int:
    return int.from_bytes(key[18:22], "big")


@lru_cache(maxsize=8_192)
def queue_prefix(group: int, tenant: str, queue: str) -> bytes:
    """Return the prefix of a queue's keys. Names cannot contain NUL, so the terminators keep the queues `a` and `ab` apart."""
    return b"%b%b\0%b\0" % (_GROUP.pack(group), tenant.encode(), queue.encode())


counts_key = queue_prefix


def counts_prefix(group: int, tenant: str) -> bytes:
    return b"%b%b\0" % (_GROUP.pack(group), tenant.encode())


def parse_counts_key(key: bytes) -> tuple[str, str]:
    """Return the `(tenant, queue)` of a counts row's key."""
    tenant, queue, _ = key[2:].split(b"\0")
    return tenant.decode(), queue.decode()


PLACE_BYTES: Final = _PLACE.size


def place(at_ms: int, serial: int, job_id: bytes) -> bytes:
    """Return a job's sort key, which orders jobs by time and then by creation. It is the suffix of keys in `index` and `done`."""
    return _PLACE.pack(at_ms, serial, job_id)


def parse_place(tail: bytes) -> tuple[int, int, bytes]:
    """Return the `(at_ms, serial, job_id)` of a sort key from `place`."""
    return _PLACE.unpack(tail)


def time_prefix(at_ms: int) -> bytes:
    return _TIME.pack(at_ms)


def done_prefix(group: int, tenant: str, queue: str, status: int) -> bytes:
    return queue_prefix(group, tenant, queue) + bytes((status,))


def prefix_end(prefix: bytes) -> bytes:
    """Return the first key after all keys that start with `prefix`, or empty bytes if there is none."""
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes((stripped[-1] + 1,)) if stripped else b""


# This `meta` row exists while a restored cluster is on hold and dispatches nothing. It holds a format byte and the backup's id.
HOLD_KEY: Final = _GROUP.pack(META_GROUP) + b"h"


def describe_group(group: int) -> str:
    """Return a group's name for a message: "group 3", or "the meta group"."""
    return "the meta group" if group == META_GROUP else f"group {group}"


def queue_row_key(tenant: str, queue: str) -> bytes:
    """Return the key of a queue's settings in the meta group. Every known queue has such a row."""
    return b"%bq%b\0%b" % (_GROUP.pack(META_GROUP), tenant.encode(), queue.encode())


# In the `schedules` family, a letter after the group gives the kind of row:
# - `d`: a definition; `c`: a course; `r`: a run (an empty row); `k`: skipped occurrences; `f`: a flow's progress.
# - `x`: a `Cancel` that `overlap: replace` has deferred; `g`: the slots of `engine/flow_concurrency.py` (both from format 2 on).
# - `i`, `j` and `l`: the index of job keys (`job_keys.py`).
# - `m`, `p` and `y`: parents and their children (`fan_out.py`).
# - `X`: the finished jobs that have a retention of their own (`expiries.py`).


def definition_key(group: int, tenant: str, name: str) -> bytes:
    return b"%bd%b\0%b" % (_GROUP.pack(group), tenant.encode(), name.encode())


def definitions_prefix(group: int, tenant: str | None = None) -> bytes:
    """Return the prefix of a tenant's schedule definitions, or of all tenants' if `tenant` is None."""
    return _GROUP.pack(group) + b"d" + (b"" if tenant is None else tenant.encode() + b"\0")


def course_key(group: int, tenant: str, name: str) -> bytes:
    return b"%bc%b\0%b" % (_GROUP.pack(group), tenant.encode(), name.encode())


def courses_prefix(group: int, tenant: str | None = None) -> bytes:
    """Return the key prefix of a tenant's schedule progress rows (`Course`), or of all tenants' if `tenant` is None."""
    return _GROUP.pack(group) + b"c" + (b"" if tenant is None else tenant.encode() + b"\0")


def parse_schedule_key(key: bytes) -> tuple[str, str]:
    """Return the `(tenant, name)` in the key of a schedule's definition row or progress row."""
    tenant, name = key[3:].split(b"\0")
    return tenant.decode(), name.decode()


def run_key(group: int, schedule_id: bytes, fire_at_ms: int, instant_ms: int, job_id: bytes) -> bytes:
    """Return the key of a run's entry in its schedule's list of runs.

    Runs sort by `fire_at_ms`, and then by `instant_ms`, the time of their occurrence. The second time is needed because missed occurrences
    that are caught up together all have the same `fire_at_ms`.
    """
    return _RUN.pack(group, b"r", schedule_id, fire_at_ms, instant_ms, job_id)


def runs_prefix(group: int, schedule_id: bytes) -> bytes:
    return _OF_SCHEDULE.pack(group, b"r", schedule_id)


def parse_run_key(key: bytes) -> tuple[int, bytes]:
    """Return the `(fire_at_ms, job_id)` of a key from `run_key`."""
    _, _, _, fire_at_ms, _, job_id = _RUN.unpack(key)
    return fire_at_ms, job_id


def instant_in_run_key(key: bytes) -> int:
    instant_ms: int = _RUN.unpack(key)[4]
    return instant_ms


def skip_key(group: int, schedule_id: bytes, from_ms: int, version: int = 0) -> bytes:
    """Return the key of a `SkipRow`, which records a schedule's skipped occurrences starting at `from_ms`.

    The key includes the schedule's `version`, because two versions can skip the same time if the clock goes back.
    """
    return _SKIP.pack(group, b"k", schedule_id, from_ms, version)


def skips_prefix(group: int, schedule_id: bytes) -> bytes:
    return _OF_SCHEDULE.pack(group, b"k", schedule_id)


def pending_cancel_key(group: int, job_id: bytes = b"") -> bytes:
    """Return the key of a job's deferred cancellation or, without `job_id`, the prefix of all such keys in the group."""
    return _GROUP.pack(group) + b"x" + job_id


def log_key(group: int, index: int) -> bytes:
    return _LOG.pack(group, index)
