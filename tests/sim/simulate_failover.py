"""The real SDK against a cluster with broken links and silent nodes: `python -m tests.sim.simulate_failover --seed S`.

Three or five whole nodes serve HTTP on one `VirtualLoop`. A producer and a few workers use `AsyncClient` with its default settings and all
addresses. Each round puts every client on one node, leases some long jobs there, and then injects one fault that involves that node. The
workers' own loop is this file's, because `App` sends its heartbeats from a thread; `tests/e2e/test_failover.py` runs the real one.

What must hold, each by its name:

    creates_move_on         every create succeeds within `MOVE_ON_S`
    due_jobs_start          every job starts within `MOVE_ON_S` of being created
    leases_are_kept         a worker that sends heartbeats never loses its job
    ready_means_serving     once a fault has lasted, at most one node is not ready, and every ready node can list the jobs of all groups
    all_recover             after healing, every node is ready again
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
from collections.abc import Coroutine, Sequence
from contextlib import AsyncExitStack
from typing import Any, Final

from tests.harness.logs import quiet_logs
from tests.harness.node import make_settings
from tests.harness.virtual_cluster import VirtualCluster
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.world import ClusterBroken, Weather, ensure
from tests.sim.seed_options import add_seed_options, seeds_of
from tests.sim.simulate import SeedFailed, run_simulation
from wheelsched.api.server import HttpServer, serve
from wheelsched.client import AsyncClient, Backoff, ClaimedJob, Completion, Heartbeat
from wheelsched.client.async_transport import PooledTransport
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.errors import StaleLease, WheelschedError
from wheelsched.raft import make_configuration

# Each fault involves the clients' node. "link", "no_way_out" and "no_way_in" concern one other node, the next three all others.
FAULTS: Final = ("link", "no_way_out", "no_way_in", "isolated", "mute", "deaf", "frozen", "black_hole")
GROUP_COUNT: Final = 4
WORKERS: Final = 2
MOVE_ON_S: Final = 10.0
CREATE_EVERY_S: Final = 0.5
# Shorter than a fault, so that a lease ends unless heartbeats get through.
LEASE_S: Final = 15.0
FAULT_S: Final = 18.0
RECOVER_S: Final = 3.0
ROUND_S_MAX: Final = 120.0
# After this long the transport between real nodes gives up a silent connection, and the calls on it.
NOTICED_MS: Final = 5_000


class Caller:
    """One client with the SDK's default settings."""

    def __init__(self, urls: Sequence[str], rng: random.Random, timeout_s: float = 30.0) -> None:
        self._transport = PooledTransport(urls, timeout_s=timeout_s, retries=4, backoff=Backoff(), rng=rng, connections_max=100)
        self.client = AsyncClient(transport=self._transport)

    def move_to(self, url: str) -> None:
        while self._transport.url != url:
            self._transport.leave(self._transport.url)


