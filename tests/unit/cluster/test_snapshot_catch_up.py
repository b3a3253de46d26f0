"""A snapshot that takes long: what is written meanwhile has to be there when it has arrived, else the next one is needed, and the next."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from tests.harness.logs import quiet_logs
from tests.harness.replica_cluster import SMALL, ReplicaCluster, jobs_of
from wheelsched.cluster.replication.settings_and_status import RaftReplicaSettings
from wheelsched.raft import FollowerReplicationMode
from wheelsched.store.raftlog import RaftLog

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_the_log_written_during_a_transfer_is_kept_until_the_node_has_it() -> None:
    """More than the log keeps for a peer that lags is written while the snapshot is on its way, and some more right after."""
    quiet_logs()
    async with ReplicaCluster(3, settings=SMALL) as cluster:
        away = cluster.others(cluster.leader)[0]
        await away.crash(0.0)
        for number in range(60):
            await cluster.create(number)
        may_go = asyncio.Event()
        sent: list[asyncio.Future[bool]] = []
        send_snapshot = cluster.network.send_snapshot

        def send_slowly(sender: int, to: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
            async def held() -> AsyncIterator[bytes]:
                async for chunk in chunks:
                    await may_go.wait()
                    yield chunk

            sent.append(send_snapshot(sender, to, group, snapshot_id, held()))
            return sent[-1]

        cluster.network.send_snapshot = send_slowly  # type: ignore[method-assign]
        cluster._restart(away)
        await cluster.until(lambda: sent)
        for number in range(60, 160):
            await cluster.create(number)
        may_go.set()
        await cluster.advance(2_000, until=lambda: away.member(0).raft.log.durable > 50)
        away.stalled_ms = 1_500  # it has the snapshot; what it is sent next it acknowledges late
        await cluster.until(sent[0].done)
        for number in range(160, 180):
            await cluster.create(number)
        status = cluster.replicas.status(0)
        assert status.last_index - status.first_index > SMALL.keep_entries
        await cluster.until(lambda: jobs_of(away) == set(range(180)))
        assert len(sent) == 1
        for number in range(180, 190):
            await cluster.create(number)
        await cluster.advance(2_000)
        status = cluster.replicas.status(0)
        assert status.peers[away.node_id].state is FollowerReplicationMode.REPLICATE
        assert status.last_index - status.first_index <= SMALL.keep_entries, "nobody needs it any more"


@pytest.mark.parametrize("bounded_by", ["setting", "free disk"])
async def test_logs_kept_for_a_node_that_is_behind_have_a_bound_for_all_groups_together(bounded_by: str) -> None:
    """Its snapshot stands still while much is written. With the log behind it gone it leads nowhere: it is given up for a later one."""
    quiet_logs()
    bytes_max = 50_000
    settings = replace(SMALL, log_bytes_max=bytes_max) if bounded_by == "setting" else SMALL
    async with ReplicaCluster(3, settings=settings) as cluster:
        leader = cluster.leader
        if bounded_by == "free disk":
            leader.store.disk_free_bytes = 10 * bytes_max
        away = cluster.others(leader)[0]
        await away.crash(0.0)
        for number in range(60):
            await cluster.create(number)
        send_snapshot = cluster.network.send_snapshot
        first: list[asyncio.Future[bool]] = []

        def stand_still(sender: int, to: int, group: int, snapshot_id: int, chunks: AsyncIterator[bytes]) -> asyncio.Future[bool]:
            cluster.network.send_snapshot = send_snapshot  # type: ignore[method-assign]
            first.append(asyncio.get_running_loop().create_future())
            return first[0]

        cluster.network.send_snapshot = stand_still  # type: ignore[method-assign]
        cluster._restart(away)
        await cluster.until(lambda: first)
        longest = 0
        for number in range(60, 160):
            await cluster.create(number, payload=b'"%s"' % (b"x" * 2_000))
            await cluster.advance(100)
            longest = max(longest, sum(cluster.replicas.status(group).log_bytes for group in (0, 1)))
        assert first[0].cancelled()
        assert longest < 1.5 * bytes_max, "what is written in a second may come on top"
        await cluster.until(lambda: jobs_of(away) == set(range(160)))


@pytest.mark.parametrize("leader_changes", [False, True])
async def test_a_node_that_was_away_catches_up_from_the_log(leader_changes: bool) -> None:
    quiet_logs()
    async with ReplicaCluster(3, settings=RaftReplicaSettings(compact_entries=8)) as cluster:
        await cluster.create(0)
        await cluster.advance(500)
        away = cluster.others(cluster.leader)[0]
        await away.crash(0.0)
        await cluster.advance(5_000)
        for number in range(1, 100):
            await cluster.create(number)
        if leader_changes:
            follower = next(node for node in cluster.others(cluster.leader) if node is not away)
            cluster.replicas.transfer(0, follower.node_id)
            await cluster.advance(2_000)
            assert cluster.leader is follower
        cluster.network.send_snapshot = lambda *_: pytest.fail("a snapshot was sent")  # type: ignore[method-assign]

        cluster._restart(away)
        await cluster.until(lambda: jobs_of(away) == set(range(100)))

        for number in range(100, 110):
            await cluster.create(number)
        status = cluster.replicas.status(0)
        assert status.last_index - status.first_index < 20, "the log is cut once nobody needs it"


async def test_a_log_that_is_kept_for_a_node_still_counts_after_a_restart() -> None:
    quiet_logs()
    async with ReplicaCluster(3) as cluster:
        for number in range(50):
            await cluster.create(number, payload=b'"%s"' % (b"x" * 2_000))
        cluster.leader.store.flush()
        assert RaftLog(cluster.leader.store, [0]).bytes_held(0) == pytest.approx(cluster.replicas.status(0).log_bytes, rel=0.25)
