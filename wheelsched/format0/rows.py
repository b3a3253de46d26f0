"""Converts the rows of one group from format 0.

Format 0 had no serials: the random half of a job's id stood in their place in keys. A converted job's serial is derived from that half,
so jobs that are due at the same time keep their order. Everything written follows from the old rows alone.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from wheelsched.core.ids import format_job_id, serial_of
from wheelsched.model import keys
from wheelsched.model.audit import PauseAuditInfo
from wheelsched.model.formats import OLDEST_REPLAYED
from wheelsched.model.rows import (
    FinishedJobRow,
    GroupState,
    JobState,
    QueueSettings,
    decode_attempt,
    decode_counts,
    decode_course,
    decode_definition,
    decode_index,
    decode_skip,
    decode_spec,
    done_key_of,
    encode_row,
    encode_spec,
    index_key_of,
    job_key_of,
    row_body,
    run_instant_ms,
    split_job,
)
from wheelsched.model.states import Status
from wheelsched.store import Rows, Store
from wheelsched.store.raftlog import Puts

# Converted jobs get creation orders below this value, and new jobs continue above it.
_ORDER_END: Final = 1 << 50
_JOB_HEADER: Final = struct.Struct(">BIBBBBI")
_CAPPED_FLAG: Final = 4  # today this flag marks an HTTP callback
_STATE_FIELDS, _RUN_FIELDS, _QUEUE_FIELDS = 31, 7, 5  # the leading fields that today's rows share with format 0
# A row can hold half a MiB of payload and result, so this keeps one batch within about 100 MiB.
_BATCH_ROWS: Final = 200


def convert_group(old: Store, new: Store, group: int, state: GroupState) -> GroupState:
    """Write the converted rows of a group to `new`, and return the group's converted state. Raise ValueError for a missing row."""
    stored_bytes: Counter[bytes] = Counter()
    for rows in _batches(old, keys.STATE, keys.group_prefix(group)):
        new.write(_convert_jobs(old, group, [convert_state(_fields(row)) for _, row in rows], stored_bytes))

    def copy(family: str, prefix: bytes, convert: Callable[[bytes, bytes], tuple[bytes, bytes]] = lambda *row: row) -> None:
        for rows in _batches(old, family, keys.group_prefix(group) + prefix):
            new.write({family: dict(convert(key, row) for key, row in rows)})

    versions: dict[bytes, int] = {}

    def convert_course(key: bytes, row: bytes) -> tuple[bytes, bytes]:
        course = decode_course(row)
        if course.skip_row_count:
            versions[course.schedule_id] = course.version
        return key, encode_row(course)

    def convert_skip(key: bytes, row: bytes) -> tuple[bytes, bytes]:
        # The engine extends a schedule's last record under the key of its current version.
        schedule_id = key[3:19]
        return keys.skip_key(group, schedule_id, decode_skip(row).from_ms, versions.get(schedule_id, 0)), row

    def convert_meta(key: bytes, row: bytes) -> tuple[bytes, bytes]:
        return key, convert_queue(row, state.time_ms) if key[2:3] == b"q" else row

    copy(keys.ATTEMPTS, b"", lambda key, row: (key, encode_row(decode_attempt(row))))
    copy(keys.COUNTS, b"", lambda key, row: (key, encode_row(replace(decode_counts(row), stored_bytes=stored_bytes[key]))))
    copy(keys.SCHEDULES, b"d", lambda key, row: (key, convert_definition(row, state.time_ms)))
    copy(keys.SCHEDULES, b"c", convert_course)
    copy(keys.SCHEDULES, b"k", convert_skip)
    copy(keys.META, b"", convert_meta)
    # The checksum covered the old bytes, so the current window is not compared.
    return replace(state, format=OLDEST_REPLAYED, order=_ORDER_END, digest=0, digest_from=-1, checked_index=0, checked_digest=0)


def _batches(store: Store, family: str, prefix: bytes) -> Iterator[Rows]:
    start = prefix
    while rows := store.scan(family, start, keys.prefix_end(prefix), _BATCH_ROWS):
        yield rows
        start = rows[-1][0] + b"\0"


def _convert_jobs(old: Store, group: int, states: list[JobState], stored_bytes: Counter[bytes]) -> Puts:
    """Return the converted rows of these jobs, ready to write. Add each job's size to its queue's total in `stored_bytes`."""
    puts: Puts = {family: {} for family in (keys.STATE, keys.JOBS, keys.INDEX, keys.DONE, keys.SCHEDULES)}
    waiting = [state for state in states if state.status < Status.SUCCEEDED]
    finished = [state for state in states if state.status >= Status.SUCCEEDED]
    converted: list[JobState] = []

    jobs = _read(old, keys.JOBS, waiting, lambda state: keys.group_prefix(group) + bytes((state.lane,)))
    index = _read(old, keys.INDEX, waiting, lambda state: keys.queue_prefix(group, state.tenant, state.queue))
    for state, old_job, index_row in zip(waiting, jobs, index, strict=True):
        job, size = convert_job(old_job)
        converted.append(replace(state, stored_bytes=size))
        puts[keys.JOBS][job_key_of(group, state)] = job
        puts[keys.INDEX][index_key_of(group, state)] = index_row

    done = _read(old, keys.DONE, finished, lambda state: keys.done_prefix(group, state.tenant, state.queue, state.status))
    for state, old_done in zip(finished, done, strict=True):
        row = convert_done(old_done)
        converted.append(replace(state, stored_bytes=row.state.stored_bytes))
        puts[keys.DONE][done_key_of(group, state)] = encode_row(row)

    for state in converted:
        puts[keys.STATE][keys.state_key(group, state.job_id)] = encode_row(state)
        if state.status != Status.DISCARDED:
            stored_bytes[keys.counts_key(group, state.tenant, state.queue)] += state.stored_bytes
            if state.run is not None:
                puts[keys.SCHEDULES][keys.run_key(group, state.run.schedule_id, state.fire_at_ms, run_instant_ms(state), state.job_id)] = (
                    b""
                )
    return puts


