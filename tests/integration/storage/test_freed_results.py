"""A large result on the nodes' own disks is deleted with its job, once no backup needs it."""

import asyncio

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from tests.harness.objects import out_of_reach
from tests.integration.storage.test_replicated_blobs import without_object_store
from tests.support.backups import back_up, backed_up
from wheelsched.services.backup import capture
from wheelsched.services.blobs.names import blob_names

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


async def succeed(node):
    await node.client.jobs.create("q")
    (claimed,) = await node.client.claim("q", wait_s=10)
    await node.client.complete(claimed.lease_token, result="x" * 100_000)
    return claimed.job_id


async def discard(node, job_id):
    await node.client.jobs.discard(job_id, finished=True)
    await node.advance(s=1)


async def blob_count(node):
    return len([name async for name in blob_names(node.node.blobs.objects)])


@pytest.mark.parametrize("is_shared", [False, True])
async def test_a_result_goes_with_its_job_unless_it_is_in_a_shared_store(tmp_path, is_shared):
    async with open_test_node(settings={"blobs": {"url": tmp_path.as_uri()}} if is_shared else None) as node:
        await node.client.queues.put("q", retention_s=3_600)
        discarded, expired = await succeed(node), await succeed(node)
        await discard(node, discarded)
        assert await blob_count(node) == 1 + is_shared and len((await node.client.jobs.get(expired)).result) == 100_000
        await node.advance(s=3_700)
        assert await blob_count(node) == 2 * is_shared


async def test_a_result_stays_until_the_continuous_backup_has_it(tmp_path):
    async with backed_up((tmp_path / "backup").as_uri()) as node:
        with out_of_reach(tmp_path / "backup"):
            await discard(node, await succeed(node))
            assert await blob_count(node) == 1
        await node.advance(s=1)
        assert await blob_count(node) == 0 and len(list(tmp_path.glob("backup/*/blobs/*/default/blob_*"))) == 1


def test_a_result_stays_while_a_one_off_backup_may_have_copied_its_job(tmp_path, call, monkeypatch):
    take_group = capture._take_group

    async def run():
        async def take_between_success_and_discard(folder, group, *arguments):
            job_id = await succeed(node)
            taken = await take_group(folder, group, *arguments)
            await discard(node, job_id)
            return taken

        monkeypatch.setattr(capture, "_take_group", take_between_success_and_discard)
        async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
            await back_up(node, tmp_path / "backup")
            await node.advance(s=1)
            assert await blob_count(node) == 0

    asyncio.run(run())
    assert call("verify", tmp_path / "backup")[0] == 0


@pytest.mark.virtual_time
async def test_a_replicated_result_goes_with_its_job():
    async with open_test_cluster(scheduler={"purge_interval_s": 0.2}) as cluster:
        without_object_store(cluster)
        await cluster.wait_for_format()
        for node in cluster.nodes:
            await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
            (claimed,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 10}))["jobs"]
            await cluster.call(node, "POST", f"/v1/attempts/{claimed['lease_token']}:succeed", "x" * 300_000)
        assert await cluster.face(1).blobs.owners_on_nodes() == {"default"}
        await cluster.call(1, "PUT", "/v1/queues/q", {"retention_s": 0})
        await asyncio.sleep(2)
        assert await cluster.face(1).blobs.owners_on_nodes() == set()
