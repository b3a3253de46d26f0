# cython: language_level=3, boundscheck=False, wraparound=False, cdivision=True, initializedcheck=False
"""Builds the rows and keys of many jobs in one pass. `wheelsched/engine/` and `wheelsched/scheduler/` do the same job by job.

This module imports nothing from `wheelsched`: callers pass in the types and functions that it needs. It reads their attributes by name,
which mypy cannot check. It must produce the same bytes as `model/rows.py` and `model/keys.py`, which `tests/contract/test_native_rows.py`
verifies.
"""

cimport cython
from cpython.bytearray cimport PyByteArray_AS_STRING
from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize, PyBytes_GET_SIZE
from cpython.unicode cimport PyUnicode_AsUTF8AndSize
from libc.stdint cimport int64_t, uint8_t, uint32_t, uint64_t
from libc.string cimport memcmp, memcpy

from fields cimport field, field_set
from record cimport TIMER_BYTES, Timer

cdef enum:
    ID_BYTES = 16
    JOB_HEADER_BYTES = 13
    PRIORITIES = 3
    HELD = 1
    START_DEADLINE = 2
    CALLBACK = 4
    ARRAY_OF_16_OR_MORE = 0xDC  # the first byte of such a msgpack array
    PARTITIONS = 1024
    SEEK_BYTES = 19  # the prefix of a job row's key: group, lane, fire_at and serial

cdef int64_t ORDER_MS_MAX = (<int64_t>1 << 44) - 1      # as in core/ids.py

ctypedef unsigned char* Bytes


cdef inline bint has_long_spec(bytes row) noexcept:
    """As in model/rows.py."""
    cdef Bytes at = <Bytes>PyBytes_AS_STRING(row)
    cdef Py_ssize_t size = PyBytes_GET_SIZE(row)
    return size > JOB_HEADER_BYTES and size > JOB_HEADER_BYTES + at[7] + at[8] and at[JOB_HEADER_BYTES + at[7] + at[8]] == ARRAY_OF_16_OR_MORE


cdef bytes spec_of(bytes row):
    """Return the encoded spec of a job row whose header is complete."""
    cdef Py_ssize_t start = JOB_HEADER_BYTES + row[7] + row[8]
    return row[start : start + int.from_bytes(row[9:JOB_HEADER_BYTES], "big")]


cdef inline void put_u16(Bytes at, int value) noexcept nogil:
    at[0], at[1] = <uint8_t>(value >> 8), <uint8_t>value


cdef inline void put_u32(Bytes at, uint32_t value) noexcept nogil:
    at[0], at[1], at[2], at[3] = <uint8_t>(value >> 24), <uint8_t>(value >> 16), <uint8_t>(value >> 8), <uint8_t>value


cdef inline void put_u64(Bytes at, uint64_t value) noexcept nogil:
    put_u32(at, <uint32_t>(value >> 32))
    put_u32(at + 4, <uint32_t>value)


cdef inline bint same(one, other) except -1:
    return one is other or one == other


cdef inline Bytes new_bytes(object made) noexcept:
    return <Bytes>PyBytes_AS_STRING(made)


cdef bytes job_key(int group, int lane, int64_t fire_at_ms, uint64_t serial, const char* job_id):
    cdef bytes key = PyBytes_FromStringAndSize(NULL, SEEK_BYTES + ID_BYTES)
    cdef Bytes at = new_bytes(key)
    put_u16(at, group)
    at[2] = <uint8_t>lane
    put_u64(at + 3, <uint64_t>fire_at_ms)
    put_u64(at + 11, serial)
    memcpy(at + SEEK_BYTES, job_id, ID_BYTES)
    return key


