"""Groups that travel as sorted files: crashes at every point, resumption, and the fallbacks to rows."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count

import msgspec
import pytest

from tests.harness.logs import quiet_logs
from tests.harness.replica_cluster import GROUP, SMALL, ReplicaCluster, jobs_of
from wheelsched.cluster.replication import file_snapshot_sources, file_snapshots, snapshot_transfer
from wheelsched.cluster.replication.file_snapshots import CHUNKS_IN_TRANSIT_MAX, is_large
from wheelsched.cluster.transport.snapshot_stream import WINDOW
from wheelsched.model.keys import COUNTS, RAFT_META, counts_key, group_prefix
from wheelsched.model.rows import QueueCounts, encode_row
from wheelsched.node.peer_handler import CHUNKS_MAX
from wheelsched.store import StoreCorrupt
from wheelsched.store.memory import MemoryStore
from wheelsched.store.raftlog import RaftLog
from wheelsched.store.views import ViewFailed

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

FILES = replace(SMALL, keep_entries=8, file_snapshot_bytes_min=0, file_row_bytes=600)
JOBS = set(range(40))


@asynccontextmanager
async def behind(*, settings=FILES, change=lambda chunk: chunk):
    """Yield a cluster, and a stopped node that has old rows and needs a snapshot. `cluster.attempts` lists each attempt's chunks."""
    quiet_logs()
    async with ReplicaCluster(3, settings=settings) as cluster:
        await cluster.create_many(range(10))
        await cluster.advance(200)
        away = cluster.others(cluster.leader)[0]
        away.store.flush()
        await away.crash(1.0)
        for number in range(10, 40, 2):
            await cluster.create_many([number, number + 1])
        cluster.attempts, send_snapshot = [], cluster.network.send_snapshot

        def send_recorded(sender, to, group, snapshot_id, chunks):
            cluster.attempts.append(attempt := [])

            async def recorded():
                async for chunk in chunks:
                    attempt.append(fields := change(msgspec.msgpack.decode(chunk)))
                    yield msgspec.msgpack.encode(fields)

            return send_snapshot(sender, to, group, snapshot_id, recorded())

        cluster.network.send_snapshot = send_recorded
        yield cluster, away


def tags(attempt):
    return "".join(chunk[0] for chunk in attempt)


def held_count(node):
    return len(node.store.files.held.get(GROUP, ()))


async def catch_up(cluster, away):
    await cluster.until(lambda: len(cluster.applied()) == 1 and away.member(GROUP).incoming is None)
    await cluster.until(lambda: any(node.replicas and node.replicas.leads(GROUP) for node in cluster.nodes.values()))
    assert jobs_of(away) == JOBS and away.state_rows(GROUP) == cluster.leader.state_rows(GROUP)


async def run_copy(cluster, away, *, steps):
    """Run until the receiver's files or installation have changed `steps` times, or the copy is over."""
    replica, seen = away.member(GROUP), set()

    def has_arrived():
        is_marked = away.store.durable(RAFT_META).get(b"P" + group_prefix(GROUP)) is not None
        seen.add((held_count(away), replica.installation is not None, is_marked, len(replica.pending) > 0))
        return len(seen) >= steps or replica.incoming is None

    await cluster.advance(5_000, until=lambda: replica.incoming)
    await cluster.advance(5_000, until=has_arrived)


def test_the_sender_assumes_more_chunks_in_transit_than_fit():
    assert CHUNKS_IN_TRANSIT_MAX > WINDOW + CHUNKS_MAX + 1


async def test_a_group_travels_as_files_and_its_progress_is_reported():
    async with behind() as (cluster, away):
        cluster._restart(away)
        await cluster.advance(5_000, until=lambda: held_count(away) == 10)
        progress = cluster.replicas.status(GROUP).peers[away.node_id].copy
        assert 0 < progress.percent < 100 and progress.remaining_s is not None
        await catch_up(cluster, away)
        await cluster.advance(100)
        assert [tags(attempt)[0] for attempt in cluster.attempts] == ["F"] and not away.store.files.groups()
        assert cluster.replicas.status(GROUP).peers[away.node_id].copy is None


async def test_a_small_group_travels_as_rows():
    async with behind(settings=replace(SMALL, keep_entries=8)) as (cluster, away):
        cluster._restart(away)
        await catch_up(cluster, away)
        assert [tags(attempt)[0] for attempt in cluster.attempts] == ["h"]


@pytest.mark.parametrize(("victim", "keep"), [("receiver", 0.0), ("receiver", 1.0), ("sender", 0.0)])
async def test_a_crash_at_any_point_leaves_the_old_rows_or_the_new_ones(victim, keep):
    """Crash after the first step of the copy, then after the second in a new cluster, and so on until the copy ends first."""
    phases = set()
    for point in count(1):
        async with behind(settings=replace(FILES, file_row_bytes=4_000)) as (cluster, away):
            old_rows, leader = away.state_rows(GROUP), cluster.leader
            cluster._restart(away)
            await run_copy(cluster, away, steps=point)
            if away.member(GROUP).incoming is None:
                break
            node = away if victim == "receiver" else leader
            await node.crash(keep)
            phases.add((RaftLog(away.store, [GROUP]).installing(GROUP) is not None, held_count(away) > 0))
            cluster._restart(node)
            if victim == "receiver":
                assert away.state_rows(GROUP) in (old_rows, leader.state_rows(GROUP))
            await catch_up(cluster, away)
    assert phases >= {(False, False), (False, True), (True, True)} and point > 10


