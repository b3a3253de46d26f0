"""What a node does with leases that run out just when it leads their group no more."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.http import read
from wheelsched.cluster.replication.leadership import LEAD_BUDGET_MS
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.ids import group_of
from wheelsched.model.commands import Create
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.node import Node
from wheelsched.scheduler.dispatcher import Dispatcher

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

TENANT = "default"
SPEC = encode_spec(JobSpec())


def a_create(face: Node, group: int) -> Create:
    while group_of(job_id := face.new_job_id(), GROUP_COUNT) != group:
        pass
    return Create(job_id, TENANT, "q", 1, -1, 0, 0, 0, SPEC, b"1")


@pytest.mark.parametrize("has_grace", [False, True])
async def test_a_lease_that_ends_with_the_leadership_is_the_next_leaders(monkeypatch, has_grace) -> None:
    """The leader's own lease lapses unheard of first: the lease of a job that runs out then is refused, and the node goes on."""
    if not has_grace:
        monkeypatch.setattr(RaftReplicaSettings, "grace_ms", 0)
    async with open_test_cluster() as cluster:
        leader = cluster.leader_of(0)
        assert leader is not None
        face = cluster.face(leader)
        (reply,) = await face.propose_many([a_create(face, 0)])
        assert reply.state is not None
        (job,) = await face.claim(TENANT, ["q"], jobs_max=1, lease_ms=60_000, wait_ms=10_000, worker="w")
        dispatcher = face.dispatcher
        lease = dispatcher.leases.get(job.state.job_id)
        assert lease is not None
        cluster.isolate(leader)
        # The leader's lease is over before anybody has looked.
        while face.replicas.leads(0):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        dispatcher.leases._expire(lease, face.clock.mono_ms())
        dispatcher.expiries.propose_all()
        assert (0 in dispatcher.led) is has_grace
        assert has_grace or dispatcher.leases.get(job.state.job_id) is None
        cluster.heal()
        await cluster.wait_led()
        assert (await read(face, job.state.job_id))["status"] in ("RUNNING", "RETRYING", "QUEUED")


async def test_a_node_that_gains_many_large_groups_at_once_keeps_serving_between_them(monkeypatch) -> None:
    def slow_lead(self, group):
        loop._now_us += 1_000 * LEAD_BUDGET_MS
        turns.append(loop.turn_count)
        lead(self, group)

    loop, lead, turns = asyncio.get_running_loop(), Dispatcher.lead, []
    async with open_test_cluster(cluster={"group_count": 16}) as cluster:
        busiest = max(cluster.nodes, key=lambda node: len(cluster.face(node).dispatcher.led))
        face = cluster.face(busiest)
        groups = list(face.dispatcher.led)
        monkeypatch.setattr(Dispatcher, "lead", slow_lead)
        for group in groups:
            face.replicas._leaderships._set_leading(face.replicas.replicas[group], False)
        await asyncio.sleep(3)
        assert face.dispatcher.led == groups and len(turns) == len(groups) > 4
        assert max(Counter(turns).values()) <= 2
