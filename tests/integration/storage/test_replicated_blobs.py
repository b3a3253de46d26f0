"""A cluster without `blobs.url` keeps blobs of up to 4 MiB in its replicated store."""

import asyncio
import random

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.virtual_regions import open_regions
from tests.sim.promotion_sim import promote
from tests.support.backups import restored_node
from wheelsched.core.errors import InvalidRequest, PayloadTooLarge, QuotaExceeded
from wheelsched.core.instants import INSTANT_MS_MAX
from wheelsched.core.limits import REPLICATED_BLOB_BYTES_MAX
from wheelsched.model.blobs import make_ref
from wheelsched.model.commands import PutBlobPiece
from wheelsched.model.replicated_blobs import PIECE_BYTES, group_of_blob

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def text(size):
    """Return a string whose JSON has `size` bytes."""
    return random.Random(size).randbytes(size).hex()[: size - 2]


def without_object_store(cluster):
    for node in cluster.nodes:
        cluster.face(node).blobs.objects = None  # The harness gives each node the settings of a single one.


async def upload(cluster, size, node=1):
    return (await cluster.call(node, "POST", "/v1/blobs", text(size)))["payload_ref"]


async def stored_bytes(node):
    return (await node.quotas.usage.stocks(["default"]))[0].stored_bytes


async def test_blobs_up_to_the_limit_outlive_the_node_that_received_them():
    async with open_test_cluster() as cluster:
        without_object_store(cluster)
        refs = {size: await upload(cluster, size) for size in (2, PIECE_BYTES, PIECE_BYTES + 1, REPLICATED_BLOB_BYTES_MAX)}
        with pytest.raises(PayloadTooLarge, match=r"blobs\.url"):
            await upload(cluster, REPLICATED_BLOB_BYTES_MAX + 1)
        cluster.isolate(1)
        await asyncio.sleep(5)
        for size, ref in refs.items():
            job = await cluster.call(2, "POST", "/v1/jobs", {"queue": "q", "payload_ref": ref})
            assert await cluster.call(3, "GET", f"/v1/jobs/{job['job_id']}/payload") == text(size)
            assert await cluster.face(3).blobs.open("another", ref) is None


async def test_a_replica_reads_a_blob_without_its_leader():
    async with open_test_cluster() as cluster:
        without_object_store(cluster)
        ref = await upload(cluster, 3 * PIECE_BYTES)
        await asyncio.sleep(1)
        cluster.isolate(2)
        await asyncio.sleep(5)
        download = await cluster.face(2).blobs.open("default", ref)
        assert b"".join([piece async for piece in download.pieces]) == f'"{text(3 * PIECE_BYTES)}"'.encode()


async def test_blobs_count_as_stored_bytes_until_the_unused_ones_are_swept():
    async with open_test_cluster() as cluster:
        without_object_store(cluster)
        node = cluster.face(2)
        used, unused, partial = await upload(cluster, 200_000), await upload(cluster, 300_000), make_ref(1, bytes(10))
        piece = PutBlobPiece("default", partial, 400_000, 0, bytes(PIECE_BYTES))
        await node.leaders.propose([(group_of_blob("default", partial, node.leaders.group_count), piece)] * 2)
        assert await stored_bytes(node) == 900_000
        assert await node.blobs.open("default", partial) is None
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "payload_ref": used})
        before = await stored_bytes(node)
        await cluster.call(1, "PUT", "/v1/tenants/default", {"max_stored_bytes": 800_000})
        with pytest.raises(QuotaExceeded):
            await upload(cluster, 10)

        assert await node.blobs.sweep("", 2)
        assert await stored_bytes(node) == before - 400_000
        assert await node.blobs.sweep("default", INSTANT_MS_MAX)
        assert await stored_bytes(node) == before - 700_000
        assert await cluster.call(3, "GET", f"/v1/blobs/{used}") == text(200_000)
        with pytest.raises(InvalidRequest, match="unknown"):
            await cluster.call(3, "POST", "/v1/jobs", {"queue": "q", "payload_ref": unused})


async def test_a_backup_restores_blobs_into_more_groups_and_beside_an_object_store(tmp_path):
    async with open_test_cluster() as cluster:
        without_object_store(cluster)
        refs = {size: await upload(cluster, size) for size in range(150_000, 150_012)}
        record = await cluster.face(3).backups.take(str(tmp_path / "b"))
    async with restored_node(tmp_path / "b", now_ms=record.ended_at_ms, settings={"cluster": {"group_count": 32}}) as restored:
        blobs = restored.node.blobs
        assert await stored_bytes(restored.node) == sum(refs)
        for size, ref in refs.items():
            assert b"".join([piece async for piece in (await blobs.open("default", ref)).pieces])[1:-1].decode() == text(size)
        assert await blobs.sweep("", INSTANT_MS_MAX)
        assert await stored_bytes(restored.node) == 0


async def test_a_promoted_standby_has_the_blobs():
    async with open_regions(active=1, standby=1) as regions:
        ref = await upload(regions, 500_000, "n1")
        await asyncio.sleep(2)
        await regions.kill("n1")
        await asyncio.sleep(30)
        await promote(regions, "s1")
        await regions.settle("s1")
        assert await regions.call("s1", "GET", f"/v1/blobs/{ref}") == text(500_000)
