"""Which timeline, time and files a restore chooses from a continuous backup, and what it says about the rest."""

import asyncio
import json
import random
import shutil
import time
from collections import Counter
from contextlib import closing

import pytest
import yaml

from tests.harness.callers import open_callers
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.node import START_MS, DirectNode, open_test_node
from tests.harness.process import size
from tests.support.backups import back_up, backed_up, restored_node, upload_without_threads, wait_current, wait_for
from wheelsched.core.ids import format_job_id
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.limits import NAME_LENGTH_MAX
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.model.blobs import make_ref
from wheelsched.model.rows import decode_state
from wheelsched.services.backup.continuous import group_writer, layout, pruning, service
from wheelsched.services.backup.continuous.later_jobs import LaterJobs
from wheelsched.store.damage import set_aside
from wheelsched.store.rocks import RocksStore

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    monkeypatch.setattr(pruning, "HEADS_RECENT", 1_000_000)
    upload_without_threads(monkeypatch)


@pytest.fixture
def backup(tmp_path):
    return tmp_path / "backup"


@pytest.fixture
def restore(tmp_path, backup, call):
    """Restore a cluster named prod, and return the ids of its jobs, or None if the command fails, and its output."""
    file, data = tmp_path / "node.yaml", tmp_path / "data"
    file.write_text(yaml.safe_dump({"cluster": {"name": "prod", "group_count": 2}, "node": {"data_dir": str(data)}}))

    def restore(*options, at_ms=None):
        shutil.rmtree(data, ignore_errors=True)
        code, out, error = call("restore", backup, "-c", file, *options, *(() if at_ms is None else ("--at", format_instant(at_ms))))
        if code:
            return None, error
        with closing(RocksStore(data, StoreSettings(), identity=None)) as store:
            return {format_job_id(decode_state(row).job_id) for _, row in store.scan(keys.STATE, b"", b"", 1_000)}, out

    return restore


async def create(node, name, count=6):
    return {(await node.client.jobs.create("q", idempotency_key=f"{name}-{number}")).job_id for number in range(count)}


async def run_cluster(backup, name, first_s, last_s):
    settings = {"backups": {"url": backup.as_uri()}, "cluster": {"name": name, "group_count": 2}}
    async with open_test_node(settings=settings, start_ms=START_MS + first_s * 1_000) as node:
        await wait_for(node, lambda reports: all(report.base_ms for report in reports))
        job_ids = await create(node, f"{name}-{first_s}")
        await node.advance(s=last_s - first_s)
        return node.node.continuous_backups.timeline, job_ids


@pytest.mark.parametrize("name", ["staging", "prod"])
def test_a_copy_that_outlives_production_is_not_restored_in_its_place(backup, restore, name):
    timeline, job_ids = asyncio.run(run_cluster(backup, "prod", 0, 100))
    asyncio.run(run_cluster(backup, name, 50, 200))
    for at_ms in (None, START_MS + 101_000):
        restored, error = restore(at_ms=at_ms)
        assert restored is None and "choose one with --timeline" in error
    for restored, out in (restore("--timeline", timeline), restore(at_ms=START_MS + 49_000)):
        assert restored == job_ids and f"from timeline {timeline} of cluster prod" in out


def test_an_earlier_life_of_the_cluster_does_not_make_a_time_ambiguous(backup, restore):
    asyncio.run(run_cluster(backup, "prod", 0, 100))
    _, job_ids = asyncio.run(run_cluster(backup, "prod", 150, 200))
    assert restore(at_ms=START_MS + 160_000)[0] == job_ids
    assert "after an earlier restore" in restore()[1]


def test_a_trial_that_ended_before_its_first_base_copy_is_not_damage(backup, restore, call):
    _, job_ids = asyncio.run(run_cluster(backup, "prod", 0, 100))
    trial, _ = asyncio.run(run_cluster(backup, "prod", 50, 60))
    shutil.rmtree(backup / f"timeline-{trial}/bases")
    for folder in backup.glob(f"timeline-{trial}/heads/*"):
        for head in sorted(folder.iterdir())[1:]:
            head.unlink()
    code, out, _ = call("verify", backup)
    assert code == 0 and f"timeline {trial} of cluster prod cannot be restored, because its first base copies" in out
    assert call("verify", backup, "--timeline", trial)[0] == 1
    assert restore()[0] == job_ids


