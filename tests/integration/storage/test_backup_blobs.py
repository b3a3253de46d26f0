"""A one-off backup has the blobs that its jobs use, and `verify` and `restore` fail if one is missing."""

import asyncio
import json
import shutil
from contextlib import closing

import msgspec
import pytest
import yaml

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.node import open_test_node
from tests.harness.objects import mock_bucket
from tests.support.backups import back_up, backed_up, upload_without_threads, wait_current
from wheelsched.core.settings import StoreSettings
from wheelsched.model.keys import META
from wheelsched.model.replicated_blobs import PIECE_BYTES, group_of_blob, piece_key, total_key
from wheelsched.services.backup import capture
from wheelsched.services.backup.continuous import service
from wheelsched.services.backup.format import read_manifest, write_manifest
from wheelsched.store.rocks import RocksStore

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

CLUSTER = {"cluster": {"group_count": 2}}
BLOB = b"1" * (PIECE_BYTES + 1)


async def create_with_blob(node):
    ref = await node.client.put_blob(BLOB)
    await node.client.jobs.create("q", payload_ref=ref)
    return ref


def record(target, **settings):
    """Back up a single node that has a job with a blob, and return the blob's reference."""

    async def run():
        async with open_test_node(settings=CLUSTER | settings) as node:
            ref = await create_with_blob(node)
            await back_up(node, target)
            return ref

    return asyncio.run(run())


@pytest.fixture
def restore(tmp_path, call):
    def restore(source, *options, **settings):
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
        (tmp_path / "node.yaml").write_text(yaml.safe_dump(CLUSTER | {"node": {"data_dir": str(tmp_path / "data")}} | settings))
        return call("restore", source, "-c", tmp_path / "node.yaml", *options)

    return restore


def contents(folder):
    return [path.read_bytes() for path in folder.glob("*/*/blob_*")]


@pytest.mark.parametrize("damage", [lambda path: path.unlink(), lambda path: path.write_bytes(BLOB[:-1] + b"2")], ids=["lost", "altered"])
def test_a_lost_blob_fails_verify_and_restore_unless_it_is_skipped(tmp_path, call, restore, damage):
    ref = record(backup := tmp_path / "backup")
    assert call("verify", backup)[0] == 0
    assert restore(backup)[0] == 0 and contents(tmp_path / "data/blobs") == [BLOB]
    damage(next(backup.glob("blobs/*/*/*")))
    code, out, _ = call("verify", backup)
    assert code == 1 and ref in out
    code, _, error = restore(backup)
    assert code == 1 and ref in error and "--skip-missing-blobs" in error and not (tmp_path / "data").exists()
    assert json.loads(restore(backup, "--skip-missing-blobs", "--json")[1])["missing_blobs"] == [ref]
    assert contents(tmp_path / "data/blobs") == []


def test_an_earlier_releases_backup_is_whole_once_the_blobs_have_been_copied_into_it(tmp_path, call, restore):
    ref = record(backup := tmp_path / "backup")
    write_manifest(backup, msgspec.structs.replace(read_manifest(backup), blobs=()))
    (backup / "blobs").rename(tmp_path / "blobs")
    for code, out, error in (call("verify", backup), restore(backup)):
        assert code == 1 and ref in out + error and "copy the folder `blobs`" in out + error
    assert call("verify", backup, "--blobs-url", (tmp_path / "blobs").as_uri())[0] == 0
    (tmp_path / "blobs").rename(backup / "blobs")
    assert call("verify", backup)[0] == 0
    assert restore(backup)[0] == 0 and contents(tmp_path / "data/blobs") == [BLOB]


def test_a_backup_in_a_bucket_has_its_blobs(tmp_path, call, restore, monkeypatch):
    with mock_bucket(monkeypatch):
        record("s3://bucket/nightly")
        assert call("verify", "s3://bucket/nightly")[0] == 0
        assert restore("s3://bucket/nightly")[0] == 0 and contents(tmp_path / "data/blobs") == [BLOB]


def test_the_blobs_go_where_the_new_cluster_keeps_them(tmp_path, call, restore):
    ref = record(backup := tmp_path / "backup")
    assert restore(backup, blobs={"url": (tmp_path / "shared").as_uri()})[0] == 0
    assert contents(tmp_path / "shared") == [BLOB] and not (tmp_path / "data/blobs").exists()
    cluster = ClusterProcesses(tmp_path / "cluster", group_count=4)
    assert call("restore", backup, "-c", cluster.file, "--node", "n2")[0] == 0
    group = group_of_blob("default", ref, 4)
    with closing(RocksStore(cluster.nodes["n2"].data_dir, StoreSettings(), identity=None)) as store:
        assert b"".join(store.get(META, piece_key(group, "default", ref, index)) for index in (0, 1)) == BLOB
        assert int.from_bytes(store.get(META, total_key(group, "default"))) == len(BLOB)


@pytest.mark.parametrize("is_replicated", [False, True], ids=["local", "replicated"])
def test_a_blob_that_is_uploaded_during_the_backup_is_included(tmp_path, call, monkeypatch, is_replicated):
    take_group = capture._take_group

    async def run():
        async def take_after_creating(folder, group, *arguments):
            for number in range(20 if group == 1 else 0):  # some have the blob in the group that has been copied, and the job in this one
                await node.client.jobs.create("q", payload_ref=await node.client.put_blob(b"%d" % number), idempotency_key=str(number))
            return await take_group(folder, group, *arguments)

        monkeypatch.setattr(capture, "_take_group", take_after_creating)
        async with open_test_node(settings=CLUSTER) as node:
            if is_replicated:
                node.node.blobs.objects = None
            return await back_up(node, tmp_path / "backup")

    assert asyncio.run(run()).blobs and call("verify", tmp_path / "backup")[0] == 0


@pytest.mark.parametrize("is_continuous", [False, True], ids=["one-off", "continuous"])
def test_verify_looks_for_the_blobs_in_blobs_url(tmp_path, call, restore, monkeypatch, is_continuous):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    upload_without_threads(monkeypatch)
    backup, blobs = tmp_path / "backup", {"url": (tmp_path / "blobs").as_uri()}

    async def record_continuously():
        async with backed_up(backup.as_uri(), blobs=blobs) as node:
            ref = await create_with_blob(node)
            await wait_current(node)
            return ref

    ref = asyncio.run(record_continuously()) if is_continuous else record(backup, blobs=blobs)
    assert call("verify", backup)[0] == 0 and restore(backup, blobs=blobs)[0] == 0
    assert is_continuous or f"set blobs.url to {blobs['url']}" in restore(backup)[2]
    (tmp_path / "blobs").rename(tmp_path / "moved")
    code, out, _ = call("verify", backup)
    assert code == 1 and ref in out
    assert call("verify", backup, "--blobs-url", (tmp_path / "moved").as_uri())[0] == 0
