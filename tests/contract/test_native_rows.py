"""What is done with many jobs at once by compiled code is what the rules make of each: the same rows, replies, effects and memory."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import count
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import astuple, replace

from tests.harness.checks import check_audit
from tests.harness.node import open_test_node
from tests.harness.process import share
from tests.harness.skips import compiled_or_skip
from wheelsched.cluster.replication.apply import AppliedGroupState, LogEntryApplier, UnappliedEntry
from wheelsched.cluster.replication.fast_path import by_group
from wheelsched.cluster.replication.proposals import command_bytes
from wheelsched.core.ids import group_of, order_at
from wheelsched.engine import fast_path
from wheelsched.engine.job_cache import CachedJob
from wheelsched.model import keys
from wheelsched.model.command_traits import may_be_due
from wheelsched.model.commands import (
    AnyCommand,
    Cancel,
    Claim,
    Complete,
    Create,
    CreateWithKey,
    EntryPayload,
    Fire,
    ReleaseLease,
    Reply,
    encode_entry,
)
from wheelsched.model.effects import Effect, JobsChanged
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.rows import (
    KIND_JOB,
    TIMER,
    ClaimedJob,
    JobSpec,
    JobState,
    decode_spec,
    decode_state,
    encode_job,
    encode_row,
    encode_spec,
    timer_flags,
)
from wheelsched.model.schedules import Run
from wheelsched.model.states import LEASED, Outcome
from wheelsched.raft import EntryKind, HardState, make_entry
from wheelsched.scheduler.bulk_job_changes import BulkJobEffectHandler
from wheelsched.scheduler.claims import reserved_job_rows
from wheelsched.scheduler.claims.reserved_job_rows import ReservedJob
from wheelsched.scheduler.dispatcher import Dispatcher
from wheelsched.scheduler.job_changes import JobChangeHandler
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import RaftLog

native: Any = compiled_or_skip("rows")

NOW_MS = 1_800_000_000_000
GROUP = 513
SPECS = (
    JobSpec(),
    JobSpec(60_000, 3, 1, 2, 3, 4, {"a": "é"}, "", "00-x"),
    JobSpec(max_attempts=1),
    JobSpec(start_deadline_ms=60_000),
    JobSpec(payload_ref="blob"),
    JobSpec(target=b'{"url":"http://a.example/"}'),
)
NAMES = st.sampled_from([("acme", "mail"), ("acme", "mail2"), ("b", "x" * 128)])
TIMES = st.sampled_from([NOW_MS - 1, NOW_MS, NOW_MS + 1, NOW_MS + 5, NOW_MS + 86_400_000])
PAYLOADS = st.sampled_from([b"null", b'{"a":1}', b'"' + b"x" * 70_000 + b'"', b'"' + b"y" * 300 + b'"'])
SETTINGS = settings(max_examples=share(120), deadline=None)


@st.composite
def creates(draw: st.DrawFn, *, fingerprints: tuple[bytes, ...] = (b"", b"", b"", b"", b"f" * 16, b"g" * 16)) -> Create:
    tenant, queue = draw(NAMES)
    run_at_ms = draw(st.one_of(st.just(-1), TIMES))
    fingerprint = draw(st.sampled_from(fingerprints))
    job_id = bytes((draw(st.integers(0, 3)),)) * 16 if fingerprint else b""
    return Create(
        job_id,
        tenant,
        queue,
        draw(st.integers(0, 2)),
        run_at_ms,
        draw(st.sampled_from([0, 3, 10**9])) if run_at_ms == -1 else 0,
        draw(st.sampled_from([0, 0, 1, 60_000])),
        draw(st.sampled_from([0, 0, 7, 600_000])),
        encode_spec(draw(st.sampled_from(SPECS))),
        draw(PAYLOADS),
        fingerprint,
        draw(st.sampled_from([0, 0, order_at(NOW_MS) + 99])),
    )


@st.composite
def keyed_creates(draw: st.DrawFn) -> Create:
    return CreateWithKey(
        *astuple(draw(creates())),
        job_key=draw(st.sampled_from(["k", "é"])),
        on_conflict=draw(st.sampled_from([0, 0, 0, 0, 1, 2])),
        max_delay_ms=draw(st.sampled_from([-1, -1, -1, 2])),
    )


def with_ids(commands: list[Create], numbers: Iterator[int]) -> list[Create]:
    """A key's id follows from it, so it comes again; another job's never does."""
    return [
        command if command.job_id else replace(command, job_id=blake2b(b"%d" % next(numbers), digest_size=16).digest())
        for command in commands
    ]


# --- the state machine ----------------------------------------------------------------------------------------------------------


class Told:
    """Takes the replies to an entry."""

    batch = None

    def __init__(self) -> None:
        self.replies: list[Reply] = []

    def answer(self, replies: Sequence[Reply], start: int) -> int:
        self.replies += replies[start:]
        return len(replies)


class WrittenStore(MemoryStore):
    """Remembers what was written last, in its order: checksums of replicas go by that."""

    written: Any = None

    def write_behind(self, group: int, puts: Any, fresh: Any = ()) -> None:
        self.written = {family: list(rows.items()) for family, rows in puts.items() if rows}
        assert not any(self.get(family, key) for family, names in fresh for key in names)
        super().write_behind(group, puts, fresh)


class Group:
    """A group as a replica applies it: with compiled code, or one by one."""

    def __init__(self, *, one_by_one: bool, keeps_cache: bool) -> None:
        self.store = WrittenStore()
        self.log = RaftLog(self.store, (GROUP,))
        self._effects: list[Effect] = []
        self.applier = LogEntryApplier(
            self.store, self.log, on_effects=lambda _group, effects: self._effects.extend(effects), digest_window=4
        )
        self.member = AppliedGroupState(GROUP, self.log.group_state(GROUP))
        self._one_by_one = one_by_one
        self._keeps_cache = keeps_cache

    def apply(self, entry: EntryPayload) -> Any:
        """Everything that came of it."""
        job_cache = self.applier.job_cache
        states = {job_id: cached.state for job_id, cached in job_cache.by_id.items()}
        before = {job_id: encode_row(state) for job_id, state in states.items()}
        self._effects.clear()
        told = Told()
        index = self.log.last_index(GROUP) + 1
        puts: dict[str, dict[bytes, bytes | None]] = {}
        self.log.append(puts, GROUP, [make_entry(GROUP, index, 1, EntryKind.COMMANDS, encode_entry(entry))], HardState(1, 0, index))
        self.store.write(puts)
        with pytest.MonkeyPatch.context() as patch:
            if self._one_by_one:
                patch.setattr(fast_path, "COMPILED_RULES", None)
            self.applier.apply(UnappliedEntry(self.member, index, 1, entry, (told,)))
        assert before == {job_id: encode_row(state) for job_id, state in states.items()}, "a state that others hold was written to"
        job_cache.check(self.store, lambda _job_id: GROUP)
        if not self._keeps_cache:
            job_cache.clear()
        changes = [(effect.cause, *pair) for effect in self._effects if isinstance(effect, JobsChanged) for pair in effect.pairs()]
        others = [effect for effect in self._effects if not isinstance(effect, JobsChanged)]
        counts = {name: list(counts.cells) for name, counts in self.member.counts.items()}
        return told.replies, changes, others, self.store.written, counts, repr(self.member.state)

    def states(self) -> list[JobState]:
        return [decode_state(row) for _, row in self.store.scan(keys.STATE, b"", b"", 10_000)]


def _claim(draw: Any, states: list[JobState]) -> Claim:
    """Of jobs in any state, most by the version they have, one perhaps twice."""
    picked = draw(st.lists(st.sampled_from(states), max_size=8)) if states else []
    named = [(state.job_id, state.version + draw(st.sampled_from([0, 0, 0, 0, 1, -state.version]))) for state in picked]
    return Claim([*named, (b"none" * 4, 1)] if draw(st.booleans()) else named, 30_000, "w2")


def _end(draw: Any, leased: list[JobState]) -> AnyCommand:
    state = draw(st.sampled_from(leased))
    wrong = draw(st.sampled_from([0, 0, 0, 0, 0, 0, 1]))
    tenant = draw(st.sampled_from(["", state.tenant, state.tenant, state.tenant, "other"]))
    kind = draw(st.integers(0, 9))
    if kind == 0:
        return Cancel(state.job_id, state.tenant)
    if kind == 1:
        return ReleaseLease(state.job_id, state.attempt + wrong, state.fencing, tenant=tenant)
    outcome = draw(st.sampled_from([Outcome.SUCCEEDED] * 6 + [Outcome.RETRYABLE_FAILURE, Outcome.FATAL_FAILURE, Outcome.CANCELLED]))
    return Complete(state.job_id, state.attempt + wrong, state.fencing, int(outcome), 7, b'"e"', draw(PAYLOADS), tenant=tenant)


@pytest.mark.slow
@SETTINGS
@given(data=st.data(), keeps_cache=st.booleans())
def test_any_entries_come_to_the_same_as_command_by_command(data: st.DataObject, keeps_cache: bool) -> None:
    """Creates, claims and ends as they fall into entries, with and without the book. The clock steps back now
    and then, so that jobs are held."""
    many, single = (Group(one_by_one=one_by_one, keeps_cache=keeps_cache) for one_by_one in (False, True))
    stamp_ms, numbers = NOW_MS, count()
    for _ in range(data.draw(st.integers(1, 8))):
        stamp_ms += data.draw(st.sampled_from([0, 2, 700_000, -3]))
        states = many.states()
        leased = [state for state in states if state.status in LEASED]
        commands: list[AnyCommand] = []
        for _ in range(data.draw(st.integers(1, 3))):
            kind = data.draw(st.sampled_from([0, 1, 2, 3, 3, 3] if leased else [0, 0, 1, 2]))
            if kind == 0:
                commands += with_ids(data.draw(st.lists(creates() | keyed_creates(), min_size=1, max_size=6)), numbers)
            elif kind == 1:
                commands += [Fire(stamp_ms), _claim(data.draw, states)]
            elif kind == 3:
                commands += [_end(data.draw, leased) for _ in range(data.draw(st.integers(1, 6)))]
            else:
                commands += [Fire(stamp_ms), Claim([(state.job_id, 0) for state in states], 30_000, "w1")]
        entry = EntryPayload(NEWEST_FORMAT, stamp_ms, commands)
        assert many.apply(entry) == single.apply(entry)


def a_create(number: int, fingerprint: bytes = b"") -> Create:
    return Create(bytes((number,)) * 16, "acme", "mail", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"null", fingerprint)


def test_what_is_usual_is_done_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The test above would pass if nothing were."""
    from wheelsched.engine import state_machine

    group = Group(one_by_one=False, keeps_cache=True)
    monkeypatch.setattr(state_machine, "RULES", {Fire: state_machine.RULES[Fire], Claim: state_machine.RULES[Claim]})
    monkeypatch.setattr("wheelsched.engine.attempts._claim_one", None)
    made = [a_create(number) for number in range(5)]
    keyed = [a_create(number, b"f") for number in range(9, 12)]
    group.apply(
        EntryPayload(NEWEST_FORMAT, NOW_MS, [*made, *keyed, CreateWithKey(*astuple(a_create(20, b"f")), job_key="k"), Fire(NOW_MS)])
    )
    (reply,), *_ = group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [Claim([(create.job_id, 1) for create in made + keyed], 1_000, "w")]))
    ends = [Complete(state.job_id, 1, state.fencing, int(Outcome.SUCCEEDED), 0, b"", b"") for state in reply.states]
    replies, *_ = group.apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [*ends]))
    assert len(replies) == 8 and not any(reply.refusal for reply in replies)


