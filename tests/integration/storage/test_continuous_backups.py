"""Continuous backups of a single node to a directory: the commands, damaged files, blobs, and copies of a data directory."""

import asyncio
import json
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from tests.formats.fixtures import extract
from tests.harness.backups import rebuild_all
from tests.harness.node import START_MS, open_test_node
from tests.harness.objects import mock_bucket, names_in, s3_error
from tests.support.backups import backed_up, wait_current, wait_for
from wheelsched.core.errors import Unavailable
from wheelsched.core.instants import format_instant
from wheelsched.core.settings import SettingsError, StoreSettings
from wheelsched.model import keys, tenants
from wheelsched.model.blobs import result_blob
from wheelsched.model.promotion import PROMOTION_LETTER
from wheelsched.model.rows import decode_done, decode_state
from wheelsched.runtime.config import load_settings
from wheelsched.services.backup.continuous import layout, rebuild, service
from wheelsched.services.backup.continuous.timelines import read_timelines
from wheelsched.store import sorted_loader
from wheelsched.store.format import directory_format
from wheelsched.store.object_store import ObjectStore
from wheelsched.store.raftlog import stored_groups
from wheelsched.store.rocks import RocksStore

DAY_S = 86_400
# Written by `record` of an earlier release, in layout version 1 and data format 2. Every later release must restore it.
RECORDED = Path(__file__).parents[2] / "formats/continuous-layout-1.tar.xz"


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)


async def record(folder):
    """Back up a node that creates ten jobs at each of the seconds 10, 20 and 30, and a blob with the last ten."""
    async with backed_up(folder.as_uri(), cluster={"group_count": 2}) as node:
        for second in (10, 20, 30):
            await node.advance(to=START_MS + second * 1_000)
            for number in range(10):
                await node.client.jobs.create(
                    "q", "x" * (70_000 if (second, number) == (30, 0) else 1), idempotency_key=f"{second}-{number}"
                )
            await wait_current(node)


@pytest.fixture
def recorded(tmp_path):
    extract(RECORDED, tmp_path / "backup")
    return tmp_path / "backup"


@pytest.fixture
def restore(tmp_path, call):
    file = tmp_path / "node.yaml"
    file.write_text(yaml.safe_dump({"cluster": {"group_count": 2}, "node": {"data_dir": str(tmp_path / "data")}}))
    return lambda *arguments: call("restore", *arguments, "-c", file)


def at(second):
    return format_instant(START_MS + round(second * 1_000))


def restored_rows(tmp_path, family=keys.STATE):
    store = RocksStore(tmp_path / "data", StoreSettings(), identity=None)
    try:
        return store.scan(family, b"", b"", 1_000)
    finally:
        store.close()


@pytest.mark.slow
@pytest.mark.parametrize(("second", "count"), [(9.999, 0), (20.001, 20), (29.999, 20), (None, 30)])
def test_the_recorded_backup_is_restored_to_the_chosen_time(recorded, restore, tmp_path, second, count):
    code, out, error = restore(recorded, *(() if second is None else ("--at", at(second))))
    assert code == 0 and out.startswith(f"restored to {at(second or 31)}\n"), error
    assert [decode_state(row).queue for _, row in restored_rows(tmp_path)] == ["q"] * count
    assert [blob.stat().st_size for blob in tmp_path.glob("data/blobs/*/*/*")] == [70_002] * (second is None)


@pytest.mark.slow
@pytest.mark.blocking_allowed
async def test_a_large_result_is_restored_with_its_blob(restore, tmp_path):
    async with backed_up((tmp_path / "backup").as_uri(), cluster={"group_count": 2}) as node:
        await node.client.jobs.create("q")
        (claimed,) = await node.client.claim("q", wait_s=10)
        await node.client.complete(claimed.lease_token, result="x" * 100_000)
        await wait_current(node)
    code, _, error = await asyncio.to_thread(restore, tmp_path / "backup")
    assert code == 0, error
    (blob,) = tmp_path.glob("data/blobs/*/*/*")
    ((_, row),) = restored_rows(tmp_path, keys.DONE)
    assert result_blob(decode_done(row).result) == (blob.name, blob.stat().st_size)


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_a_large_group_is_replayed_on_disk(recorded, restore, tmp_path, monkeypatch):
    monkeypatch.setattr(rebuild, "IN_MEMORY_BYTES_MAX", 1_000)
    assert restore(recorded)[0] == 0
    assert len(restored_rows(tmp_path)) == 30