def test_the_default_is_the_latest_time_that_all_groups_cover(backup, restore):
    async def record():
        async with backed_up(backup.as_uri()) as node:
            early = await create(node, "early")
            await wait_current(node)
            heads, common_ms = set(backup.glob("*/heads/000/*")), node.now_ms
            await node.advance(s=10)
            return early, await create(node, "late"), heads, common_ms

    early, late, heads, common_ms = asyncio.run(record())
    for head in set(backup.glob("*/heads/000/*")) - heads:  # this group's last uploads did not happen
        head.unlink()
    restored, out = restore()
    assert restored == early and f"restored to {format_instant(common_ms)}\n" in out and "left out" in out
    restored, out = restore("--latest-per-group")
    assert early < restored < early | late and "warning: the groups end at different times" in out
    assert "either --at or" in restore("--latest-per-group", at_ms=common_ms)[1]


def test_a_restore_lists_the_jobs_that_ran_or_were_created_later(backup, restore, tmp_path):
    async def record():
        async with backed_up(backup.as_uri()) as node:

            async def post(path, **body):
                return json.loads(await node.client.request("POST", path, json.dumps(body).encode()))

            async def claim(queue):
                return "/v1/attempts/" + (await post(f"/v1/queues/{queue}:claim"))["jobs"][0]["lease_token"]

            async def run(queue, outcome="succeeded"):
                await post(f"{await claim(queue)}:complete", outcome=outcome)

            jobs = {queue: await post("/v1/jobs", queue=queue) for queue in ("before", "idle", "paid", "failed", "unwanted", "paying")}
            jobs["flow"] = await post("/v1/jobs", queue="flow", tasks={"one": {}, "two": {}})
            jobs["one"] = {"job_id": (await node.client.jobs.list(queue="one")).items[0].job_id}
            await run("before")
            paying = await claim("paying")
            await wait_current(node)
            at_ms = node.now_ms
            await node.advance(s=1)
            jobs |= {queue: await post("/v1/jobs", queue=queue) for queue in ("new", "brief")}
            for queue in ("paid", "brief", "one"):
                await run(queue)
            await run("failed", "fatal_failure")
            await post(f"{paying}:acknowledge")
            await node.client.jobs.cancel(jobs["unwanted"]["job_id"])
            return at_ms, jobs

    at_ms, jobs = asyncio.run(record())
    folder = tmp_path / "data/later-jobs"
    assert f"their ids are in {folder}" in (report := restore(at_ms=at_ms)[1])
    assert "the created ones are lost, and the others will run again" in report
    kinds = {"paid": "succeeded", "one": "succeeded", "failed": "dead", "unwanted": "cancelled", "paying": "started", "flow": "started"}
    kinds |= {"new": "created-unfinished", "brief": "created-finished"}
    assert {str(path.relative_to(folder)): path.read_text() for path in folder.glob("*/*/*")} == {
        f"{kind}/default/{queue}.txt": jobs[queue]["job_id"] + "\n" for queue, kind in kinds.items()
    }
    assert restore("--without-later-jobs", at_ms=at_ms)[0] and not folder.exists()


def backed_up_tenants(backup):
    return open_callers(backup.parent, backups={"url": backup.as_uri()}, cluster={"group_count": 2})


@pytest.mark.parametrize("length", [1, NAME_LENGTH_MAX])
def test_the_lists_allow_any_names_and_do_not_prevent_the_rebuild_of_a_damaged_node(backup, restore, tmp_path, length):
    name, data = "n" * length, tmp_path / "data"

    async def record():
        async with backed_up_tenants(backup) as callers:
            await callers.ok("PUT", f"/v1/tenants/{name}")
            await wait_current(callers.node)
            await callers.node.advance(s=10)
            return await callers.ok("POST", "/v1/jobs", {"queue": name}, tenant=name)

    job = asyncio.run(record())
    restored, out = restore(at_ms=parse_instant(job["created_at"]) - 1_000)
    assert restored == set(), out
    assert [path.read_text() for path in data.glob("later-jobs/**/*.txt")] == [job["job_id"] + "\n"]
    assert set_aside(data)
    RocksStore(data, StoreSettings()).close()