# --- on the way into the log ----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@SETTINGS
@given(commands=st.lists(creates(), max_size=5), ended=st.lists(st.binary(min_size=16, max_size=16), max_size=4), data=st.data())
def test_commands_by_their_groups(commands: list[Create], ended: list[bytes], data: st.DataObject) -> None:
    mixed: list[Any] = [*commands, *(Complete(job_id, 1, 1, 2, 0, b"e" * 3, b"r" * 5) for job_id in ended)]
    mixed = data.draw(st.permutations(mixed))
    routed = [(place % 3, command) for place, command in enumerate(mixed)]
    found = by_group(routed, Create, Complete)
    assert found is not None
    for group, (of_group, positions, size, due_from_ms) in found.items():
        assert positions == [place for place in range(len(mixed)) if place % 3 == group]
        assert of_group == [mixed[place] for place in positions]
        assert size == sum(map(command_bytes, of_group))
        for stamp_ms in (0, NOW_MS - 1, NOW_MS, NOW_MS + 5):
            assert (due_from_ms <= stamp_ms) == any(may_be_due(command, stamp_ms) for command in of_group)
    assert sum(len(of_group) for of_group, *_ in found.values()) == len(mixed)
    assert by_group([*routed, (0, Cancel(bytes(16), "acme"))], Create, Complete) is None


