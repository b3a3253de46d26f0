"""Deliberate bugs of every layer, each planted for as long as a `with` lasts, and what catches it: `python -m tests.sim.mutants`.

The product holds none of them and no file is changed: attributes and functions are replaced in this process. Those of the Raft core alone
are in `raft_mutants.py`, which this reuses; here stand the ones of driver, engine, dispatch and node besides, so that of each kind of
promise at least one has been broken once. Prints a table: the bug, what caught it, after how many schedules, by which invariant. A bug that
nothing catches within its budget survives, and the exit code says so.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import msgspec

import wheelsched.cluster.replication.multi_raft as replicas_module
import wheelsched.cluster.replication.replica as raft_member_module
import wheelsched.engine.attempts as attempts_module
import wheelsched.engine.schedules as schedules_module
import wheelsched.engine.schedules.definitions as definitions_module
import wheelsched.engine.schedules.occurrences as occurrences_module
import wheelsched.engine.schedules.overlap as overlap_module
import wheelsched.engine.schedules.row_lookups as schedule_lookups
import wheelsched.raft.raft as raft_module
from tests.harness.logs import quiet_logs
from tests.harness.virtual_loop import OWNER
from tests.harness.world import Machine
from tests.sim import cluster_sim, raft_mutants, simulate, simulate_node, simulate_plans, simulate_schedules, stale_pulses
from tests.sim.raft_plans import run_plan
from tests.sim.raft_scenarios import load_scenarios, run_scenario
from tests.sim.raft_sim import run_seed as run_raft_seed
from wheelsched.api.forwarding import RequestForwarder
from wheelsched.cluster.replication.apply import LogEntryApplier
from wheelsched.cluster.replication.inflight_proposals import InflightProposals
from wheelsched.cluster.replication.leadership import LeadershipTracker
from wheelsched.cluster.replication.log_writer import RaftLogWriter
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.engine import fast_path
from wheelsched.engine.context import ApplyContext
from wheelsched.model import keys
from wheelsched.model.rows import TIMER_BYTES, JobState, decode_state, encode_row
from wheelsched.model.schedules import Course, Definition
from wheelsched.model.states import LEASED
from wheelsched.raft import Configuration, Entry, PreVoteRequest, Raft
from wheelsched.runtime.trusted_time import Doubt, TrustedTime
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.firing.timer_loader import TimerLoader
from wheelsched.scheduler.ready.queues import QueueState
from wheelsched.scheduler.remote.claims import RemoteClaims
from wheelsched.scheduler.schedules.occurrence_calculator import OccurrenceCalculator
from wheelsched.scheduler.schedules.occurrences import OccurrenceLoop
from wheelsched.scheduler.shares.limit_ledgers import QueueLimitLedger
from wheelsched.scheduler.structures import split_by_queue
from wheelsched.scheduler.timers.wheels import Timers
from wheelsched.services.attempts import AttemptService
from wheelsched.services.result_types import TimeZoneReloadResult
from wheelsched.services.time_zones import TimeZoneUpdateService
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import RaftLog, _meta_key

VECTORS: Final = Path(__file__).parents[2] / "tests" / "vectors" / "raft"

STEPS: Final = 50

Patch = tuple[Any, str, Any]


@dataclass(frozen=True, slots=True)
class Bug:
    """`hunters`: what is let loose on it, in this order, and how many schedules each may take; of the vectors the topics, 0 schedules."""

    name: str
    patches: tuple[Patch, ...]
    hunters: tuple[tuple[str, int], ...]


@dataclass(frozen=True, slots=True)
class Catch:
    """`by` empty: nothing caught it within its budget."""

    by: str
    schedules: int
    reason: str


@contextmanager
def planted(bug: Bug) -> Iterator[None]:
    """The bug is in the product of this process."""
    originals = [(owner, name, vars(owner)[name]) for owner, name, _ in bug.patches]
    handlers: dict[Any, Any] = raft_module._HANDLERS
    before = dict(handlers)
    for owner, name, value in bug.patches:
        original = vars(owner)[name]
        setattr(owner, name, value)
        handlers.update({kind: value for kind, handler in handlers.items() if handler is original})
    try:
        yield
    finally:
        for owner, name, original in originals:
            setattr(owner, name, original)
        handlers.update(before)


# ---- the bugs

_handle_pre_vote = Raft._on_vote_request
_apply_conf = Raft.apply_conf
_write = MemoryStore._write
_install = RaftLog.install
_run = LogEntryApplier._run
_extend_lease = LeadershipTracker._extend_lease
_wait = InflightProposals.wait
_drain = RemoteClaims.drain
_claim_one = attempts_module._claim_one


def acknowledges_before_fsync(self: RaftLogWriter, written: Sequence[tuple[Any, Any]]) -> None:
    if any(ready.must_sync for _, ready in written):
        self.request_sync()
    for member, ready in written:
        self._persist(member, ready)


def pre_vote_regardless_of_log(self: Raft, message: Any) -> None:
    if type(message) is PreVoteRequest:
        message = msgspec.structs.replace(message, last_index=1 << 40, last_term=1 << 40)
    _handle_pre_vote(self, message)


def applies_before_commit(self: Raft) -> tuple[Entry, ...]:
    entries = self.log.slice(self._handed + 1, self.log.durable)
    self._handed = entries[-1].index
    return entries


def writes_index_apart(self: MemoryStore, puts: Any, ranges: Any = ()) -> None:
    meta = puts.get(keys.RAFT_META, {})
    index = {key: row for key, row in meta.items() if key[:1] == b"A"}
    if index and any(puts.get(family) for family in keys.STATE_FAMILIES):
        _write(self, {keys.RAFT_META: index}, ())
        puts = {**puts, keys.RAFT_META: {key: row for key, row in meta.items() if key not in index}}
    _write(self, puts, ranges)


def installs_without_index(self: RaftLog, puts: Any, ranges: Any, group: int, *rest: Any) -> None:
    _install(self, puts, ranges, group, *rest)
    del puts[keys.RAFT_META][_meta_key(b"A", group)]


async def reads_without_quorum(self: MultiRaft, group: int) -> None:
    member = self._replicas[group]
    if member.raft.leadership is None or self._stopping:
        raise member.not_leader()


def leads_without_lease(self: LeadershipTracker, member: Any) -> bool:
    leadership = member.raft.leadership
    return leadership is not None and member.state.applied_index >= leadership.first_own_index


def leases_from_the_response(self: LeadershipTracker, member: Any, sent_at_ms: int) -> None:
    _extend_lease(self, member, self._clock.mono_ms())


def confirms_the_newest_pulse(self: LeadershipTracker, member: Any) -> None:
    if member.pulses:
        self._extend_lease(member, member.pulses[-1][1])
        member.pulses.clear()


async def moves_mark_after_scan(self: TimerLoader, group: int, lane: int) -> None:
    if group not in self._led:
        return
    marks = self._timers.loaded_ms[lane]
    until_ms = self._clock.wall_ms() + self._reach_ms()
    start = keys.job_range(group, lane, marks[group])
    end = keys.job_range(group, lane, max(until_ms, marks[group]))
    while rows := self._store.scan(keys.JOBS, start, end, self._slice_rows):
        self._add_timers(group, lane, rows)
        self._on_timers()
        start = rows[-1][0] + b"\0"
        await asyncio.sleep(0)
        if group not in self._led:
            return
    marks[group] = max(until_ms, marks[group])


async def loads_group_by_group(self: TimerLoader) -> None:
    """`TimerLoader.run` moves the marks itself, so the planted `_load_group` needs this loop to be called."""
    while True:
        await self.rebuild_lane(0)
        await self.load_ahead()
        await self.rebuild_lane(1)
        await self.wakeup.wait_until(self._clock.mono_ms() + min(1_000, self._horizon_ms // 3 + 1))


def answers_after_expire(self: AttemptService, job_id: bytes, attempt: int, fencing: int, tenant: str) -> Any:
    lease = self._dispatcher.find_lease(job_id)
    return None if lease is None or lease.attempt != attempt or lease.fencing != fencing else lease


def never_holds(self: ApplyContext, due_at_ms: int) -> tuple[int, bool]:
    return max(due_at_ms, self.stamp_ms), False


def applies_conf_twice(self: Raft, change: Any) -> Configuration:
    _apply_conf(self, change)
    return _apply_conf(self, change)


def keeps_timers(self: Timers, group: int) -> None:
    for lane in (0, 1):
        self.loaded_ms[lane][group] = 0


def wakes_nobody(self: Dispatcher, group: int, lane: int, records: bytes, **_: object) -> None:
    for key, batch in split_by_queue(records):
        self.queues.by_number(key >> 2).make_ready(group, lane, key & 3, batch, len(batch) // TIMER_BYTES)


def writes_other_rows(self: LogEntryApplier, member: Any, txn: Any, entry: Any) -> Any:
    """On one node, now and then."""
    done = _run(self, member, txn, entry)
    states = txn.writes[keys.STATE]
    if OWNER.get() == 2 and entry.stamp_ms % 7 == 0:
        for key, row in states.items():
            if row is not None:
                state = decode_state(row)
                states[key] = encode_row(msgspec.structs.replace(state, updated_at_ms=state.updated_at_ms + 1))
    return done


def looks_the_same(self: Machine, group: int) -> int:
    return 0


def takes_any_token(context: Any, command: Any, tenant: str = "") -> Any:
    state = context.txn.state(command.job_id)
    return state if state is not None and state.status in LEASED else None


def forgets_issued_token(context: ApplyContext, *arguments: Any) -> JobState | None:
    counter = context.group_state.fencing
    claimed = _claim_one(context, *arguments)
    context.group_state.fencing = counter
    return claimed


def forgets_unread_leases(self: Dispatcher, job_id: bytes) -> Any:
    return self.leases.get(job_id)


def counts_what_was_read(self: Dispatcher, tenant: str, schedule: str) -> int | None:
    return self.leases.count_runs(tenant, schedule)


async def waits_for_all_groups(self: InflightProposals[Any], patience_s: float | None) -> None:
    await _wait(self, None)


def has_none(context: ApplyContext, schedule_id: bytes, at_ms: int) -> bool:
    return False


def counts_at_once(context: ApplyContext, state: JobState) -> JobState:
    assert state.run is not None
    return msgspec.structs.replace(state, run=msgspec.structs.replace(state.run, phase=overlap_module.count_again(context, state)))


def keeps_run_decided_ahead(context: ApplyContext, definition: Definition, course: Course) -> bool:
    course.ahead = None
    return False


def passes_what_waits(context: ApplyContext, course: Course, waiting_ms: int) -> None:
    course.decided_ms = max(course.decided_ms, context.stamp_ms)


def starts_at_its_instant(self: OccurrenceCalculator, definition: Definition, before_ms: int) -> int:
    return self.timing(definition).last_before(before_ms - definition.offset_ms)


def ends_its_node(self: OccurrenceLoop, item: Any, schedule: str, error: str) -> None:
    raise RuntimeError(error)


def numbers_nothing(self: RequestForwarder, *_: object) -> int:
    return 0


def ends_offers(self: RemoteClaims) -> None:
    _drain(self)
    self.offers.is_closed = True


def loses_by_its_place(key: tuple[int, int], index: int, term: int) -> bool:
    return key[0] <= index


def lets_back_unnoted(self: QueueState, lane: int, ready_index: int, records: bytes) -> None:
    self.ready_queue(lane, ready_index).put_back(records)


async def follows_for_all_groups(self: TimeZoneUpdateService) -> TimeZoneReloadResult:
    self._unseen.clear()
    for group in range(self._timetable._group_count):
        async for tenant, name, course in self._courses(group):
            if self._is_affected(course, forced=True):
                await self._rezone(group, tenant, name)
    return TimeZoneReloadResult(self.version, (), 0)


def trusts_stored_times(self: OccurrenceCalculator, definition: Definition, course: Course) -> bool:
    return False


def stores_no_local_times(self: OccurrenceCalculator, timing: object) -> bool:
    return False


def expires_by_wall_time(self: TrustedTime, *, is_disk_low: bool = False) -> int:
    return self._clock.wall_ms()


def _raft(name: str) -> tuple[Patch, ...]:
    return (next(mutant for mutant in raft_mutants.MUTANTS if mutant.name == name).patch,)


# Compiled code has a copy of some rules, in which no bug can be planted.
_BY_HANDLERS: Final = (fast_path, "COMPILED_RULES", None)

BUGS: Final = (
    Bug(
        "acknowledge before fsync", ((RaftLogWriter, "_await_durable", acknowledges_before_fsync),), (("cluster_sim", 5), ("simulate", 20))
    ),
    Bug("single node responds before fsync", ((RaftLogWriter, "_sync_applied", lambda _self: None),), (("node", 40),)),
    Bug("vote forgotten on restart", _raft("vote forgotten on restart"), (("vectors durability", 0), ("walk", 10))),
    Bug(
        "commit of an earlier term by counting", _raft("old terms committed by count"), (("vectors replication", 0), ("plan figure_8", 20))
    ),
    Bug("pre-vote regardless of the log", ((Raft, "_on_vote_request", pre_vote_regardless_of_log),), (("vectors prevote", 0),)),
    Bug("apply before commit", ((Raft, "_take_committed", applies_before_commit),), (("vectors replication", 0), ("cluster_sim", 10))),
    Bug("applied index outside the batch", ((MemoryStore, "_write", writes_index_apart),), (("cluster_sim", 40), ("simulate", 20))),
    Bug("snapshot without its index", ((RaftLog, "install", installs_without_index),), (("cluster_sim", 60), ("simulate", 20))),
    Bug("committed suffix truncated", _raft("short append cuts a longer log"), (("vectors replication", 0),)),
    Bug("read without a quorum round", ((MultiRaft, "read_barrier", reads_without_quorum),), (("cluster_sim", 40), ("simulate", 40))),
    Bug("read without a quorum round (core)", _raft("read without quorum"), (("vectors reads", 0),)),
    Bug(
        "fire without lease",
        ((replicas_module, "NEEDS_LEASE", ()), (LeadershipTracker, "may_lead", leads_without_lease)),
        (("cluster_sim", 20), ("simulate", 20)),
    ),
    Bug("lease counted from a pulse's response", ((LeadershipTracker, "_extend_lease", leases_from_the_response),), (("stale_pulses", 5),)),
    Bug("stale response confirms the newest pulse", ((LeadershipTracker, "renew", confirms_the_newest_pulse),), (("stale_pulses", 5),)),
    Bug(
        "loader mark moved after the scan",
        ((TimerLoader, "_load_group", moves_mark_after_scan), (TimerLoader, "run", loads_group_by_group)),
        (("simulate", 40),),
    ),
    Bug("heartbeat answered after Expire", ((AttemptService, "_live_lease", answers_after_expire),), (("simulate", 20),)),
    Bug("held mark ignored", ((ApplyContext, "settle_due", never_holds), _BY_HANDLERS), (("simulate clocks", 30),)),
    Bug("membership applied twice", ((Raft, "apply_conf", applies_conf_twice),), (("vectors membership", 0), ("plan churn", 20))),
    Bug("duplicated timer after re-election", ((Timers, "clear_group", keeps_timers),), (("simulate", 5),)),
    Bug("lost wake-up of a waiter", ((Dispatcher, "_ready", wakes_nobody),), (("simulate", 5),)),
    # The simulation would see it at once, so it is told not to look: the nodes have to.
    Bug(
        "rows that differ on one node",
        ((LogEntryApplier, "_run", writes_other_rows), (Machine, "digest", looks_the_same)),
        (("cluster_sim", 20),),
    ),
    Bug("room given out before all told what runs", ((QueueLimitLedger, "is_blind", False),), (("simulate caps", 30),)),
    Bug("lease unknown until its row is read", ((Dispatcher, "find_lease", forgets_unread_leases),), (("plan new_leader", 12),)),
    Bug("cap before all leases are read", ((Dispatcher, "_count_runs", counts_what_was_read),), (("plan new_leader", 30),)),
    Bug("groups fire together or not at all", ((InflightProposals, "wait", waits_for_all_groups),), (("plan two_quorums", 5),)),
    Bug(
        "missed occurrence over a backfilled one",
        ((schedule_lookups, "has_job", has_none), (occurrences_module, "has_job", has_none)),
        (("schedules", 30), ("plan held", 10)),
    ),
    Bug("redriven run counts before it begins", ((schedules_module, "redriven", counts_at_once),), (("schedules", 60),)),
    Bug("pause loses what waits for its start", ((definitions_module, "_pass_until_now", passes_what_waits),), (("schedules", 30),)),
    Bug("change keeps a run decided ahead", ((definitions_module, "undo_ahead", keeps_run_decided_ahead),), (("schedules", 30),)),
    Bug("missed by its instant, not its start", ((OccurrenceCalculator, "last_started", starts_at_its_instant),), (("schedules", 60),)),
    Bug("schedule that cannot be computed", ((OccurrenceLoop, "_retry_later", ends_its_node),), (("schedules", 30),)),
    Bug("change sent again without its number", ((RequestForwarder, "_dedup_id", numbers_nothing),), (("plan lost_answers", 5),)),
    Bug("draining node offers nothing", ((RemoteClaims, "drain", ends_offers),), (("plan drain", 5),)),
    Bug("lost entries told one by one", ((raft_member_module, "_has_lost", loses_by_its_place),), (("plan lost_entries", 5),)),
    Bug("spilled and forgotten", ((QueueState, "requeue", lets_back_unnoted),), (("schedules", 100),)),
    Bug("new zone data for groups of others", ((TimeZoneUpdateService, "_follow", follows_for_all_groups),), (("simulate zones", 20),)),
    Bug(
        "stored times read with other zone data",
        ((OccurrenceCalculator, "_has_other_rules", trusts_stored_times), (OccurrenceCalculator, "has_local_times", stores_no_local_times)),
        (("plan other_zones", 5),),
    ),
    Bug(
        "deletion follows a wrong clock",
        ((TrustedTime, "expiry_ms", expires_by_wall_time), (Doubt, "size_ms", 0)),
        (("plan undone_steps", 5),),
    ),
    Bug("end of a stale attempt accepted", ((attempts_module, "_leased", takes_any_token),), (("simulate", 20),)),
    Bug("fencing counter not saved", ((attempts_module, "_claim_one", forgets_issued_token), _BY_HANDLERS), (("cluster_sim", 5),)),
)


def hunt(bug: Bug, *, scale: float = 1.0, first: int = 1) -> Catch:
    """What catches the bug first. `scale` of the budgets; `first`: the seed to begin with, those below it come last."""
    spent = 0
    with planted(bug):
        for hunter, budget in bug.hunters:
            schedules = max(int(budget * scale), 1)
            catch = _by_vectors(hunter) if not budget else _by_schedules(hunter, schedules, first)
            if catch is not None:
                return catch
            spent += schedules
    return Catch("", spent, "")


def _by_vectors(hunter: str) -> Catch | None:
    topics = tuple(hunter.split()[1:])
    for count, scenario in enumerate(load_scenarios(VECTORS), 1):
        if topics and not scenario["id"].startswith(topics):
            continue
        try:
            run_scenario(scenario)
        except Exception:
            return Catch("vectors", count, str(scenario["id"]))
    return None


def _by_schedules(hunter: str, schedules: int, first: int) -> Catch | None:
    run = runner_of(hunter)
    for seed in (*range(first, schedules + 1), *range(1, first)):
        try:
            run(seed)
        except Exception as error:
            cause = error.__cause__ or error
            if isinstance(cause, TypeError):
                raise  # no catch: the planted function does not fit its caller any more
            said = str(cause).partition(":")[0] if isinstance(cause, AssertionError) else ""
            return Catch(hunter, seed, str(getattr(error, "name", "") or getattr(cause, "name", "") or said[:60] or type(cause).__name__))
    return None


def runner_of(hunter: str) -> Callable[[int], object]:
    """Return the function that runs one seed of a simulation."""
    match hunter.split():
        case ["cluster_sim"]:
            return cluster_sim.run_seed
        case ["stale_pulses"]:
            return stale_pulses.run_seed
        case ["simulate"]:
            return lambda seed: simulate.run_seed(seed, steps=STEPS)
        case ["simulate", "clocks"]:  # nothing but clocks that are set
            return lambda seed: simulate.run_seed(seed, steps=STEPS, profile=_only(seed, clock_steps=(-200, -80, -2_000, 200)))
        case ["simulate", "caps"]:  # a cap over groups that move
            faults = {"cap": 3, "group_count": 4, "transfers": 1.5, "crashes": 1.0}
            return lambda seed: simulate.run_seed(seed, steps=STEPS, profile=_only(seed, **faults))
        case ["simulate", "zones"]:
            return lambda seed: simulate.run_seed(seed, steps=STEPS, profile=_only(seed, zones=2.0, schedules=3.0))
        case ["node"]:
            return simulate_node.run_seed
        case ["schedules"]:
            return lambda seed: simulate_schedules.run_seed(seed, steps=25)
        case ["plan", plan] if plan in simulate_plans.PLANS:
            return lambda seed: simulate_plans.run_plan(plan, seed)
        case ["plan", plan]:
            return lambda seed: run_plan(plan, seed)
        case ["walk"]:
            return lambda seed: run_raft_seed(seed, 600)
    raise ValueError(f"no hunter {hunter}")


def _only(seed: int, **faults: Any) -> simulate.Profile:
    """The profile of a seed without any faults but these."""
    calm = {
        "cuts": 0.0,
        "crashes": 0.0,
        "stops": 0.0,
        "pauses": 0.0,
        "clock_steps": (),
        "stalls": 0.0,
        "transfers": 0.0,
        "holds": 0.0,
        "zones": 0.0,
    }
    return replace(simulate.Profile.draw(random.Random(f"profile {seed}")), **{**calm, **faults})


def main() -> int:
    parser = argparse.ArgumentParser(description="Plant deliberate bugs and see what catches them.")
    parser.add_argument("names", nargs="*", help="bugs whose name begins so; none: all")
    parser.add_argument("--scale", type=float, default=1.0, help="times the number of schedules each may take")
    arguments = parser.parse_args()
    if unknown := [name for name in arguments.names if not any(bug.name.startswith(name) for bug in BUGS)]:
        parser.error(f"no bug's name starts with {unknown[0]}")
    quiet_logs()
    survivors = 0
    print(f"{'bug':42} {'caught by':14} {'schedules':>9} {'seconds':>7}  how it showed")
    for bug in BUGS:
        if arguments.names and not bug.name.startswith(tuple(arguments.names)):
            continue
        started = time.process_time()
        catch = hunt(bug, scale=arguments.scale)
        survivors += not catch.by
        seconds = time.process_time() - started
        print(f"{bug.name:42} {catch.by or 'SURVIVES':14} {catch.schedules:>9} {seconds:>7.1f}  {catch.reason}", flush=True)
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
