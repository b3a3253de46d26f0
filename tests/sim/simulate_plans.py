"""Short stories of a whole cluster, each built around one hazard: `python -m tests.sim.simulate_plans --plan new_leader --seed 3`.

A random walk comes to these places too seldom: a heartbeat has to meet a leader in the few milliseconds in which it reads its rows. So
each plan goes there at once, with everything about it drawn from the seed, and is then healed and looked at as any other run
(`simulate.py`). A plan that does not find its own fault is worthless: `mutants.py` plants the faults that these were written for.

    new_leader      workers beat, and runs under a cap begin and end, while leaders stall, move, crash, and read their rows again
    two_quorums     a node leads two groups, and one of them loses its majority: the other does not notice
    held            a cluster is restored on hold while schedules are going; what was missed is made up for by hand, then it is released
    drain           a node shuts down and waits for a slow client: its jobs go to workers at other nodes
    lost_entries    a leader that is cut off goes on writing: its callers are told as soon as that is lost for certain
    lost_answers    clients change jobs of their own, and answers get lost between the nodes
    undone_steps    most or all clocks are wrong for some seconds, and are then corrected: nothing is deleted (`never_lost`)
    other_zones     nodes with different time zone data take turns to lead: each day of a daily schedule has one run or one record
                    (`one_run_per_local_time`)
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import replace
from typing import Any, Final, TypeVar

import msgspec

from tests.harness.http import call
from tests.harness.logs import quiet_logs
from tests.harness.virtual_cluster import Down, Gone, VirtualNode
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.world import Weather, ensure
from tests.sim.seed_options import add_seed_options, seeds_of
from tests.sim.simulate import (
    NODES,
    PROGRESS_MS,
    QUEUES,
    SCHEDULED_QUEUE,
    SPEC,
    TENANT,
    WORKERS,
    Profile,
    SeedFailed,
    Simulation,
    run_simulation,
    schedule_body,
)
from wheelsched.core.errors import NotFound, OutcomeUnknown, Unavailable
from wheelsched.model import keys
from wheelsched.model.rows import ClaimedJob, decode_state, due_at_ms, encode_spec, status_of
from wheelsched.model.schedules import MissedRunPolicy, Overlap
from wheelsched.model.states import LEASED, Outcome, Status
from wheelsched.node import Node
from wheelsched.raft import Configuration, make_configuration

# What is due is started this soon where nothing is in its way: a few round trips and syncs, many times over.
SOON_MS: Final = 400
# What a turn of a node's loop takes at most: so that reading rows takes some.
TURN_US: Final = 400
HOUR_MS: Final = 3_600_000
DAY_MS: Final = 24 * HOUR_MS

Result = TypeVar("Result")


class Plan(Simulation):
    """One seed of a plan. Its subclasses play."""

    node_count = len(NODES)

    def __init__(self, seed: int, loop: VirtualLoop) -> None:
        rng = random.Random(f"plan {type(self).__name__} {seed}")
        count = self.node_count
        weather = Weather(delay_ms=rng.choice((1, 5)), sync_ms=(2,) * count, clock_rates=(1.0,) * count)
        profile = replace(
            Profile.draw(rng),
            weather=weather,
            horizon_s=300.0,
            slice_rows=8,
            turn_us=TURN_US,
            cap=-1,
            group_count=self.group_count(rng),
            clock_steps=(),
            pace_ms=10,
        )
        super().__init__(seed, loop, profile=profile, configurations=self.configurations())
        self.at: VirtualNode | None = None  # whom all calls go to

    def group_count(self, rng: random.Random) -> int:
        return rng.choice((1, 2))

    def configurations(self) -> dict[int, Configuration]:
        """Of groups in which not all nodes vote."""
        return {}

    async def _call(self, what: Callable[[Node], Coroutine[Any, Any, Result]], *, within_s: float = 20.0) -> Result:
        return await (super()._call(what, within_s=within_s) if self.at is None else self.at.call(what, within_s=within_s))

    # What plans have in common.

    def leader(self, group: int) -> VirtualNode:
        (node,) = self.cluster.acting(group)
        return node

    async def led(self) -> None:
        """Every group has a leader that acts."""
        await self._until("progress", self._unrest, PROGRESS_MS)

    async def make_schedule(
        self, name: str, *, cap: int = -1, overlap: Overlap = Overlap.ALLOW, missed: MissedRunPolicy = MissedRunPolicy.RUN_ALL
    ) -> None:
        """Of every second, with half a minute behind it to backfill."""
        anchor_ms = self.cluster.true_ms() // 1_000 * 1_000 - 30_000
        self.schedules[name], self.caps[name] = anchor_ms, cap
        body = schedule_body(1_000, anchor_ms, missed=missed, overlap=overlap, cap=cap)
        await self._until_done(lambda face: call(face, "PUT", f"/v1/schedules/{name}", body))

    async def take(self, queues: tuple[str, ...], worker: int, *, lease_ms: int) -> list[ClaimedJob]:
        sent_us = self.loop.time_us()
        try:
            jobs = await self._call(
                lambda face: face.claim(TENANT, queues, jobs_max=2, lease_ms=lease_ms, wait_ms=300, worker=f"w{worker}")
            )
        except (Unavailable, Down, Gone, OutcomeUnknown):
            await self.sleep(5)
            return []
        for claimed in jobs:
            self._on_claimed(claimed, sent_us, worker)
        return jobs

    async def set_clocks(self, by_ms: int, nodes: list[VirtualNode], *, at_boot: bool) -> None:
        """Set these machines' clocks to `by_ms` after the true time, and wait until their nodes believe them."""
        if at_boot:
            for node in self.cluster.up():
                await node.crash(1.0)
        for node in nodes:
            node.machine_clock.stepped_ms = by_ms
        self.note(f"the clocks of {[node.node_id for node in nodes]} are set to {by_ms}, at_boot={at_boot}")
        await self.restart()
        await self.sleep(100)
        # A node that boots beside a majority whose clocks are behind follows them, and doubts its own right clock until they are corrected.
        await self._until("clocks_are_believed", lambda: self._doubt(nodes if by_ms < 0 else None), PROGRESS_MS)
        await self.led()

    async def work_off(self, *queues: str) -> None:
        """Once all is healed."""
        while not self.is_closing:
            for claimed in await self.take(queues, 99, lease_ms=3_000):
                await self._end(claimed, self.rng, Outcome.SUCCEEDED)


