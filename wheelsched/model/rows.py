"""What is stored of a job, byte by byte. Every row begins with a format byte, readable by the next release and the one before.

State, attempt and done rows are msgpack arrays of a struct. The job row is a fixed header, three variable parts and then the client's
payload bytes, which are never parsed or rewritten. Any change to a row, even an appended field, needs a new format (`formats.py`).
"""

from __future__ import annotations

import struct
from typing import Final

import msgspec

from wheelsched.core.invariants import broken, invariant
from wheelsched.core.limits import CACHED_TARGET_BYTES_MAX, LEASE_MS_DEFAULT, RETENTION_MS_DEFAULT
from wheelsched.model import keys
from wheelsched.model.appended import used_fields
from wheelsched.model.audit import Pause
from wheelsched.model.schedules import FLOW_RUNS, Course, Definition, Run, SkipRow
from wheelsched.model.states import Outcome, Status

FORMAT: Final = b"\x01"
# Who acts where nobody called.
SCHEDULER: Final = "scheduler"

# Timer record: at_ms, the job's serial, version, word. `native/record.pxd` is the same for compiled code.
TIMER: Final = struct.Struct("<qQII")
TIMER_BYTES: Final = TIMER.size
TIMER_KEY: Final = struct.Struct(TIMER.format[:-1])  # all but the word
# Kinds of timer, in the low three bits of the word: fired by the watermark; fired by name; a retry.
KIND_JOB, KIND_HELD, KIND_RETRY, KIND_NEXT = 0, 1, 2, 3


# The word's highest bit: a callback, whose target is called by the cluster; else a task, for a worker.
CALLBACK: Final = 1 << 31
QUEUE_NUMBER_MAX: Final = (1 << 26) - 1
# On which shelf of its lane a ready job lies: a task's is its priority, a callback's that and this.
CALLBACK_INDEX_BASE: Final = 6


def timer_flags(queue_number: int, priority: int, kind: int, callback: bool = False) -> int:
    """`queue_number` (26 bits, this process's number of a queue) << 5 | `priority` << 3 | `kind`, with `CALLBACK` where it is one."""
    return queue_number << 5 | priority << 3 | kind | (CALLBACK if callback else 0)


def ready_index_of_flags(word: int) -> int:
    """Of a ready record."""
    return (word >> 3 & 3) + (CALLBACK_INDEX_BASE if word >= CALLBACK else 0)


def ready_index_of(state: JobState) -> int:
    """Of a QUEUED job."""
    return state.priority + (CALLBACK_INDEX_BASE if state.callback else 0)