# --- what a leader remembers ----------------------------------------------------------------------------------------------------


async def memories(batches: list[list[Create]], *, one_by_one: bool) -> Any:
    """What a node's leader remembers once these were made, and what comes out of it as time goes by."""
    async with open_test_node(start_ms=NOW_MS, settings={"scheduler": {"horizon_s": 300}}) as node:
        await node.advance(ms=10)
        seen = []
        with pytest.MonkeyPatch.context() as patch:
            if one_by_one:
                patch.setattr(BulkJobEffectHandler, "on_change", JobChangeHandler.on_change)
            for batch in batches:
                replies = await node.node.propose_many(batch)
                assert not any(reply.refusal for reply in replies)
                seen.append(memory_of(node.node.dispatcher))
                await node.step_wall_clock(ms=-3)  # what is due before it reads the same again is held
        for ms in (0, 1, 60_000, 700_000):
            await node.advance(ms=ms)
            await check_audit(node)
            claimed = await node.node.claim("acme", ("mail", "mail2"), jobs_max=100, lease_ms=43_200_000, wait_ms=0, worker="w")
            seen += [claimed, memory_of(node.node.dispatcher)]
        return seen


def memory_of(dispatcher: Dispatcher) -> Any:
    queues = [
        (
            queue.tenant,
            queue.name,
            list(queue.cells),
            queue.stored_bytes,
            list(queue.queued),
            list(queue.retrying),
            [(lane, priority, len(ready), ready.head()) for lane, priority, ready in queue.ready_queues() if len(ready)],
        )
        for queue in dispatcher.queues
    ]
    found = dispatcher.statistics()
    return queues, found.timers, found.ready, found.due_backlog, found.in_flight, dispatcher.next_event_ms()


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(batches=st.lists(st.lists(creates(fingerprints=(b"",)), min_size=1, max_size=12), min_size=1, max_size=3))
def test_created_jobs_are_put_where_each_belongs(batches: list[list[Create]]) -> None:
    """Due, waiting, beyond the horizon, held, with a start deadline: together as one by one."""
    numbers = count()
    batches = [with_ids(batch, numbers) for batch in batches]
    assert asyncio.run(memories(batches, one_by_one=False)) == asyncio.run(memories(batches, one_by_one=True))