@pytest.mark.slow
@pytest.mark.blocking_allowed
@pytest.mark.parametrize("second", [9.999, 20.001, 31])
def test_a_replay_into_the_data_directory_gives_the_same_rows_as_one_through_files(recorded, restore, tmp_path, monkeypatch, second):
    """A backup with blobs goes through files."""
    written, write = [], rebuild._write_group_file
    monkeypatch.setattr(rebuild, "_write_group_file", lambda group, folder: written.append(group.replica.group) or write(group, folder))
    monkeypatch.setattr(sorted_loader, "FILE_ROW_BYTES_MIN", 1)
    results = []
    for options, groups in (((), [0, 1, keys.META_GROUP]), (["--without-blobs"], [keys.META_GROUP])):
        written.clear()
        assert restore(recorded, "--at", at(second), *options)[0] == 0 and written == groups
        with closing(RocksStore(tmp_path / "data", StoreSettings(), identity=None)) as store:
            rows = [store.scan(family, b"", b"", 1_000) for family in keys.STATE_FAMILIES]
            results.append((rows, stored_groups(store), directory_format(store)))
        shutil.rmtree(tmp_path / "data")
    assert results[0] == results[1]


@pytest.mark.slow
def test_a_replayed_group_forgets_the_old_clusters_forced_promotion(recorded, restore, tmp_path, monkeypatch):
    key, replay_into = keys.group_prefix(0) + PROMOTION_LETTER, rebuild.TimelineReader.replay_into

    async def replay_promoted(self, store, group, at_ms):
        state = await replay_into(self, store, group, at_ms)
        store.write({keys.META: {key: b"promotion"} if group == 0 else {}})
        return state

    monkeypatch.setattr(rebuild.TimelineReader, "replay_into", replay_promoted)
    assert restore(recorded, "--without-blobs")[0] == 0
    assert key not in dict(restored_rows(tmp_path, keys.META))


@pytest.mark.slow
def test_a_restore_that_loses_the_bucket_keeps_its_finished_groups(recorded, restore, tmp_path, monkeypatch):
    read, lost, get = [], ["/log/001/"], ObjectStore.get

    async def get_unless_lost(self, name):
        read.append(name)
        if any(folder in name for folder in lost):
            raise Unavailable("the bucket is unreachable")
        return await get(self, name)

    monkeypatch.setattr(ObjectStore, "get", get_unless_lost)
    code, _, error = restore(recorded, "--without-blobs")
    assert code == 1 and "unreachable" in error and not (tmp_path / "data" / "db").exists()
    read.clear(), lost.clear()
    assert restore(recorded, "--without-blobs")[0] == 0 and len(restored_rows(tmp_path)) == 30
    assert {name.split("/")[2] for name in read if "/heads/" not in name} == {"001", "meta"}


@pytest.mark.slow
def test_a_time_outside_the_range_is_rejected_with_the_range_that_list_shows(recorded, restore, call, tmp_path):
    (timeline,) = json.loads(call("backups", "list", recorded.as_uri(), "--json")[1])["timelines"]
    (listed,) = timeline["ranges"]
    assert listed["until"] == at(31) and listed["from"] in call("backups", "list", recorded)[1]
    for second in (-1, 31.001):
        code, _, error = restore(recorded, "--at", at(second))
        assert code == 1 and f"does not cover {at(second)}" in error and f"from {listed['from']} to {at(31)}" in error
    assert f"choose from {timeline['timeline']}" in restore(recorded, "--timeline", "00")[2]
    assert "no continuous backup" in restore(tmp_path / "nothing", "--at", at(20))[2]
    assert not (tmp_path / "data").exists() and not (tmp_path / "nothing").exists()