def test_a_tenant_that_is_deleted_between_two_uploads_is_restored_with_its_blobs(backup, restore, call, tmp_path):
    async def record():
        async with backed_up_tenants(backup) as callers:
            node = callers.node
            await wait_current(node)
            for _, uploads in node.node.continuous_backups._writers.values():
                uploads.cancel()  # the next upload is the one when the node stops
            ref = (await callers.ok("POST", "/v1/blobs", b"1", tenant="acme"))["payload_ref"]
            job = await callers.ok("POST", "/v1/jobs", {"queue": "q", "payload_ref": ref}, tenant="acme")
            await node.advance(s=10)
            await callers.ok("DELETE", "/v1/tenants/acme")
            await node.advance(s=20)
            for _ in range(2):
                await node.node.tenants.wipe()
            assert await node.node.blobs.open("acme", ref) is None
            return job

    job = asyncio.run(record())
    restored, out = restore(at_ms=parse_instant(job["created_at"]) + 5_000)
    assert restored == {job["job_id"]}, out
    assert [blob.read_bytes() for blob in tmp_path.glob("data/blobs/*/acme/*")] == [b"1"]
    assert call("verify", backup)[0] == 0


@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
def test_the_original_moves_to_a_new_timeline_when_a_copy_of_its_data_takes_over_the_backup(backup, restore, is_running):
    async def record():
        async with backed_up(backup.as_uri()) as node:
            job_ids, old = await create(node, "both"), node.node.continuous_backups.timeline
            await wait_current(node)
            if not is_running:
                await node.close()
                node.store = node.store.crash(1.0)
            copy = DirectNode(settings=node.settings, seed=5, start_ms=node.now_ms)
            copy.store.write({family: dict(node.store.scan(family, b"", b"", 10_000)) for family in keys.FAMILIES})
            await copy.open()
            await create(copy, "copy")
            await wait_current(copy)
            await copy.close()
            if not is_running:
                await node.open()
            job_ids |= await create(node, "original")
            await wait_for(node, lambda reports: all(report.base_ms and report.timeline != old for report in reports))
            await wait_current(node)
            return node.node.continuous_backups.timeline, job_ids

    timeline, job_ids = asyncio.run(record())
    assert "choose one with --timeline" in restore()[1]
    assert restore("--timeline", timeline)[0] == job_ids


def test_a_single_node_with_a_clusters_replicated_blobs_needs_no_copies_of_them(backup, restore, call, tmp_path):
    async def record():
        settings, ref = {"cluster": {"group_count": 2}}, make_ref(START_MS, bytes(10))
        async with open_test_node(settings=settings) as node:
            await node.while_running(node.node.blobs.replicated.put("default", ref, b"1"))
            job = await node.client.jobs.create("q", payload_ref=ref)
            await back_up(node, tmp_path / "one-off")
        async with restored_node(tmp_path / "one-off", settings=settings | {"backups": {"url": backup.as_uri()}}) as node:
            await wait_current(node)
            await wait_current(node)
        return {job.job_id}

    assert asyncio.run(record()) == restore()[0]
    assert call("verify", backup)[0] == 0
    code, _, error = call("restore", backup, "-c", ClusterProcesses(tmp_path / "cluster", group_count=4).file, "--node", "n1")
    assert code == 0, error


async def record_history(backup, rng):
    """Back up two base copies of each group, log around them and two blobs. Return when each job was created."""
    created = {}
    async with backed_up(backup.as_uri()) as node:
        for step in range(6):
            await node.advance(s=1_000)
            created |= dict.fromkeys(await create(node, step, rng.randint(4, 9)), node.now_ms)
            if step in (1, 4):
                job = await node.client.jobs.create("q", payload_ref=await node.client.put_blob(b"1"), delay_s=86_400)
                created[job.job_id] = node.now_ms
            if step == 2:  # the first blob is needed only for a while
                await node.client.request("PATCH", f"/v1/jobs/{job.job_id}", b'{"payload": 1}')
            await wait_current(node)
            if step == 3:
                await wait_for(node, lambda reports: all(report.base_ms > report.from_ms for report in reports[:2]))
    return created