class NewLeader(Plan):
    def group_count(self, rng: random.Random) -> int:
        return 1

    async def play(self) -> None:
        names = ("s1", "s2")
        for name in names:
            await self.make_schedule(name, cap=self.rng.choice((1, 1, 2)))
        # Earlier runs, many other rows, later runs: a leader that reads them in order is for long between the first and the last.
        middle_ms = self.cluster.true_ms() - 20_000
        for name in names:
            await self._backfill(name, self.schedules[name], middle_ms)
        for _ in range(self.rng.choice((2, 4, 6))):
            await self._create([self._new_create(delay_ms=0) for _ in range(30)], 5)
        for name in names:
            await self._backfill(name, middle_ms)
        self._spawn([self._runner(number) for number in range(3)])
        self._spawn([self._holder(number) for number in range(3, 7)])
        for _ in range(5):
            await self.sleep(self.rng.randint(100, 600))
            await self.rng.choice((self.stand_still, self.stand_still, self.transfer, self.crash))()
            await self.sleep(self.rng.randint(0, 900))
            self.look()
            await self.restart()
        self._spawn([self.work_off(SCHEDULED_QUEUE, *QUEUES) for _ in range(3)])

    async def stand_still(self) -> None:
        """Longer than a lease, shorter than an election: the same node leads on."""
        node = next(iter(self.cluster.acting(0)), self.nodes[1])
        self.loop.pause(node.node_id)
        self.note(f"n{node.node_id} stands still")
        await self.sleep(self.rng.randint(300, 900))
        self.loop.resume(node.node_id)

    async def _holder(self, number: int) -> None:
        """Has jobs for as long as the faults last, and beats all the time."""
        jobs = await self.take(QUEUES, number, lease_ms=3_000)
        while not self.is_healed and not self.is_closing:
            self._spawn([self._beat(claimed) for claimed in jobs])
            await self.sleep(self.rng.randint(3, 15))
        for claimed in jobs:
            await self._end(claimed, self.rng)

    async def _runner(self, number: int) -> None:
        """Runs what schedules start. One that fails comes back when later ones have taken its place under the cap, and is read first."""
        while not self.is_healed:
            for claimed in await self.take((SCHEDULED_QUEUE,), number, lease_ms=3_000):
                await self.sleep(self.rng.choice((1, 5, 300)))
                if self.rng.random() < 0.3:
                    await self._end(claimed, self.rng, Outcome.RETRYABLE_FAILURE, retry_after_ms=self.rng.choice((100, 600, 1_200)))
                else:
                    await self._end(claimed, self.rng, Outcome.SUCCEEDED)