DAMAGES = {
    "missing": lambda path, _other: path.unlink(),
    "truncated": lambda path, _other: path.write_bytes(path.read_bytes()[:-1]),
    "emptied": lambda path, _other: path.write_bytes(b""),
    "altered": lambda path, _other: path.write_bytes((data := path.read_bytes())[:50] + bytes([data[50] ^ 1]) + data[51:]),
    "replaced": lambda path, other: shutil.copyfile(other, path),
}


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGES)
def test_verify_and_restore_name_any_damaged_file_and_change_nothing(recorded, restore, call, tmp_path, damage):
    assert call("verify", recorded)[0] == 0
    files = sorted(path for path in recorded.rglob("*") if path.is_file())
    assert {path.relative_to(recorded).parts[1] for path in files} == {"bases", "blobs", "heads", "log"}
    for number, path in enumerate(files):
        intact, name = path.read_bytes(), str(path.relative_to(recorded))
        if damage == "missing":  # nothing records the full names of these two
            name = name.rpartition("/")[0] if "/heads/" in name else path.name if "/blobs/" in name else name
        DAMAGES[damage](path, files[number - 1])
        code, out, _ = call("verify", recorded, "--json")
        (fault,) = json.loads(out)["faults"]
        assert code == 1 and name in fault
        for options in [()] if "blobs" in path.parts else [(), ["--without-blobs"]]:
            code, _, error = restore(recorded, *options)
            assert code == 1 and name in error
            assert not (tmp_path / "data").exists()
        path.write_bytes(intact)


def test_a_mistyped_file_url_is_named_and_not_created(call, tmp_path):
    code, _, error = call("verify", (tmp_path / "typo").as_uri())
    assert code == 1 and f"{tmp_path / 'typo'} is not a directory" in error
    assert not (tmp_path / "typo").exists()


@pytest.mark.slow
def test_a_lost_blob_does_not_prevent_a_restore_without_blobs(recorded, restore, tmp_path):
    next(recorded.glob("*/blobs/*/*/*")).unlink()
    assert "--without-blobs" in restore(recorded)[2]
    assert restore(recorded, "--without-blobs")[0] == 0 and len(restored_rows(tmp_path)) == 30


def test_a_newer_layout_is_refused(recorded, restore):
    path = next(recorded.glob("*/heads/meta/*"))
    name = str(path.relative_to(recorded))
    path.write_bytes(layout.seal(name, b"", layout.LAYOUT_VERSION + 1))
    assert f"{name} has layout version {layout.LAYOUT_VERSION + 1}" in restore(recorded)[2]


def test_a_replay_that_differs_from_the_leader_is_refused(recorded, restore, monkeypatch):
    monkeypatch.setattr(layout, "counters_of", lambda _state: [0])
    assert "gives another result than it did on its leader" in restore(recorded)[2]


@pytest.mark.slow
def test_this_release_writes_what_it_restores(tmp_path, restore):
    asyncio.run(record(tmp_path / "backup"))
    assert restore(tmp_path / "backup")[0] == 0
    assert len(restored_rows(tmp_path)) == 30 and len(list(tmp_path.glob("data/blobs/*/*/*"))) == 1


@pytest.mark.slow
async def test_a_tenant_that_was_deleted_after_another_groups_backup_ends_stays_deleted(tmp_path):
    url = (tmp_path / "backup").as_uri()
    async with backed_up(url) as node:
        await node.while_running(node.node.tenants.put("acme", tenants.TenantRow()))
        await node.advance(s=10)
        await wait_current(node)
        (early,) = await read_timelines(ObjectStore(url, ""))
        await node.advance(s=10)
        await node.client.tenants.delete("acme")
        while node.store.get(keys.META, tenants.tenant_key("acme")) is not None:
            await node.node.tenants.wipe()
            await asyncio.sleep(0)
        await node.advance(s=10)
        await wait_current(node)
    (timeline,) = await read_timelines(objects := ObjectStore(url, ""))
    for expected in ((), ("acme",)):
        rebuilt = await rebuild_all(rebuild.TimelineReader(objects, timeline), tmp_path)
        assert rebuilt.manifest.deleted_tenants == expected
        timeline.heads[0] = early.heads[0]


@pytest.mark.slow
async def test_a_restore_passes_a_time_when_the_clock_was_ahead(tmp_path):
    url = (tmp_path / "backup").as_uri()
    async with backed_up(url) as node:
        true_ms = node.now_ms
        await node.advance(s=3_600)
        await node.create("q")
        await wait_current(node)
        node.clock._now_ms -= 3_590_000
        node.clock._start_ms -= 3_590_000  # the monotonic time stays
        await wait_for(node, lambda reports: all(true_ms + 10_000 < report.base_ms < true_ms + 20_000 for report in reports))
        await node.create("q")
        await node.advance(s=10)
        await wait_current(node)
    new, old = await read_timelines(objects := ObjectStore(url, ""))
    assert old.covers(true_ms + 1_800_000)  # The step back has not cut it.
    rebuilt = await rebuild_all(rebuild.TimelineReader(objects, new), tmp_path, node.now_ms)
    assert len(rebuilt.job_ids) == 2