@pytest.fixture
def small_files(monkeypatch):
    monkeypatch.setattr(group_writer, "BASE_AFTER_BYTES_MIN", 1)
    monkeypatch.setattr(group_writer, "TAIL_BYTES_MAX", 400)


@pytest.mark.usefixtures("small_files")
@pytest.mark.parametrize(
    ("seed", "has_all_files"), [(0, False), *(pytest.param(seed, True, marks=pytest.mark.soak) for seed in range(size("DAMAGE_SEEDS", 2)))]
)
def test_whichever_file_is_lost_every_time_that_verify_offers_can_be_restored(backup, restore, call, seed, has_all_files):
    rng = random.Random(seed)
    created = asyncio.run(record_history(backup, rng))
    for folder in backup.glob("*/heads/*"):  # nothing reads any but the newest two if one file is lost
        for head in sorted(folder.iterdir())[:-2]:
            head.unlink()
    assert call("verify", backup)[0] == 0
    files = sorted(path for path in backup.glob("timeline-*/**/*") if path.is_file())
    one_of_each_kind = {path.relative_to(backup).parts[1]: path for path in rng.sample(files, len(files))}
    assert one_of_each_kind.keys() == {"bases", "blobs", "heads", "log"}
    for path in files if has_all_files else one_of_each_kind.values():
        intact, name = path.read_bytes(), str(path.relative_to(backup))
        position = rng.randrange(len(intact))
        path.write_bytes(intact[:position] + rng.choice([b"", bytes([intact[position] ^ 1]) + intact[position + 1 :]]))
        if rng.random() < 0.5:
            path.unlink()
        code, out, _ = call("verify", backup, "--json")
        ranges = json.loads(out)["timelines"][0]["ranges"]
        assert code == 1 or "/heads/" in name, name
        assert ranges or "/meta/" in name, name  # the meta group has only one base copy
        for first_ms, last_ms in ((parse_instant(each["from"]), parse_instant(each["until"])) for each in ranges):
            for at_ms in (first_ms, rng.randint(first_ms, last_ms), last_ms):
                restored, out = restore(at_ms=at_ms)
                assert restored is not None, (name, out)
                assert {job for job in created if created[job] < at_ms} <= restored <= {job for job in created if created[job] <= at_ms}
        path.write_bytes(intact)


@pytest.mark.usefixtures("small_files")
def test_a_restore_falls_back_to_an_older_base_copy_or_head_and_otherwise_names_the_times_that_are_left(backup, restore):
    created = asyncio.run(record_history(backup, random.Random(0)))
    head = max(backup.glob("*/heads/000/*"))
    chain = layout.decode_file(str(head.relative_to(backup)), head.read_bytes(), layout.GroupHead).chains[-1]
    for path in (next(backup.glob(f"*/bases/000/{chain.bases[-1].id}/*")), head):
        path.write_bytes(b"damaged")
        for options in ([], ["--without-blobs", "--without-later-jobs"]):
            restored, out = restore(*options)
            assert restored == set(created) and str(path.relative_to(backup)) in out
    (segment := max(backup.glob("*/log/000/*"))).write_bytes(b"damaged")
    restored, error = restore()
    assert restored is None and segment.name in error and "choose another time with --at" in error
    assert restore(at_ms=parse_instant(error.split()[-1]))[0]


def test_a_restore_warns_if_a_damaged_file_hides_later_jobs(backup, restore, monkeypatch):
    monkeypatch.setattr(group_writer, "TAIL_BYTES_MAX", 0)

    async def record():
        async with backed_up(backup.as_uri()) as node:
            await wait_current(node)
            at_ms = node.now_ms
            await create(node, "early")
            await wait_for(node, lambda reports: all(each.index == node.node.replicas.applied_index(each.group) for each in reports))
            segments = set(backup.glob("*/log/*/*"))
            await node.advance(s=10)
            await create(node, "late")
            return at_ms, segments

    at_ms, segments = asyncio.run(record())
    assert "warning" not in restore(at_ms=at_ms)[1]
    for segment in set(backup.glob("*/log/*/*")) - segments:
        segment.write_bytes(b"damaged")
    restored, out = restore(at_ms=at_ms)
    assert restored == set() and f"jobs that ran or were created after {format_instant(at_ms)} may not be listed" in out