def _read(old: Store, family: str, states: list[JobState], prefix_of: Callable[[JobState], bytes]) -> list[bytes]:
    """Read each job's row from one column family of the format 0 store. Raise `ValueError` if a row is missing.

    A format 0 key is `prefix_of(state)`, the due time, the second (random) half of the job's id, and then the first half.
    """
    wanted = [prefix_of(state) + keys.time_prefix(state.fire_at_ms) + state.job_id[8:] + state.job_id[:8] for state in states]
    rows = []
    for state, row in zip(states, old.multiget(family, wanted), strict=True):
        if row is None:
            raise ValueError(f"{format_job_id(state.job_id)} has no row in {family}")
        rows.append(row)
    return rows


def _fields(row: bytes) -> list[Any]:
    return msgspec.msgpack.decode(row_body(row), type=list[Any])


def converted_serial(job_id: bytes) -> int:
    return serial_of(int.from_bytes(job_id[8:], "big") >> 14, job_id)


def convert_state(fields: list[Any]) -> JobState:
    """Build a `JobState` from the decoded fields of a format 0 state row.

    Format 0 had no `serial` field, so one is derived from the job's id. The `run` field loses its last item, the obsolete `capped` flag.
    """
    *shared, run = fields
    if len(shared) != _STATE_FIELDS:
        raise ValueError(f"a job's state has {len(fields)} fields instead of {_STATE_FIELDS + 1}")
    return msgspec.convert([*shared, converted_serial(shared[0]), run and run[:_RUN_FIELDS]], JobState)


def convert_spec(spec: bytes) -> bytes:
    """Re-encode a format 0 `JobSpec` with the current fields.

    Schedules are compared by their encoded spec, so one in the old encoding would differ from an identical new one.
    """
    return encode_spec(decode_spec(spec))


def convert_job(row: bytes) -> tuple[bytes, int]:
    """Return the converted job row and the size of its spec and payload."""
    format_byte, version, priority, flags, tenant_size, queue_size, _ = _JOB_HEADER.unpack_from(row)
    old_spec, payload = split_job(row)
    spec = convert_spec(old_spec)
    header = _JOB_HEADER.pack(format_byte, version, priority, flags & ~_CAPPED_FLAG, tenant_size, queue_size, len(spec))
    names = row[_JOB_HEADER.size : _JOB_HEADER.size + tenant_size + queue_size]
    return b"".join((header, names, spec, payload)), len(spec) + len(payload)


def convert_done(row: bytes) -> FinishedJobRow:
    fields, old_job, error, result = _fields(row)
    job, size = convert_job(old_job) if old_job else (b"", 0)  # a discarded job keeps only its state
    return FinishedJobRow(replace(convert_state(fields), stored_bytes=size + len(error) + len(result)), job, error, result)


def convert_queue(row: bytes, paused_at_ms: int) -> bytes:
    """Convert a format 0 row of queue settings. A paused queue gets `paused_at_ms` as its pause time, which format 0 did not record."""
    *shared, paused = _fields(row)
    if len(shared) != _QUEUE_FIELDS:
        raise ValueError(f"a queue's settings have {len(shared) + 1} fields instead of {_QUEUE_FIELDS + 1}")
    settings = msgspec.convert(shared, QueueSettings)
    return encode_row(replace(settings, pause=PauseAuditInfo(paused_at_ms) if paused else None))


def convert_definition(row: bytes, paused_at_ms: int) -> bytes:
    definition = decode_definition(row)
    return encode_row(
        replace(definition, spec=convert_spec(definition.spec), pause=PauseAuditInfo(paused_at_ms) if definition.paused else None)
    )


_CHECKS: Final[Mapping[tuple[str, bytes], Callable[[bytes], object]]] = {
    (keys.STATE, b""): lambda row: convert_state(_fields(row)),
    (keys.JOBS, b""): convert_job,
    (keys.INDEX, b""): decode_index,
    (keys.DONE, b""): convert_done,
    (keys.ATTEMPTS, b""): decode_attempt,
    (keys.COUNTS, b""): decode_counts,
    (keys.SCHEDULES, b"d"): lambda row: convert_definition(row, 0),
    (keys.SCHEDULES, b"c"): decode_course,
    (keys.SCHEDULES, b"k"): decode_skip,
    (keys.META, b"q"): lambda row: convert_queue(row, 0),
}


def check_row(family: str, key: bytes, row: bytes) -> None:
    """Raise whatever the decoders raise if a format 0 row cannot be converted."""
    if check := _CHECKS.get((family, b"")) or _CHECKS.get((family, key[2:3])):
        check(row)
