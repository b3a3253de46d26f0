"""Simple, slow consistency checks that compare a store's rows with each other and with what the node reports."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import msgspec

from tests.harness.fan_out_checks import FAN_OUT_LETTERS, check_fan_out_index
from tests.harness.key_checks import KEY_LETTERS, check_key_index
from tests.harness.node import DirectNode
from wheelsched.core.ids import group_of, occurrence_id
from wheelsched.model import keys
from wheelsched.model.expiries import expiry_key, expiry_ms
from wheelsched.model.fan_out import link_of
from wheelsched.model.flows import flow_key, is_flow, is_parked_flow, is_running_flow
from wheelsched.model.idempotency import kept_until_ms
from wheelsched.model.job_logs import LOG_LETTER, attempt_log_key, chunk_key, decode_attempt_log
from wheelsched.model.retired_limits import retired_limit_key
from wheelsched.model.rows import (
    JobState,
    decode_attempt,
    decode_counts,
    decode_course,
    decode_definition,
    decode_done,
    decode_header,
    decode_index,
    decode_skip,
    decode_spec,
    decode_state,
    done_key_of,
    index_key_of,
    is_final,
    job_key_of,
    place_of,
    run_instant_ms,
    split_job,
    status_of,
)
from wheelsched.model.schedules import Course, Definition, ScheduleRunPhase
from wheelsched.model.states import MOVES, PARENT_MOVES, Status
from wheelsched.store import Store


def all_rows(store: Store) -> dict[str, dict[bytes, bytes]]:
    """Return every row of the column families that hold replicated state."""
    return {family: dict(store.scan(family, b"", b"", 1 << 30)) for family in keys.STATE_FAMILIES}


def check_rows(store: Store, group_count: int) -> dict[bytes, JobState]:
    """Assert that the column families agree, and return the job states by id.

    No row may be missing or orphaned, and the stored counts must match a recount.
    """
    rows = all_rows(store)
    states = {key[2:]: decode_state(row) for key, row in rows[keys.STATE].items()}
    groups = {job_id: group_of(job_id, group_count) for job_id in states}
    _same("state", rows[keys.STATE], {keys.state_key(groups[s.job_id], s.job_id) for s in states.values()})
    ended = {s.job_id for s in states.values() if is_final(s) or s.status == Status.DISCARDED}
    alive = [s for s in states.values() if s.job_id not in ended]
    _same("jobs", rows[keys.JOBS], {job_key_of(groups[s.job_id], s) for s in alive})
    _same("index", rows[keys.INDEX], {index_key_of(groups[s.job_id], s) for s in alive})
    _same("done", rows[keys.DONE], {done_key_of(groups[job_id], states[job_id]) for job_id in ended})
    for state in alive:
        header = decode_header(rows[keys.JOBS][job_key_of(groups[state.job_id], state)])
        lane, priority, version = decode_index(rows[keys.INDEX][index_key_of(groups[state.job_id], state)])
        assert (header.priority, header.queue) == (state.priority, state.queue), state
        # A schedule's run that fires on time does not rewrite its job row, so `held` there means only "check the state row".
        assert header.held == state.held or (header.held and state.run is not None), state
        assert (lane, priority) == (state.lane, state.priority) and version <= state.version, state
    for row in rows[keys.DONE].values():
        state = decode_done(row).state
        assert states[state.job_id] == state, f"done and state differ: {state} {states[state.job_id]}"
    for key in rows[keys.ATTEMPTS]:
        owner = states.get(key[2:18])
        assert owner is not None and owner.status != Status.DISCARDED, f"attempts of no job: {key.hex()}"
        assert 1 < keys.attempt_version(key) <= owner.version, f"attempt of version {keys.attempt_version(key)}: {owner}"
        if link_of(owner).stage:
            move = decode_attempt(rows[keys.ATTEMPTS][key])
            assert (move.before, move.cause, move.after) in (*MOVES, *PARENT_MOVES), f"a parent made an unlisted transition: {move}"
    counted: dict[bytes, list[int]] = {}
    for state in states.values():
        if state.status != Status.DISCARDED:
            cells = counted.setdefault(keys.counts_key(groups[state.job_id], state.tenant, state.queue), [0] * 30)
            cells[state.status * 3 + state.priority] += 1
    assert {key: decode_counts(row).cells for key, row in rows[keys.COUNTS].items()} == counted
    check_stored_bytes(rows)
    _check_expiries(rows)
    check_key_index(states.values(), rows[keys.SCHEDULES], group_count)
    redriven = {key[2:18] for key, row in rows[keys.ATTEMPTS].items() if decode_attempt(row).cause in ("redrive", "child_redriven")}
    check_fan_out_index(states.values(), rows[keys.SCHEDULES], group_count, redriven | {s.job_id for s in alive if s.attempt_base})
    return states


def check_stored_bytes(rows: Mapping[str, Mapping[bytes, bytes]]) -> None:
    """Assert that the byte totals in the counts rows match the sizes of the stored jobs."""
    jobs = [(key, row, 0) for key, row in rows[keys.JOBS].items()]
    jobs += [(key, done.job, len(done.error + done.result)) for key, row in rows[keys.DONE].items() if (done := decode_done(row)).job]
    logs = {key: row for key, row in rows.get(keys.META, {}).items() if key[2:3] == LOG_LETTER and key[:2] != b"\xff\xff"}
    summed: Counter[bytes] = Counter()
    for key, row, outcome_bytes in jobs:
        header = decode_header(row)
        group, (spec, payload) = int.from_bytes(key[:2]), split_job(row)
        log_keys = [attempt_log_key(group, key[-16:], fencing) for fencing in decode_spec(spec).attempt_data.logs]
        log_keys += [chunk_key(log_key, chunk) for log_key in log_keys for chunk in decode_attempt_log(logs[log_key]).chunks]
        log_bytes = sum(len(logs.pop(log_key)) for log_key in log_keys)
        summed[keys.counts_key(group, header.tenant, header.queue)] += len(spec) + len(payload) + outcome_bytes + log_bytes
    assert not logs, "a log has outlived its job"
    assert {key: decode_counts(row).stored_bytes for key, row in rows[keys.COUNTS].items()} == summed


def _check_expiries(rows: Mapping[str, Mapping[bytes, bytes]]) -> None:
    """Assert that each finished job with a retention of its own is in the expiry index. Only a job with an owner may have moved there."""
    indexed = {key[-16:] for key in rows[keys.SCHEDULES] if key[2:3] == b"X"}
    for key, row in rows[keys.DONE].items():
        done = decode_done(row)
        if (at_ms := expiry_ms(done.state, done.job)) is not None:
            times_ms = at_ms, max(at_ms, kept_until_ms(done.state))  # the second is format 8's
            is_in_place = any(expiry_key(int.from_bytes(key[:2]), each, done.state.job_id) in rows[keys.SCHEDULES] for each in times_ms)
            assert is_in_place or (done.state.run is not None and done.state.job_id in indexed), f"would never expire: {done.state}"


def _same(family: str, rows: Mapping[bytes, bytes], wanted: set[bytes]) -> None:
    orphans, missing = rows.keys() - wanted, wanted - rows.keys()
    assert not orphans and not missing, f"{family}: orphans {[k.hex() for k in orphans]}, missing {[k.hex() for k in missing]}"


async def check_depth(node: DirectNode, queue: str) -> None:
    """Assert that the depths that a queue reports match a count of its listed jobs."""
    counted: dict[str, list[int]] = {}
    for record in await node.list_jobs(queue):
        counted.setdefault(record.status.name, [0, 0, 0])[record.state.priority] += 1
    listed = {status: tuple(counts) for status, counts in counted.items()}
    told = await node.depth(queue)
    assert told == listed, f"queue {queue} tells {told}, its listing {listed}"


async def check_listing(node: DirectNode) -> None:
    """Assert that listing by status returns the same jobs, in the same order, as filtering the full listing."""
    listed = await node.list_jobs()
    for status in Status:
        wanted = [record.state.job_id for record in listed if record.status is status]
        found = [record.state.job_id for record in await node.list_jobs(statuses=(status,))]
        assert found == wanted, f"listing_is_complete: {len(found)} jobs are listed as {status.name}, {len(wanted)} among all"


async def check_audit(node: DirectNode) -> None:
    """Assert that the audit finds no stored job that is missing from the scheduler's memory."""
    repairs = await node.node.dispatcher.audit.sweep()
    assert repairs == 0, f"the audit had to repair {repairs} jobs"