@pytest.mark.slow
async def test_a_blob_outlives_its_last_job_by_the_backups_retention(tmp_path):
    url = (tmp_path / "blobs").as_uri()
    async with backed_up((tmp_path / "backup").as_uri(), blobs={"url": url}) as node:
        await node.client.queues.put("q", retention_s=1)
        ref = await node.client.put_blob(b"1")
        job = await node.client.jobs.create("q", payload_ref=ref, delay_s=100 * DAY_S)
        await node.advance(s=10 * DAY_S)
        await node.client.jobs.cancel(job.job_id)
        for days in (1, 6):
            await node.advance(s=days * DAY_S)
            assert await node.client.get_blob(ref) == b"1"
        await node.advance(s=DAY_S)
        assert names_in(url) == []


@pytest.mark.slow
async def test_the_copy_of_a_local_blob_is_pruned_later_than_the_blob(tmp_path):
    async with backed_up(tmp_path.as_uri()) as node:
        await node.client.put_blob(b"1")
        await wait_current(node)
        for days, count in ((3, 2), (8, 0)):  # the copy and the marker that says since when it is unused
            await node.advance(s=days * DAY_S)
            await wait_for(node, lambda _, count=count: sum("/blobs/" in name for name in names_in(tmp_path.as_uri())) == count)


@pytest.mark.slow
async def test_a_rejected_request_is_reported_without_the_credentials(monkeypatch, capfd, caplog):
    with mock_bucket(monkeypatch) as bucket:
        monkeypatch.setenv("AWS_SESSION_TOKEN", "secret-session-token")
        bucket.intercept = lambda _: s3_error(403, "SignatureDoesNotMatch", "<Request>x-amz-security-token:secret-session-token</Request>")
        async with open_test_node(settings={"backups": {"url": "s3://bucket/backups"}, "cluster": {"group_count": 1}}) as node:
            await wait_for(node, lambda reports: all(report.error for report in reports))
            await node.create("q")
            status = await node.client.request("GET", "/v1/backups/continuous")
    assert json.loads(status)["state"] == "behind" and "SignatureDoesNotMatch" in json.loads(status)["error"]
    logs = "".join(capfd.readouterr()) + caplog.text
    assert "backup_upload_failed" in logs and "secret-session-token" not in logs + status.decode()


@pytest.mark.slow
async def test_folder_markers_in_a_bucket_do_not_stop_the_pruning(monkeypatch):
    with mock_bucket(monkeypatch) as bucket:
        async with backed_up("s3://bucket") as node:
            with bucket.lock:
                bucket.objects |= {key.rsplit("/", 2)[0] + "/": b"" for key in bucket.objects}
            writer, _ = node.node.continuous_backups._writers[0]
            writer.end_base(None)
            await writer.prune(is_stalled=False)


async def test_the_status_says_when_backups_are_off():
    async with open_test_node() as node:
        status = json.loads(await node.client.request("GET", "/v1/backups/continuous"))
    assert (status["state"], status["url"], status["groups"]) == ("off", None, [])


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"backups.url": "s3://key:hunter2@bucket/backups"}, "contains credentials"),
        ({"backups.url": "/var/backups"}, "must have the form"),
        ({"backups.url": "s3://bucket/blobs/backups", "blobs.url": "s3://bucket/blobs"}, "within blobs.url"),
    ],
)
def test_an_unusable_url_is_rejected_without_quoting_it(settings, problem):
    with pytest.raises(SettingsError, match=problem) as rejected:
        load_settings(None, overrides=settings)
    assert "hunter2" not in str(rejected.value)


def test_a_url_without_a_backup_is_named_instead_of_the_download_directory(call, restore, tmp_path):
    (tmp_path / "typo").mkdir()
    url = (tmp_path / "typo").as_uri()
    assert f"{url} has no manifest.json" in restore(url)[2]
    assert f"{url} has no manifest.json" in call("verify", url)[1]