class TwoQuorums(Plan):
    """Node 1 leads both groups; each has its majority with other nodes."""

    node_count = 5
    quorums: Final = ((1, 2, 3), (1, 4, 5))

    def group_count(self, rng: random.Random) -> int:
        return 2

    def configurations(self) -> dict[int, Configuration]:
        everybody = {1, 2, 3, 4, 5}
        return {group: make_configuration(voters, learners=everybody - {*voters}) for group, voters in enumerate(self.quorums)}

    async def play(self) -> None:
        for group in (0, 1):
            while not (acting := self.cluster.acting(group)) or acting[0].node_id != 1:
                for node in acting:
                    node.face_now.replicas.transfer(group, 1)
                await self.sleep(500)
        for name in ("s1", "s2", "s3", "s4"):
            await self.make_schedule(name)
        given_back = [await self._take_of(group) for group in (0, 1)]
        await self._create([self._new_create(delay_ms=500 + 20 * number) for number in range(120)], 5)
        await self.sleep(self.rng.randint(0, 1_000))
        for node_id in (2, 3):
            await self.nodes[node_id].crash(0.0)
        self.note("group 0 has lost its majority")
        for claimed in given_back:
            self._held(claimed.state).may_have_ended = True
            self.nodes[1].face_now.give_back([claimed])
            await self.sleep(self.rng.randint(20, 200))
        since_ms = self.cluster.true_ms()
        for _ in range(50):
            await self.sleep(50)
            self.look()
            self._check_on_time()
            waited_ms = self.cluster.true_ms() - since_ms
            is_back = self.nodes[1].state_of(given_back[1].state.job_id).status not in LEASED
            ensure(is_back or waited_ms < SOON_MS, "groups_stand_alone", what="a job that was given back is not ready", ms=waited_ms)
        self._spawn([self.work_off("of 0", "of 1", SCHEDULED_QUEUE, *QUEUES) for _ in range(3)])

    async def _take_of(self, group: int) -> ClaimedJob:
        """A job of that group, in a worker's hands."""
        command = self._new_create(delay_ms=0)
        while self._group(command.job_id) != group:
            del self.jobs[command.job_id], self.numbers[len(self.numbers)]
            command = self._new_create(delay_ms=0)
        queue = f"of {group}"
        await self._create([msgspec.structs.replace(command, queue=queue, window_ms=0, spec=encode_spec(SPEC))], 5)
        while not (jobs := await self.take((queue,), group, lease_ms=60_000)):
            pass
        return jobs[0]

    def _check_on_time(self) -> None:
        """Everything of the group that has its majority fires, and its occurrences are decided."""
        node, now_ms = self.nodes[1], self.cluster.true_ms()
        watermark_ms = node.member(1).state.watermark_ms
        for _, row in node.rows(keys.STATE, 1):
            state = decode_state(row)
            if status_of(state, watermark_ms) is Status.SCHEDULED:
                late_ms = now_ms - due_at_ms(state)
                ensure(late_ms < SOON_MS, "groups_stand_alone", what="a job does not fire", ms=late_ms, run=state.run)


