"""The real SDK carries on through 50 changes of settings a second, and through the loss of the meta group's leader."""

import asyncio
import itertools
import random
from contextlib import AsyncExitStack

import pytest

from tests.harness.logs import quiet_logs
from tests.sim.simulate import run_simulation
from tests.sim.simulate_failover import LEASE_S, Caller, FailoverSimulation
from wheelsched.model.keys import META_GROUP

CHANGES_PER_S = 50
PHASE_S = 9  # longer than a node takes to become stale; two phases outlast a lease


class ChangingSettings(FailoverSimulation):
    """Every call is left to raise, so one that fails ends the simulation."""

    async def _round(self, mix):
        [leader] = self.cluster.acting(META_GROUP)
        for node in self.cluster.up():
            if mix == ("older leader" if node is leader else "older followers"):
                node.face_now.meta_gate.mark_for_peers = lambda: None
        async with AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
            caller = Caller([self.url(node) for node in self.servers], random.Random(self.seed))
            caller.move_to(self.url(next(node for node in self.servers if node != leader.node_id)))
            client = await stack.enter_async_context(caller.client)
            held, terms = await self._hold_jobs(client), self._terms()
            loops = [tasks.create_task(self._renew(client, held)), tasks.create_task(self._run_jobs(client))]
            await self._change_settings(client, tasks)
            assert self._terms() == terms
            await leader.crash()
            await self._change_settings(client, tasks)
            for task in loops:
                task.cancel()
            for job in held:
                await client.complete(job.lease_token)
        await leader.start()

    def _terms(self):
        return [max(node.face_now.replicas.term_of(group) for node in self.cluster.up()) for group in self.cluster.groups]

    async def _change_settings(self, client, tasks):
        for number in range(PHASE_S * CHANGES_PER_S):
            tasks.create_task(client.queues.put("short", lease_s=30 + number))
            await asyncio.sleep(1 / CHANGES_PER_S)
            assert all(node.face_now.readiness().ready and node.face_now.meta_gate.is_open() for node in self.cluster.up())

    async def _renew(self, client, held):
        while True:
            await asyncio.gather(*(client.heartbeat(job.lease_token) for job in held))
            await asyncio.sleep(LEASE_S / 3)

    async def _run_jobs(self, client):
        for number in itertools.count():
            await client.jobs.create("short", idempotency_key=f"short-{number}")
            for job in await client.claim("short", wait_s=1):
                await client.complete(job.lease_token)
            await asyncio.sleep(0.25)


@pytest.mark.parametrize(
    ("node_count", "mix"),
    [
        (3, "one release"),
        *(pytest.param(*case, marks=pytest.mark.soak) for case in [(5, "one release"), (3, "older leader"), (3, "older followers")]),
    ],
)
def test_no_call_fails_and_no_lease_is_lost(node_count, mix):
    quiet_logs()
    run_simulation(ChangingSettings(1, [mix], node_count), "pytest tests/sim/test_changing_settings.py")