# --- from ready records to jobs handed over -------------------------------------------------------------------------------------


@st.composite
def states(draw: st.DrawFn) -> JobState:
    tenant, queue = draw(NAMES)
    run = Run(bytes(16), "nightly", NOW_MS, 1) if draw(st.integers(0, 9)) == 0 else None
    return JobState(
        draw(st.binary(min_size=16, max_size=16)),
        0,
        draw(st.integers(1, 300)),
        tenant,
        queue,
        draw(st.integers(0, 1)),
        draw(st.integers(0, 2)),
        draw(TIMES),
        NOW_MS - 100,
        NOW_MS - 10,
        run=run,
        serial=draw(st.integers(0, 2**64 - 1)),
    )


@pytest.mark.slow
@SETTINGS
@given(made=st.lists(states(), min_size=1, max_size=8, unique_by=lambda state: state.serial), rank=st.integers(0, 99), data=st.data())
def test_from_ready_records_to_jobs_handed_over(made: list[JobState], rank: int, data: st.DataObject) -> None:
    seeks_of, found_in, hand_over = reserved_job_rows.seeks_of, reserved_job_rows.found_in, reserved_job_rows.hand_over
    group_count = 8
    records = [TIMER.pack(state.fire_at_ms, state.serial, state.version, timer_flags(3, state.priority, KIND_JOB)) for state in made]
    taken = [(0, b"".join(records[:4])), (1, b"".join(records[4:]))]
    by_id = {state.job_id: state for state in made}
    cached_jobs = {
        state.serial: CachedJob(state, encode_job(state, encode_spec(data.draw(st.sampled_from(SPECS))), data.draw(PAYLOADS)))
        for state in made
        if data.draw(st.integers(0, 4))
    }
    assert native.seeks_of(taken, cached_jobs, group_count) == seeks_of(taken, cached_jobs, group_count)
    found = native.found_in(taken, cached_jobs, group_count, ReservedJob)
    assert found == found_in(taken, cached_jobs, group_count, ReservedJob)
    for founds in found[0].values():
        replies = tuple(data.draw(st.sampled_from([by_id[one.job_id]] * 3 + [None])) for one in founds)

        def run(hand_over: Any, founds: list[Any] = founds, replies: Any = replies) -> Any:
            handed: list[Any] = []
            order: list[tuple[int, int]] = []
            dropped = hand_over(founds, replies, rank, decode_spec, ClaimedJob, handed, order)
            assert all(type(job) is ClaimedJob for job in handed)
            return dropped, handed, order

        assert run(native.hand_over) == run(hand_over)


