"""Simulates a whole cluster under faults, from one seed: `python -m tests.sim cluster --seed S --steps N`.

Three nodes run their real engine, scheduler, replicas, Raft and forwarding on one `VirtualLoop`. Time, disks, clocks and the network are
simulated (`virtual_cluster.py`). Clients and workers call any node. Nodes crash and lose unsynced data, freeze, are cut off in one or
both directions, get slow disks and wrong clocks, and restart. Each seed chooses which of these faults occur, and how often ("swarm
testing", Groce 2012). At the end all faults are healed, and the cluster must make progress.

A failure names the invariant that it breaks.

Replication
    one_leader_per_term          At most one node sends messages as a group's leader in each term.
    one_acting_leader            At most one node acts as a group's leader at any time.
    applied_agrees               Replicas with the same applied index have the same rows, byte for byte.
    lost_is_told                 No request keeps waiting for a log entry that can no longer be committed.

Requests
    never_lost                   Every acknowledged change is in the final rows, as it was acknowledged.
    refused_never_happens        A request that was definitely rejected has no effect.
    linearizable                 A response never shows an older version of a job than one that was returned before its request was
                                 sent. Each version of a job has exactly one state.
    one_job_per_key              Each idempotency key creates one job, and that job has the content of its request.
    change_is_not_refused        A change that is resent after a lost response does not conflict with its own first try.
    listing_is_complete          A listing has each job exactly once if the job existed before the request and did not move during it.

Attempts
    token_grows                  Each claim of a job has a higher fencing token than the last, and no token is issued twice.
    one_live_lease               No attempt starts while another attempt of its job has a lease. A worker whose heartbeats arrive on
                                 time keeps its lease.
    stale_is_refused             Only the worker that holds an attempt's lease can end that attempt.
    cap_holds                    A queue never has more leased jobs than its concurrency limit, counted over all groups as their
                                 entries are first applied. The same holds for a schedule's runs.
    waiter_is_served             No worker keeps waiting, on any node, while a job that it could run is ready.

Time and schedules
    never_early                  No attempt starts before the clock of one of its group's leaders has reached the job's due time, and
                                 no watermark is ahead of every clock.
    watermark_never_falls        A group's watermark never moves back.
    one_job_per_occurrence       Each occurrence of a schedule has exactly one job, or one record of why it was skipped.
    chains_never_break           An active schedule always has a next occurrence.
    zones_are_followed           Waiting occurrences move to the times that the newest time zone data gives.
    clocks_are_believed          Once all machines' clocks agree, the nodes trust them again.

Recovery
    progress                     After the faults are healed, every due job runs within a fixed time.
    audit_finds_nothing          A leader's own consistency check never finds anything to repair.
    memory_is_what_the_rows_say  Once the cluster has settled, each leader's timers, leases and ready jobs match its rows.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import subprocess
import sys
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

import msgspec

import wheelsched.scheduler.firing.timer_loader as loader_module
from tests.harness.http import call
from tests.harness.logs import quiet_logs
from tests.harness.node import make_settings
from tests.harness.virtual_cluster import Down, Gone, VirtualCluster, VirtualNode, Watcher
from tests.harness.virtual_loop import START_MS, VirtualLoop
from tests.harness.world import ClusterBroken, Weather, ensure
from tests.sim.cluster_sim import _cause
from tests.sim.seed_options import add_seed_options, seeds_of
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.errors import InvalidRequest, JobNotScheduled, NotFound, OutcomeUnknown, Unavailable, WheelschedError
from wheelsched.core.ids import format_job_id, group_of, keyed_job_id, parse_job_id
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.model import keys
from wheelsched.model.commands import Create, ReleaseLease
from wheelsched.model.effects import Effect, JobsChanged
from wheelsched.model.rows import (
    TIMER,
    ClaimedJob,
    JobSpec,
    JobState,
    decode_counts,
    decode_done,
    decode_state,
    due_at_ms,
    encode_spec,
    split_job,
    status_of,
)
from wheelsched.model.schedules import Definition, MissedRunPolicy, Overlap, ScheduleRunCause, ScheduleRunPhase
from wheelsched.model.states import FINAL, LEASED, Outcome, Priority, Status, TimingLane
from wheelsched.node import Node
from wheelsched.raft import Configuration, RaftConfig
from wheelsched.scheduler.timers.wheels import LANE_OF_RANK
from wheelsched.services.result_types import JobFilter

STEPS_DEFAULT: Final = 100
NODES: Final = (1, 2, 3)
TENANT: Final = "default"
QUEUES: Final = ("a", "b")
CAPPED_QUEUE: Final = "a"
SCHEDULED_QUEUE: Final = "s"
JOBS_MAX: Final = 250
WORKERS: Final = 5
# An attempt's job runs again at once, and lease after lease: so that workers who come late meet the next holder.
SPEC: Final = JobSpec(0, max_attempts=6, initial_backoff_ms=0, max_backoff_ms=0, timeout_ms=86_400_000)
# The slowest monotonic clock runs 4 % ahead of real time; a few ms are lost to rounding.
CLOCK_RATE_MAX: Final = 1.04
ROUNDING_MS: Final = 5
# After healing: an election, leases that have to end, and the slowest retry, many times over.
PROGRESS_MS: Final = 90_000
# Of a job that is due in 200 ms, to a worker that waits at another node.
WAKE_S: Final = 1.5
NEVER_US: Final = 1 << 62
# At equal applied indexes that are multiples of this, rows are compared at once; in the end at the last one.
DIGEST_EVERY: Final = 8

Result = TypeVar("Result")


@dataclass(frozen=True, slots=True)
class Profile:
    """What one seed does to its cluster. Weights are those of one step."""

    weather: Weather
    replica_settings: RaftReplicaSettings
    group_count: int
    horizon_s: float
    ready_queue_max: int
    slice_rows: int
    turn_us: int
    cuts: float
    crashes: float
    torn: bool
    stops: float
    pauses: float
    clock_steps: tuple[int, ...]
    stalls: float
    holds: float
    zones: float
    transfers: float
    schedules: float
    pace_ms: int
    cap: int  # of the queue "a", -1 for none

    @classmethod
    def draw(cls, rng: random.Random) -> Profile:
        def some(*values: float) -> float:
            return rng.choice(values) if rng.random() < 0.5 else 0.0

        steps: list[int] = []
        if rng.random() < 0.3:
            steps += [-200, 200, -80]
        if rng.random() < 0.3:
            steps += [-2_000, 2_000]
        if rng.random() < 0.15:
            steps += [-3_600_000, 3_600_000]
        compacts = rng.random() < 0.4
        weather = Weather(
            loss=some(0.02, 0.1),
            delay_ms=rng.choice((1, 5, 20, 60)),
            holds_cut=rng.random() < 0.5,
            sync_ms=tuple(rng.choice((1, 1, 5, 40, 400)) for _ in NODES) if rng.random() < 0.5 else (2, 2, 2),
            clock_rates=tuple(rng.choice((1.0, 1.0, 0.97, CLOCK_RATE_MAX)) for _ in NODES),
        )
        return cls(
            weather=weather,
            replica_settings=RaftReplicaSettings(
                raft=RaftConfig(max_inflight=rng.choice((4, 64))),
                compact_entries=rng.choice((8, 30)) if compacts else 20_000,
                keep_entries=rng.choice((8, 60)),
                small_snapshot_rows=rng.choice((0, 20, 2_000)),
                copy_rows=rng.choice((7, 400)),
            ),
            group_count=rng.choice((1, 2, 4)),
            horizon_s=rng.choice((2.0, 300.0)),
            ready_queue_max=rng.choice((6, 262_144, 262_144)),
            slice_rows=rng.choice((8, 500)),
            turn_us=rng.choice((20, 100, 400)),
            cuts=some(0.5, 1.5),
            crashes=some(0.4, 1.2),
            torn=rng.random() < 0.6,
            stops=some(0.3),
            pauses=some(0.5, 1.2),
            clock_steps=tuple(steps),
            stalls=some(0.4),
            holds=some(0.3),
            zones=some(0.5),
            transfers=some(0.5, 1.5),
            schedules=rng.choice((0.0, 1.0, 3.0)),
            pace_ms=rng.choice((10, 60, 250)),
            cap=rng.choice((-1, -1, 1, 2, 5)),
        )


# ---- what is known


@dataclass(slots=True)
class Held:
    """An attempt in a worker's hands. `until_us`: until then nobody else may have the job, unless this attempt `may_have_ended`."""

    fencing: int
    until_us: int
    may_have_ended: bool = False


