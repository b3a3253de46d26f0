"""Job keys under faults: `python -m tests.sim.key_sim --on-conflict replace --seed 0 --seeds 20`.

This is the cluster of `cluster_sim.py`, on three nodes, with all of its checks. 32 clients send `keep` or `replace` for two tasks with
one key while attempts fail, leases are lost, and leaders are killed and cut off.
A client that gets no response sends the same request again, with the same idempotency key.

What must hold, besides:

- `one_per_key`: after every entry, at most one job of each task waits for its first attempt. With `keep`, at most one is unfinished.
- `last_payload_runs`: with `replace`, once all requests are acknowledged and all work is done, each task's job that started last is its
  newest, and belongs to a request that may have been the last one: no other was first sent after it had been acknowledged.
- `own_task_only`: a request keeps or replaces only jobs of its own task.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, replace
from itertools import count
from typing import Any, Final

from tests.harness.logs import quiet_logs
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.world import ensure
from tests.sim.cluster_sim import QUEUE, TENANT, Job, SeedFailed, SimNode, Simulation
from tests.sim.seed_options import add_seed_options, seeds_of
from wheelsched.cluster.replication.replica import Replica
from wheelsched.model import keys
from wheelsched.model.commands import AnyCommand, Claim, Complete, CreateWithKey, ExpireAttempt, RaiseFormat, ReleaseLease, Reply
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.job_keys import OnConflict
from wheelsched.model.rows import JobSpec, JobState, decode_state, encode_spec
from wheelsched.model.states import LEASED, Outcome, Status

CLIENT_COUNT: Final = 32
GROUP: Final = 0
KEY: Final = "invoice-7"
STEPS_DEFAULT: Final = 50
ROUNDS_MAX: Final = 600
TASKS: Final = ("send", "index")
_SPECS: Final = {task: encode_spec(JobSpec(initial_backoff_ms=100, max_backoff_ms=100, labels={"task": task})) for task in TASKS}


@dataclass(slots=True)
class Request:
    """One create. Its times count the sends and acknowledgements of all clients; 0 means not yet."""

    job: Job
    task: str
    sent_at: int
    acknowledged_at: int = 0
    is_open: bool = False  # it has been sent, and neither answered nor given up


@dataclass
class KeySimulation(Simulation):
    on_conflict: OnConflict = OnConflict.REPLACE

    def __post_init__(self) -> None:
        super().__post_init__()
        drawn = self.profile
        settings = replace(drawn.settings, voters_min=3)
        rates, sync_ms = (drawn.clock_rates * 3)[:3], tuple(min(ms, 40) for ms in (drawn.sync_ms * 3)[:3])
        self.profile = replace(drawn, nodes=3, voters=3, churn=0.0, settings=settings, clock_rates=rates, sync_ms=sync_ms)
        self.requests: dict[bytes, Request] = {}
        self._clients: list[Request | None] = [None] * CLIENT_COUNT
        self._ticks = count(1)

    def _moves(self) -> list[tuple[str, Callable[[], Coroutine[Any, Any, None]], float]]:
        return [
            ("send", self.send, 2.0),
            ("work", self.work, 1.5),
            ("kill the leader", self.kill_leader, 0.5),
            ("settle", self.settle, 0.1),
            ("wait", self.wait, 0.5),
            ("partition", self.partition, self.profile.partitions),
            ("heal links", self.heal_links, self.profile.partitions),
            ("transfer", self.transfer, self.profile.transfers),
        ]

    # Clients and workers.

    async def send(self) -> None:
        """Let some clients, or all, send a request: their last one again if it was not acknowledged."""
        for client in self.rng.sample(range(CLIENT_COUNT), self.rng.choice((1, 4, CLIENT_COUNT))):
            request = self._clients[client]
            if request is None or request.acknowledged_at:
                request = self._clients[client] = self._new_request()
            self._send(request)

    def _new_request(self) -> Request:
        number = next(self._numbers)
        job_id, delay_ms = number.to_bytes(14, "big") + b"\0\0", self.rng.choice((0, 0, 300))
        task = self.rng.choice(TASKS)
        fields = (job_id, TENANT, QUEUE, 1, -1, delay_ms, 0, 0, _SPECS[task], b"%d" % number, b"fingerprint %4d" % number)
        job = self.jobs[job_id] = Job(GROUP, CreateWithKey(*fields, job_key=KEY, on_conflict=int(self.on_conflict)))
        request = self.requests[job_id] = Request(job, task, next(self._ticks))
        return request

    def _send(self, request: Request) -> None:
        if request.is_open or request.acknowledged_at:
            return
        # A blank group begins in format 1. No create may precede the switch in any leader's log.
        self._propose(GROUP, RaiseFormat(NEWEST_FORMAT), lambda _reply: None, lambda _how: None)

        def replied(reply: Reply) -> None:
            ensure(not reply.refusal, "create_is_accepted", reply=reply)
            ensure(all(self.requests[job_id].task == request.task for job_id in reply.others), "own_task_only", reply=reply)
            request.is_open, request.acknowledged_at = False, next(self._ticks)
            request.job.acked = 0 if reply.state is None else reply.state.version
            self.counted("repeated" if reply.replayed else "kept" if reply.state is None else "replaced" if reply.others else "created")

        def ended(how: str) -> None:
            request.is_open = False
            request.job.refused += how == "refused"

        request.is_open = True
        request.job.tries += 1
        self._propose(GROUP, request.job.create, replied, ended)

    async def work(self) -> None:
        """Claim the key's waiting jobs, and end some of the running ones in any way."""
        await self.fire()
        unfinished = self._unfinished(self._leader())
        for state in self.rng.sample(unfinished, len(unfinished)):
            command: AnyCommand = Claim([(state.job_id, state.version)], 60_000, "w")
            if state.status in LEASED:
                if self.rng.random() < 0.3:
                    continue
                lease = (state.job_id, state.attempt, state.fencing)
                success, failure = (Complete(*lease, int(outcome), 0) for outcome in (Outcome.SUCCEEDED, Outcome.RETRYABLE_FAILURE))
                expiry = ExpireAttempt(*lease, int(Outcome.LEASE_EXPIRED), 0)
                command = self.rng.choice((success, success, failure, expiry, ReleaseLease(*lease), ReleaseLease(*lease, delay_ms=300)))
            self._propose(GROUP, command, lambda _reply: None, lambda _how: None)

    async def kill_leader(self) -> None:
        """Kill the leader with requests under way: before, while or after they are committed."""
        if (leader := self._leader()) is not None:
            await self.send()
            await self.advance(self.rng.randint(0, 2 * self.profile.delay_ms + 2 * max(self.profile.sync_ms)))
            await leader.crash(self.rng.random() if self.profile.torn else 0.0)
            self.counted("leaders killed")
            await self.advance(self.rng.choice((0, 300, 1_500)))
            await self.restart()

    async def settle(self) -> None:
        """Get every request acknowledged, then every job done, and check which payload ran last."""
        self.network.heal()
        for _ in range(ROUNDS_MAX):
            unanswered = [request for request in self._clients if request is not None and not request.acknowledged_at]
            for request in unanswered:
                self._send(request)
            if not unanswered and (leader := self._leader()) is not None:
                if not self._unfinished(leader):
                    self._check_last_payload(leader)
                    return
                await self.work()
            await self.advance(200)
        ensure(False, "progress_after_healing", unrest="requests or jobs of the key are left")

    async def heal(self) -> None:
        await super().heal()
        await self.settle()

    # Checks.

    def _check_state(self, node: SimNode, group: int, member: Replica) -> None:
        checked = self._applied.get((node.node_id, group))
        super()._check_state(node, group, member)
        if group == GROUP and checked != self._applied.get((node.node_id, group)):
            jobs = [state for state in self._unfinished(node) if self.on_conflict is OnConflict.KEEP or not state.fencing]
            tasks = [self.requests[state.job_id].task for state in jobs]
            ensure(len(tasks) == len(set(tasks)), "one_per_key", node=node.node_id, jobs=[self._name(state.job_id) for state in jobs])

    def _check_last_payload(self, leader: SimNode) -> None:
        for task in TASKS if self.on_conflict is OnConflict.REPLACE else ():
            if not (jobs := [state for state in self._states(leader) if self.requests[state.job_id].task == task]):
                continue
            last = max(jobs, key=lambda state: state.fencing)
            sent_at = max(request.sent_at for request in self.requests.values() if request.task == task)
            is_newest = last.fencing > 0 and last.serial == max(state.serial for state in jobs)
            ensure(is_newest and self.requests[last.job_id].acknowledged_at > sent_at, "last_payload_runs", ran=self._name(last.job_id))
            self.counted("last payloads")

    def _leader(self) -> SimNode | None:
        return next((node for node in self._running() if node.replicas is not None and node.replicas.leads(GROUP)), None)

    def _states(self, node: SimNode | None) -> list[JobState]:
        """Return the jobs with the key from the state rows, not from the index that is being tested."""
        return [] if node is None else [state for _, row in node.rows(keys.STATE, GROUP) if (state := decode_state(row)).job_key == KEY]

    def _unfinished(self, node: SimNode | None) -> list[JobState]:
        return [state for state in self._states(node) if state.status <= Status.CANCEL_REQUESTED]


