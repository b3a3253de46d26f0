"""A node that leads two groups, of which one has lost its quorum: it holds up nobody but itself.

Five whole nodes on a virtual loop: group 0 is on the nodes 1, 2 and 3, group 1 and the meta group on 1, 4 and 5. Node 1 leads both when
2 and 3 lose power; that it leads group 0 no more it finds out a second and a half later.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from tests.harness.http import call, read
from tests.harness.logs import quiet_logs
from tests.harness.node import make_settings
from tests.harness.virtual_cluster import VirtualCluster, VirtualNode
from tests.harness.virtual_loop import VirtualLoop
from tests.harness.world import Weather
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.core.ids import group_of, keyed_job_id
from wheelsched.model.commands import Create
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.model.schedules import Definition
from wheelsched.node import Node
from wheelsched.raft import Configuration, make_configuration

pytestmark = pytest.mark.slow

TENANT = "default"
SPEC = encode_spec(JobSpec())
GROUP_COUNT = 2
LOST, WHOLE = 0, 1
# A turn with a group that does not answer, and what a commit takes.
LATE_MS_MAX = 150


class Story:
    def __init__(self, loop: VirtualLoop) -> None:
        settings = make_settings({"cluster": {"group_count": GROUP_COUNT}})
        weather = Weather(sync_ms=(1,) * 5, clock_rates=(1.0,) * 5)
        self.cluster = VirtualCluster(1, loop, settings, RaftReplicaSettings(), weather)

    @property
    def now_ms(self) -> int:
        return self.cluster.true_ms()

    @property
    def face(self) -> Node:
        """Of the node that leads both."""
        face = self.cluster.nodes[1].face
        assert face is not None
        return face

    def leads(self) -> list[int]:
        return [group for group in range(GROUP_COUNT) if self.face.replicas.leads(group)]

    async def open(self) -> None:
        self.cluster.network.is_calm = True
        for node in self.cluster.nodes.values():
            await node.start()
        while len(self.leads()) < GROUP_COUNT:
            for node in self.cluster.up():
                for group in range(GROUP_COUNT):
                    if node.node_id != 1 and node.face is not None and node.face.replicas.leads(group):
                        node.face.replicas.transfer(group, 1)
            await asyncio.sleep(0.5)

    async def lose_quorum(self) -> None:
        for node_id in (2, 3):
            await self.cluster.nodes[node_id].crash(0.0)
        assert len(self.leads()) == GROUP_COUNT

    async def create(self, group: int, *delays_ms: int, queue: str = "q") -> list[bytes]:
        commands = [Create(self.job_id(group), TENANT, queue, 1, -1, delay_ms, 0, 0, SPEC, b"1") for delay_ms in delays_ms]
        replies = await self.face.propose_many(commands)
        assert not any(reply.refusal for reply in replies)
        return [command.job_id for command in commands]

    def job_id(self, group: int) -> bytes:
        while group_of(job_id := self.face.new_job_id(), GROUP_COUNT) != group:
            pass
        return job_id


def tell(monkeypatch: pytest.MonkeyPatch, story: Callable[[Story], Coroutine[Any, Any, None]]) -> None:
    def first_configuration(_node: VirtualNode, group: int) -> Configuration:
        return make_configuration((1, 2, 3)) if group == LOST else make_configuration((1, 4, 5), learners=(2, 3))

    quiet_logs()
    monkeypatch.setattr(VirtualNode, "_first_configuration", first_configuration)
    loop = VirtualLoop(random.Random(1), turn_us=20)

    async def told() -> None:
        nodes = Story(loop)
        try:
            await nodes.open()
            await story(nodes)
            for failure in loop.failures:
                raise failure
        finally:
            await nodes.cluster.close()

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(told())


def test_jobs_of_a_whole_group_fire_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(nodes: Story) -> None:
        delays_ms = range(20, 3_000, 20)
        for group in (LOST, WHOLE):
            await nodes.create(group, *delays_ms)
        await nodes.lose_quorum()
        until_ms, began_ms = nodes.now_ms + 2_500, nodes.now_ms
        latest_ms = 0
        while nodes.now_ms < until_ms:
            latest_ms = max(latest_ms, nodes.now_ms - max(nodes.face.replicas.watermark_ms(WHOLE), began_ms))
            await asyncio.sleep(0.005)
        assert latest_ms < LATE_MS_MAX
        assert nodes.leads() == [WHOLE]

    tell(monkeypatch, story)


def test_schedules_of_a_whole_group_run_in_time(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(nodes: Story) -> None:
        names: dict[int, list[str]] = {LOST: [], WHOLE: []}
        for number in range(20):
            names[nodes.face.dispatcher.group_of_schedule(TENANT, f"s{number}")].append(f"s{number}")
        anchor_ms = nodes.now_ms + 1_000
        for group in (LOST, WHOLE):
            for name in names[group]:
                # Those of the lost group come 50 ms after the loss, while its leader still acts for it, and the others while it waits.
                definition = Definition(b"", TENANT, name, "q", every_ms=1_000, anchor_ms=anchor_ms + 300 * group, spec=SPEC)
                await nodes.face.schedules.put(definition)
        await asyncio.sleep(anchor_ms / 1_000 + 1.95 - nodes.now_ms / 1_000)
        await nodes.lose_quorum()
        for _ in range(20):
            await asyncio.sleep(0.1)
            for name in names[WHOLE]:
                record = await nodes.face.schedules.read(TENANT, name)
                assert record is not None and record.course.next_at_ms > nodes.now_ms - LATE_MS_MAX, name

    tell(monkeypatch, story)


def test_jobs_given_back_do_not_wait_for_those_of_the_lost_group(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(nodes: Story) -> None:
        await nodes.create(LOST, 0)
        await nodes.create(WHOLE, 0)
        jobs = []
        while len(jobs) < 2:
            jobs += await nodes.face.claim(TENANT, ["q"], jobs_max=9, lease_ms=600_000, wait_ms=1_000, worker="w")
        of_group = {group_of(job.state.job_id, GROUP_COUNT): job for job in jobs}
        await nodes.lose_quorum()
        await asyncio.sleep(3)
        assert nodes.leads() == [WHOLE]
        nodes.face.give_back([of_group[LOST]])
        await asyncio.sleep(0.1)
        nodes.face.give_back([of_group[WHOLE]])
        await asyncio.sleep(LATE_MS_MAX / 1_000)
        assert (await read(nodes.face, of_group[WHOLE].state.job_id))["status"] == "QUEUED"

    tell(monkeypatch, story)


def test_a_queue_is_changed_and_paused_while_a_group_cannot_tell_how_many_jobs_it_has(monkeypatch: pytest.MonkeyPatch) -> None:
    """503 would say that nothing was accepted."""

    async def story(nodes: Story) -> None:
        await nodes.create(WHOLE, 600_000, 600_000)
        await nodes.create(LOST, 600_000)
        await nodes.lose_quorum()
        await asyncio.sleep(3)
        began_ms = nodes.now_ms
        told = await call(nodes.face, "PUT", "/v1/queues/q", {"max_concurrency": 3})
        assert told["settings"]["max_concurrency"] == 3 and told["depth"]["SCHEDULED"]["default"] == 2
        assert (await call(nodes.face, "POST", "/v1/queues/q:pause"))["paused"]
        told = await call(nodes.face, "PUT", "/v1/queues/new", {"max_concurrency": 4})
        assert told["settings"]["max_concurrency"] == 4
        assert nodes.now_ms - began_ms < 1_000

    tell(monkeypatch, story)


def test_a_new_leader_is_known_to_nodes_without_a_replica_though_another_node_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(nodes: Story) -> None:
        network = nodes.cluster.network
        network.cut(2, 5)
        network.cut(5, 2)
        await asyncio.sleep(1.1)  # node 2 told everybody once more since, and hears nothing of node 5
        far_off = nodes.cluster.nodes[4].face
        assert far_off is not None and far_off.leaders.leader_of(LOST) == 1
        nodes.face.replicas.transfer(LOST, 2)
        new = nodes.cluster.nodes[2].face
        assert new is not None
        while not new.replicas.leads(LOST):  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.001)
        await asyncio.sleep(LATE_MS_MAX / 1_000)
        assert far_off.leaders.leader_of(LOST) == 2

    tell(monkeypatch, story)


def test_a_lease_is_extended_beside_one_of_the_lost_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """A longer lease goes through the log, which does not answer; a worker sends the heartbeats of all its jobs together."""

    async def story(nodes: Story) -> None:
        await nodes.create(LOST, 0)
        await nodes.create(WHOLE, 0)
        jobs = []
        while len(jobs) < 2:
            jobs += await nodes.face.claim(TENANT, ["q"], jobs_max=9, lease_ms=10_000, wait_ms=1_000, worker="w")
        leases = nodes.face.dispatcher.leases
        (whole,) = [lease for job in jobs if (lease := leases.get(job.state.job_id)) and group_of(lease.job_id, GROUP_COUNT) == WHOLE]
        await asyncio.sleep(1)
        before_ms = whole.deadline_ms
        await nodes.lose_quorum()
        beats = [
            (job.state.job_id, job.state.attempt, job.state.fencing, 10_000 if job.state.job_id == whole.job_id else 60_000, None)
            for job in jobs
        ]
        beating = asyncio.ensure_future(nodes.face.heartbeat_many(beats))
        await asyncio.sleep(LATE_MS_MAX / 1_000)
        assert whole.deadline_ms > before_ms and not beating.done()
        beating.cancel()

    tell(monkeypatch, story)


def test_batches_that_wait_for_a_leader_hold_up_neither_heartbeats_nor_other_creates(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story(nodes: Story) -> None:
        await nodes.create(WHOLE, 0, queue="running")
        (job,) = (await call(nodes.face, "POST", "/v1/queues/running:claim", {"lease_s": 10, "wait_s": 5}))["jobs"]
        await nodes.lose_quorum()
        await asyncio.sleep(3)
        batch = {"jobs": [{"queue": "q", "delay_s": 600}] * 1_000}
        batches = asyncio.gather(*(call(nodes.face, "POST", "/v1/jobs:batch", batch) for _ in range(4)))
        await asyncio.sleep(0.5)
        key = next(key for key in map(str, range(100)) if group_of(keyed_job_id(TENANT, key), GROUP_COUNT) == WHOLE)
        began_ms = nodes.now_ms
        await call(nodes.face, "POST", f"/v1/attempts/{job['lease_token']}:heartbeat")
        await call(nodes.face, "POST", "/v1/jobs", {"queue": "q"}, Idempotency_Key=key)
        assert nodes.now_ms - began_ms < LATE_MS_MAX
        assert not batches.done()
        await batches

    tell(monkeypatch, story)
