"""Runs only the replication layer (`MultiRaft`) of several nodes, on simulated disks, clocks and links that the test advances."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from tests.sim.cluster_sim import Profile, SimNode, Simulation
from wheelsched.cluster.replication import snapshots as snapshots_module
from wheelsched.cluster.replication.multi_raft import MultiRaft
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.model.commands import Create, Reply
from wheelsched.model.rows import JobSpec, encode_spec
from wheelsched.store.memory import MemoryStore

GROUP = 0


def a_create(number: int, *, delay_ms: int = 3_600_000, payload: bytes = b"null") -> Create:
    job_id = number.to_bytes(14, "big") + b"\0\0"
    return Create(job_id, "t", "q", 1, -1, delay_ms, 0, 0, encode_spec(JobSpec(0)), payload)


class ReplicaCluster(Simulation):
    """A simulation without random faults. No message is lost and no node crashes unless the test makes that happen."""

    def __init__(
        self,
        nodes: int = 3,
        *,
        voters: int | None = None,
        settings: RaftReplicaSettings | None = None,
        seed: int = 1,
        replicas_type: type[MultiRaft] = MultiRaft,
    ) -> None:
        super().__init__(seed, replicas_type=replicas_type)
        voters = nodes if voters is None else voters
        self.profile = Profile(
            nodes=nodes,
            voters=voters,
            settings=settings or RaftReplicaSettings(voters_min=min(voters, 3)),
            loss=0.0,
            duplication=0.0,
            delay_ms=1,
            in_order=True,
            partitions=0.0,
            holds_cut=False,
            crashes=0.0,
            torn=False,
            pauses=0.0,
            clock_steps=0.0,
            clock_rates=(1.0,) * nodes,
            sync_ms=(1,) * nodes,
            transfers=0.0,
            churn=0.0,
            pace_ms=1,
        )

    async def open(self) -> ReplicaCluster:
        self._open()
        await self.advance(3_000)
        return self

    async def __aenter__(self) -> ReplicaCluster:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self._close()

    @property
    def leader(self) -> SimNode:
        (leader,) = [node for node in self.nodes.values() if node.replicas is not None and node.replicas.leads(GROUP)]
        return leader

    @property
    def replicas(self) -> MultiRaft:
        """The leader's `MultiRaft`."""
        assert self.leader.replicas is not None
        return self.leader.replicas

    def others(self, node: SimNode) -> list[SimNode]:
        return [other for other in self.nodes.values() if other is not node]

    def isolate(self, node: SimNode) -> None:
        self.network.isolate(node.node_id)

    async def until(self, condition: Callable[[], object], *, ms_max: int = 20_000) -> None:
        until_ms = self.now_ms + ms_max
        while not condition():
            assert self.now_ms < until_ms, "it did not come to pass"
            await self.advance(10)

    async def create(self, number: int, **options: Any) -> Reply:  # type: ignore[override]  # the base class creates random jobs
        batch = self.replicas.propose(GROUP, a_create(number, **options))
        await self.until(batch.future.done)
        return batch.future.result()[0]

    async def create_many(self, numbers: Sequence[int], **options: Any) -> None:  # type: ignore[override]
        batch = self.replicas.propose_many([(GROUP, a_create(number, **options)) for number in numbers])
        await self.until(batch.future.done)
        assert len(batch.future.result()) == len(numbers)

    def applied(self) -> set[int]:
        return {node.member(GROUP).state.applied_index for node in self.nodes.values() if node.replicas is not None}


def jobs_of(node: SimNode) -> set[int]:
    return {int.from_bytes(job_id[:14], "big") for job_id in node.versions(GROUP)}


SMALL = RaftReplicaSettings(compact_entries=8, keep_entries=40, small_snapshot_rows=2_000)


def staged_rows(store: MemoryStore) -> list[tuple[bytes, bytes]]:
    return store.scan(*snapshots_module.staged_range(GROUP), 10)