@given(job_id=st.binary(min_size=16, max_size=16), group_count=st.sampled_from([1, 8, 128]))
def test_the_groups_of_commands_of_any_kind(job_id: bytes, group_count: int) -> None:
    commands = [Cancel(job_id, "acme"), a_create(job_id[0]), Complete(job_id, 1, 1, 2, 0)]
    assert native.with_groups(commands, group_count) == [(group_of(command.job_id, group_count), command) for command in commands]


def test_what_is_no_job_id_or_row_is_refused() -> None:
    with pytest.raises(ValueError, match="16 bytes"):
        Group(one_by_one=False, keeps_cache=True).apply(EntryPayload(NEWEST_FORMAT, NOW_MS, [replace(a_create(1), job_id=b"x")]))
    with pytest.raises(ValueError, match="multiple of 24"):
        native.seeks_of([(0, b"x" * 23)], {}, 8)
    state = JobState(bytes(16), 0, 1, "t", "q", 0, 1, NOW_MS, NOW_MS, NOW_MS)
    with pytest.raises(ValueError, match="no job row"):
        native.hand_over([ReservedJob(bytes(16), 1, 0, b"", b"\x02" * 20)], (state,), 0, decode_spec, ClaimedJob, [], [])
    with pytest.raises(TypeError, match="no slot"):
        native.sort_created([_NoSlots()], 0, 0, 0, None)


class _NoSlots:
    job_id = status = version = tenant = queue = 0


def test_jobs_with_and_without_keys_succeed_alike() -> None:
    """One with a key is kept for a day after its end, whoever ends it: the random stories come there once in thousands."""
    many, single = (Group(one_by_one=one_by_one, keeps_cache=True) for one_by_one in (False, True))
    made = [
        Create(bytes((number,)) * 16, "acme", "mail", 1, -1, 0, 0, 0, encode_spec(JobSpec()), b"1", b"f" * 16 if number % 3 == 1 else b"")
        for number in range(6)
    ]
    story: list[list[AnyCommand]] = [[*made, Fire(NOW_MS)], [Claim([(create.job_id, 0) for create in made], 30_000, "w")]]
    for commands in story:
        entry = EntryPayload(NEWEST_FORMAT, NOW_MS, commands)
        assert many.apply(entry) == single.apply(entry)
    ends = [Complete(state.job_id, state.attempt, state.fencing, int(Outcome.SUCCEEDED), 7) for state in many.states()]
    entry = EntryPayload(NEWEST_FORMAT, NOW_MS + 1, [*ends])
    assert many.apply(entry) == single.apply(entry)
    assert sum(state.keep_until_ms > NOW_MS for state in many.states()) == 2