@dataclass(slots=True)
class Known:
    """A job as clients know it. `answers`: when an answer came, and the latest version known then."""

    name: str
    created_us: int
    number: int = 0
    tries: int = 0
    refused: int = 0
    answers: list[tuple[int, int]] = field(default_factory=list)
    states: dict[int, tuple[Any, ...]] = field(default_factory=dict)  # by version
    holders: list[Held] = field(default_factory=list)
    is_due_changed: bool = False  # somebody asked for another time

    def floor(self, sent_us: int) -> int:
        """The latest version that was known before an instant."""
        place = bisect_left(self.answers, (sent_us, -1))
        return self.answers[place - 1][1] if place else 0

    @property
    def acked(self) -> int:
        return self.answers[-1][1] if self.answers else 0


def _seen(state: JobState) -> tuple[Any, ...]:
    """What a version fixes. Leases are lengthened and held jobs fired without a new one."""
    return (
        state.status,
        state.tenant,
        state.queue,
        state.lane,
        state.priority,
        state.attempt,
        state.fencing,
        state.next_attempt_at_ms,
        state.outcome,
        state.worker,
        state.finished_at_ms,
    )


def schedule_body(every_ms: int, anchor_ms: int, *, missed: MissedRunPolicy, overlap: Overlap, cap: int = -1) -> dict[str, Any]:
    """Of a schedule whose runs go to the queue `s`."""
    retry = {"max_attempts": SPEC.max_attempts, "initial_backoff_s": 0, "max_backoff_s": 0}
    return {
        "every_s": every_ms / 1_000,
        "anchor_at": format_instant(anchor_ms),
        "missed_runs": {"policy": missed.name.lower()},
        "overlap": overlap.name.lower(),
        "max_concurrency": None if cap < 0 else cap,
        "job_template": {"queue": SCHEDULED_QUEUE, "retry": retry, "timeout_s": 43_200},
    }


class Walls:
    """What the clocks of the nodes have read: for each the offsets from right time and since when."""

    def __init__(self) -> None:
        self._ahead: dict[int, list[tuple[int, int]]] = {}  # (since us, ms)

    def note(self, node: int, now_us: int, ahead_ms: int) -> None:
        found = self._ahead.setdefault(node, [])
        if not found or abs(found[-1][1] - ahead_ms) > 1:
            found.append((now_us, ahead_ms))

    def most_ahead_ms(self, since_us: int, until_us: int, nodes: Collection[int] = NODES) -> int:
        """How far ahead of right time the furthest clock of these nodes was, at some time of that."""
        most = -(1 << 62)
        for found in [self._ahead[node] for node in nodes if node in self._ahead]:
            for (start_us, ahead_ms), end_us in zip(found, [start for start, _ in found[1:]] + [until_us], strict=True):
                if start_us <= until_us and end_us >= since_us:
                    most = max(most, ahead_ms)
        return most