cdef bytes place_key(bytes prefix, int64_t at_ms, uint64_t serial, const char* job_id):
    """Return a key for the `index` or `done` family: `prefix` followed by the job's sort key."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(prefix)
    cdef bytes key = PyBytes_FromStringAndSize(NULL, size + 16 + ID_BYTES)
    cdef Bytes at = new_bytes(key)
    memcpy(at, PyBytes_AS_STRING(prefix), size)
    put_u64(at + size, <uint64_t>at_ms)
    put_u64(at + size + 8, serial)
    memcpy(at + size + 16, job_id, ID_BYTES)
    return key


cdef bytes state_key(int group, const char* job_id):
    cdef bytes key = PyBytes_FromStringAndSize(NULL, 18)
    cdef Bytes at = new_bytes(key)
    put_u16(at, group)
    memcpy(at + 2, job_id, ID_BYTES)
    return key


cdef bytes job_row(str tenant, str queue, int64_t version, int priority, int flags, bytes spec, bytes payload):
    cdef Py_ssize_t tenant_size, queue_size, spec_size = PyBytes_GET_SIZE(spec), payload_size = PyBytes_GET_SIZE(payload)
    cdef const char* tenant_text = PyUnicode_AsUTF8AndSize(tenant, &tenant_size)
    cdef const char* queue_text = PyUnicode_AsUTF8AndSize(queue, &queue_size)
    if tenant_size > 255 or queue_size > 255:
        raise ValueError(f"a name of {max(tenant_size, queue_size)} bytes does not fit into a job row")
    cdef bytes row = PyBytes_FromStringAndSize(NULL, JOB_HEADER_BYTES + tenant_size + queue_size + spec_size + payload_size)
    cdef Bytes at = new_bytes(row)
    at[0] = 1
    put_u32(at + 1, <uint32_t>version)
    at[5], at[6], at[7], at[8] = <uint8_t>priority, <uint8_t>flags, <uint8_t>tenant_size, <uint8_t>queue_size
    put_u32(at + 9, <uint32_t>spec_size)
    at += JOB_HEADER_BYTES
    memcpy(at, tenant_text, tenant_size)
    at += tenant_size
    memcpy(at, queue_text, queue_size)
    at += queue_size
    memcpy(at, PyBytes_AS_STRING(spec), spec_size)
    memcpy(at + spec_size, PyBytes_AS_STRING(payload), payload_size)
    return row


cdef inline int partition_of(const char* job_id) noexcept nogil:
    return (<uint8_t>job_id[14] << 8 | <uint8_t>job_id[15]) & (PARTITIONS - 1)


cdef const char* id_of(bytes job_id) except NULL:
    if PyBytes_GET_SIZE(job_id) != ID_BYTES:
        raise ValueError(f"a job id has {ID_BYTES} bytes, not {PyBytes_GET_SIZE(job_id)}")
    return PyBytes_AS_STRING(job_id)


# --- the leader's bookkeeping for new jobs ----------------------------------------------------------------------------------------

cdef enum:
    KIND_JOB = 0

cdef uint32_t CALLBACK_BIT = <uint32_t>1 << 31


cdef bytes cut_to(bytes buffer, Py_ssize_t size):
    return buffer if size == PyBytes_GET_SIZE(buffer) else PyBytes_FromStringAndSize(PyBytes_AS_STRING(buffer), size)


def sort_created(list states not None, int64_t watermark_ms, int64_t loaded_precise_ms, int64_t loaded_flexible_ms, number_of):
    """Sort new jobs into ready records and timers.

    Return (tallies, ready records by lane, timers by lane, earliest `fire_at` by lane or -1, unusual jobs, whether any job is a callback).
    A job is ready if it is due at or before the watermark, and gets a timer if it is due before its lane's loaded mark. Later jobs are left
    to the loader. Held jobs and jobs with a start deadline are only counted, and are returned as unusual for the caller to handle.
    `number_of(tenant, queue)` returns a queue's number.
    """
    cdef Py_ssize_t count = len(states)
    cdef list tallies = [], unusual = []
    cdef bint has_callbacks = False
    cdef list buffers = [None] * 4  # output buffers: ready records for each lane, then timers for each lane
    cdef Py_ssize_t[4] used
    cdef int64_t[2] earliest
    cdef int64_t[2] loaded
    cdef int64_t fire_at_ms, made = 0, made_bytes = 0, first_ms = 0
    cdef uint32_t number = 0
    cdef int priority, lane, place, counted_priority = -1
    cdef str tenant = None, queue = None
    cdef Timer* record
    for place in range(4):
        used[place] = 0
    earliest[0] = earliest[1] = -1
    loaded[0], loaded[1] = loaded_precise_ms, loaded_flexible_ms
    for state in states:
        fire_at_ms, lane, priority = field(state, "fire_at_ms"), field(state, "lane"), field(state, "priority")
        new_tenant, new_queue = field(state, "tenant"), field(state, "queue")
        if new_tenant is not tenant or new_queue is not queue or priority != counted_priority:
            if new_tenant != tenant or new_queue != queue or priority != counted_priority:
                if made:
                    tallies.append((tenant, queue, counted_priority, made, made_bytes, first_ms))
                    made = made_bytes = 0
                if new_tenant != tenant or new_queue != queue:
                    number = number_of(new_tenant, new_queue)
            tenant, queue, counted_priority = <str?>new_tenant, <str?>new_queue, priority
        if not made or fire_at_ms < first_ms:
            first_ms = fire_at_ms
        made += 1
        made_bytes += <int64_t>field(state, "stored_bytes")
        if earliest[lane] < 0 or fire_at_ms < earliest[lane]:
            earliest[lane] = fire_at_ms
        if field(state, "held") is not False or <int64_t>field(state, "start_deadline_ms") >= 0:
            unusual.append(state)
            continue
        if fire_at_ms <= watermark_ms:
            place = lane
        elif fire_at_ms < loaded[lane]:
            place = 2 + lane
        else:
            continue
        if buffers[place] is None:
            buffers[place] = PyBytes_FromStringAndSize(NULL, count * TIMER_BYTES)
        record = <Timer*>(PyBytes_AS_STRING(<bytes>buffers[place]) + used[place])
        record.at_ms, record.serial = fire_at_ms, field(state, "serial")
        record.version, record.word = field(state, "version"), number << 5 | <uint32_t>priority << 3 | KIND_JOB
        if field(state, "callback") is True:
            record.word |= CALLBACK_BIT
            has_callbacks = True
        used[place] += TIMER_BYTES
    if made:
        tallies.append((tenant, queue, counted_priority, made, made_bytes, first_ms))
    cut = [b"" if buffers[place] is None else cut_to(<bytes>buffers[place], used[place]) for place in range(4)]
    return tallies, (cut[0], cut[1]), (cut[2], cut[3]), (earliest[0], earliest[1]), unusual, has_callbacks


# --- the rules for create, claim and successful completion ------------------------------------------------------------------------

cdef enum:
    SCHEDULED = 0
    RUNNING = 2
    RETRYING = 3
    SUCCEEDED = 5
    OUTCOME_RUNNING = 1
    OUTCOME_SUCCEEDED = 2


cdef Bytes put_bin(Bytes at, bytes value) noexcept:
    """Write `value` as a msgpack binary, and return the position after it."""
    cdef Py_ssize_t size = PyBytes_GET_SIZE(value)
    if size < 256:
        at[0], at[1] = 0xC4, <uint8_t>size
        at += 2
    elif size < 65536:
        at[0] = 0xC5
        put_u16(at + 1, <int>size)
        at += 3
    else:
        at[0] = 0xC6
        put_u32(at + 1, <uint32_t>size)
        at += 5
    memcpy(at, PyBytes_AS_STRING(value), size)
    return at + size


cdef inline Py_ssize_t bin_size(bytes value) noexcept:
    cdef Py_ssize_t size = PyBytes_GET_SIZE(value)
    return size + (2 if size < 256 else 3 if size < 65536 else 5)


cdef bytes done_row(bytes state_row, bytes job, bytes result):
    """Encode a `FinishedJobRow`: the format byte, then an array of the state, the job row, an empty error and the result."""
    cdef Py_ssize_t packed_size = PyBytes_GET_SIZE(state_row) - 1
    cdef bytes row = PyBytes_FromStringAndSize(NULL, 2 + packed_size + bin_size(job) + bin_size(b"") + bin_size(result))
    cdef Bytes at = new_bytes(row)
    at[0], at[1] = 1, 0x94
    memcpy(at + 2, PyBytes_AS_STRING(state_row) + 1, packed_size)
    put_bin(put_bin(put_bin(at + 2 + packed_size, job), b""), result)
    return row


@cython.final
cdef class CompiledRules:
    """Compiled versions of the common case of the create, claim and complete handlers.

    Each method applies items from index `start` until it meets one that needs the Python handler. It updates rows, the job cache, counts
    and effects exactly as that handler would. `context` is an `ApplyContext`. `engine/fast_path.py` supplies the constructor's arguments.
    """

    cdef object cached_kind, create_kind, keyed_kind, complete_kind, reply_kind, effect_kind, blank, copy
    cdef object encode_body_into, decode_spec, queue_prefix, spread_hash, run_of_key
    cdef str jobs, states, index, done
    # A new buffer would grow in several steps for each state. Threads can share this one, because no Python code runs while it is in use.
    cdef bytearray buffer
    cdef tuple index_rows  # the index row of a new job, by lane and priority
    cdef int64_t keep_keyed_ms, near_ms, overhead_bytes

    def __cinit__(self, *, kinds, calls, families, bounds, tuple index_rows not None):
        state_kind, self.cached_kind, self.create_kind, self.keyed_kind, self.complete_kind, self.reply_kind, self.effect_kind = kinds
        self.encode_body_into, self.decode_spec, self.queue_prefix, self.spread_hash, self.run_of_key = calls
        self.jobs, self.states, self.index, self.done = families
        self.keep_keyed_ms, self.near_ms, self.overhead_bytes = bounds
        if len(index_rows) != 2 * PRIORITIES:
            raise ValueError(f"there are {len(index_rows)} index rows for two lanes")
        self.index_rows, self.buffer = index_rows, bytearray()
        self.blank = state_kind(b"", SCHEDULED, 1, "", "", 0, 0, 0, 0, 0)
        self.copy = state_kind.__copy__

    def create(self, context, list commands not None, Py_ssize_t start):
        """Apply creates as `jobs.create` or `job_keys.create_with_key` does, and return their replies.

        Either all of them have a job key, or none has. Stop at a possibly used idempotency key, a blob, a per-minute quota, a flow, or a
        job key whose other jobs matter.
        """
        txn, group_state = context.txn, context.group_state
        job_cache, writes = txn.job_cache, txn.writes
        cdef dict by_id = job_cache.by_id, by_serial = job_cache.by_serial
        cdef dict job_rows = writes[self.jobs], index_rows = writes[self.index], state_rows = writes[self.states]
        cdef set absent = txn.absent
        cdef int group = context.group, lane, priority, flags = 0
        cdef int64_t now_ms = context.time_ms, stamp_ms = context.stamp_ms, watermark_ms = group_state.watermark_ms
        cdef int64_t free_bytes = job_cache.free_bytes, base_ms, fire_at_ms, requested_ms, window_ms, spread_ms
        cdef uint64_t spread = 0, serial, order = group_state.order, now_order = <uint64_t>min(now_ms, ORDER_MS_MAX) << 10
        cdef bint held, is_delayed
        cdef const char* raw_id
        cdef bytes spec = None, prefix = None, job_id, payload, row
        cdef str tenant = None, queue = None
        cdef list states = [], job_keys = [], index_keys = []
        cdef dict encoded = context.encoded
        cdef bint is_keyed = type(commands[start]) is self.keyed_kind
        kind = self.keyed_kind if is_keyed else self.create_kind
        keep_until = now_ms + self.keep_keyed_ms
        for start in range(start, len(commands)):
            command = commands[start]
            if type(command) is not kind or field(command, "minute_max"):
                break
            if is_keyed and (field(command, "on_conflict") or field(command, "max_delay_ms") >= 0 or self.decode_spec(command.spec).graph):
                break
            job_id, payload = <bytes?>field(command, "job_id"), <bytes?>field(command, "payload")
            fingerprint, priority = field(command, "fingerprint"), field(command, "priority")
            if not payload or not 0 <= priority < PRIORITIES or (job_id not in absent if fingerprint else job_id in by_id):
                break
            absent.discard(job_id)
            raw_id = id_of(job_id)
            if not (same(field(command, "queue"), queue) and same(field(command, "tenant"), tenant) and same(field(command, "spec"), spec)):
                tenant, queue, spec = <str?>field(command, "tenant"), <str?>field(command, "queue"), <bytes?>field(command, "spec")
                prefix = <bytes?>self.queue_prefix(group, tenant, queue)
                shared = self.shared_state(tenant, queue, self.decode_spec(spec), context.time_ms)
                flags = (START_DEADLINE if shared.start_deadline_ms >= 0 else 0) | (CALLBACK if shared.callback else 0)
            base_ms, spread_ms, window_ms = field(command, "run_at_ms"), field(command, "spread_ms"), field(command, "window_ms")
            is_delayed = False
            if base_ms == -1:
                base_ms = stamp_ms + <int64_t>field(command, "delay_ms")
                is_delayed = base_ms != stamp_ms or spread_ms != 0
            if spread_ms > 0 or window_ms > 0:
                spread = self.spread_hash(job_id)
            if spread_ms > 0:
                base_ms += <int64_t>(spread % <uint64_t>spread_ms)
            lane, fire_at_ms = 0, base_ms
            if window_ms > 0:
                # Use the upper half of the hash and nine tenths of the window, as `placed` in `engine/context.py` does.
                lane, fire_at_ms = 1, base_ms + <int64_t>((spread >> 32) % <uint64_t>max(1, window_ms * 9 // 10))
            requested_ms, fire_at_ms = fire_at_ms, max(fire_at_ms, stamp_ms)
            held = stamp_ms < fire_at_ms <= watermark_ms
            order = max(order + 1, <uint64_t>field(command, "order") or now_order)
            serial = order << 10 | partition_of(raw_id)
            state = self.copy(shared)
            field_set(state, "job_id", job_id)
            field_set(state, "lane", lane)
            field_set(state, "priority", priority)
            field_set(state, "fire_at_ms", fire_at_ms)
            field_set(state, "run_at_ms", field(state, "fire_at_ms") if base_ms == fire_at_ms else base_ms)
            field_set(state, "held", held)
            field_set(state, "serial", serial)
            field_set(state, "stored_bytes", len(spec) + len(payload))
            if is_delayed and group_state.format >= 8:
                field_set(state, "lease_expires_at_ms", -stamp_ms)  # as in `ApplyContext.delayed`
            if fingerprint:
                field_set(state, "fingerprint", fingerprint)
                field_set(state, "keep_until_ms", keep_until)
                if requested_ms < fire_at_ms and field(command, "run_at_ms") > 0 and group_state.format >= 4:
                    field_set(state, "key_at_ms", requested_ms)
            if is_keyed:
                field_set(state, "run", self.run_of_key(field(command, "job_key")))
                context.key_index().on_change(None, state)
            states.append(state)
            row = job_row(tenant, queue, 1, priority, flags | (HELD if held else 0), spec, payload)
            key = job_key(group, lane, fire_at_ms, serial, raw_id)
            index_key = place_key(prefix, fire_at_ms, serial, raw_id)
            job_rows[key] = row
            index_rows[index_key] = self.index_rows[lane * PRIORITIES + priority]
            state_rows[state_key(group, raw_id)] = self.state_row(state, encoded)
            if fire_at_ms <= now_ms + self.near_ms and free_bytes > 0:
                by_id[job_id] = by_serial[field(state, "serial")] = self.cached_kind(state, row)
                free_bytes -= self.overhead_bytes + len(row)
                job_keys.append(key)  # serials are unique, so this key is new
                index_keys.append(index_key)
        if job_keys:
            txn.fresh += ((self.jobs, job_keys), (self.index, index_keys))
        group_state.order, job_cache.free_bytes = order, free_bytes
        self.record_changes(context, "create", [], states)
        return [self.reply_kind("", "", state) for state in states]

    cdef shared_state(self, str tenant, str queue, spec, now):
        """Return a template state with the fields that new jobs of one queue and spec share."""
        state = self.copy(self.blank)
        field_set(state, "tenant", tenant)
        field_set(state, "queue", queue)
        field_set(state, "created_at_ms", now)
        field_set(state, "updated_at_ms", now)
        field_set(state, "max_attempts", spec.max_attempts)
        field_set(state, "initial_backoff_ms", spec.initial_backoff_ms)
        field_set(state, "max_backoff_ms", spec.max_backoff_ms)
        field_set(state, "timeout_ms", spec.timeout_ms)
        field_set(state, "start_deadline_ms", spec.start_deadline_ms)
        field_set(state, "callback", bool(spec.target))
        return state

    def claim(self, context, command, Py_ssize_t start):
        """Lease jobs as `attempts.claim` does, and return their states.

        Stop at a job that is not cached, is not QUEUED at the given version, has a start deadline, or belongs to a schedule, flow or key.
        """
        txn, group_state = context.txn, context.group_state
        cdef dict by_id = txn.job_cache.by_id, state_rows = txn.writes[self.states]
        cdef int group = context.group, status
        cdef int64_t watermark_ms = group_state.watermark_ms, fencing = group_state.fencing, due_at_ms, version, named
        cdef list jobs = field(command, "jobs"), befores = [], afters = []
        cdef dict encoded = context.encoded
        now, lease_ms, worker = context.time_ms, field(command, "lease_ms"), field(command, "worker")
        expires = context.stamp_ms + lease_ms
        for start in range(start, len(jobs)):
            job_id, named = <tuple?>jobs[start]
            cached = by_id.get(job_id)
            if cached is None:
                break
            before = field(cached, "state")
            status, version = field(before, "status"), field(before, "version")
            due_at_ms = field(before, "fire_at_ms") if status == SCHEDULED else field(before, "next_attempt_at_ms")
            if (
                (status != SCHEDULED and status != RETRYING) or due_at_ms > watermark_ms or field(before, "held") is not False
                or (named and named != version) or <int64_t>field(before, "start_deadline_ms") >= 0 or field(before, "run") is not None
            ):
                break
            fencing += 1
            after = self.copy(before)
            field_set(after, "status", <int>RUNNING)
            field_set(after, "version", version + 1)
            field_set(after, "attempt", field(before, "attempt") + 1)
            field_set(after, "fencing", fencing)
            field_set(after, "lease_ms", lease_ms)
            field_set(after, "lease_expires_at_ms", expires)
            field_set(after, "next_attempt_at_ms", 0)
            field_set(after, "started_at_ms", now)
            if not field(before, "first_started_at_ms"):
                field_set(after, "first_started_at_ms", now)
            field_set(after, "outcome", <int>OUTCOME_RUNNING)
            field_set(after, "worker", worker)
            field_set(after, "updated_at_ms", now)
            field_set(cached, "state", after)
            state_rows[state_key(group, id_of(<bytes?>job_id))] = self.state_row(after, encoded)
            befores.append(before)
            afters.append(after)
        group_state.fencing = fencing
        self.record_changes(context, "claim", befores, afters)
        return afters

    def succeed(self, context, list commands not None, Py_ssize_t start):
        """Apply completions as `attempts.complete` does, and return their replies.

        Stop at anything other than the success of a cached RUNNING job, at a job that belongs to a schedule, flow or key, and at
        one with a retention of its own.
        """
        job_cache, writes = context.txn.job_cache, context.txn.writes
        cdef dict by_id = job_cache.by_id, by_serial = job_cache.by_serial, job_rows = writes[self.jobs], index_rows = writes[self.index]
        cdef dict state_rows = writes[self.states], done_rows = writes[self.done]
        cdef int group = context.group
        cdef int64_t fire_at_ms, free_bytes = job_cache.free_bytes
        cdef uint64_t serial
        cdef const char* raw_id
        cdef bytes job_id, prefix = None, done_prefix = None, state_row, row, result
        cdef list befores = [], afters = []
        cdef dict encoded = context.encoded
        tenant = queue = None
        now = context.time_ms
        keep_until = now + self.keep_keyed_ms
        for start in range(start, len(commands)):
            command = commands[start]
            if type(command) is not self.complete_kind or <int>field(command, "outcome") != OUTCOME_SUCCEEDED:
                break
            if <bytes?>field(command, "error"):  # the error may explain a missing result, and must then be stored
                break
            job_id, result = <bytes?>field(command, "job_id"), <bytes?>field(command, "result")
            cached = by_id.get(job_id)
            if cached is None:
                break
            before = field(cached, "state")
            if (
                <int>field(before, "status") != RUNNING or field(before, "fencing") != field(command, "fencing")
                or field(before, "attempt") != field(command, "attempt") or field(before, "run") is not None
                or (field(command, "tenant") != field(before, "tenant") and field(command, "tenant"))
            ):
                break
            row = <bytes?>field(cached, "row")
            if has_long_spec(row) and self.decode_spec(spec_of(row)).retention_ms >= 0:
                break
            after = self.copy(before)
            field_set(after, "status", <int>SUCCEEDED)
            field_set(after, "version", field(before, "version") + 1)
            field_set(after, "outcome", <int>OUTCOME_SUCCEEDED)
            field_set(after, "updated_at_ms", now)
            field_set(after, "finished_at_ms", now)
            if result:
                field_set(after, "stored_bytes", field(before, "stored_bytes") + len(result))
            if field(before, "fingerprint") and field(before, "keep_until_ms") < keep_until:
                field_set(after, "keep_until_ms", keep_until)
            if not (same(field(before, "queue"), queue) and same(field(before, "tenant"), tenant)):
                tenant, queue = field(before, "tenant"), field(before, "queue")
                prefix = <bytes?>self.queue_prefix(group, tenant, queue)
                done_prefix = prefix + bytes((SUCCEEDED,))
            raw_id = id_of(job_id)
            fire_at_ms, serial = field(before, "fire_at_ms"), field(before, "serial")
            state_row = self.state_row(after, encoded)
            job_rows[job_key(group, field(before, "lane"), fire_at_ms, serial, raw_id)] = None
            index_rows[place_key(prefix, fire_at_ms, serial, raw_id)] = None
            done_rows[place_key(done_prefix, fire_at_ms, serial, raw_id)] = done_row(state_row, row, result)
            state_rows[state_key(group, raw_id)] = state_row
            del by_id[job_id]
            by_serial.pop(field(before, "serial"), None)
            free_bytes += self.overhead_bytes + len(row)
            befores.append(before)
            afters.append(after)
        job_cache.free_bytes = free_bytes
        self.record_changes(context, "succeeded", befores, afters)
        return [self.reply_kind("", "", after) for after in afters]

    cdef bytes state_row(self, state, dict encoded):
        """Encode a state row. Also append it, without the format byte, to its tenant's list in `encoded`."""
        self.encode_body_into(state, self.buffer)
        cdef bytes body = PyBytes_FromStringAndSize(PyByteArray_AS_STRING(self.buffer), len(self.buffer))
        cdef bytes row = PyBytes_FromStringAndSize(NULL, 1 + len(body))
        cdef list bodies = encoded.get(field(state, "tenant"))
        if bodies is None:
            bodies = encoded[field(state, "tenant")] = []
        bodies.append(body)
        new_bytes(row)[0] = 1
        memcpy(new_bytes(row) + 1, PyBytes_AS_STRING(body), len(body))
        return row

    cdef record_changes(self, context, str cause, list befores, list afters):
        """Update counts and emit the effect as `ApplyContext.change` does, but once per batch. `befores` is empty for new jobs."""
        cdef Py_ssize_t place, first = 0
        cdef int64_t grown_bytes = 0
        cdef list tallies = []
        for place in range(len(afters)):
            after = afters[place]
            grown_bytes += <int64_t>field(after, "stored_bytes") - (<int64_t>field(befores[place], "stored_bytes") if befores else 0)
            if place + 1 < len(afters) and self.are_alike((befores or afters)[place], (befores or afters)[place + 1]):
                continue
            count, priority = place + 1 - first, after.priority
            counts = context.txn.counts(after.tenant, after.queue)
            counts.stored_bytes += grown_bytes
            counts.cells[after.status * PRIORITIES + priority] += count
            if befores:
                counts.cells[befores[place].status * PRIORITIES + priority] -= count
                tallies.append((after.tenant, after.queue, befores[place].status, after.status, priority, after.lane, count, grown_bytes))
            first, grown_bytes = place + 1, 0
        if afters:
            context.effects.append(self.effect_kind(cause, befores, afters, tallies or ()))

    cdef bint are_alike(self, one, other) except -1:
        return (
            same(field(one, "status"), field(other, "status")) and same(field(one, "priority"), field(other, "priority"))
            and same(field(one, "lane"), field(other, "lane")) and same(field(one, "queue"), field(other, "queue"))
            and same(field(one, "tenant"), field(other, "tenant"))
        )