def run_seed(seed: int, on_conflict: OnConflict, *, steps: int = STEPS_DEFAULT) -> Counter[str]:
    """Run one seed and return what happened, counted. Raise `SeedFailed` with the command that replays it."""
    simulation = KeySimulation(seed, steps, on_conflict=on_conflict)
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(simulation.run())
    except Exception as error:
        command = f"python -m tests.sim.key_sim --on-conflict {on_conflict.name.lower()} --seed {seed} --steps {steps}"
        events = "\n".join(list(simulation.log)[-20:])
        raise SeedFailed(f"seed {seed}: {type(error).__name__}: {error}\n{events}\nreplay: {command}") from error
    return Counter(simulation.counts)


def main() -> int:
    parser = argparse.ArgumentParser(description="Simulate 32 clients that send one job key to a cluster under faults.")
    parser.add_argument("--on-conflict", choices=("keep", "replace"), default="replace")
    add_seed_options(parser)
    parser.add_argument("--steps", type=int, default=STEPS_DEFAULT)
    arguments = parser.parse_args()
    quiet_logs()
    seeds, total = seeds_of(arguments), Counter[str]()
    try:
        for seed in seeds:
            total += run_seed(seed, OnConflict[arguments.on_conflict.upper()], steps=arguments.steps)
    except SeedFailed as failure:
        print(failure, file=sys.stderr)
        return 1
    print(f"{len(seeds)} seeds, 0 failed; {dict(total)}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