def check_schedules(store: Store, group_count: int) -> None:
    """Assert that the rows of schedules are consistent.

    A schedule has at most one waiting occurrence (`one_next_occurrence`), and an occurrence's id is derived from its schedule and time
    (`one_job_per_occurrence`). A schedule counts exactly its unfinished runs, and no row is missing or orphaned.
    """
    rows = all_rows(store)
    rows[keys.SCHEDULES] = {key: row for key, row in rows[keys.SCHEDULES].items() if key[2:3] not in (*KEY_LETTERS, *FAN_OUT_LETTERS, b"X")}
    runs = [state for row in rows[keys.STATE].values() if (state := decode_state(row)).run is not None]
    runs = [state for state in runs if state.status != Status.DISCARDED]
    wanted = {flow_key(group_of(s.job_id, group_count), s.job_id) for s in runs if is_flow(s) and s.first_started_at_ms}
    runs = [state for state in runs if state.run is not None and state.run.schedule_id]
    for state in runs:
        assert state.run is not None
        group = group_of(state.job_id, group_count)
        wanted.add(keys.run_key(group, state.run.schedule_id, state.fire_at_ms, run_instant_ms(state), state.job_id))
        if state.run.scheduled_for_ms >= 0:
            assert state.job_id == occurrence_id(state.run.schedule_id, state.run.scheduled_for_ms), f"one_job_per_occurrence: {state}"
    known = set()
    for group in range(group_count):
        prefix = keys.courses_prefix(group)
        for key, row in rows[keys.SCHEDULES].items():
            if not key.startswith(prefix):
                continue
            tenant, name = keys.parse_schedule_key(key)
            definition_key = keys.definition_key(group, tenant, name)
            definition, course = decode_definition(rows[keys.SCHEDULES][definition_key]), decode_course(row)
            known.add(definition.schedule_id)
            mine = [state for state in runs if state.run is not None and state.run.schedule_id == definition.schedule_id]
            _check_course(definition, course, mine)
            skips_prefix = keys.skips_prefix(group, definition.schedule_id)
            skips = {key: decode_skip(row) for key, row in rows[keys.SCHEDULES].items() if key.startswith(skips_prefix)}
            assert len(skips) == course.skip_row_count, f"{name} counts {course.skip_row_count} records, there are {len(skips)}"
            wanted |= {key, definition_key, *skips}
    wanted |= _check_flow_slots(rows[keys.SCHEDULES], runs, group_count)
    # A deleted schedule may have left its limit behind, but only for as long as it has runs.
    deleted = [
        (group_of(s.job_id, group_count), s.tenant, s.run.schedule, s.run.schedule_id) for s in runs if s.run.schedule_id not in known
    ]
    wanted |= {retired_limit_key(*schedule) for schedule in deleted} & rows[keys.SCHEDULES].keys()
    _same("schedules", rows[keys.SCHEDULES], wanted)
    for state in runs:
        assert state.run is not None
        waits = state.run.phase in (ScheduleRunPhase.NEXT, ScheduleRunPhase.BUFFERED) and not is_final(state)
        assert not waits or state.run.schedule_id in known, f"one_next_occurrence: {state} waits for a schedule that is gone"