class Simulation(Watcher):
    """One seed. `run` raises `ClusterBroken` where a promise does not hold, and whatever stopped a node."""

    def __init__(
        self,
        seed: int,
        loop: VirtualLoop,
        steps: int = STEPS_DEFAULT,
        *,
        profile: Profile | None = None,
        replicas_type: type[MultiRaft] = MultiRaft,
        configurations: Mapping[int, Configuration] | None = None,
    ) -> None:
        self.seed = seed
        self.steps = steps
        self.loop = loop
        self.profile = profile or Profile.draw(random.Random(f"profile {seed}"))
        self.rng = random.Random(f"schedule {seed}")
        self.log: list[str] = []
        self._trace = blake2b(digest_size=16)
        settings = make_settings(
            {
                "cluster": {"group_count": self.profile.group_count},
                "scheduler": {
                    "horizon_s": self.profile.horizon_s,
                    "audit_interval_s": 4.0,
                    "purge_interval_s": 5.0,
                    "zone_check_interval_s": 1.0,
                },
            },
            ready_queue_max=self.profile.ready_queue_max,
        )
        self.cluster = VirtualCluster(
            seed,
            loop,
            settings,
            self.profile.replica_settings,
            self.profile.weather,
            self,
            replicas_type=replicas_type,
            configurations=configurations or {},
            rewinds=not self.profile.clock_steps,
        )
        self.nodes = self.cluster.nodes
        self.jobs: dict[bytes, Known] = {}
        self.numbers: dict[int, bytes] = {}
        self.alone: set[bytes] = set()  # jobs that one client keeps to itself
        self.schedules: dict[str, int] = {}  # name -> first instant it may have decided
        self.given: dict[tuple[int, int], bytes] = {}  # (group, token) -> job
        self.leaders: dict[tuple[int, int], int] = {}
        self.digests: dict[tuple[int, int], int] = {}
        self.watermarks: dict[tuple[int, int], int] = {}
        self.caps: dict[str, int] = {}  # of schedules
        self.runs: dict[str, set[bytes]] = {}  # of schedules, those that are leased
        self.ran: dict[int, int] = {}  # by group: the latest entry that was applied anywhere
        self.leased: dict[int, tuple[int, int]] = {}  # group -> (latest index that was applied anywhere, leased jobs of the capped queue)
        self.walls = Walls()
        self.leaderships: dict[int, list[tuple[int, int, int]]] = {}  # by group: who acted for it, from when to when
        self.counts: Counter[str] = Counter()
        self.clients: dict[asyncio.Task[None], None] = {}
        self.is_healed = False
        self.is_held = False
        self.is_closing = False
        self._broken: BaseException | None = None

    def note(self, event: str) -> None:
        line = f"{self.loop.time_us() / 1000:.3f} {event}"
        self._trace.update(line.encode())
        self.log.append(line)

    def trace_hash(self) -> str:
        """Of everything that happened, in its order."""
        return self._trace.hexdigest()

    # ---- the run

    async def run(self) -> str:
        """The hash of the trace."""
        before, loader_module.SLICE_ROWS = loader_module.SLICE_ROWS, self.profile.slice_rows
        try:
            for node in self.nodes.values():
                await node.start()
            await self.sleep(2_000)
            await self.play()
            await self.heal()
            return self.trace_hash()
        finally:
            self.is_closing = True
            loader_module.SLICE_ROWS = before
            for task in list(self.clients):
                task.cancel()
            await asyncio.gather(*self.clients, return_exceptions=True)
            await self.cluster.close()

    async def play(self) -> None:
        """What happens before all is healed."""
        if self.profile.cap >= 0:
            cap = {"max_concurrency": self.profile.cap}
            await self._until_done(lambda face: call(face, "PUT", f"/v1/queues/{CAPPED_QUEUE}", cap))
            await self._until("progress", self._unaware, PROGRESS_MS)
        self._spawn([self._worker(number) for number in range(WORKERS)])
        moves = self._moves()
        for step in range(self.steps):
            _, move = self.rng.choices([(name, move) for name, move, _ in moves], [weight for _, _, weight in moves])[0]
            self.note(f"{step} {move.__name__}")
            await move()
            await self.sleep(self.rng.randint(0, self.profile.pace_ms))
            self.look()

    def _moves(self) -> list[tuple[str, Callable[[], Coroutine[Any, Any, None]], float]]:
        profile = self.profile
        moves = [
            (self.create, 3.0),
            (self.create_many, 0.8),
            (self.create_keyed, 0.8),
            (self.create_soon, 1.0),
            (self.cancel, 0.8),
            (self.run_now, 0.4),
            (self.read, 1.5),
            (self.redrive, 0.4),
            (self.wait, 0.5),
            (self.list_jobs, 0.4),
            (self.change_alone, 0.4),
            (self.put_schedule, profile.schedules),
            (self.pause_schedule, profile.schedules / 2),
            (self.backfill, profile.schedules / 3),
            (self.hold, profile.holds),
            (self.new_zones, profile.zones),
            (self.cut, profile.cuts),
            (self.heal_links, profile.cuts),
            (self.reset, profile.cuts / 2),
            (self.crash, profile.crashes),
            (self.restart, 1.5 * (profile.crashes + profile.stops)),
            (self.stop, profile.stops),
            (self.pause, profile.pauses),
            (self.step_clock, 1.0 if profile.clock_steps else 0.0),
            (self.stall, profile.stalls),
            (self.transfer, profile.transfers),
        ]
        return [(move.__name__, move, weight) for move, weight in moves]

    async def sleep(self, ms: float) -> None:
        await asyncio.sleep(ms / 1_000)

    def _spawn(self, calls: Iterable[Coroutine[Any, Any, None]]) -> None:
        for one in calls:
            task = asyncio.ensure_future(one)
            self.clients[task] = None
            task.add_done_callback(self._client_ended)

    def _client_ended(self, task: asyncio.Task[None]) -> None:
        self.clients.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._broken = self._broken or error

    # ---- checks while it runs

    def look(self) -> None:
        """What can be seen of the cluster at an instant."""
        if self._broken is not None:
            raise self._broken
        for node in self.nodes.values():
            if node.running is not None and node.running.done():
                raise _cause(node.running.exception()) or ClusterBroken("node_ended", node=node.node_id)
            self._check_waiters(node)
            self._check_lost(node)
        for failure in self.loop.failures:
            if isinstance(failure, AssertionError):
                raise failure
        for group in range(self.profile.group_count):
            self._check_acting(group)

    def _check_acting(self, group: int) -> None:
        acting = [node.node_id for node in self.cluster.acting(group)]
        ensure(len(acting) <= 1, "one_acting_leader", group=group, nodes=acting)

    def _check_waiters(self, node: VirtualNode) -> None:
        if node.face is None or self.loop.is_paused(node.node_id) or not node.face.dispatcher.claims.is_open:
            return
        for queue in node.face.dispatcher.queues:
            waits = [waiter for waiter in queue.waiters if not waiter.future.done()]
            is_next = queue in node.face.dispatcher.claims._fresh  # it is served when this turn of the loop is over
            idle = not waits or not queue.ready_count or not queue.may_take() or is_next
            ensure(idle, "waiter_is_served", node=node.node_id, queue=queue.name, ready=queue.ready_count)

    def _check_lost(self, node: VirtualNode) -> None:
        if node.face is None or self.loop.is_paused(node.node_id):
            return
        for group in self.cluster.groups:
            member = node.member(group)
            term = member.state.applied_term  # terms never fall in a log: nothing of an earlier one comes behind it
            lost = [key for key in member.in_log if key[1] < term]
            ensure(not lost, "lost_is_told", node=node.node_id, group=group, entries=lost, applied_term=term)

    def on_run(self, group: int, index: int, effects: Sequence[Effect]) -> None:
        if index <= self.ran.get(group, 0):
            return
        self.ran[group] = index
        for effect in effects:
            if isinstance(effect, JobsChanged):
                for before, after in effect.pairs():
                    self._note_run(before, after)

    def _note_run(self, before: JobState | None, after: JobState | None) -> None:
        state = after or before
        if state is None or state.run is None:
            return
        name, runs = state.run.schedule, self.runs.setdefault(state.run.schedule, set())
        if after is None or after.status not in LEASED:
            runs.discard(state.job_id)
        elif state.job_id not in runs:
            runs.add(state.job_id)
            cap = self.caps.get(name, -1)
            self._check(cap < 0 or len(runs) <= cap, "cap_holds", schedule=name, leased=len(runs), cap=cap)

    def on_speaks_as_leader(self, node: int, group: int, term: int) -> None:
        leader = self.leaders.setdefault((group, term), node)
        self._check(leader == node, "one_leader_per_term", group=group, term=term, nodes=(leader, node))

    def on_effects(self, node: VirtualNode, group: int) -> None:
        acting = [other.node_id for other in self.cluster.acting(group) if other is not node]
        self._check(not acting, "one_acting_leader", group=group, nodes=(node.node_id, *acting))

    def on_wall(self, node: int, ahead_ms: int) -> None:
        self.walls.note(node, self.loop.time_us(), ahead_ms)

    def on_leadership(self, node: int, group: int, begins: bool) -> None:
        now_us, leaderships = self.loop.time_us(), self.leaderships.setdefault(group, [])
        if begins:
            self.note(f"n{node} acts for group {group}")
            leaderships.append((node, now_us, NEVER_US))
        else:
            self.note(f"n{node} acts no more for group {group}")
            self.leaderships[group] = [(n, since, now_us if n == node and until == NEVER_US else until) for n, since, until in leaderships]

    def on_applied(self, node: VirtualNode, group: int, index: int) -> None:
        if node.face is None:
            return
        state = node.member(group).state
        if state.applied_index != index:
            return
        watermark_ms = state.watermark_ms
        known = self.watermarks.setdefault((group, index), watermark_ms)
        self._check(known == watermark_ms, "applied_agrees", group=group, index=index, node=node.node_id, what="watermark")
        before = self.watermarks.get((group, index - 1), 0)
        self._check(before <= watermark_ms, "watermark_never_falls", group=group, index=index, before=before, now=watermark_ms)
        latest_ms = self.cluster.true_ms() + self.walls.most_ahead_ms(0, self.loop.time_us())
        self._check(watermark_ms <= latest_ms + 1, "never_early", group=group, watermark_ms=watermark_ms, latest_ms=latest_ms)
        if index % DIGEST_EVERY == 0:
            self._compare(node, group, index)
        if self.profile.cap >= 0 and index > self.leased.get(group, (0, 0))[0]:
            row = node.store.get(keys.COUNTS, keys.counts_key(group, TENANT, CAPPED_QUEUE))
            cells = decode_counts(row).cells if row is not None else []
            self.leased[group] = (index, sum(sum(cells[3 * status : 3 * status + 3]) for status in LEASED))
            leased = sum(count for _, count in self.leased.values())
            self._check(leased <= self.profile.cap, "cap_holds", leased=self.leased, cap=self.profile.cap)

    def _compare(self, node: VirtualNode, group: int, index: int) -> None:
        digest = node.digest(group)
        known = self.digests.setdefault((group, index), digest)
        self._check(known == digest, "applied_agrees", group=group, index=index, node=node.node_id)

    def _check(self, ok: object, name: str, **facts: object) -> None:
        """As `ensure`, from inside a node: told to the run, which ends; the node is not to blame its own code."""
        if not ok:
            self._broken = self._broken or ClusterBroken(name, **facts)

    # ---- what clients learn

    def _learn(self, state: JobState, sent_us: int, what: str, *, stored: bool = True) -> Known:
        """A job's state in an answer to what was asked at `sent_us`. `stored` False: it shows the job at some version, no more."""
        job = self.jobs.get(state.job_id)
        if job is None:
            job = self.jobs[state.job_id] = Known(f"j{len(self.jobs) + 1}", self.loop.time_us() if state.run is None else 0)
        floor = job.floor(sent_us)
        ensure(state.version >= floor, "linearizable", job=job.name, what=what, answered=state.version, known_before=floor)
        if stored:
            seen = _seen(state)
            known = job.states.setdefault(state.version, seen)
            ensure(known == seen, "linearizable", job=job.name, what=what, version=state.version, one=known, other=seen)
        if state.version > job.acked or not job.answers:
            job.answers.append((self.loop.time_us(), state.version))
        return job

    def _learn_shown(self, told: Any, sent_us: int, what: str) -> Known:
        """The same of a job as the API shows it."""
        job_id, version = parse_job_id(told["job_id"]), told["version"]
        assert job_id is not None
        job = self.jobs.get(job_id)
        if job is None:
            job = self.jobs[job_id] = Known(f"j{len(self.jobs) + 1}", self.loop.time_us() if "schedule" not in told else 0)
        floor = job.floor(sent_us)
        ensure(version >= floor, "linearizable", job=job.name, what=what, answered=version, known_before=floor)
        if (known := job.states.get(version)) is not None:
            finished_ms = parse_instant(told["finished_at"]) if "finished_at" in told else 0
            shown = (told["queue"], Priority[told["priority"].upper()], told["attempt"], finished_ms)
            ensure(
                (known[2], *known[4:6], known[10]) == shown,
                "linearizable",
                job=job.name,
                what=what,
                version=version,
                one=known,
                other=shown,
            )
        if version > job.acked or not job.answers:
            job.answers.append((self.loop.time_us(), version))
        return job

    async def _call(self, what: Callable[[Node], Coroutine[Any, Any, Result]], *, within_s: float = 20.0) -> Result:
        """Ask any node that is up. Raises as `VirtualNode.call`."""
        up = self.cluster.up()
        if not up:
            raise Down(0)
        return await self.rng.choice(up).call(what, within_s=within_s)

    def _group(self, job_id: bytes) -> int:
        return group_of(job_id, self.profile.group_count)

    # ---- clients

    def _new_create(self, *, key: str = "", delay_ms: int | None = None) -> Create:
        rng, number = self.rng, len(self.numbers) + 1
        job_id = keyed_job_id(TENANT, key) if key else ((START_MS + number) << 80 | rng.getrandbits(80)).to_bytes(16, "big")
        if delay_ms is None:
            delay_ms = rng.choice((0, 0, 0, 10, 100, 1_000, 3_000, 6_000))
        window_ms = rng.choice((0, 0, 0, 2_000))
        spec = SPEC if not window_ms else JobSpec(window_ms, 6, 0, 0, 86_400_000)
        self.numbers[number] = job_id
        self.jobs[job_id] = Known(f"j{len(self.jobs) + 1}", self.loop.time_us(), number)
        return Create(
            job_id,
            TENANT,
            rng.choice(QUEUES),
            rng.randrange(3),
            -1,
            delay_ms,
            window_ms,
            0,
            encode_spec(spec),
            b"%d" % number,
            b"fingerprint %4d" % number if key else b"",
        )

    async def _create(self, commands: list[Create], tries: int) -> None:
        """Create jobs with one call; those with a key again until they are answered."""
        for _ in range(tries):
            sent_us = self.loop.time_us()
            jobs = [self.jobs[command.job_id] for command in commands]
            for job in jobs:
                job.tries += 1
            try:
                if len(commands) == 1:
                    replies = [await self._call(lambda face: face.propose(commands[0]))]
                else:
                    replies = await self._call(lambda face: face.propose_many(commands))
            except (Unavailable, Down):
                for job in jobs:
                    job.refused += 1
                await self.sleep(200)
                continue
            except (Gone, OutcomeUnknown):
                await self.sleep(200)
                continue
            for command, reply in zip(commands, replies, strict=True):
                job = self.jobs[command.job_id]
                if reply.refusal == Unavailable.code:
                    job.refused += 1
                elif reply.refusal != OutcomeUnknown.code:
                    assert reply.state is not None, reply
                    self._learn(reply.state, sent_us, "create")
                    self.counts["created"] += 1
                    self.note(f"{job.name} is there, v{reply.state.version}")
            return

    async def create(self) -> None:
        if len(self.numbers) < JOBS_MAX:
            self._spawn([self._create([self._new_create()], 1)])

    async def create_many(self) -> None:
        if len(self.numbers) < JOBS_MAX:
            self._spawn([self._create([self._new_create() for _ in range(self.rng.choice((3, 12, 30)))], 1)])

    async def create_keyed(self) -> None:
        """One key, sent again until there is an answer, also by two callers at once."""
        if len(self.numbers) < JOBS_MAX:
            command = self._new_create(key=f"key {len(self.numbers)}")
            self._spawn([self._create([command], 5) for _ in range(self.rng.choice((1, 2)))])

    async def create_soon(self) -> None:
        """Some that are due within moments, where a clock that was set back makes them held."""
        if len(self.numbers) < JOBS_MAX:
            self._spawn([self._create([self._new_create(delay_ms=self.rng.randint(1, 300))], 1) for _ in range(3)])

    def _pick(self) -> bytes | None:
        found = [job_id for job_id in self.jobs if job_id not in self.alone]
        return self.rng.choice(found) if found else None

    async def _change(self, job_id: bytes, what: str) -> None:
        job, path = self.jobs[job_id], f"/v1/jobs/{format_job_id(job_id)}"
        job.is_due_changed = True
        for held in job.holders:
            held.may_have_ended = held.may_have_ended or what == "cancel"
        method, path = ("DELETE", path) if what == "cancel" else ("POST", f"{path}:{what}")
        sent_us = self.loop.time_us()
        try:
            told = await self._call(lambda face: call(face, method, path))
        except (WheelschedError, Down, Gone):
            return
        self._learn_shown(told, sent_us, what)
        self.counts[what] += 1
        self.note(f"{job.name} {what}, v{told['version']}")

    async def cancel(self) -> None:
        if (job_id := self._pick()) is not None:
            self._spawn([self._change(job_id, "cancel")])

    async def run_now(self) -> None:
        if (job_id := self._pick()) is not None:
            self._spawn([self._change(job_id, "run")])

    async def redrive(self) -> None:
        if (job_id := self._pick()) is not None:
            self._spawn([self._change(job_id, "redrive")])

    async def _read(self, job_id: bytes) -> None:
        sent_us = self.loop.time_us()
        job = self.jobs[job_id]
        floor = job.floor(sent_us)
        try:
            told = await self._call(lambda face: call(face, "GET", f"/v1/jobs/{format_job_id(job_id)}"))
        except (Unavailable, Down, Gone, OutcomeUnknown):
            return
        except NotFound:
            ensure(floor == 0, "linearizable", job=job.name, what="read", answered="nothing", known_before=floor)
        else:
            self._learn_shown(told, sent_us, "read")
        self.counts["read"] += 1

    async def read(self) -> None:
        """Several at once, at any nodes: of what was just answered mostly."""
        ids = list(self.jobs)
        if ids:
            self._spawn([self._read(self.rng.choice(ids[-6:] if self.rng.random() < 0.7 else ids)) for _ in range(4)])

    async def wait(self) -> None:
        await self.sleep(self.rng.choice((200, 900, 2_500, 5_000)))

    async def _list_jobs(self) -> None:
        """All pages. What does not change its time has one place among them."""
        wanted = {job_id for job_id, job in self.jobs.items() if job.acked and job.number}
        found: Counter[bytes] = Counter()
        cursor: bytes | None = None
        while True:
            try:
                page = await self._call(lambda face, cursor=cursor: face.jobs.page(JobFilter(TENANT), cursor=cursor, limit=200))  # type: ignore[misc]
            except (Unavailable, Down, Gone, OutcomeUnknown):
                return
            found.update(record.state.job_id for record in page.jobs)
            if (cursor := page.cursor) is None:
                break
        self.counts["listed"] += 1
        for job_id in sorted(wanted):
            if not (job := self.jobs[job_id]).is_due_changed:
                ensure(found[job_id] == 1, "listing_is_complete", job=job.name, listed=found[job_id], of=len(found))

    async def list_jobs(self) -> None:
        self._spawn([self._list_jobs()])

    async def _change_alone(self, command: Create) -> None:
        """Nobody else knows the job: whoever changes it by its version is not told that it was changed meanwhile."""
        await self._create([command], 5)
        job, version, path = self.jobs[command.job_id], 1, f"/v1/jobs/{format_job_id(command.job_id)}"
        job.is_due_changed = True
        due_ms = self.cluster.true_ms() + 30_000  # at the least, by a clock that is behind
        for number in range(6):
            if not job.acked or self.is_healed:
                return
            change, tag = {"delay_s": 60 + number / 1_000}, f'"v{version}"'
            sent_us = self.loop.time_us()
            try:
                told = await self._call(lambda face, change=change, tag=tag: call(face, "PATCH", path, change, If_Match=tag))  # type: ignore[misc]
                self._learn_shown(told, sent_us, "update")
                due_ms = parse_instant(told["fire_at"])
                self.counts["changed"] += 1
            except (Gone, OutcomeUnknown) as error:
                # A conflict after a lost response is reported as unknown. Nobody else changes this job, so there can be none.
                ensure("is at version" not in str(error), "change_is_not_refused", job=job.name, version=version, error=error)
                return  # it may still be on its way, and come before the next one
            except (Unavailable, Down):
                await self.sleep(300)
            except JobNotScheduled as error:
                ensure(self._may_have_come(due_ms), "change_is_not_refused", job=job.name, version=version, error=error)
                return  # by a clock that was set ahead its minute is over
            except WheelschedError as error:
                ensure(False, "change_is_not_refused", job=job.name, version=version, error=error)
            version = job.acked

    def _may_have_come(self, at_ms: int) -> bool:
        """By the clock of any node, at any time up to now."""
        return at_ms <= self.cluster.true_ms() + self.walls.most_ahead_ms(0, self.loop.time_us())

    async def change_alone(self) -> None:
        if len(self.numbers) < JOBS_MAX:
            command = self._new_create(key=f"key {len(self.numbers)}", delay_ms=60_000)
            self.alone.add(command.job_id)
            self._spawn([self._change_alone(command)])

    # ---- schedules

    async def _put_schedule(self, name: str, body: Any) -> None:
        try:
            await self._call(lambda face: call(face, "PUT", f"/v1/schedules/{name}", body))
        except (Down, Gone, WheelschedError):
            return
        self.counts["schedules"] += 1
        self.note(f"schedule {name} is there")

    async def put_schedule(self) -> None:
        if len(self.schedules) >= 3:
            return
        name = f"s{len(self.schedules) + 1}"
        anchor_ms = self.cluster.true_ms() // 1_000 * 1_000
        self.schedules[name] = anchor_ms
        self.caps[name] = self.rng.choice((-1, 1, 2))
        body = schedule_body(
            self.rng.choice((1_000, 1_000, 3_000)),
            anchor_ms,
            missed=self.rng.choice(list(MissedRunPolicy)),
            overlap=self.rng.choice(list(Overlap)),
            cap=self.caps[name],
        )
        if self.profile.zones and self.rng.random() < 0.5:
            del body["every_s"], body["anchor_at"]
            body |= {"cron": "*/20 * * * *", "time_zone": "Europe/Berlin"}
        self._spawn([self._put_schedule(name, body)])

    async def _pause_schedule(self, name: str, paused: bool) -> None:
        try:
            await self._call(lambda face: call(face, "POST", f"/v1/schedules/{name}:{'pause' if paused else 'resume'}"))
        except (Unavailable, Down, Gone, OutcomeUnknown, NotFound):
            return
        self.note(f"schedule {name} paused={paused}")

    async def pause_schedule(self) -> None:
        if self.schedules:
            self._spawn([self._pause_schedule(self.rng.choice(list(self.schedules)), self.rng.random() < 0.4)])

    async def _backfill(self, name: str, from_ms: int, to_ms: int | None = None) -> None:
        stretch = {"from": format_instant(from_ms), "to": format_instant(self.cluster.true_ms() + 1 if to_ms is None else to_ms)}
        try:
            counts = await self._call(lambda face: call(face, "POST", f"/v1/schedules/{name}:backfill", stretch))
        except (Unavailable, Down, Gone, OutcomeUnknown, NotFound):
            return
        self.counts["backfilled"] += counts["created"]
        self.note(f"schedule {name} backfilled: {counts}")

    async def backfill(self) -> None:
        """Of what is being missed or was left out, whether that is decided or not."""
        if self.schedules:
            name = self.rng.choice(list(self.schedules))
            self._spawn([self._backfill(name, max(self.schedules[name], self.cluster.true_ms() - 15_000))])

    async def new_zones(self) -> None:
        """One machine gets newer time-zone data, the others later or with the next."""
        node = self.rng.choice(list(self.nodes.values()))
        node.zones.number = max(other.zones.number for other in self.nodes.values()) + self.rng.choice((0, 1))
        self.note(f"n{node.node_id} has time-zone data {node.zones.number}")

    # ---- workers

    async def _worker(self, number: int) -> None:
        """Claims at any node, does what workers do, and comes late now and then."""
        rng = random.Random(f"worker {self.seed} {number}")
        while not self.is_closing:
            queues = rng.choice((("a", "b", "s"), ("b", "a", "s"), ("s",), ("a",)))
            wait_ms, jobs_max, lease_ms = rng.choice((0, 300, 2_000)), rng.choice((1, 1, 4)), rng.choice((500, 1_500, 3_000))
            sent_us = self.loop.time_us()
            try:
                jobs = await self._call(
                    lambda face, queues=queues, wait_ms=wait_ms, jobs_max=jobs_max, lease_ms=lease_ms: face.claim(  # type: ignore[misc]
                        TENANT, queues, jobs_max=jobs_max, lease_ms=lease_ms, wait_ms=wait_ms, worker=f"w{number}"
                    ),
                    within_s=rng.choice((30.0, 30.0, 0.25)),
                )
            except (Unavailable, Down, Gone, OutcomeUnknown):
                await self.sleep(rng.choice((20, 200)))
                continue
            answered_us = self.loop.time_us()
            for claimed in jobs:
                self._on_claimed(claimed, sent_us, number)
            for claimed in jobs:
                await self._work(claimed, answered_us, rng)
            await self.sleep(rng.choice((0, 5, 40)))

    def _on_claimed(self, claimed: ClaimedJob, sent_us: int, worker: int) -> None:
        state, now_us = claimed.state, self.loop.time_us()
        job = self._learn(state, sent_us, "claim")
        group = self._group(state.job_id)
        self.counts["claimed"] += 1
        self.note(f"{job.name} claimed by w{worker}, attempt {state.attempt}, token {state.fencing}, v{state.version}")
        ensure((group, state.fencing) not in self.given, "token_grows", job=job.name, token=state.fencing, what="given twice")
        self.given[group, state.fencing] = state.job_id
        for held in job.holders:
            ensure(
                held.fencing > state.fencing or held.may_have_ended or now_us >= held.until_us,
                "one_live_lease",
                job=job.name,
                holder=held.fencing,
                for_ms=(held.until_us - now_us) // 1_000,
                other=state.fencing,
            )
        job.holders.append(Held(state.fencing, self._lease_end_us(sent_us, state.lease_ms)))
        if state.attempt == 1 and state.run is None:
            acted = {node for node, since, until in self.leaderships[group] if since <= now_us and until >= job.created_us}
            could_ms = self.cluster.true_ms() + self.walls.most_ahead_ms(job.created_us, now_us, sorted(acted))
            ensure(state.fire_at_ms <= could_ms + 2, "never_early", job=job.name, by_ms=state.fire_at_ms - could_ms)

    @staticmethod
    def _lease_end_us(sent_us: int, lease_ms: int) -> int:
        return sent_us + int((lease_ms - ROUNDING_MS) * 1_000 / CLOCK_RATE_MAX)

    async def _work(self, claimed: ClaimedJob, answered_us: int, rng: random.Random) -> None:
        state = claimed.state
        lease_ms = state.lease_ms
        kind = rng.random()
        if self.is_healed or kind < 0.6:
            await self.sleep(rng.random() * min(lease_ms * 0.5, 150))
            await self._end(claimed, rng)
        elif kind < 0.7:
            for _ in range(rng.randrange(1, 4)):
                await self._linger(lease_ms * 0.4)
                await self._beat(claimed)
            await self._end(claimed, rng)
        elif kind < 0.8:  # beats when the lease is just over: perhaps its end is on its way through the log
            left_ms = lease_ms + rng.randint(-3, 8) - (self.loop.time_us() - answered_us) / 1_000
            await self._linger(max(left_ms, 0))
            for _ in range(5):
                self._spawn([self._beat(claimed)])
                await self.sleep(rng.randint(1, 4))
            if rng.random() < 0.5:
                await self._end(claimed, rng)
        elif kind < 0.88:
            held = self._held(state)
            held.may_have_ended = True
            with suppress(Unavailable, Down, Gone, OutcomeUnknown):
                await self._call(lambda face: face.propose(ReleaseLease(state.job_id, state.attempt, state.fencing)))
        elif kind < 0.95:  # a zombie: wakes after its lease
            await self._linger(lease_ms * (1.2 + rng.random()))
            await self._end(claimed, rng)

    async def _linger(self, ms: float) -> None:
        """Sleep, but not beyond the time of faults."""
        until_us = self.loop.time_us() + int(ms * 1_000)
        while not self.is_healed and (left_us := until_us - self.loop.time_us()) > 0:  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(min(left_us / 1_000_000, 0.25))

    def _held(self, state: JobState) -> Held:
        return next(held for held in self.jobs[state.job_id].holders if held.fencing == state.fencing)

    async def _beat(self, claimed: ClaimedJob) -> None:
        state, sent_us = claimed.state, self.loop.time_us()
        try:
            (reply,) = await self._call(lambda face: face.heartbeat_many([(state.job_id, state.attempt, state.fencing, None, None)]))
            reply.check_known()
        except (Unavailable, Down, Gone, OutcomeUnknown):
            return
        held = self._held(state)
        if reply.refusal:
            left_ms = (held.until_us - self.loop.time_us()) // 1_000
            told = held.may_have_ended or left_ms <= 0
            ensure(told, "one_live_lease", job=self.jobs[state.job_id].name, holder=state.fencing, for_ms=left_ms, beat=reply.refusal)
        else:
            self.counts["beats"] += 1
            held.until_us = max(held.until_us, self._lease_end_us(sent_us, state.lease_ms))
            self._check_beat(state, held)

    def _check_beat(self, state: JobState, held: Held) -> None:
        """Whoever is told that the lease is his must not learn that somebody else had the job already."""
        job, now_us = self.jobs[state.job_id], self.loop.time_us()
        if not held.may_have_ended and held.until_us > now_us:
            later = [other.fencing for other in job.holders if other.fencing > held.fencing]
            ensure(not later, "one_live_lease", job=job.name, holder=held.fencing, beat="answered", others=later)

    async def _end(self, claimed: ClaimedJob, rng: random.Random, outcome: Outcome | None = None, *, retry_after_ms: int = -1) -> None:
        state = claimed.state
        if outcome is None:
            outcome = rng.choices((Outcome.SUCCEEDED, Outcome.RETRYABLE_FAILURE, Outcome.FATAL_FAILURE), (8, 2, 0.5))[0]
        job, held = self.jobs[state.job_id], self._held(state)
        held.may_have_ended = True
        for _ in range(4):
            sent_us = self.loop.time_us()
            try:
                (reply,) = await self._call(
                    lambda face: face.complete_many([(state.job_id, state.attempt, state.fencing, int(outcome), b"", b"", retry_after_ms)])
                )
            except (Unavailable, Down, Gone, OutcomeUnknown):
                await self.sleep(rng.choice((50, 500)))
                continue
            if not reply.refusal:
                assert reply.state is not None
                ensure(reply.state.fencing == state.fencing, "stale_is_refused", job=job.name, token=state.fencing, state=reply.state)
                self._learn(reply.state, sent_us, "complete")
                self.counts["completed"] += 1
                self.note(f"{job.name} {outcome.name}, v{reply.state.version}")
            else:
                self.counts["stale"] += 1
            return

    # ---- faults

    def _running(self) -> list[VirtualNode]:
        return [node for node in self.cluster.up() if not self.loop.is_paused(node.node_id)]

    def _leaders(self) -> list[int]:
        return [node.node_id for node in self.cluster.up() if node.face is not None and node.face.dispatcher.led]

    async def cut(self) -> None:
        kind = self.rng.random()
        network = self.cluster.network
        if kind < 0.6:
            alone = self.rng.choice(self._leaders() or list(NODES)) if kind < 0.4 else self.rng.choice(NODES)
            for other in NODES:
                if other != alone:
                    network.cut(alone, other)
                    network.cut(other, alone)
        else:
            for sender in NODES:
                for to in NODES:
                    if sender != to and self.rng.random() < 0.3:
                        network.cut(sender, to)
        self.note(f"cut {network.cuts()}")

    async def reset(self) -> None:
        self.cluster.network.reset(*self.rng.sample(NODES, 2))

    async def heal_links(self) -> None:
        self.cluster.network.heal()

    async def crash(self) -> None:
        """One node, or all at once as in a power cut."""
        up = self.cluster.up()
        if not up:
            return
        chosen = up if self.rng.random() < 0.15 else [self.rng.choice(up)]
        for node in chosen:
            keep = self.rng.choice((0.0, 0.3, 0.6, 1.0)) if self.profile.torn else 0.0
            self.counts["crashes"] += 1
            self.note(f"n{node.node_id} crashes and keeps {keep}")
            await node.crash(keep)
        if len(chosen) > 1 or self.rng.random() < 0.4:
            await self.restart()

    async def restart(self) -> None:
        for node in self.nodes.values():
            if not node.is_up:
                await node.start()

    async def stop(self) -> None:
        running = self._running()
        if running:
            node = self.rng.choice(running)
            await node.stop(drain_ms=self.rng.choice((0, 0, 500)))
            self.counts["stops"] += 1
            self.note(f"n{node.node_id} has stopped")
            if self.rng.random() < 0.7:
                await node.start()

    async def pause(self) -> None:
        running = self._running()
        if running:
            node_id = self.rng.choice([n for n in self._leaders() if not self.loop.is_paused(n)] or [running[0].node_id])
            # Up to 900: longer than its lease, shorter than an election, so that the same node leads on.
            ms = self.rng.choice((150, 300, 450, 600, 900, 1_500, 6_000))
            self.loop.pause(node_id)
            self.counts["pauses"] += 1
            self.note(f"n{node_id} stands still for {ms} ms")
            self.loop.call_later(ms / 1_000, self.loop.resume, node_id)

    async def hold(self) -> None:
        """All nodes go down and come back as from a backup that was restored on hold: a while to look and make up for what was missed."""
        if self.is_held or len(self._running()) < len(NODES):
            return
        if len({node.member(keys.META_GROUP).state.applied_index for node in self.nodes.values()}) > 1:
            return
        self.is_held = True
        for node in self.nodes.values():
            await node.crash(0.0)
            node.hold()
        for known in [known for known in self.digests if known[0] == keys.META_GROUP]:
            del self.digests[known]
        await self.restart()
        self.counts["holds"] += 1
        self.note("restored, and held")
        self._spawn([self._release_hold(self.rng.choice((1_000, 4_000, 8_000)))])

    async def _release_hold(self, after_ms: int) -> None:
        await self._linger(after_ms)
        while True:
            try:
                await self._call(lambda face: face.release_hold())
                break
            except (Unavailable, Down, Gone, OutcomeUnknown):
                await self.sleep(300)
        self.is_held = False
        self.note("released")

    async def step_clock(self) -> None:
        node = self.rng.choice(list(self.nodes.values()))
        by_ms = self.rng.choice(self.profile.clock_steps)
        node.machine_clock.stepped_ms += by_ms
        self.note(f"the clock of n{node.node_id} is set by {by_ms} ms, to {node.machine_clock.stepped_ms}")
        for _ in range(3):
            await self.sleep(self.rng.randint(1, 30))
            await self.create_soon()

    async def stall(self) -> None:
        self.rng.choice(list(self.nodes.values())).stalled_ms = self.rng.choice((800, 3_000))

    async def transfer(self) -> None:
        group = self.rng.choice(self.cluster.groups)
        for node in self.cluster.acting(group):
            assert node.face is not None
            to = self.rng.choice([other for other in NODES if other != node.node_id])
            try:
                node.face.replicas.transfer(group, to)
            except (Unavailable, InvalidRequest):
                continue
            self.counts["transfers"] += 1
            self.note(f"group {group} from n{node.node_id} to n{to}")

    # ---- the end

    async def heal(self) -> None:
        """No more faults: within a bound everything due runs, and memory, rows and what was answered agree."""
        self.note("heal")
        self.is_healed = True
        self.cluster.network.is_calm = True
        self.cluster.network.heal()
        for node in self.nodes.values():
            node.stalled_ms = 0
            self.loop.resume(node.node_id)
        await self._set_clocks_right()
        await self.restart()
        await self._until("progress", lambda: "held" if self.is_held else self._unrest(), PROGRESS_MS)
        await self._until("chains_never_break", self._without_successor, PROGRESS_MS)
        await self._check_zones()
        for name in self.schedules:
            await self._until_done(lambda face, name=name: call(face, "POST", f"/v1/schedules/{name}:pause"))  # type: ignore[misc]
        await self._until("progress", self._unfinished, PROGRESS_MS)
        await self._check_schedules()
        self.is_closing = True
        await self._until("progress", lambda: f"{len(self.clients)} clients wait" if self.clients else "", PROGRESS_MS)
        await asyncio.gather(*(self._check_wake(node, self.rng.randrange(self.profile.group_count)) for node in self.nodes.values()))
        await self._check_memory()
        for group in self.cluster.groups:
            self._check_rows(group)
        self.look()
        self.note(f"end {[self.nodes[1].digest(group) for group in self.cluster.groups]}")

    async def _set_clocks_right(self) -> None:
        """All clocks show one time, at which what was made by one that was ahead is about due. Nodes believe it as they start, or because
        the others confirm it."""
        if not any(node.machine_clock.stepped_ms for node in self.nodes.values()):
            return
        by_ms = -1
        # Again for what was on its way to a leader whose clock was ahead.
        while by_ms < (needed_ms := self._unfinished_ahead_ms()):
            by_ms = needed_ms
            if self.rng.random() < 0.5:
                for node in self.cluster.up():
                    await node.crash(0.0)
            for node in self.nodes.values():
                node.machine_clock.stepped_ms = by_ms
            self.note(f"all clocks are right, by {by_ms} ms")
            await self.restart()
            await self._until("clocks_are_believed", self._doubt, PROGRESS_MS)

    def _unfinished_ahead_ms(self) -> int:
        """How far clocks have to be ahead for all unfinished jobs to be about due."""
        due_ms = 0
        for node in self.nodes.values():
            for group in range(self.profile.group_count):
                states = [decode_state(row) for _, row in node.rows(keys.STATE, group)]
                due_ms = max([due_ms, *(due_at_ms(state) for state in states if state.status not in FINAL)])
        return max(due_ms - self.cluster.true_ms() - 5_000, 0)

    async def _until(self, name: str, unrest: Callable[[], str], within_ms: int) -> None:
        until_us = self.loop.time_us() + within_ms * 1_000
        quiet = 0
        while quiet < 2:
            ensure(self.loop.time_us() < until_us, name, unrest=unrest())
            await self.sleep(300)
            self.look()
            quiet = 0 if unrest() else quiet + 1

    async def _until_done(self, what: Callable[[Node], Coroutine[Any, Any, object]]) -> None:
        for _ in range(20):
            try:
                await self._call(what)
            except NotFound:
                return
            except (Unavailable, Down, Gone, OutcomeUnknown):
                await self.sleep(500)
                continue
            return
        raise ClusterBroken("progress", unrest="a call is not answered after healing")

    def _unrest(self) -> str:
        for group in self.cluster.groups:
            acting = self.cluster.acting(group)
            if len(acting) != 1:
                return f"{len(acting)} nodes act for group {group}"
            applied = {node.node_id: node.member(group).state.applied_index for node in self.nodes.values()}
            if max(applied.values()) - min(applied.values()) > 20:
                return f"group {group} applied {applied}"
        return ""

    def _unaware(self) -> str:
        queues = {node.node_id: node.face.dispatcher.queues.get(TENANT, CAPPED_QUEUE) for node in self.cluster.up() if node.face}
        unaware = [node for node, queue in queues.items() if queue is None or queue.settings.max_concurrency < 0]
        return f"nodes {unaware} do not know of the cap" if unaware else ""

    def _doubt(self, nodes: Sequence[VirtualNode] | None = None) -> str:
        doubted = [node.node_id for node in nodes or self.cluster.up() if node.clock is not None and node.clock.doubted_ms]
        return f"nodes {doubted} doubt their clocks" if doubted else ""

    def _without_successor(self) -> str:
        """Which schedule is not paused and has no occurrence to come, or one that is over; empty for none."""
        if unrest := self._unrest():
            return unrest
        for name in self.schedules:
            group = self._schedule_group(name)
            (leader,) = self.cluster.acting(group)
            assert leader.face is not None
            found = leader.face.dispatcher.timetable.read(group, TENANT, name)
            if found is not None and not found[0].paused and found[1].next_fire_at_ms < self._wall_ms() - 2 * max(found[0].every_ms, 1_000):
                return f"schedule {name} waits for {found[1].next_fire_at_ms - self._wall_ms()} ms from now"
        return ""

    async def _check_zones(self) -> None:
        """Once all machines have the same data, every waiting occurrence is one by it."""
        newest = max(node.zones.number for node in self.nodes.values())
        if not newest:
            return
        for node in self.nodes.values():
            node.zones.number = newest
        await self._until("zones_are_followed", self._by_other_zones, PROGRESS_MS)

    def _by_other_zones(self) -> str:
        if unrest := self._unrest():
            return unrest
        for name in self.schedules:
            group = self._schedule_group(name)
            (leader,) = self.cluster.acting(group)
            assert leader.face is not None
            found = leader.face.dispatcher.timetable.read(group, TENANT, name)
            if found is not None and found[0].cron and found[1].next_at_ms != -1:
                digest = leader.zones.read().zone(found[0].zone).digest
                if found[1].zone_digest != digest:
                    return f"schedule {name} waits by {found[1].zone_version}, the data is {leader.zones.read().version}"
        return ""

    def _voters(self, group: int) -> Collection[int]:
        configuration = self.cluster.configurations.get(group)
        return self.nodes if configuration is None else sorted(configuration.voters)

    def _schedule_group(self, name: str) -> int:
        face = self.nodes[1].face
        assert face is not None
        return face.dispatcher.group_of_schedule(TENANT, name)

    def _wall_ms(self) -> int:
        """After healing: what every clock shows."""
        return self.nodes[1].machine_clock.wall_ms()

    def _states(self, group: int) -> dict[bytes, JobState]:
        (node,) = self.cluster.acting(group)
        return {key[2:]: decode_state(row) for key, row in node.rows(keys.STATE, group)}

    def _unfinished(self) -> str:
        if unrest := self._unrest():
            return unrest
        for group in range(self.profile.group_count):
            open_ = [state for state in self._states(group).values() if state.status not in FINAL and state.status != Status.DISCARDED]
            if open_:
                names = [self.jobs[state.job_id].name if state.job_id in self.jobs else state.job_id.hex() for state in open_[:5]]
                return f"{len(open_)} jobs of group {group} have not ended: {names}, {open_[0]}"
        return ""

    def _check_rows(self, group: int) -> None:
        """The rows in the end against everything that was answered."""
        applied = {node.member(group).state.applied_index for node in self.nodes.values()}
        ensure(len(applied) == 1, "progress", unrest=f"group {group} applied {applied}")
        for node in self.nodes.values():
            self._compare(node, group, next(iter(applied)))
        self.look()
        if group == keys.META_GROUP:
            return
        (leader,) = self.cluster.acting(group)
        states = self._states(group)
        for job_id, job in self.jobs.items():
            if self._group(job_id) != group:
                continue
            state = states.get(job_id)
            if job.acked:
                found = None if state is None else state.version
                ensure(state is not None and state.version >= job.acked, "never_lost", job=job.name, answered=job.acked, found=found)
            if state is None:
                continue
            ensure(not job.tries or job.refused < job.tries, "refused_never_happens", job=job.name, state=state)
            self._check_states(job, state)
        self._check_payloads(leader, group)

    @staticmethod
    def _check_states(job: Known, final: JobState) -> None:
        known = job.states.setdefault(final.version, _seen(final))
        ensure(known == _seen(final), "never_lost", job=job.name, version=final.version, answered=known, found=_seen(final))
        for (version, one), (later, other) in pairwise(sorted(job.states.items())):
            grows = one[6] <= other[6] and one[5] <= other[5] + 1
            ensure(grows, "token_grows", job=job.name, versions=(version, later), states=(one, other))
            ends = one[0] in FINAL and not (one[0] == Status.DEAD and job.is_due_changed)
            ensure(not ends, "never_lost", job=job.name, ended_at=version, and_then=other)

    def _check_payloads(self, leader: VirtualNode, group: int) -> None:
        """Each job is the one that was asked for."""
        for _, row in leader.rows(keys.DONE, group):
            done = decode_done(row)
            if done.state.run is None:
                number = int(split_job(done.job)[1])
                ensure(self.numbers.get(number) == done.state.job_id, "one_job_per_key", number=number, job=done.state.job_id.hex())

    async def _check_schedules(self) -> None:
        """Every instant from the first on has one job or one record, up to where the schedule has come."""
        for name in self.schedules:
            group = self._schedule_group(name)
            (leader,) = self.cluster.acting(group)
            assert leader.face is not None
            record = await leader.face.schedules.read(TENANT, name)
            if record is None:
                continue
            if not record.definition.every_ms:
                continue
            jobs: list[JobState] = []
            records: list[tuple[int, int]] = []
            cursor: bytes | None = None
            while True:
                page = await leader.face.schedules.runs(TENANT, name, cursor=cursor, limit=500)
                assert page is not None
                jobs += [job.state for job in page.jobs]
                records += [(skip.from_ms, skip.to_ms) for skip in page.skipped]
                if (cursor := page.cursor) is None:
                    break
            self._check_chain(name, record.definition, record.course.decided_ms, jobs, sorted(records))

    def _check_chain(
        self, name: str, definition: Definition, decided_ms: int, jobs: list[JobState], records: list[tuple[int, int]]
    ) -> None:
        at = Counter(state.run.scheduled_for_ms for state in jobs if state.run is not None)
        if not at and not records:
            return
        double = [instant for instant, count in at.items() if count > 1]
        ensure(not double, "one_job_per_occurrence", schedule=name, double=double)
        # Backfills reach back before the first, and leave no record of what they leave out.
        own = (state.run.scheduled_for_ms for state in jobs if state.run is not None and state.run.cause != ScheduleRunCause.BACKFILL)
        first_ms = min([*own, *(start for start, _ in records)], default=decided_ms + 1)
        missing = [
            instant
            for instant in range(first_ms, decided_ms + 1, definition.every_ms)
            if instant not in at and not any(start <= instant <= end for start, end in records)
        ]
        left_out = [instant - START_MS for instant in missing[:5]]
        ensure(not missing, "chains_never_break", schedule=name, missing=left_out, of=len(at), records=records[:5])
        self.counts["occurrences"] += len(at)

    async def _check_wake(self, node: VirtualNode, group: int) -> None:
        """A worker waits at a node, then a job comes up in a group that any node may lead: no wake-up is lost on the way."""
        queue, sent_us = f"wake {node.node_id}", self.loop.time_us()
        waiting = asyncio.ensure_future(
            node.call(lambda face: face.claim(TENANT, [queue], jobs_max=1, lease_ms=60_000, wait_ms=12_000, worker=queue))
        )
        await self.sleep(1_500)
        command = self._new_create(delay_ms=200)
        while self._group(command.job_id) != group:
            del self.jobs[command.job_id]
            self.numbers.popitem()
            command = self._new_create(delay_ms=200)
        await self._create([msgspec.structs.replace(command, queue=queue, window_ms=0, spec=encode_spec(SPEC))], 5)
        await asyncio.wait({waiting}, timeout=WAKE_S)
        ensure(waiting.done(), "waiter_is_served", node=node.node_id, group=group, leader=[n.node_id for n in self.cluster.acting(group)])
        for claimed in waiting.result():
            self._on_claimed(claimed, sent_us, 0)
            await self._end(claimed, self.rng, Outcome.SUCCEEDED)

    async def _check_memory(self) -> None:
        """Each group goes to another node and back, with jobs that wait; then what is in memory is compared with the rows."""
        await self._create([self._new_create(delay_ms=delay_ms) for delay_ms in (4_000_000, 4_000_000, 4_000_000, 30_000)], 5)
        for _ in range(2):
            for group in range(self.profile.group_count):
                (node,) = self.cluster.acting(group)
                assert node.face is not None
                # There and back: a third node would not meet what the first one left behind.
                to = next(other for other in self._voters(group) if other != node.node_id)
                node.face.replicas.transfer(group, to)
            await self._until("progress", self._unrest, PROGRESS_MS)
        await self._create([self._new_create(delay_ms=20_000) for _ in range(4)], 5)
        await self._until("progress", self._unrest, PROGRESS_MS)
        for node in self.nodes.values():
            assert node.face is not None
            dispatcher = node.face.dispatcher
            found = await dispatcher.audit.sweep()
            repairs = dispatcher.statistics().audit_repairs
            ensure(not found and not repairs, "audit_finds_nothing", node=node.node_id, found=found, repairs=repairs)
            self._check_timers(node)

    def _check_timers(self, node: VirtualNode) -> None:
        """Takes everything out of the wheels: the node is of no use afterwards."""
        assert node.face is not None
        dispatcher = node.face.dispatcher
        timers = dispatcher.timers
        for lane in TimingLane:
            for group in range(self.profile.group_count):
                loaded_ms = timers.loaded_ms[lane][group]
                wanted: Counter[tuple[int, int, int]] = Counter()
                leased = set()
                for _, row in node.rows(keys.STATE, group) if group in dispatcher.led else ():
                    state = decode_state(row)
                    if state.lane != lane or state.status in FINAL or state.status == Status.DISCARDED:
                        continue
                    if state.status in LEASED:
                        leased.add(state.job_id)
                    elif status_of(state, node.member(group).state.watermark_ms) is Status.QUEUED:
                        continue
                    elif due_at_ms(state) < loaded_ms and not (
                        state.run is not None and state.run.phase == ScheduleRunPhase.BUFFERED and state.held
                    ):
                        wanted[due_at_ms(state), state.serial, state.version] += 1
                ranks = [rank for rank, of_lane in enumerate(LANE_OF_RANK) if of_lane == lane]
                wheels = [timers._wheels[rank * self.profile.group_count + group] for rank in ranks]
                records = b"".join(wheel.advance(max(loaded_ms, wheel.hand_ms) + 100 * 86_400_000, 1 << 20) for wheel in wheels)
                held = Counter(TIMER.unpack_from(records, at)[:3] for at in range(0, len(records), TIMER.size))
                ensure(
                    held == wanted,
                    "memory_is_what_the_rows_say",
                    node=node.node_id,
                    group=group,
                    lane=lane,
                    too_many=list((held - wanted).items())[:3],
                    missing=list((wanted - held).items())[:3],
                )
                for job_id in leased:
                    ensure(dispatcher.leases.get(job_id) is not None, "memory_is_what_the_rows_say", node=node.node_id, lease=job_id.hex())