class JobState(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The state row: everything that changes while the job lives. Instants are UTC Unix ms, 0 where they do not apply."""

    job_id: bytes
    status: int  # a stored Status, never QUEUED
    version: int
    tenant: str
    queue: str
    lane: int
    priority: int
    fire_at_ms: int
    created_at_ms: int
    updated_at_ms: int
    held: bool = False
    attempt: int = 0  # the current or last counted attempt
    attempt_base: int = 0  # attempts before the last redrive: max_attempts counts from here
    fencing: int = 0  # token of the current or last attempt
    lease_ms: int = 0
    lease_expires_at_ms: int = 0  # as granted at the claim; heartbeats move it in the leader's memory only
    next_attempt_at_ms: int = 0
    first_started_at_ms: int = 0
    started_at_ms: int = 0  # of the current or last attempt
    finished_at_ms: int = 0
    key_at_ms: int = 0  # instant in the idempotency key after a redrive; 0: fire_at_ms
    outcome: int = Outcome.NONE  # of the current or last attempt
    worker: str = ""
    fingerprint: bytes = b""  # of the request body, where it had an Idempotency-Key
    keep_until_ms: int = 0  # not purged before, whatever the queue's retention says
    # Copies from the spec, so that a claim, a retry and an expiry need not read the job row.
    max_attempts: int = 6
    initial_backoff_ms: int = 10_000
    max_backoff_ms: int = 600_000
    timeout_ms: int = 3_600_000
    start_deadline_ms: int = -1  # after fire_at; -1: none
    run_at_ms: int = 0  # as asked for; fire_at is where it was placed
    serial: int = 0  # its place in the order of creation, and its partition: core/ids.py
    run: Run | None = None  # of a schedule's run, a flow, a flow's task or a job with a key
    change: int = 0  # number of the last change that somebody asked for by `Update`, `RunNow` or `Redrive`
    callback: bool = False  # its spec has a target that the cluster calls
    stored_bytes: int = 0  # of spec and payload, and once it has finished of result and error

    @property
    def job_key(self) -> str:
        """The job's key, or an empty string. Runs of schedules and tasks of flows never have one."""
        run = self.run
        return "" if run is None or run.flow_run else run.flow_task


class JobSpec(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What the client asked for, apart from queue, priority, time and payload: the same for most jobs of a queue."""

    window_ms: int = 0  # 0: precise
    max_attempts: int = 6
    initial_backoff_ms: int = 10_000
    max_backoff_ms: int = 600_000
    timeout_ms: int = 3_600_000
    start_deadline_ms: int = -1  # -1: none
    labels: dict[str, str] = {}
    payload_ref: str = ""
    traceparent: str = ""
    target: bytes = b""  # JSON of an HTTP target (core/schemas/callbacks.py); empty: a task
    graph: bytes = b""  # of a flow: its tasks (model/flows.py)


class ClaimedJob(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A leased job on its way to a worker."""

    state: JobState
    spec: JobSpec
    payload: bytes


class AttemptRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One transition that `state` and `done` do not tell: an attempt that failed or was released, an update, a cancel …"""

    at_ms: int
    cause: str  # as in states.MOVES
    before: int  # Status, as seen
    after: int
    attempt: int
    outcome: int = Outcome.NONE
    worker: str = ""
    started_at_ms: int = 0
    lease_expires_at_ms: int = 0
    fencing: int = 0
    error: bytes = b""  # JSON
    actor: str = ""
    detail: str = ""
    next_attempt_at_ms: int = 0  # of a retry
    event_count: int = 0  # the group's, before the entry: where in the log it happened

    @property
    def actor_shown(self) -> str:
        """Who did it, as events tell."""
        by_time = self.outcome in (Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT) or self.cause in ("skip", "start_deadline")
        return SCHEDULER if by_time else self.actor or self.worker

    @property
    def detail_shown(self) -> str:
        return self.detail or (Outcome(self.outcome).name.lower() if self.outcome else self.cause)


class DoneRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A finished job, whole. `job` is its job row as it was."""

    state: JobState
    job: bytes
    error: bytes = b""  # JSON, empty: none
    result: bytes = b""  # JSON, empty: none


class QueueCounts(msgspec.Struct, array_like=True, gc=False):
    """Jobs by stored status and priority of one queue in one group: `cells[status * 3 + priority]`."""

    cells: list[int] = msgspec.field(default_factory=lambda: [0] * 30)
    stored_bytes: int = 0  # of all of them


class GroupState(msgspec.Struct, array_like=True, gc=False):
    """The row `A` of a group, written in the same batch as the rows it describes."""

    applied_index: int = 0
    applied_term: int = 0
    time_ms: int = 0  # max of all stamps: dates rows and events, decides nothing
    watermark_ms: int = 0  # up to here the group has fired
    fencing: int = 0  # the last token minted
    # Checksum of what the entries behind `digest_from` wrote (-1: of some of them, for a release that kept none applied the others). At
    # every window's end it is put aside, for the leader to tell and the others to compare (cluster/replication/checksums.py).
    digest: int = 0
    digest_from: int = -1
    checked_index: int = 0  # 0: the last window was not whole
    checked_digest: int = 0
    order: int = 0  # of the job made last: see `serial_of` in core/ids.py
    event_count: int = 0  # of the feed, ever
    format: int = 1  # the format of the group's rows and rules (model/formats.py)


# (max_attempts, initial_backoff_ms, max_backoff_ms), with -1 for a value that keeps the default of `JobSpec`.
RetryDefault = tuple[int, int, int]


class QueueSettings(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Row of the meta group. -1: none."""

    max_concurrency: int = -1
    rate_per_s: float = -1.0
    lease_ms: int = LEASE_MS_DEFAULT
    retention_ms: int = RETENTION_MS_DEFAULT
    weights: tuple[int, int, int] = (70, 25, 5)
    pause: Pause | None = None
    late_after_ms: int = 60_000
    private: bool = False
    rate_burst: int = -1  # makes the rate strict (format 2); 0: strict, with the default burst
    max_concurrency_per_key: int = -1
    retry: RetryDefault | None = None  # for new jobs that have no policy (format 2)

    @property
    def strict_burst(self) -> float:
        """How many jobs may start at once under a strict rate (`scheduler/strict_rate.py`), or 0 if the queue has none."""
        if self.rate_burst < 0 or self.rate_per_s <= 0:
            return 0
        return self.rate_burst or max(self.rate_per_s, 1.0)

    @property
    def paused(self) -> bool:
        return self.pause is not None


_ARRAY_OF_11: Final = 0x9B  # msgpack's first byte of such an array
_encode = msgspec.msgpack.Encoder().encode
_decode_state = msgspec.msgpack.Decoder(JobState).decode
_decode_spec = msgspec.msgpack.Decoder(JobSpec).decode
_decode_attempt = msgspec.msgpack.Decoder(AttemptRow).decode
_decode_done = msgspec.msgpack.Decoder(DoneRow).decode
_decode_counts = msgspec.msgpack.Decoder(QueueCounts).decode
_decode_group = msgspec.msgpack.Decoder(GroupState).decode
_decode_queue = msgspec.msgpack.Decoder(QueueSettings).decode
_decode_definition = msgspec.msgpack.Decoder(Definition).decode
_decode_course = msgspec.msgpack.Decoder(Course).decode
_decode_skip = msgspec.msgpack.Decoder(SkipRow).decode

AnyRow = JobState | AttemptRow | DoneRow | QueueCounts | GroupState | QueueSettings | Definition | Course | SkipRow


# The rows that may have appended fields, and the last field that each had in format 1.
_LAST_RELEASED: Final = {QueueSettings: "private", Definition: "pause"}


def encode_row(row: AnyRow) -> bytes:
    last_released = _LAST_RELEASED.get(type(row))
    return FORMAT + _encode(row if last_released is None else used_fields(row, last_released))


encode_body = _encode  # a row without its format byte, for those that put it there themselves


def row_body(row: bytes) -> memoryview:
    if row[:1] != FORMAT:
        broken("row_format_known", first_byte=row[:1])
    return memoryview(row)[1:]


def decode_state(row: bytes) -> JobState:
    if row[:1] != FORMAT:
        broken("row_format_known", first_byte=row[:1])
    return _decode_state(row[1:])  # to copy its 200 bytes takes a third of the time of a view


def decode_attempt(row: bytes) -> AttemptRow:
    return _decode_attempt(row_body(row))


def decode_done(row: bytes) -> DoneRow:
    return _decode_done(row_body(row))


def decode_counts(row: bytes) -> QueueCounts:
    return _decode_counts(row_body(row))


def decode_group(row: bytes) -> GroupState:
    state = _decode_group(row_body(row))
    if row[1] < _ARRAY_OF_11:  # formats 0 and 1 did not record their number, but differ in how many fields this row has
        state.format = 0
    return state


def decode_queue(row: bytes) -> QueueSettings:
    return _decode_queue(row_body(row))


def decode_definition(row: bytes) -> Definition:
    return _decode_definition(row_body(row))


def decode_course(row: bytes) -> Course:
    return _decode_course(row_body(row))


def decode_skip(row: bytes) -> SkipRow:
    return _decode_skip(row_body(row))


# format, version, priority, flags, lengths of tenant and queue, length of spec
_JOB_HEADER = struct.Struct(">BIBBBBI")
_JOB_HEADER_SIZE = _JOB_HEADER.size
_NAME_SIZES_AT = 7
_HELD, _START_DEADLINE, _CALLBACK = 1, 2, 4
_INDEX = struct.Struct(">BBBI")  # format, lane, priority, version


class JobHeader(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What the loader needs of a job row to make its timer."""

    version: int
    priority: int
    held: bool
    start_deadline: bool  # the spec has one
    callback: bool
    tenant: str
    queue: str


def encode_spec(spec: JobSpec) -> bytes:
    return _encode(used_fields(spec, "graph"))


def encode_job(state: JobState, spec: bytes, payload: bytes) -> bytes:
    """A job row: header, tenant, queue, spec (msgpack), payload (the client's JSON bytes; empty: a payload_ref)."""
    tenant, queue = state.tenant.encode(), state.queue.encode()
    flags = _HELD * state.held | _START_DEADLINE * (state.start_deadline_ms >= 0) | _CALLBACK * state.callback
    header = _JOB_HEADER.pack(1, state.version, state.priority, flags, len(tenant), len(queue), len(spec))
    return b"".join((header, tenant, queue, spec, payload))


def decode_header(row: bytes) -> JobHeader:
    format_byte, version, priority, flags, tenant_size, queue_size, _ = _JOB_HEADER.unpack_from(row)
    invariant(format_byte == 1, "row_format_known", first_byte=format_byte)
    tenant_end = _JOB_HEADER_SIZE + tenant_size
    tenant = row[_JOB_HEADER_SIZE:tenant_end].decode()
    queue = row[tenant_end : tenant_end + queue_size].decode()
    return JobHeader(version, priority, bool(flags & _HELD), bool(flags & _START_DEADLINE), bool(flags & _CALLBACK), tenant, queue)


def is_job_of(row: bytes, tenant: bytes, queue: bytes) -> bool:
    """Whether a job row is of this tenant, and of this queue unless that is empty."""
    sizes_agree = row[_NAME_SIZES_AT] == len(tenant) and len(queue) in (0, row[_NAME_SIZES_AT + 1])
    return sizes_agree and row.startswith(tenant + queue, _JOB_HEADER_SIZE)


def label_bytes(name: str, value: str) -> bytes:
    """What the job row and the done row of each job with this label hold."""
    return _encode(name) + _encode(value)


def split_job(row: bytes) -> tuple[bytes, bytes]:
    """(spec bytes, payload bytes) of a job row."""
    format_byte, _, _, _, tenant_size, queue_size, spec_size = _JOB_HEADER.unpack_from(row)
    invariant(format_byte == 1, "row_format_known", first_byte=format_byte)
    start = _JOB_HEADER_SIZE + tenant_size + queue_size
    return row[start : start + spec_size], row[start + spec_size :]


class _Specs(dict[bytes, JobSpec]):
    """Kept by their bytes, for jobs that differ in their payload alone share them. Large ones, such as flows, are not kept."""

    def __missing__(self, row: bytes) -> JobSpec:
        spec = _decode_spec(row)
        if not spec.graph and len(spec.target) <= CACHED_TARGET_BYTES_MAX:
            if len(self) >= _SPECS_KEPT_MAX:
                self.clear()
            self[row] = spec
        return spec


_SPECS_KEPT_MAX: Final = 4_096
decode_spec: Final = _Specs().__getitem__


def job_key_of(group: int, state: JobState) -> bytes:
    """Of the job row, while the job is unfinished."""
    return keys.job_key(group, state.lane, state.fire_at_ms, state.serial, state.job_id)


def place_of(state: JobState) -> bytes:
    """Where a job stands among all: see `keys.place`."""
    return keys.place(state.fire_at_ms, state.serial, state.job_id)


def index_key_of(group: int, state: JobState) -> bytes:
    """Of the index row, while the job is unfinished."""
    return keys.queue_prefix(group, state.tenant, state.queue) + place_of(state)


def done_key_of(group: int, state: JobState) -> bytes:
    """Of the done row, once the job has finished."""
    return keys.done_prefix(group, state.tenant, state.queue, state.status) + place_of(state)


def encode_index(lane: int, priority: int, version: int) -> bytes:
    return _INDEX.pack(1, lane, priority, version)


def decode_index(row: bytes) -> tuple[int, int, int]:
    """(lane, priority, version)."""
    format_byte, lane, priority, version = _INDEX.unpack(row)
    invariant(format_byte == 1, "row_format_known", first_byte=format_byte)
    return lane, priority, version


def idempotency_instant_ms(state: JobState) -> int:
    """The instant in a run's idempotency key: of its first run, kept across retries and redrives."""
    return state.key_at_ms or state.fire_at_ms


def run_instant_ms(state: JobState) -> int:
    """Where a run stands among those of its schedule: its occurrence, or when it was asked for by hand."""
    assert state.run is not None
    return state.run.scheduled_for_ms if state.run.scheduled_for_ms >= 0 else state.created_at_ms


def is_final(state: JobState) -> bool:
    return Status.SUCCEEDED <= state.status <= Status.SKIPPED


# Looked up once: an enum member costs 0.1 us a time.
_STATUSES: Final = tuple(Status)
_QUEUED: Final = Status.QUEUED
_RETRYING: Final = int(Status.RETRYING)


def due_at_ms(job: JobState) -> int:
    """The instant a waiting job is due: `next_attempt_at` of a retry, else `fire_at`."""
    return job.next_attempt_at_ms if job.status == _RETRYING else job.fire_at_ms


def status_of(job: JobState, watermark_ms: int) -> Status:
    """The status everybody sees. O(1)."""
    status = job.status
    # Hot: every claim asks. Plain integers (SCHEDULED 0, RETRYING 3) cost a tenth of enum members.
    if (status == 0 or status == 3) and not job.held and due_at_ms(job) <= watermark_ms:
        return _QUEUED
    if job.held and job.run is not None and job.run.flow >= FLOW_RUNS:
        return Status.RUNNING if job.run.flow == FLOW_RUNS else Status.CANCEL_REQUESTED
    return _STATUSES[status]