def test_a_later_upload_does_not_change_what_a_time_restores(backup, restore):
    """Nodes that are restored one after another from a live backup must get the same data."""

    async def record():
        async with backed_up(backup.as_uri()) as node:
            early = await create(node, "early")
            await wait_current(node)
            for _, uploads in node.node.continuous_backups._writers.values():
                uploads.cancel()  # the next upload is the one when the node stops
            files, at_ms = set(backup.rglob("*")), node.now_ms
            await create(node, "in-flight")  # these are stamped within the backup's range, but are not in it yet
            await node.advance(s=10)
            return early, files, at_ms

    early, files, at_ms = asyncio.run(record())
    assert len(restore()[0]) == 2 * len(early)
    later = restore(at_ms=at_ms)[0]
    for head in set(backup.glob("*/heads/*/*")) - files:
        head.unlink()
    assert restore(at_ms=at_ms)[0] == later == early


@pytest.mark.parametrize(
    ("age_s", "has_stopped", "is_warned"), [(50, False, True), (-5, False, True), (600, False, False), (5, True, False)]
)
def test_a_restore_warns_if_the_old_cluster_may_still_be_running(backup, restore, monkeypatch, age_s, has_stopped, is_warned):
    if not has_stopped:
        monkeypatch.setattr("wheelsched.services.backup.continuous.stopped_nodes.StoppedNodes.end_majority", lambda *_: False)
    asyncio.run(run_cluster(backup, "prod", 0, 100))
    monkeypatch.setattr(time, "time_ns", lambda: (START_MS + (100 + age_s) * 1_000) * 1_000_000)
    assert ("so stop it and restore again" in restore()[1]) == is_warned


@pytest.mark.parametrize("lost_count", [1, 2])
@pytest.mark.parametrize("is_damaged", [False, True], ids=["missing", "damaged"])
def test_everything_but_the_lost_blobs_can_be_restored_and_those_are_listed(backup, restore, tmp_path, lost_count, is_damaged):
    async def record():
        async with backed_up(backup.as_uri()) as node:
            jobs = [await node.client.jobs.create("q", payload_ref=await node.client.put_blob(blob)) for blob in (b"1", b"2")]
            await wait_current(node)
            return {job.job_id for job in jobs}

    job_ids, copies = asyncio.run(record()), sorted(backup.glob("*/blobs/*/*/*"))
    for copy in copies[:lost_count]:
        copy.write_bytes(b"damaged") if is_damaged else copy.unlink()
    restored, error = restore()
    assert restored is None and "--skip-missing-blobs" in error
    restored, out = restore("--skip-missing-blobs")
    assert restored == job_ids and [copy for copy in copies if copy.name in out] == copies[:lost_count]
    assert [blob.name for blob in tmp_path.glob("data/blobs/*/*/*")] == [copy.name for copy in copies[lost_count:]]


def test_a_one_off_backup_is_named_as_such_if_a_time_or_timeline_is_given(backup, restore, call):
    async def run():
        async with open_test_node(settings={"cluster": {"name": "prod", "group_count": 2}}) as node:
            job_ids = await create(node, "one-off")
            await back_up(node, backup)
            return job_ids

    job_ids = asyncio.run(run())
    for error in (restore(at_ms=START_MS)[1], restore("--timeline", "00")[1], call("verify", backup, "--timeline", "00")[2]):
        assert "this is a one-off backup" in error and "without --at or --timeline" in error
    assert restore()[0] == job_ids


@pytest.mark.parametrize(("kind", "outcome"), [("succeeded", "they will run again"), ("created-finished", "they are lost")])
def test_a_restore_mentions_only_the_outcomes_that_its_later_jobs_have(kind, outcome):
    assert LaterJobs(0, counts=Counter([kind])).describe_outcome() == outcome