class SeedFailed(AssertionError):
    """Says how to see it again. `name`: of the invariant, or of the error."""

    name = ""


def run_seed(
    seed: int, *, steps: int = STEPS_DEFAULT, profile: Profile | None = None, replicas_type: type[MultiRaft] = MultiRaft
) -> Simulation:
    """The run of one seed. Raises `SeedFailed` with the seed, the commit, the last events and the command that replays it."""
    drawn = profile or Profile.draw(random.Random(f"profile {seed}"))
    loop = VirtualLoop(random.Random(f"loop {seed}"), turn_us=drawn.turn_us)
    simulation = Simulation(seed, loop, steps, profile=drawn, replicas_type=replicas_type)
    run_simulation(simulation, f"python -m tests.sim.simulate --seed {seed} --steps {steps} --trace")
    return simulation


class Runnable(Protocol):
    """What `run_simulation` needs of a simulation."""

    seed: int
    loop: VirtualLoop
    log: list[str]

    async def run(self) -> object: ...


def run_simulation(simulation: Runnable, command: str) -> None:
    """Run it on its loop. Raises `SeedFailed`, which names the command."""
    seed = simulation.seed
    try:
        with asyncio.Runner(loop_factory=lambda: simulation.loop) as runner:
            runner.run(simulation.run())
    except Exception as error:
        events = "\n".join(simulation.log[-40:])
        text = f"seed {seed} at commit {commit()}: {type(error).__name__}: {error}\n{events}\nreplay: {command}"
        failed = SeedFailed(text)
        failed.name = error.name if isinstance(error, ClusterBroken) else type(error).__name__
        raise failed from error