class Held(Plan):
    async def play(self) -> None:
        names = ("s1", "s2", "s3")
        for name in names:
            overlap, missed = self.rng.choice((Overlap.ALLOW, Overlap.ALLOW, *Overlap)), self.rng.choice(list(MissedRunPolicy))
            await self.make_schedule(name, cap=self.rng.choice((-1, 2)), overlap=overlap, missed=missed)
        self._spawn([self._worker(number) for number in range(WORKERS)])
        await self.sleep(self.rng.randint(500, 3_000))
        while not self.counts["holds"]:
            await self.hold()
            await self.sleep(50)
        while self.is_held:
            await self.sleep(self.rng.randint(10, 900))
            self._spawn([self._backfill(name, self.cluster.true_ms() - 20_000) for name in names if self.rng.random() < 0.3])
            self.look()
        for _ in range(3):
            self._spawn([self._backfill(name, self.cluster.true_ms() - 20_000) for name in names])
            await self.sleep(self.rng.randint(10, 900))
            self.look()


class Drain(Plan):
    async def play(self) -> None:
        await self.led()
        group = self.rng.randrange(self.profile.group_count)
        node = self.leader(group)
        other = self.rng.choice([each for each in self.nodes.values() if each is not node])
        ending = asyncio.ensure_future(node.stop(drain_ms=6_000))
        await self.sleep(self.rng.randint(0, 300))
        await self._check_wake(other, group)
        await ending
        await node.start()


class LostEntries(Plan):
    async def play(self) -> None:
        await self.led()
        group, network = self.rng.randrange(self.profile.group_count), self.cluster.network
        old = self.leader(group)
        for other in self.nodes:
            if other != old.node_id:
                network.cut(old.node_id, other)
                network.cut(other, old.node_id)
        self.at = old
        for _ in range(self.rng.randint(3, 8)):
            self._spawn([self._create([self._new_create(delay_ms=0)], 1) for _ in range(self.profile.group_count)])
            await self.sleep(self.rng.randint(3, 20))
        self.at = None
        while not any(node is not old for node in self.cluster.acting(group)):
            await self.sleep(20)
        network.heal()
        for _ in range(20):
            await self.sleep(50)
            self.look()
        self._spawn([self._worker(number) for number in range(WORKERS)])


class LostAnswers(Plan):
    async def play(self) -> None:
        await self.led()
        for _ in range(5):
            await self.change_alone()
        for _ in range(100):
            await self.sleep(self.rng.randint(1, 20))
            await self.reset()
            self.look()
        self._spawn([self._worker(number) for number in range(WORKERS)])


class UndoneSteps(Plan):
    async def play(self) -> None:
        await self.led()
        await self._create([self._new_create(delay_ms=0) for _ in range(12)], 5)
        while self._unfinished():
            for claimed in await self.take(QUEUES, 0, lease_ms=3_000):
                await self._end(claimed, self.rng, self.rng.choice((Outcome.SUCCEEDED, Outcome.FATAL_FAILURE)))
        for by_ms in self.rng.sample((DAY_MS, 365 * DAY_MS, -HOUR_MS), 3):
            wrong = self.rng.sample(list(self.nodes.values()), self.rng.choice((2, 3)))
            await self.set_clocks(by_ms, wrong, at_boot=self.rng.random() < 0.5)
            await self.sleep(self.rng.randint(6_000, 12_000))  # longer than the interval between purges
            await self.set_clocks(0, wrong, at_boot=self.rng.random() < 0.5)
            kept = {job_id for group in range(self.profile.group_count) for job_id in self._states(group)}
            gone = [job.name for job_id, job in self.jobs.items() if job.acked and job_id not in kept]
            ensure(not gone, "never_lost", jobs=gone, after_step_ms=by_ms)
        self._spawn([self.work_off(*QUEUES)])