# --- claims: from ready records to the jobs that a worker receives ----------------------------------------------------------------


cdef Py_ssize_t size_of(bytes records) except -1:
    if PyBytes_GET_SIZE(records) % TIMER_BYTES:
        raise ValueError(f"{PyBytes_GET_SIZE(records)} bytes of records are not a multiple of {TIMER_BYTES}")
    return PyBytes_GET_SIZE(records)


cdef inline int group_of_serial(uint64_t serial, int group_count) noexcept nogil:
    return <int>((serial & (PARTITIONS - 1)) * group_count // PARTITIONS)


def seeks_of(taken, dict by_serial not None, int group_count):
    cdef list seeks = []
    cdef bytes seek
    cdef Py_ssize_t place
    cdef Timer record
    cdef Bytes at
    for lane, records in taken:
        for place in range(size_of(<bytes?>records) // TIMER_BYTES):
            memcpy(&record, PyBytes_AS_STRING(records) + place * TIMER_BYTES, TIMER_BYTES)
            if record.serial not in by_serial:
                seek = PyBytes_FromStringAndSize(NULL, SEEK_BYTES)
                at = new_bytes(seek)
                put_u16(at, group_of_serial(record.serial, group_count))
                at[2] = <uint8_t>lane
                put_u64(at + 3, <uint64_t>record.at_ms)
                put_u64(at + 11, record.serial)
                seeks.append(seek)
    seeks.sort()
    return seeks


def found_in(taken, dict by_serial not None, int group_count, kind):
    cdef dict by_group = {}
    cdef list runs = []
    cdef Py_ssize_t place, stale = 0
    cdef Timer record
    for lane, records in taken:
        for place in range(size_of(<bytes?>records) // TIMER_BYTES):
            memcpy(&record, PyBytes_AS_STRING(records) + place * TIMER_BYTES, TIMER_BYTES)
            cached = by_serial.get(record.serial)
            state = None if cached is None else field(cached, "state")
            if state is None or <int64_t>field(state, "fire_at_ms") != record.at_ms or not same(field(state, "lane"), lane):
                stale += 1
                continue
            packed = PyBytes_FromStringAndSize(<const char*>&record, TIMER_BYTES)
            among = by_group.setdefault(group_of_serial(record.serial, group_count), []) if field(state, "run") is None else runs
            (<list>among).append(kind(field(state, "job_id"), record.version, lane, packed, field(cached, "row")))
    return by_group, runs, stale


def hand_over(list reserved not None, tuple states not None, int rank, decode_spec, kind, list handed not None, list order not None):
    cdef Py_ssize_t place, start, size
    cdef bytes row, spec_bytes = None
    cdef Bytes at
    cdef uint32_t spec_size, last_size = 0
    cdef const char* spec_at
    cdef int64_t order_key
    cdef Py_ssize_t dropped = 0
    spec = None
    if len(reserved) != len(states):
        raise ValueError("a state for each job found")
    for place in range(len(reserved)):
        state = states[place]
        if state is None:
            dropped += 1
            continue
        row = <bytes?>field(reserved[place], "row")
        size = PyBytes_GET_SIZE(row)
        at = new_bytes(row)
        if size < JOB_HEADER_BYTES or at[0] != 1:
            raise ValueError("no job row of format 1")
        spec_size = <uint32_t>at[9] << 24 | <uint32_t>at[10] << 16 | <uint32_t>at[11] << 8 | at[12]
        start = JOB_HEADER_BYTES + at[7] + at[8]
        if start + <Py_ssize_t>spec_size > size:
            raise ValueError("a job row that ends too early")
        spec_at = <const char*>(at + start)
        if spec_bytes is None or spec_size != last_size or memcmp(spec_at, PyBytes_AS_STRING(spec_bytes), spec_size) != 0:
            spec_bytes, last_size = PyBytes_FromStringAndSize(spec_at, spec_size), spec_size
            spec = decode_spec(spec_bytes)
        start += spec_size
        # Sort by rank (7 bits), lane, priority (2 bits) and fire_at (48 bits), then by creation order.
        order_key = <int64_t>rank << 3 | <int64_t>field(state, "lane") << 2 | <int64_t>field(state, "priority")
        order.append((order_key << 48 | <int64_t>field(state, "fire_at_ms"), field(state, "serial")))
        handed.append(kind(state, spec, PyBytes_FromStringAndSize(<const char*>(at + start), size - start)))
    return dropped


# --- batching commands for the log ------------------------------------------------------------------------------------------------

cdef enum:
    CREATE_BYTES = 160
    COMPLETE_BYTES = 64

cdef int64_t NEVER_MS = 9223372036854775807


def with_groups(commands not None, int group_count):
    return [(partition_of(id_of(<bytes?>field(command, "job_id"))) * group_count // PARTITIONS, command) for command in commands]


def by_group(commands not None, create_kind, complete_kind):
    """Group commands by Raft group, as [commands, their positions, total bytes, earliest stamp at which one may make a job due].

    Return None if any command is neither a create nor a completion.
    """
    cdef dict groups = {}
    cdef list of_group = None
    cdef Py_ssize_t position = 0
    cdef int64_t size, due_from_ms
    for group, command in commands:
        kind = type(command)
        due_from_ms = NEVER_MS
        if kind is create_kind:
            size = CREATE_BYTES + PyBytes_GET_SIZE(<bytes?>field(command, "payload")) + PyBytes_GET_SIZE(<bytes?>field(command, "spec"))
            if <int64_t>field(command, "delay_ms") <= 0:
                due_from_ms = field(command, "run_at_ms")
        elif kind is complete_kind:
            size = COMPLETE_BYTES + PyBytes_GET_SIZE(<bytes?>field(command, "error")) + PyBytes_GET_SIZE(<bytes?>field(command, "result"))
        else:
            return None
        of_group = <list>groups.get(group)
        if of_group is None:
            groups[group] = [[command], [position], size, due_from_ms]
        else:
            (<list>of_group[0]).append(command)
            (<list>of_group[1]).append(position)
            of_group[2] += size
            if due_from_ms < <int64_t>of_group[3]:
                of_group[3] = due_from_ms
        position += 1
    return groups