def commit() -> str:
    """Of the tree this runs from, `+` where it has been changed since; `unknown` outside of one."""
    here = Path(__file__).parent

    def git(*arguments: str) -> str:
        return subprocess.run(["git", *arguments], cwd=here, capture_output=True, text=True, check=True).stdout.strip()

    try:
        return git("rev-parse", "--short", "HEAD") + ("+" if git("status", "--porcelain", "--untracked-files=no") else "")
    except (OSError, subprocess.CalledProcessError):
        return "unknown"


def main() -> int:
    parser = argparse.ArgumentParser(description="Simulate whole clusters under faults.")
    add_seed_options(parser)
    parser.add_argument("--steps", type=int, default=STEPS_DEFAULT)
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--failures", type=int, default=1, metavar="N", help="stop after N failures")
    arguments = parser.parse_args()
    quiet_logs()
    seeds = seeds_of(arguments)
    started, used, failed, total = time.monotonic(), time.process_time(), 0, Counter[str]()
    virtual_s, done = 0.0, 0
    for seed in seeds:
        try:
            simulation = run_seed(seed, steps=arguments.steps)
            done += 1
        except KeyboardInterrupt:
            break
        except SeedFailed as failure:
            done += 1
            failed += 1
            print(failure, file=sys.stderr, flush=True)
            if arguments.trace:
                raise
            if failed >= arguments.failures:
                break
            continue
        total += simulation.counts
        virtual_s += simulation.loop.time()
        if arguments.trace:
            print("\n".join(simulation.log))
            print("trace", simulation.trace_hash())
    minutes, cpu_minutes = (time.monotonic() - started) / 60, (time.process_time() - used) / 60
    rate = f"{done / max(minutes, 1e-9):.0f} a minute, {done / max(cpu_minutes, 1e-9):.0f} a minute of CPU"
    print(f"{done} of {len(seeds)} schedules, {failed} failed; {rate}; {virtual_s:.0f} virtual seconds; {dict(total)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