class OtherZones(Plan):
    """Every version of the data puts noon in Berlin on the same UTC date, between 06:15 and 11:00."""

    async def play(self) -> None:
        for missed in MissedRunPolicy:
            name = missed.name.lower()
            self.schedules[name], self.caps[name] = self.cluster.true_ms(), -1
            await self._put_daily(name)
        nodes, by_ms = list(self.nodes.values()), 0
        for _ in range(10):
            self.rng.choice(nodes).zones.upgrade()
            by_ms += self.rng.choice((3, 3, 5, 20, 45)) * HOUR_MS
            await self.set_clocks(by_ms, nodes, at_boot=True)
            for _ in range(3):
                await self.rng.choice((self.transfer, self._edit, self._cancel_pending, self.led))()
                await self.sleep(self.rng.randint(0, 600))
            self.look()
        await self.led()
        for name in self.schedules:
            await self._check_days(name)
        self._spawn([self.work_off(SCHEDULED_QUEUE) for _ in range(3)])

    async def _put_daily(self, name: str) -> None:
        body = schedule_body(1_000, 0, missed=MissedRunPolicy[name.upper()], overlap=Overlap.ALLOW)
        del body["every_s"], body["anchor_at"]
        body |= {"cron": "0 12 * * *", "time_zone": "Europe/Berlin", "jitter_s": self.rng.randint(1, 30)}
        await self._until_done(lambda face: call(face, "PUT", f"/v1/schedules/{name}", body))

    async def _edit(self) -> None:
        await self._put_daily(self.rng.choice(list(self.schedules)))

    async def _cancel_pending(self) -> None:
        name = self.rng.choice(list(self.schedules))

        async def cancel(face: Node) -> None:
            (job,) = (await call(face, "GET", f"/v1/jobs?schedule={name}&status=SCHEDULED"))["jobs"]
            with suppress(NotFound):  # new data has just moved it
                await call(face, "POST", f"/v1/jobs/{job['job_id']}:cancel")

        await self._until_done(cancel)

    async def _check_days(self, name: str) -> None:
        page = await self.leader(self._schedule_group(name)).call(lambda face: face.schedules.runs(TENANT, name, cursor=None, limit=500))
        assert page is not None
        days = Counter(job.state.run.scheduled_for_ms // DAY_MS for job in page.jobs if job.state.run is not None)
        for skip in page.skipped:
            days.update(range(skip.from_ms // DAY_MS, skip.to_ms // DAY_MS + 1))
        counts = [days[day] for day in range(self.schedules[name] // DAY_MS, max(days) + 1)]
        ensure(set(counts) == {1}, "one_run_per_local_time", schedule=name, per_day=counts)
        self.counts["days"] += len(counts)


PLANS: Final[dict[str, type[Plan]]] = {
    "new_leader": NewLeader,
    "two_quorums": TwoQuorums,
    "held": Held,
    "drain": Drain,
    "lost_entries": LostEntries,
    "lost_answers": LostAnswers,
    "undone_steps": UndoneSteps,
    "other_zones": OtherZones,
}


def run_plan(name: str, seed: int) -> Simulation:
    """One seed of a plan. Raises `SeedFailed` with the command that replays it."""
    simulation = PLANS[name](seed, VirtualLoop(random.Random(f"loop {seed}"), turn_us=TURN_US))
    run_simulation(simulation, f"python -m tests.sim.simulate_plans --plan {name} --seed {seed}")
    return simulation


def main() -> int:
    parser = argparse.ArgumentParser(description="Simulate short stories of a cluster, each built around one hazard.")
    parser.add_argument("--plan", choices=list(PLANS), action="append", help="a plan to play; none: all")
    add_seed_options(parser)
    parser.add_argument("--trace", action="store_true", help="print every event")
    arguments = parser.parse_args()
    quiet_logs()
    seeds = seeds_of(arguments)
    failed = 0
    for name in arguments.plan or PLANS:
        for seed in seeds:
            try:
                simulation = run_plan(name, seed)
            except SeedFailed as failure:
                failed += 1
                print(failure, file=sys.stderr, flush=True)
                continue
            if arguments.trace:
                print("\n".join(simulation.log))
            print(f"{name} {seed}: {simulation.loop.time():.0f} virtual seconds, {dict(simulation.counts)}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