def _check_flow_slots(rows: Mapping[bytes, bytes], runs: list[JobState], group_count: int) -> set[bytes]:
    """Check the counts of running and parked flows, and return the keys that their rows must have."""
    wanted: set[bytes] = set()
    counts: dict[bytes, list[int]] = {}
    for state in runs:
        assert state.run is not None
        key = keys.group_prefix(group_of(state.job_id, group_count)) + b"g" + state.run.schedule_id
        is_parked = is_parked_flow(state)
        own = key + (b"w" + place_of(state) if is_parked else b"r" + state.job_id)
        if is_parked or (is_running_flow(state) and own in rows):  # a flow that began in format 1 has no slot
            wanted |= {key, own}
            counts.setdefault(key, [0, 0])[is_parked] += 1
    assert {key: msgspec.msgpack.decode(rows[key][1:])[:2] for key in counts} == counts
    return wanted


def _check_course(definition: Definition, course: Course, runs: list[JobState]) -> None:
    name = definition.name
    going: dict[int, set[bytes]] = {phase: set() for phase in ScheduleRunPhase}
    for state in runs:
        if not is_final(state):
            assert state.run is not None
            going[state.run.phase].add(state.job_id)
    assert (course.schedule_id, course.version) == (definition.schedule_id, definition.version), name
    assert going[ScheduleRunPhase.NEXT] == ({course.next_job} if course.next_at_ms != -1 else set()), (
        f"one_next_occurrence: {name} {course}"
    )
    assert course.ahead is None or course.next_at_ms > course.ahead.at_ms, f"{name}: a run was decided ahead without a successor: {course}"
    assert not definition.paused or course.next_at_ms == -1, f"{name} is paused, and an occurrence waits"
    assert going[ScheduleRunPhase.BUFFERED] == ({course.buffered} if course.buffered else set()), f"{name} {course}"
    assert not course.buffered or course.runs, f"{name}: what waits in the buffer waits for nothing"
    counted = set(course.runs)
    assert len(counted) == len(course.runs) and counted <= going[ScheduleRunPhase.COUNTED], f"{name} counts runs that have ended: {course}"
    left = {state.job_id for state in runs if status_of(state, 0) == Status.CANCEL_REQUESTED}
    assert going[ScheduleRunPhase.COUNTED] - counted <= left, f"{name} does not count a run that goes on: {course}"