class FailoverSimulation:
    """One seed. `run` raises `ClusterBroken` if a promise does not hold."""

    def __init__(self, seed: int, faults: Sequence[str] = (), node_count: int = 0) -> None:
        self.seed = seed
        self.rng = rng = random.Random(f"failover {seed}")
        self.loop = VirtualLoop(random.Random(f"loop {seed}"), turn_us=20)
        self.faults = faults or rng.sample(FAULTS, 3)
        count = node_count or rng.choice((3, 3, 5))
        weather = Weather(delay_ms=rng.choice((1, 5, 20)), sync_ms=(2,) * count, clock_rates=(1.0,) * count, noticed_ms=NOTICED_MS)
        voters = {group: make_configuration([(group + step) % count + 1 for step in range(3)]) for group in range(GROUP_COUNT)}
        settings = make_settings({"cluster": {"group_count": GROUP_COUNT}})
        self.cluster = VirtualCluster(seed, self.loop, settings, RaftReplicaSettings(), weather, configurations=voters)
        self.servers: dict[int, HttpServer] = {}
        self.log: list[str] = []
        self.slowest_s: dict[str, float] = {}  # by fault: the longest that a create or a start took
        self._job_count = 0
        self._created_s: dict[int, float] = {}
        self._started_s: dict[int, float] = {}

    def note(self, event: str) -> None:
        self.log.append(f"{self.loop.time():.3f} {event}")

    def url(self, node: int) -> str:
        return f"http://127.0.0.1:{self.servers[node].port}"

    async def run(self) -> None:
        async with AsyncExitStack() as stack:
            stack.push_async_callback(self.cluster.close)
            for node_id, node in self.cluster.nodes.items():
                await node.start()
                self.servers[node_id] = await node.call(lambda face: serve(face, host="127.0.0.1", port=0))
                stack.push_async_callback(self.servers[node_id].close)
            stack.callback(self._heal)
            await asyncio.sleep(RECOVER_S)
            for fault in self.faults:
                try:
                    async with asyncio.timeout(ROUND_S_MAX):
                        await self._round(fault)
                except ExceptionGroup as group:
                    raise (group.subgroup(ClusterBroken) or group).exceptions[0] from None
            for failure in self.loop.failures:
                raise failure

    async def _round(self, fault: str) -> None:
        await self._spread_leaders()
        home, other = self.rng.sample(sorted(self.cluster.nodes), 2)
        self._created_s, self._started_s = {}, {}
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:

            def caller(timeout_s: float = 30.0) -> AsyncClient:
                made = Caller([self.url(node) for node in self.servers], random.Random(self.rng.random()), timeout_s)
                made.move_to(self.url(home))
                stack.push_async_callback(made.client.close)
                return made.client

            producer = caller()
            held = await self._hold_jobs(producer)
            # The timeout that `App` gives each try of a heartbeat.
            loops: list[Coroutine[Any, Any, None]] = [self._keep_leases(caller(LEASE_S / 6), held)]
            loops += [self._work(caller()) for _ in range(WORKERS)]
            running = [tasks.create_task(one) for one in loops]
            await asyncio.sleep(self.rng.uniform(1, 5))

            self._inject(fault, home, other)
            creating: list[asyncio.Task[None]] = []
            for _ in range(int(FAULT_S / CREATE_EVERY_S)):
                await asyncio.sleep(CREATE_EVERY_S)
                # Half come from a client on a healthy node, so that jobs are due while the others are still finding their way.
                creating.append(tasks.create_task(self._create(producer if len(creating) % 2 else None, fault, home, other)))
            await asyncio.wait(creating)
            await self._check_started(fault)
            await self._check_readiness(fault)
            for task in running:
                task.cancel()
            await asyncio.wait(running)
            ended = await producer.complete_many(Completion(job.lease_token, "succeeded") for job in held)
            ensure(not any(isinstance(result, WheelschedError) for result in ended), "leases_are_kept", fault=fault, ended=ended)
            self._heal()
        await asyncio.sleep(RECOVER_S)
        for node_id, node in self.cluster.nodes.items():
            ensure(node.face_now.readiness().ready, "all_recover", fault=fault, node=node_id, reasons=node.face_now.readiness().reasons)

    async def _spread_leaders(self) -> None:
        """Spread the leaders over the nodes, as the membership driver would after a while."""
        for group in range(GROUP_COUNT):
            wanted = group % len(self.cluster.nodes) + 1
            for leader in self.cluster.acting(group):
                if leader.node_id != wanted:
                    leader.context.run(leader.face_now.replicas.transfer, group, wanted)
        await asyncio.sleep(1)

    # Faults.

    def _inject(self, fault: str, home: int, other: int) -> None:
        others = [other] if fault in ("link", "no_way_out", "no_way_in") else [node for node in self.cluster.nodes if node != home]
        if fault in ("link", "no_way_out", "isolated", "mute", "black_hole"):
            self.cluster.network.cut_all((home, node) for node in others)
        if fault in ("link", "no_way_in", "isolated", "deaf", "black_hole"):
            self.cluster.network.cut_all((node, home) for node in others)
        if fault == "black_hole":
            self.loop.ports.drop(self.servers[home].port)
        if fault == "frozen":
            self.loop.pause(home)
        for link in self.cluster.network.cuts():
            self.loop.call_later(NOTICED_MS / 1_000, self.cluster.network.reset, *link)
        self.note(f"{fault} at n{home}; cut {self.cluster.network.cuts()}")

    def _heal(self) -> None:
        self.cluster.network.heal()
        self.loop.ports.restore()
        for node_id in self.cluster.nodes:
            self.loop.resume(node_id)
        self.note("healed")

    # Clients.

    async def _create(self, producer: AsyncClient | None, fault: str, *involved: int) -> None:
        self._job_count += 1
        number, began_s = self._job_count, self.loop.time()
        try:
            if producer is not None:
                await producer.jobs.create("short", number, idempotency_key=f"job-{number}")
            else:
                healthy = next(node for node in self.servers if node not in involved)
                async with AsyncClient(self.url(healthy), retries=4, backoff=Backoff(0, 0)) as client:
                    await client.jobs.create("short", number, idempotency_key=f"job-{number}")
        except WheelschedError as error:
            raise ClusterBroken("creates_move_on", fault=fault, job=number, error=error) from error
        self._created_s[number] = self.loop.time()
        self._check_time("creates_move_on", fault, number, self.loop.time() - began_s)

    async def _work(self, client: AsyncClient) -> None:
        while True:
            try:
                for job in await client.claim("short", jobs_max=10, wait_s=20, lease_s=LEASE_S):
                    self._started_s.setdefault(job.payload, self.loop.time())
                    self.note(f"job {job.payload} starts, attempt {job.attempt}")
                    await client.complete(job.lease_token)
            except WheelschedError as error:
                self.note(f"a worker's call failed: {error.code}")
                await asyncio.sleep(error.retry_after_s or 0.1)

    async def _hold_jobs(self, client: AsyncClient) -> list[ClaimedJob]:
        """Return enough leased jobs that nearly every group has one."""
        count = 3 * GROUP_COUNT
        for _ in range(count):
            self._job_count += 1
            await client.jobs.create("long", idempotency_key=f"job-{self._job_count}")
        held: list[ClaimedJob] = []
        while len(held) < count:
            held += await client.claim("long", jobs_max=count, wait_s=1, lease_s=LEASE_S)
        return held

    async def _keep_leases(self, client: AsyncClient, held: Sequence[ClaimedJob]) -> None:
        while True:
            results = await client.heartbeat_many(Heartbeat(job.lease_token) for job in held)
            errors = [result for result in results if isinstance(result, WheelschedError)]
            self.note(f"heartbeats: {len(errors)} of {len(held)} failed")
            ensure(not any(isinstance(error, StaleLease) for error in errors), "leases_are_kept", errors=errors[:1])
            await asyncio.sleep(1 if errors else LEASE_S / 3)

    # Checks.

    def _check_time(self, name: str, fault: str, job: int, took_s: float) -> None:
        self.slowest_s[fault] = max(self.slowest_s.get(fault, 0.0), took_s)
        ensure(took_s <= MOVE_ON_S, name, fault=fault, job=job, took_s=round(took_s, 3))

    async def _check_started(self, fault: str) -> None:
        await self.loop.watch(int(MOVE_ON_S * 1_000) + 1, lambda: self._created_s.keys() <= self._started_s.keys())
        for number, created_s in self._created_s.items():
            self._check_time("due_jobs_start", fault, number, self._started_s.get(number, self.loop.time()) - created_s)

    async def _check_readiness(self, fault: str) -> None:
        running = [node for node in self.cluster.up() if not self.loop.is_paused(node.node_id)]
        ready = [node for node in running if node.face_now.readiness().ready]
        self.note(f"ready: {[node.node_id for node in ready]}")
        ensure(len(ready) >= len(self.cluster.nodes) - 1, "ready_means_serving", fault=fault, ready=[node.node_id for node in ready])
        for node in ready:
            try:
                async with AsyncClient(self.url(node.node_id), retries=0) as client:
                    await client.request("GET", "/v1/jobs")
            except WheelschedError as error:
                raise ClusterBroken("ready_means_serving", fault=fault, node=node.node_id, error=error) from error