async def test_a_copy_resumes_after_the_receiver_restarts_even_if_the_log_moves_on():
    async with behind() as (cluster, away):
        cluster._restart(away)
        await cluster.advance(5_000, until=lambda: held_count(away) == 15)
        await away.crash(0.0)
        for number in range(40, 80):
            await cluster.create(number)
        cluster._restart(away)
        await cluster.until(lambda: jobs_of(away) == set(range(80)))
        skipped = [chunk for chunk in cluster.attempts[-1] if chunk[0] == "s" and chunk[3]]
        assert len(cluster.attempts) == 2 and len(skipped) >= 15 - CHUNKS_IN_TRANSIT_MAX // 2 - 1


async def test_a_copy_starts_again_if_the_receiver_has_lost_its_files():
    async with behind() as (cluster, away):
        cluster._restart(away)
        await cluster.advance(5_000, until=lambda: held_count(away) == 15)
        await away.crash(0.0)
        away.store.files.discard(GROUP)
        cluster._restart(away)
        await catch_up(cluster, away)


async def test_an_altered_file_is_rejected():
    altered = []

    def alter_once(chunk):
        if chunk[0] == "d" and not altered:
            altered.append(chunk)
            return ["d", chunk[1][:-1] + bytes([chunk[1][-1] ^ 1])]
        return chunk

    async with behind(change=alter_once) as (cluster, away):
        cluster._restart(away)
        await catch_up(cluster, away)
        assert tags(cluster.attempts[0]) == "Fsd"


async def test_rows_are_sent_if_no_view_can_be_opened():
    def fail():
        raise ViewFailed("no hard links")

    async with behind() as (cluster, away):
        cluster.leader.store.open_view = fail
        cluster._restart(away)
        await catch_up(cluster, away)
        assert [tags(attempt)[:1] for attempt in cluster.attempts] == ["", "h"]


async def test_a_node_with_a_nearly_full_disk_stores_no_files():
    async with behind() as (cluster, away):
        away.store.writable = False
        cluster._restart(away)
        await cluster.advance(3_000)
        assert 1 <= len(cluster.attempts) <= 4 and not held_count(away)
        away.store.writable = True
        await catch_up(cluster, away)


async def test_both_sides_give_up_a_copy_that_does_not_resume(monkeypatch):
    for module in (file_snapshot_sources, snapshot_transfer):
        monkeypatch.setattr(module, "RESUME_MS", 3_000)
    async with behind() as (cluster, away):
        cluster._restart(away)
        await cluster.advance(5_000, until=lambda: held_count(away) == 15)
        cluster.isolate(away)
        await cluster.advance(1_500)
        assert held_count(away) and cluster.replicas.status(GROUP).peers[away.node_id].copy is not None
        await cluster.advance(3_000)
        assert not held_count(away) and cluster.replicas.status(GROUP).peers[away.node_id].copy is None


async def test_a_node_does_not_start_if_a_file_of_its_installation_is_missing():
    async with behind() as (cluster, away):
        cluster._restart(away)
        await cluster.advance(5_000, until=lambda: away.member(GROUP).installation)
        await away.crash(1.0)
        away.store.files.discard(GROUP)
        with pytest.raises(StoreCorrupt, match="db/incoming"):
            cluster._restart(away)


@pytest.mark.parametrize(
    ("queues", "stored_bytes", "expected", "read_max"),
    [(0, 0, False, 0), (900, 1_000, False, 900), (120, 10_000, True, 100), (30_000, 100_000, True, 50), (30_000, 0, True, 1_000)],
)
def test_choosing_between_files_and_rows_reads_few_queues(monkeypatch, queues, stored_bytes, expected, read_max):
    store, read, decode = MemoryStore(), [], file_snapshots.decode_counts
    row = encode_row(QueueCounts(stored_bytes=stored_bytes))
    store.write({COUNTS: {counts_key(GROUP, f"t{number}", "q"): row for number in range(queues)}})
    monkeypatch.setattr(file_snapshots, "decode_counts", lambda row: read.append(row) or decode(row))
    assert is_large(store, GROUP, 1_000_000) == expected
    assert len(read) <= read_max


async def test_other_work_runs_while_the_size_of_a_group_with_many_queues_is_estimated():
    store, row, turns = MemoryStore(), encode_row(QueueCounts(stored_bytes=7)), 0
    store.write({COUNTS: {counts_key(GROUP, f"t{number}", "q"): row for number in range(5_000)}})
    estimate = asyncio.ensure_future(file_snapshots._estimate_row_bytes(store, GROUP))
    while not estimate.done():
        turns += 1
        await asyncio.sleep(0)
    assert estimate.result() == 35_000 and turns >= 100
