"""Random days in the life of recurring schedules, from one seed: nothing is lost, nothing runs twice, no chain breaks.

    python -m tests.sim.simulate_schedules --seed 7 --steps 60        # one day; the log of events with --trace
    python -m tests.sim.simulate_schedules --seed 0 --seeds 200        # these seeds

Schedules of every policy run each second, each minute and by cron while time goes on, stands still and goes back, the node stalls,
restarts and loses its power (with a torn end of its log, or in the middle of calls), workers work or do not, and clients pause, resume,
replace, delete and make anew, backfill, start runs by hand, and run, move or cancel the very occurrence that waits. Some runs have a
jitter, a window or a cap, some a time zone whose data is replaced; workers and operators may be quicker than a node that starts. On every
third day, occurrences are decided ahead of their time, however few they are.

After each step: rows agree with each other (`checks.py`); every schedule that is not paused has its next occurrence; each instant that
was decided has a job or lies in a record, and only one of the two (`never_lost`, `one_job_per_occurrence`), and was left out as late or
missed only if it was (`left_out_for_cause`); nothing was claimed before its time (`never_early`) or beyond a schedule's cap
(`cap_holds`); whoever has a lease is told so (`one_live_lease`); no run waits for one that has not begun, or for ever; what a client
was told still holds; a run that was decided ahead does not outlive a change of its schedule (`ahead_is_undone`); the audit finds nothing
to repair. In the end all is worked off, deleted and purged, and not a row is left.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from unittest import mock

import msgspec

import wheelsched.scheduler.firing.timer_loader as loader_module
import wheelsched.scheduler.schedules.early_occurrence_decisions as ahead_module
from tests.harness.checks import all_rows, check_audit, check_rows, check_schedules
from tests.harness.node import DirectNode, make_settings
from tests.harness.zones import ZoneFiles
from tests.sim.simulate_node import SeedFailed, main
from wheelsched.core.errors import NotFound, OutcomeUnknown, StaleLease, Unavailable, WheelschedError
from wheelsched.core.ids import occurrence_id
from wheelsched.engine.context import placed
from wheelsched.model import keys
from wheelsched.model.rows import ClaimedJob, JobState, decode_state, is_final
from wheelsched.model.schedules import REASONS, Course, Definition, ScheduleRunCause, ScheduleRunPhase, SkipReason, SkipRow
from wheelsched.model.states import LEASED, Status
from wheelsched.scheduler.schedules.occurrences import RETRY_DELAY_MS
from wheelsched.services.result_types import JobRecord
from wheelsched.store.errors import StoreFailed

STEPS_DEFAULT: Final = 60
QUEUE: Final = "runs"
SECOND_MS, MINUTE_MS = 1_000, 60_000
# Of a schedule in a time zone: which instants it has depends on the zone's data, so nobody counts them.
IN_ZONE: Final = 0
ADVANCES_S: Final = (0.001, 0.7, 1.0, 3.0, 10.0, 59.0, 60.0, 61.0, 150.0)
# Below 30 s a stall makes runs late, above it they are missed.
STALLS_S: Final = (0.5, 5.0, 29.0, 31.0, 75.0, 400.0)
OUTAGES_S: Final = (0.0, 0.4, 5.0, 65.0, 700.0, 7_200.0)
STEPS_S: Final = (-3_600.0, -61.0, -1.0, -0.001, 0.5, 30.0, 3_600.0)
# What a node does not do because it was too late, or was not there.
_MISSED: Final = frozenset({SkipReason.MISSED, SkipReason.MISSED_DEADLINE, SkipReason.SUPERSEDED, SkipReason.CATCH_UP_CAP})
_MISSED_CODES: Final = frozenset(REASONS[reason] for reason in _MISSED)
_ASKED_FOR: Final = (ScheduleRunCause.MANUAL, ScheduleRunCause.BACKFILL)
REFUSED: Final = ("not-found", "concurrency-limit", "job-finished", "job-not-scheduled", "stale-lease", "name-taken")


@dataclass
class Known:
    """What is known of a schedule: the least version that was acknowledged, and from where on its occurrences are accounted for. Its
    jitter is part of its timing, and stays."""

    name: str
    every_ms: int
    jitter_s: float = 0.0
    schedule_id: bytes = b""
    version: int = 0
    looked_ms: int = 0  # up to here each occurrence has been found where it belongs
    first_ms: int = 0
    definition: Definition | None = None  # as it was at the last look
    waits_for: tuple[bytes, set[bytes]] = (b"", set())  # what is buffered, and the runs that were going when it came there


class Simulation:
    """One seed. `run` raises AssertionError where something is amiss."""

    def __init__(self, seed: int, *, steps: int = STEPS_DEFAULT) -> None:
        self.rng = random.Random(f"schedules {seed}")
        self.steps = steps
        self.decides_ahead = seed % 3 == 2
        self.log: list[str] = []
        choose = self.rng.choice
        self.zones = ZoneFiles()
        self.node = DirectNode(
            seed=seed,
            settings=make_settings(
                {"cluster": {"group_count": choose((1, 2, 8))}, "scheduler": {"horizon_s": choose((0.5, 10.0, 300.0, 86_400.0))}},
                ready_queue_max=choose((4, 4, 12, 262_144)),
            ),
            read_zones=self.zones.read,
        )
        self.known = {name: self._new_known(name) for name in (f"s{number}" for number in range(choose((2, 4, 6))))}
        self.by_hand: dict[bytes, str] = {}  # runs that somebody started and was answered
        self.skipped: set[bytes] = set()  # of those that were asked for
        self.leased: Counter[bytes] = Counter()  # by schedule, at the last look
        self.held: list[ClaimedJob] = []
        self.wall_max_ms = self.node.now_ms
        self.occurrence_count = 0
        self.ahead: dict[bytes, int] = {}  # the schedule's version when a run was decided ahead, by the run's id and serial
        self.moves = self._choose_moves()

    def _new_known(self, name: str) -> Known:
        # A schedule that runs every second leaves no time to decide ahead.
        every_ms = self.rng.choice((MINUTE_MS if self.decides_ahead else SECOND_MS, MINUTE_MS, MINUTE_MS, IN_ZONE))
        return Known(name, every_ms, self.rng.choice((0.0, 0.0, 0.6, 1.5)) * every_ms / 1_000)

    def _choose_moves(self) -> list[tuple[str, Callable[[], Coroutine[Any, Any, object]], int]]:
        every: list[tuple[str, Callable[[], Coroutine[Any, Any, object]], int]] = [
            ("put", self.put, 8),
            ("pause", self.pause, 4),
            ("resume", self.resume, 5),
            ("drop", self.drop, 2),
            ("start", self.start, 4),
            ("touch", self.touch_waiting, 6),
            ("backfill", self.backfill, 3),
            ("claim", self.claim, 10),
            ("complete", self.complete, 10),
            ("redrive", self.redrive, 2),
            ("advance", self.advance, 14),
            ("stall", self.stall, 4),
            ("step_clock", self.step_clock, 3),
            ("restart", self.restart, 2),
            ("outage", self.outage, 4),
            ("burst", self.burst, 5),
            ("burst_and_crash", self.burst_and_crash, 4),
            ("hurry", self.hurry, 4),
            ("beat", self.beat, 2),
            ("read", self.read, 2),
            ("set_cap", self.set_cap, 2),
            ("new_zones", self.new_zones, 2),
            ("lose_zones", self.lose_zones, 2),
        ]
        if self.decides_ahead:
            every.append(("approach", self.approach, 25))
        kept = {"put", "claim", "advance", "approach"}
        return [move for move in every if move[0] in kept or self.rng.random() < 0.75]

    async def run(self) -> list[str]:
        await self.node.open()
        try:
            for name in self.known:
                await self._put(name)
            names = [name for name, _, weight in self.moves for _ in range(weight)]
            by_name = {name: move for name, move, _ in self.moves}
            for step in range(self.steps):
                name = self.rng.choice(names)
                self.note(f"{step} {self.node.now_ms} {name}")
                await by_name[name]()
                await self.look()
            await self.heal()
        finally:
            await self.node.close()
        return self.log

    def note(self, event: str) -> None:
        self.log.append(event)

    # What is looked at.

    async def look(self) -> None:
        await self.node.settle()
        self.wall_max_ms = max(self.wall_max_ms, self.node.now_ms)
        check_rows(self.node.store, self.node.settings.cluster.group_count)
        check_schedules(self.node.store, self.node.settings.cluster.group_count)
        runs = self._runs()
        for known in self.known.values():
            await self._look_at(known, runs)
        self._check_caps(runs)
        self._check_ahead(runs)
        for job_id, name in self.by_hand.items():
            assert job_id in runs, f"never_lost: a run of {name} by hand is gone"
        await self._check_asked_for(runs)
        await check_audit(self.node)

    def _runs(self) -> dict[bytes, JobState]:
        states = (decode_state(row) for _, row in self.node.store.scan(keys.STATE, b"", b"", 1 << 30))
        return {state.job_id: state for state in states if state.run is not None}

    def _check_ahead(self, runs: dict[bytes, JobState]) -> None:
        """A run that only the watermark holds back belongs to a schedule that has not changed since, and its interval is not empty."""
        versions = {known.schedule_id: known.version for known in self.known.values()}
        before, self.ahead = self.ahead, {}
        for job_id, state in runs.items():
            run = state.run
            if run is None or run.phase != ScheduleRunPhase.FREE or is_final(state) or state.fire_at_ms <= self.wall_max_ms:
                continue
            assert run.schedule_id in versions, f"ahead_is_undone: {state} waits, and its schedule is gone"
            key = job_id + state.serial.to_bytes(8, "big")
            self.ahead[key] = before.get(key, versions[run.schedule_id])
            assert self.ahead[key] == versions[run.schedule_id], f"ahead_is_undone: {state} waits, and its schedule has changed"
            assert run.from_ms < run.scheduled_for_ms, f"ahead_is_undone: {state} covers nothing"

    def _check_caps(self, runs: dict[bytes, JobState]) -> None:
        """No more than its cap are leased of a schedule, unless they were when the cap came."""
        leased = Counter(state.run.schedule_id for state in runs.values() if state.run is not None and state.status in LEASED)
        for known in self.known.values():
            if known.definition is not None and (cap := known.definition.max_concurrency) >= 0:
                count, before = leased[known.schedule_id], self.leased[known.schedule_id]
                assert count <= max(cap, before), f"cap_holds: {known.name} has {count} runs leased, {before} before, its cap is {cap}"
        self.leased = leased

    async def _look_at(self, known: Known, runs: dict[bytes, JobState]) -> None:
        if not known.schedule_id:
            return
        record = await self.node.node.schedules.read(self.node.tenant, known.name)
        assert record is not None, f"never_lost: {known.name} is gone"
        definition, course = record.definition, record.course
        assert definition.schedule_id == known.schedule_id and definition.version >= known.version, f"never_lost: {known} {definition}"
        known.version = definition.version
        assert definition.paused or course.next_at_ms != -1, f"one_next_occurrence: the chain of {known.name} has come to an end"
        assert definition.paused or course.next_fire_at_ms > self.node.now_ms, f"{known.name}: what was due was not decided: {course}"
        self._check_waits(known, course, runs)
        before, known.definition = known.definition, definition
        if known.every_ms == IN_ZONE:
            return
        if not known.first_ms:
            known.first_ms = definition.created_at_ms // known.every_ms * known.every_ms + known.every_ms
            known.looked_ms = known.first_ms - 1
        # The waiting one has its place beyond all that was decided, unless backfills have been there before it.
        await self._check_accounts(known, course.decided_ms, definition if before == definition else None)

    def _check_waits(self, known: Known, course: Course, runs: dict[bytes, JobState]) -> None:
        """A run counts from its firing to its end; what waits for some to end does so no longer."""
        for job_id in course.runs:
            begins_ms = runs[job_id].fire_at_ms
            assert begins_ms <= self.wall_max_ms, f"{known.name} waits for a run that begins in {begins_ms - self.wall_max_ms} ms"
        if course.buffered != known.waits_for[0]:
            known.waits_for = course.buffered, set(course.runs)
        elif course.buffered:
            going = [job_id for job_id in known.waits_for[1] if not is_final(runs[job_id])]
            assert going, f"never_lost: what is buffered of {known.name} waits, and those it waited for have ended: {course}"

    async def _check_asked_for(self, runs: dict[bytes, JobState]) -> None:
        """What somebody asked for, by hand or as a backfill, and was told of is not left out for being late."""
        for job_id, state in runs.items():
            if state.status != Status.SKIPPED or job_id in self.skipped or state.run is None or state.run.cause not in _ASKED_FOR:
                continue
            self.skipped.add(job_id)
            job = await self.node.node.jobs.read(self.node.tenant, job_id)
            assert job is not None
            code = msgspec.json.decode(job.error)["code"]
            assert code not in _MISSED_CODES, f"left_out_for_cause: {state} was asked for, and left out as {code}"

    async def _check_accounts(self, known: Known, until_ms: int, definition: Definition | None) -> None:
        """`definition`: by which all of it was decided, where it is known."""
        if until_ms <= known.looked_ms:
            return
        _, skipped = await self.node.runs(known.name)
        start_ms = known.looked_ms // known.every_ms * known.every_ms + known.every_ms
        recorded: dict[int, int] = {}
        for row in skipped:
            first = max(row.from_ms, start_ms)
            for at_ms in range(first + -first % known.every_ms, min(row.to_ms, until_ms) + 1, known.every_ms):
                recorded[at_ms] = recorded.get(at_ms, 0) + 1
        for at_ms in range(start_ms, until_ms + 1, known.every_ms):
            job = await self.node.node.jobs.read(self.node.tenant, occurrence_id(known.schedule_id, at_ms))
            told = (job is not None) + recorded.get(at_ms, 0)
            made_up_for = job is not None and job.state.run is not None and job.state.run.cause == ScheduleRunCause.BACKFILL
            assert told, f"never_lost: {known.name} has nothing of {at_ms}"
            assert told == 1 or (told == 2 and made_up_for), f"one_job_per_occurrence: {known.name} {at_ms}: {job} {skipped}"
            if definition is not None:
                self._check_cause(definition, at_ms, job, skipped)
            self.occurrence_count += 1
        known.looked_ms = until_ms

    def _check_cause(self, definition: Definition, at_ms: int, job: JobRecord | None, skipped: Sequence[SkipRow]) -> None:
        """What was left out as missed had its time to start behind it, and as late its deadline, too."""
        if job is None:
            reason = next(row.reason for row in skipped if row.from_ms <= at_ms <= row.to_ms)
            _, start_ms = placed(occurrence_id(definition.schedule_id, at_ms), at_ms + definition.offset_ms, definition.window_ms)
        elif job.state.run is not None and job.state.run.cause == ScheduleRunCause.BACKFILL:
            return  # long over when it was asked for
        elif job.status is Status.SKIPPED and (code := msgspec.json.decode(job.error)["code"]) in REASONS:
            reason, start_ms = REASONS.index(code), job.state.fire_at_ms
        else:
            return
        if reason in _MISSED:
            deadline_ms = definition.starting_deadline_ms if reason == SkipReason.MISSED_DEADLINE else 0
            left_ms = start_ms + deadline_ms - self.wall_max_ms
            assert left_ms <= 0, f"left_out_for_cause: {definition.name} {at_ms} as {REASONS[reason]}, {left_ms} ms too soon"

    # One step each.

    def _pick(self) -> Known:
        return self.rng.choice(list(self.known.values()))

    def _options(self, known: Known) -> dict[str, Any]:
        choose = self.rng.choice
        timing: dict[str, Any] = {"cron": "* * * * *"}
        if known.every_ms == SECOND_MS:
            timing = {"every_s": 1, "anchor_ms": 0}
        elif known.every_ms == IN_ZONE:
            timing = {"cron": "*/20 * * * *", "zone": "Europe/Berlin"}
        options = {
            **timing,
            "jitter_s": known.jitter_s,
            "window_s": choose((0.0, 0.0, 0.9)) * (known.every_ms or MINUTE_MS) / 1_000,
            "max_concurrency": choose((-1, -1, 1, 2)),
            "queue": QUEUE,
            "overlap": choose(("allow", "forbid", "replace", "buffer_one")),
            "missed": choose(("run_latest", "run_all", "skip")),
            "starting_deadline_s": choose((None, None, 0, 2, 70)),
            "shadow": self.rng.random() < 0.05,
            "max_attempts": choose((1, 2)),
            "initial_backoff_s": 1.0,
            "payload": choose((None, "x" * 300)),
            "start_deadline_s": choose((None, None, None, 3.0)),
        }
        if self.decides_ahead and self.rng.random() < 0.8:
            options |= {"overlap": "allow", "missed": choose(("run_latest", "run_all")), "window_s": 0.0}
            options |= {"starting_deadline_s": None, "start_deadline_s": None}
        return options

    async def _try(self, call: Coroutine[Any, Any, Any]) -> Any:
        """Its answer; None where it is refused as it may be."""
        try:
            return await call
        except WheelschedError as error:
            assert error.code in REFUSED, repr(error)
            self.note(f"  refused {error.code}")
            return None

    async def _put(self, name: str) -> None:
        known = self.known[name]
        record = await self.node.put_schedule(name, **self._options(known))
        self._learn(record.definition.name, record.definition.schedule_id, record.definition.version)

    def _learn(self, name: str, schedule_id: bytes, version: int) -> None:
        known = self.known[name]
        if known.schedule_id != schedule_id:
            self.known[name] = known = Known(name, known.every_ms, known.jitter_s, schedule_id)
        known.version = max(known.version, version)
        self.note(f"  {name} v{version}")

    async def put(self) -> None:
        await self._put(self._pick().name)

    async def set_cap(self) -> None:
        """Somebody whom a backlog hurts sets a cap: it binds what waits already."""
        known = self._pick()
        options = {**self._options(known), "overlap": "allow", "shadow": False}
        for cap in (-1, 1):
            record = await self.node.put_schedule(known.name, **{**options, "max_concurrency": cap})
            self._learn(known.name, record.definition.schedule_id, record.definition.version)
            for _ in range(2):
                await self._start(known.name, delay_s=0.0)
            await self.claim()
            await self.look()

    async def pause(self) -> None:
        known = self._pick()
        if known.schedule_id:
            record = await self.node.pause_schedule(known.name)
            assert record.definition.paused and record.course.next_at_ms == -1
            self._learn(known.name, record.definition.schedule_id, record.definition.version)

    async def resume(self) -> None:
        known = self._pick()
        if known.schedule_id:
            record = await self.node.resume_schedule(known.name)
            assert not record.definition.paused and record.course.next_at_ms > record.course.decided_ms
            self._learn(known.name, record.definition.schedule_id, record.definition.version)

    async def drop(self) -> None:
        """And sometimes make it anew at once: still one run a slot."""
        known = self._pick()
        if known.schedule_id:
            for _ in range(self.rng.choice((0, 2))):  # one that runs, and one that may have to wait for it
                await self._start(known.name, delay_s=0.0)
            await self.node.drop_schedule(known.name)
            self.known[known.name] = Known(known.name, known.every_ms, known.jitter_s)
            if self.rng.random() < 0.7:
                await self._put(known.name)

    async def start(self) -> None:
        await self._start(self._pick().name, delay_s=self.rng.choice((0.0, 0.0, 0.5, 65.0)))

    async def _start(self, name: str, *, delay_s: float) -> None:
        state = await self._try(self.node.start_run(name, delay_s=delay_s))
        if state is not None:
            self.by_hand[state.job_id] = name

    async def touch_waiting(self) -> None:
        """What takes the next one away has its successor stand."""
        known = self._pick()
        record = await self.node.node.schedules.read(self.node.tenant, known.name)
        if record is not None and record.course.next_job:
            await self._try(self._touch(record.course.next_job))

    def _touch(self, job_id: bytes) -> Coroutine[Any, Any, Any]:
        node, delay_s = self.node, self.rng.choice((0.0, 0.3, 90.0))
        return self.rng.choice((node.cancel, node.run_now, lambda job: node.update(job, delay_s=delay_s)))(job_id)

    async def backfill(self) -> None:
        known = self._pick()
        from_ms = self.node.now_ms - self.rng.randrange(1, 40) * (known.every_ms or 20 * MINUTE_MS)
        counts = await self._try(self.node.backfill(known.name, from_ms=from_ms, to_ms=self.node.now_ms + 1))
        self.note(f"  {counts}")

    async def claim(self) -> None:
        for claimed in await self.node.claim(QUEUE, jobs_max=self.rng.choice((1, 3, 20)), lease_s=self.rng.choice((2.0, 30.0, 600.0))):
            self._learn_claim(claimed)

    def _learn_claim(self, claimed: ClaimedJob) -> None:
        self.wall_max_ms = max(self.wall_max_ms, self.node.now_ms)
        state = claimed.state
        assert state.fire_at_ms <= self.wall_max_ms, f"never_early: {state}"
        assert state.run is not None and (state.run.scheduled_for_ms <= self.wall_max_ms or state.run.phase != 1), f"never_early: {state}"
        self.held.append(claimed)

    async def complete(self) -> None:
        for _ in range(min(len(self.held), self.rng.choice((1, 3, 10)))):
            claimed = self.held.pop(self.rng.randrange(len(self.held)))
            outcome = self.rng.choice(("succeeded", "succeeded", "succeeded", "retryable_failure", "fatal_failure"))
            await self._try(self.node.complete(claimed, outcome))

    async def redrive(self) -> None:
        for claimed in await self.node.claim(QUEUE):
            await self.node.complete(claimed, "fatal_failure")
        dead = await self.node.list_jobs(QUEUE, statuses=(Status.DEAD,))
        if dead:
            await self._try(self.node.redrive(self.rng.choice(dead), delay_s=self.rng.choice((0.0, 90.0))))

    async def advance(self) -> None:
        await self.node.advance(s=self.rng.choice(ADVANCES_S))

    async def approach(self) -> None:
        """Go to shortly before a schedule's next occurrence, and decide ahead what can be."""
        known = self._pick()
        record = await self.node.node.schedules.read(self.node.tenant, known.name)
        if record is not None and record.course.next_at_ms != -1:
            left_ms = record.course.next_fire_at_ms - self.node.now_ms - self.rng.choice((1_001, 5_000, 25_000))
            await self.node.advance(ms=min(max(left_ms, 0), 150_000))
        await self._decide_ahead()

    async def _decide_ahead(self) -> None:
        with mock.patch.object(ahead_module, "CROWD_MIN", 1):
            await self.node.node.dispatcher.ahead.run_once()

    async def stall(self) -> None:
        """Time passes, and nobody looks."""
        self.node.clock.advance(ms=round(self.rng.choice(STALLS_S) * 1000))

    async def step_clock(self) -> None:
        step_s = self.rng.choice(STEPS_S)
        self.note(f"  by {step_s} s")
        await self.node.step_wall_clock(s=step_s)
        self.node.node.trusted_time.forget_leap()  # The model's time never goes back. test_rewinds.py simulates that.

    async def restart(self) -> None:
        await self.node.graceful_restart()

    async def outage(self) -> None:
        await self._lose_power()

    async def hurry(self) -> None:
        """The node starts, and workers and operators are there before it has read its rows or decided what was missed."""
        before, loader_module.SLICE_ROWS = loader_module.SLICE_ROWS, loader_module.SLICE_ROWS_MIN
        try:
            await self._lose_power(settle=False, load=False)
            for _ in range(self.rng.randrange(1, 6)):
                await self.rng.choice((self.claim, self.complete, self.beat, self.backfill, self.backfill))()
            while not self.node.node.dispatcher.is_loaded:  # noqa: ASYNC110  # each turn of the loop reads on
                await asyncio.sleep(0)
        finally:
            loader_module.SLICE_ROWS = before

    async def beat(self) -> None:
        """Of some of those that are leased by what the rows say: the node has to say so, too."""
        runs, mono = self._runs(), self.node.clock.mono_ms()
        for claimed in self.rng.sample(self.held, min(len(self.held), 4)):
            state = runs.get(claimed.state.job_id)
            if state is None or state.status not in LEASED or state.fencing != claimed.state.fencing:
                continue
            try:
                await self.node.heartbeat(claimed)
            except StaleLease:
                if state.started_at_ms + state.timeout_ms <= self.node.now_ms:
                    continue  # its timeout passed while the node was away
                raise AssertionError(f"one_live_lease: the holder of {state} is told that it is over, at {mono}") from None

    async def read(self) -> None:
        """Lists and forecasts, while other things happen: nothing is missing."""
        names = [known.name for known in self.known.values() if known.schedule_id]
        from_ms = self.node.now_ms + -self.node.now_ms % MINUTE_MS + MINUTE_MS
        due = 0
        for name in names:
            record = await self.node.schedule(name)
            if not record.definition.paused and self.known[name].every_ms != IN_ZONE:
                # A clock that was set back has the next one far ahead; a jitter moves one or two out.
                left_ms = from_ms + 59 * MINUTE_MS - max(from_ms, record.course.next_at_ms)
                due += max(left_ms // self.known[name].every_ms - 1, 0)
        forecast, _ = await self.node.together(
            self.node.node.forecasts.minutes(self.node.tenant, from_ms=from_ms, to_ms=from_ms + 60 * MINUTE_MS), self.claim()
        )
        assert not isinstance(forecast, BaseException) and forecast is not None, repr(forecast)
        told = sum(count for minute in forecast for _, count in minute.queues)
        assert told >= due, f"listing_is_complete: {told} runs are forecast, {due} are due"
        listed: list[str] = []
        after = ""
        while True:
            page, cursor = await self.node.node.schedules.page(self.node.tenant, queue="", after=after, limit=2)
            listed += [record.definition.name for record in page]
            if cursor is None:
                break
            after = cursor
        assert listed == sorted(names), f"listing_is_complete: {listed} of {names}"

    async def new_zones(self) -> None:
        """They are replaced while the node runs, or while it does not."""
        self.zones.upgrade()
        if self.rng.random() < 0.5:
            await self.node.node.zones.reload_everywhere()
        else:
            await self._lose_power()

    async def lose_zones(self) -> None:
        """While they are replaced their files are not there, and a node that has just started has read none of them."""
        await self.node.graceful_restart()
        self.zones.are_gone = True
        await self.node.advance(s=self.rng.choice((60.0, 1_200.0)))
        self.zones.are_gone = False
        await self.node.advance(ms=RETRY_DELAY_MS + 1)

    async def _lose_power(self, *, settle: bool = True, load: bool = True) -> None:
        await self.node.crash(keep_bytes_fraction=self.rng.choice((0.0, 0.3, 0.7, 1.0)))
        self.node.clock.advance(ms=round(self.rng.choice(OUTAGES_S) * 1000))
        self.node.restart_count += 1
        await self.node.open(settle=settle, load=load)

    # Several things at once.

    def _calls(self) -> list[Coroutine[Any, Any, Any]]:
        calls = (self._call(self._pick()) for _ in range(self.rng.randrange(1, 8)))
        found = [call for call in calls if call is not None]
        if self.decides_ahead:
            found.insert(self.rng.randrange(len(found) + 1), self._decide_ahead())
        return found

    def _call(self, known: Known) -> Coroutine[Any, Any, Any] | None:
        node, dispatcher = self.node, self.node.node.dispatcher
        if not known.schedule_id:
            return None
        match self.rng.randrange(7):
            case 0:
                return node.put_schedule(known.name, **self._options(known))
            case 1:
                return node.pause_schedule(known.name)
            case 2:
                return node.resume_schedule(known.name)
            case 3:
                return node.start_run(known.name)
            case 4:
                return node.advance(s=1.0)
        found = dispatcher.timetable.read(dispatcher.group_of_schedule(node.tenant, known.name), node.tenant, known.name)
        return self._touch(found[1].next_job) if found is not None and found[1].next_job else None

    async def burst(self) -> None:
        for result in await self.node.together(*self._calls()):
            if isinstance(result, BaseException):
                assert isinstance(result, WheelschedError) and result.code in REFUSED, repr(result)

    async def burst_and_crash(self) -> None:
        """Calls under way when the power goes: each happened or did not, and the accounts are right all the same."""
        tasks = [asyncio.ensure_future(call) for call in self._calls()]
        for _ in range(self.rng.randrange(20)):
            await asyncio.sleep(0)
        await self._lose_power_under(tasks)

    async def _lose_power_under(self, tasks: Sequence[asyncio.Future[Any]]) -> None:
        await self.node.crash(keep_bytes_fraction=self.rng.choice((0.0, 0.5, 1.0)))
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception) and not isinstance(result, (OutcomeUnknown, Unavailable, StoreFailed, RuntimeError)):
                assert isinstance(result, WheelschedError) and result.code in REFUSED, repr(result)
        self.node.clock.advance(ms=round(self.rng.choice(OUTAGES_S) * 1000))
        self.node.restart_count += 1
        await self.node.open()

    # The end.

    async def heal(self) -> None:
        """Everything goes on for a while, ends, is deleted and purged; not a row is left."""
        self.note("heal")
        for known in list(self.known.values()):
            if known.schedule_id:
                await self.node.resume_schedule(known.name)
        await self.node.advance(s=130.0)
        await self.look()
        for known in list(self.known.values()):
            with suppress(NotFound):
                await self.node.drop_schedule(known.name)
        for _ in range(100):
            while handed := await self.node.claim(QUEUE, jobs_max=100):
                for claimed in handed:
                    await self.node.complete(claimed)
                await self.node.settle()  # what had spilled is read again
            statuses = (Status.SCHEDULED, Status.QUEUED, Status.RUNNING, Status.RETRYING, Status.CANCEL_REQUESTED)
            if not await self.node.list_jobs(QUEUE, statuses=statuses, limit=100):
                break
            await self.node.advance(s=100.0)
        check_schedules(self.node.store, self.node.settings.cluster.group_count)
        await self.node.advance(s=91 * 86_400.0)
        await self.node.advance(s=60.0)
        rows = all_rows(self.node.store)
        rows.pop(keys.META)
        assert not any(rows.values()), f"rows left behind: { {family: len(found) for family, found in rows.items() if found} }"


def run_seed(seed: int, *, steps: int = STEPS_DEFAULT) -> list[str]:
    """The events of one seed. Raises `SeedFailed` with the seed, the last events and the command that replays it."""
    simulation = Simulation(seed, steps=steps)
    try:
        return asyncio.run(simulation.run())
    except Exception as error:
        command = f"python -m tests.sim.simulate_schedules --seed {seed} --steps {steps} --trace"
        events = "\n".join(simulation.log[-25:])
        raise SeedFailed(f"seed {seed}: {type(error).__name__}: {error}\n{events}\nreplay: {command}") from error


if __name__ == "__main__":
    sys.exit(main(run_seed, STEPS_DEFAULT, "Simulate random days of schedules."))
