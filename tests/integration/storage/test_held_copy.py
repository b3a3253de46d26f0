"""A restored copy that is on hold shares production's object storage without changing it."""

import asyncio

import pytest

from tests.harness.node import open_test_node
from tests.support.backups import back_up, restored_node, upload_without_threads
from wheelsched.core.errors import Unavailable
from wheelsched.model import keys, tenants
from wheelsched.services.backup.continuous import service


async def body():
    yield b"an invoice"


def contents(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.blocking_allowed
@pytest.mark.parametrize("shared", [("blobs",), ("blobs", "backups", "archive")], ids="+".join)
async def test_nothing_that_is_done_in_a_held_copy_changes_productions_blobs_or_backups(tmp_path, monkeypatch, shared):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    upload_without_threads(monkeypatch)
    bucket = tmp_path / "bucket"
    settings = {"cluster": {"group_count": 2}} | {name: {"url": (bucket / name).as_uri()} for name in shared}
    async with open_test_node(settings=settings) as production:
        await production.while_running(production.node.tenants.put("acme", tenants.TenantRow()))
        await production.node.blobs.put("acme", body())
        job = await production.client.jobs.create("q", payload_ref=await production.client.put_blob(b"1"), delay_s=60)
        await back_up(production, tmp_path / "copy")

    async with restored_node(tmp_path / "copy", hold=True, settings=settings) as copy:
        before = contents(bucket)
        assert sum("blobs" in path.parts and path.name.startswith("blob_") for path in before) == 2
        await copy.client.queues.put("q", retention_s=0)
        await copy.client.jobs.cancel(job.job_id)
        await copy.client.tenants.delete("acme")
        while copy.store.get(keys.META, tenants.tenant_key("acme")) is not None:
            await copy.node.tenants.wipe()
            await asyncio.sleep(0)
        await copy.advance(s=30 * 86_400)
        assert contents(bucket) == before
        with pytest.raises(Unavailable, match="cluster release"):
            await copy.node.blobs.put("default", body())
    assert contents(bucket) == before