def run_seed(seed: int, faults: Sequence[str] = (), node_count: int = 0) -> FailoverSimulation:
    """Run one seed. Raise `SeedFailed` with the last events and the command that replays it."""
    simulation = FailoverSimulation(seed, faults, node_count)
    options = "".join(f" --fault {fault}" for fault in faults) + (f" --nodes {node_count}" if node_count else "")
    run_simulation(simulation, f"python -m tests.sim.simulate_failover --seed {seed}{options} --trace")
    return simulation


def main() -> int:
    parser = argparse.ArgumentParser(description="Simulate the SDK against a cluster with broken links and silent nodes.")
    add_seed_options(parser)
    parser.add_argument("--fault", choices=FAULTS, action="append", default=[], help="inject these faults instead of three random ones")
    parser.add_argument("--nodes", type=int, choices=(3, 5), default=0)
    parser.add_argument("--trace", action="store_true", help="print every event")
    arguments = parser.parse_args()
    quiet_logs()
    seeds, failed = seeds_of(arguments), 0
    slowest_s: dict[str, float] = {}
    for seed in seeds:
        try:
            simulation = run_seed(seed, arguments.fault, arguments.nodes)
        except SeedFailed as failure:
            failed += 1
            print(failure, file=sys.stderr, flush=True)
            continue
        for fault, took_s in simulation.slowest_s.items():
            slowest_s[fault] = max(slowest_s.get(fault, 0.0), round(took_s, 1))
        if arguments.trace:
            print("\n".join(simulation.log))
    print(f"{len(seeds)} schedules, {failed} failed; slowest create or start in seconds: {slowest_s}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
