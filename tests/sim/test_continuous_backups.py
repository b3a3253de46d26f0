"""Continuous backups of a simulated cluster, through crashes at every step of an upload, elections and outages of the bucket."""

import asyncio
import dataclasses
import random
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

import pytest
from msgspec.structs import replace

from tests.harness.backups import SimulatedBucket, rebuild_all
from tests.harness.cluster import TestCluster
from tests.harness.http import call
from tests.harness.process import size
from tests.harness.seeds import fresh_seeds
from tests.harness.virtual_cluster import Down, Gone, Watcher
from tests.harness.virtual_loop import OWNER
from wheelsched.core.errors import Unavailable, WheelschedError
from wheelsched.core.ids import parse_job_id
from wheelsched.core.instants import parse_instant
from wheelsched.core.settings import BackupSettings
from wheelsched.model.backups import DATA_ID_KEY
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.model.keys import META_GROUP
from wheelsched.services.backup.continuous import group_writer, layout, pruning, service
from wheelsched.services.backup.continuous.verification import verify
from wheelsched.services.backup.format import BackupUnusable

pytestmark = [pytest.mark.virtual_time, pytest.mark.blocking_allowed]

GROUP_COUNT, LAG_S = 2, 2
STEPS = ("list heads", "get heads", "put log", "put bases", "put heads", "delete heads", "list log", "delete log", "delete bases")


def group_folder(group):
    return layout.folder_of("", "", group).split("/")[2]


def digest_of(rows):
    """Hash a group's rows, apart from the data id, which a restore also gives to earlier times."""
    return hash(tuple(row for row in rows if row[0] != DATA_ID_KEY))


class Scene(Watcher):
    """A cluster under load that backs up to `bucket`, and what a restore must contain."""

    def __init__(self, cluster, bucket, folder):
        self.cluster, self.bucket, self.folder = cluster, bucket, folder
        self.rng = random.Random(cluster.seed)
        self.digests = {}  # of the rows, by (group, index)
        self.jobs = {}  # when each create was sent and acknowledged
        self.is_loaded = self.is_watching = True

    def on_applied(self, node, group, index):
        if self.is_watching and (group, index) not in self.digests:
            self.digests[group, index] = digest_of(node.state_rows(group))

    async def load(self):
        while True:
            await asyncio.sleep(self.rng.uniform(0, 0.6))
            if self.is_loaded:
                with suppress(WheelschedError, Down, Gone):
                    await self.rng.choice(list(self.cluster.nodes.values())).call(self._work, within_s=1)

    async def _work(self, node):
        sent_ms = self.cluster.true_ms()
        job = await call(node, "POST", "/v1/jobs", {"queue": "q", "payload": self.rng.randbytes(20).hex()})
        self.jobs[parse_job_id(job["job_id"])] = sent_ms, self.cluster.true_ms()
        if self.rng.random() < 0.3:
            for claimed in (await call(node, "POST", "/v1/queues/q:claim", {"max": 2}))["jobs"]:
                await call(node, "POST", f"/v1/attempts/{claimed['lease_token']}:complete", {"outcome": "succeeded"})

    async def status(self, node=None):
        return await self.cluster.call(node or self.cluster.up()[0].node_id, "GET", "/v1/backups/continuous")

    async def wait_led(self):
        async with asyncio.timeout(60):
            while not all(map(self.cluster.acting, self.cluster.groups)):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def wait_current(self):
        """Wait until the backup has everything that was acknowledged before this call."""
        now_ms = self.cluster.true_ms()
        async with asyncio.timeout(60):
            while True:
                await asyncio.sleep(0.5)
                timeline = (await self.bucket.frozen()).timeline if self.bucket.files else None
                if timeline and not timeline.faults and timeline.ranges and timeline.ranges[-1][1] > now_ms:
                    return timeline

    async def check(self, *, restores=1):
        """Check that the bucket is intact as it is, and that restores have the rows that the cluster had."""
        reader = await self.bucket.frozen()
        assert await verify(reader) == []
        assert self.bucket.overwritten == []
        for at_ms in [None, *(self.rng.randint(*self.rng.choice(reader.timeline.ranges)) for _ in range(restores))]:
            rebuilt = await rebuild_all(reader, self.folder, at_ms)
            for group, state in rebuilt.states.items():
                assert digest_of(rebuilt.rows[group]) == self.digests[group, state.applied_index]
            first_ms, last_ms = reader.timeline.ends_ms if at_ms is None else (at_ms, at_ms)
            assert {job for job, (_, acknowledged_ms) in self.jobs.items() if acknowledged_ms < first_ms} <= rebuilt.job_ids
            if at_ms is not None:
                assert not {job for job, (sent_ms, _) in self.jobs.items() if sent_ms > last_ms} & rebuilt.job_ids

    async def has_gap(self):
        return any(len(head.chains) > 1 for head in (await self.bucket.frozen()).timeline.heads.values())

    async def restart(self, node):
        await self.cluster.nodes[node].crash(self.rng.random())
        await asyncio.sleep(self.rng.uniform(0, 2))
        await self.cluster.nodes[node].start()


@pytest.fixture
def open_scene(monkeypatch, tmp_path):
    monkeypatch.setattr(layout, "FILE_BYTES", 2_000)
    monkeypatch.setattr(group_writer, "READ_BYTES", 600)
    monkeypatch.setattr(group_writer, "BASE_AFTER_BYTES_MIN", 60_000)
    monkeypatch.setattr(group_writer, "TAIL_BYTES_MAX", 500)
    monkeypatch.setattr(group_writer, "HEADS_PER_PRUNING", 3)
    monkeypatch.setattr(pruning, "HEADS_RECENT", 2)

    @asynccontextmanager
    async def open_scene(seed=0, *, keep_s=3_600, bucket=None, format_max=0, **replica_settings):
        bucket = bucket or SimulatedBucket(seed=seed)
        bucket.delay_s = 0.03
        monkeypatch.setattr(service, "open_bucket", lambda _url: bucket)
        cluster = TestCluster(3, seed=seed, settings={"cluster": {"group_count": GROUP_COUNT, "format_max": format_max}}, latency_ms=2)
        cluster.settings = replace(
            cluster.settings,
            backups=BackupSettings(url="s3://bucket", lag_max_s=LAG_S, keep_s=keep_s),
            blobs=replace(cluster.settings.blobs, url="memory:///"),
        )
        # Logs are this short so that a follower would drop entries that are not backed up yet, unless it waits for the backup.
        cluster.replica_settings = dataclasses.replace(cluster.replica_settings, tick_ms=100, compact_entries=2, **replica_settings)
        scene = cluster.watcher = Scene(cluster, bucket, tmp_path)
        for node in cluster.nodes.values():
            await node.start()
        load = asyncio.create_task(scene.load())
        try:
            await scene.wait_led()
            yield scene
            assert not load.done()
            assert cluster.loop.failures == []
        finally:
            load.cancel()
            await cluster.close()

    return open_scene


@pytest.mark.parametrize("is_applied", [False, True], ids=["before", "after"])
async def test_a_crash_at_each_step_of_an_upload_loses_nothing_and_leaves_no_gap(open_scene, is_applied):
    async with open_scene(keep_s=4) as scene:
        await scene.wait_current()
        for step in STEPS:
            reached = asyncio.get_running_loop().create_future()

            def on_request(request, applied, step=step, reached=reached):
                if (request.step, applied) == (step, is_applied) and not reached.done() and scene.cluster.nodes[request.node].is_up:
                    reached.set_result(request.node)

            scene.bucket.on_request = on_request
            if step == "get heads":  # only a new leader reads a head
                await scene.restart(scene.cluster.leader_of(0))
            node = await asyncio.wait_for(reached, 60)
            await scene.cluster.nodes[node].crash(scene.rng.random())
            await scene.check(restores=0)
            await scene.wait_current()
            await scene.cluster.nodes[node].start()
            await scene.check()
            assert not await scene.has_gap(), step


@pytest.mark.parametrize("number", range(size("BACKUP_SEEDS", 2)))
async def test_restores_are_exact_through_crashes_partitions_pauses_and_failing_requests(open_scene, number):
    seed = fresh_seeds(number + 1)[-1]  # not a parameter, because all pytest workers must collect the same tests
    print(f"seed {seed}")
    async with open_scene(seed, keep_s=random.Random(seed).choice((5, 3_600))) as scene:
        await scene.wait_current()
        cluster, rng = scene.cluster, scene.rng
        scene.bucket.failure_rate = 0.05
        for _ in range(10):
            node, fault = rng.randint(1, 3), rng.choice(("crash", "isolate", "pause", "outage"))
            if fault == "crash":
                await scene.restart(node)
            elif fault == "isolate":
                cluster.isolate(node)
            elif fault == "pause":
                cluster.loop.pause(node)
            scene.bucket.is_down = fault == "outage"
            await asyncio.sleep(rng.uniform(0.5, 4))
            cluster.heal()
            cluster.loop.resume(node)
            scene.bucket.is_down = False
            await asyncio.sleep(rng.uniform(0, 2))
            assert await verify(await scene.bucket.frozen()) == []
        scene.bucket.failure_rate = 0
        await scene.wait_current()
        await scene.check(restores=5)
        assert not await scene.has_gap()
        await asyncio.sleep(LAG_S)
        assert [(status := await scene.status())["state"], status["error"]] == ["current", None]


@pytest.mark.parametrize("step", ["put log", "put heads", "delete heads", "list log"])
async def test_a_leader_that_wakes_up_deposed_in_the_middle_of_an_upload_damages_nothing(open_scene, step):
    async with open_scene(keep_s=4) as scene:
        await scene.wait_current()
        paused = []

        def on_request(request, _is_applied):
            if request.step == step and not paused:
                paused.append(request.node)
                scene.cluster.loop.pause(request.node)

        scene.bucket.on_request = on_request
        await asyncio.sleep(15)
        before = (await scene.bucket.frozen()).timeline.ends_ms[0]
        scene.cluster.loop.resume(*paused)
        for _ in range(5):
            await asyncio.sleep(0.05)
            reader = await scene.bucket.frozen()
            assert reader.timeline.ends_ms[0] >= before and await verify(reader) == []
        await scene.wait_current()
        await scene.check()
        assert (await scene.status())["error"] is None


async def test_a_leader_that_got_its_group_as_a_snapshot_fetches_the_entries_that_it_lacks(open_scene):
    async with open_scene() as scene:
        await scene.wait_current()
        cluster = scene.cluster
        scene.bucket.is_down = True
        await asyncio.sleep(5)
        leader = cluster.leader_of(0)
        successor = cluster.others(leader)[0]
        replicas = cluster.face(successor).replicas
        replicas._compactor._drop_entries(replicas.replicas[0], replicas.applied_index(0))
        cluster.face(leader).replicas.transfer(0, successor)
        await asyncio.sleep(1)
        assert cluster.leader_of(0) == successor
        scene.bucket.is_down = False
        await scene.wait_current()
        assert not await scene.has_gap()
        await scene.check()


async def test_a_long_outage_stops_no_job_and_keeps_the_log_bounded_and_a_base_copy_ends_the_gap(open_scene):
    async with open_scene(log_bytes_max=6_000) as scene:
        await scene.wait_current()
        await asyncio.sleep(3)
        scene.bucket.is_down = True
        down_ms, count = scene.cluster.true_ms(), len(scene.jobs)
        await asyncio.sleep(30)
        assert len(scene.jobs) > count + 50
        for node in scene.cluster.up():
            assert sum(node.face.replicas.status(group).log_bytes for group in scene.cluster.groups) < 2 * 6_000
        status = await scene.status()
        assert status["state"] == "behind" and "the bucket is down" in status["error"] and status["lag_s"] > 29
        samples = [sample for node in scene.cluster.up() for sample in node.face.continuous_backups.samples()]
        assert max(value for name, _, value in samples if name == "backup_lag_seconds") > 29
        assert sum(value for name, _, value in samples if name == "backup_groups_failing") == GROUP_COUNT + 1

        scene.bucket.is_down = False
        timeline = await scene.wait_current()
        assert len(timeline.ranges) == 2 and timeline.ranges[0][1] > down_ms - LAG_S * 1_000
        await scene.check(restores=5)
        with pytest.raises(BackupUnusable, match=r"does not cover .* can be restored from \S+ to \S+ and from \S+ to \S+$"):
            await rebuild_all(await scene.bucket.frozen(), scene.folder, down_ms + 10_000)


async def test_an_idle_group_stays_current_without_uploading_data(open_scene):
    async with open_scene() as scene:
        await asyncio.sleep(5)
        scene.is_loaded = False
        await scene.wait_current()
        await asyncio.sleep(LAG_S * 2)
        scene.bucket.written.clear()
        for _ in range(20):
            await asyncio.sleep(0.5)
            assert (await scene.bucket.frozen()).timeline.ends_ms[0] >= scene.cluster.true_ms() - LAG_S * 1_000
        assert {request.step for request, _ in scene.bucket.written} == {"put heads"}
        assert (await scene.status())["state"] == "current"
        rebuilt = await rebuild_all(await scene.bucket.frozen(), scene.folder, scene.cluster.true_ms() - LAG_S * 1_000)
        assert rebuilt.job_ids >= set(scene.jobs) > set()


async def test_keeping_the_backup_current_after_1_percent_of_the_jobs_change_writes_under_5_percent_of_a_base_copy(open_scene, monkeypatch):
    """Jobs have their own keys and 500 bytes of payload that compresses to about half. A change replaces the whole payload."""
    count = size("BACKUP_JOBS", 5_000)
    async with open_scene() as scene:
        monkeypatch.undo()  # files of the real size
        monkeypatch.setattr(service, "open_bucket", lambda _url: scene.bucket)
        scene.is_loaded = scene.is_watching = False
        scene.bucket.is_down = True
        cluster, rng, job_ids = scene.cluster, scene.rng, []
        for first in range(0, count, 500):
            jobs = [
                {"queue": "q", "payload": rng.randbytes(250).hex(), "delay_s": rng.randint(3_600, 10**7), "idempotency_key": f"k{number}"}
                for number in range(first, first + 500)
            ]
            job_ids += [item["job"]["job_id"] for item in (await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": jobs}))["results"]]
        methods, request = [], cluster.network._arrive
        monkeypatch.setattr(cluster.network, "_arrive", lambda *given: (methods.append(given[2]), request(*given)))
        scene.bucket.files.clear()
        scene.bucket.is_down = False
        await scene.wait_current()
        base_bytes = sum(length for request, length in scene.bucket.written if request.step == "put bases")
        before = len(scene.bucket.written)

        for job_id in rng.sample(job_ids, count // 100):
            await cluster.call(1, "PATCH", f"/v1/jobs/{job_id}", {"payload": rng.randbytes(250).hex()})
        await scene.wait_current()
        change_bytes = sum(length for _, length in scene.bucket.written[before:])
        print(f"\n{count:,} jobs: base copies {base_bytes:,} bytes; after 1% changed {change_bytes:,} ({change_bytes / base_bytes:.2%})")
        assert change_bytes <= 0.05 * base_bytes

        leaders = {group_folder(group): cluster.acting(group)[0].node_id for group in cluster.groups}
        assert {(request.name.split("/")[2], request.node) for request, _ in scene.bucket.written} == set(leaders.items())
        assert len(set(leaders.values())) > 1 and {method for method in methods if "backup" in method} <= {
            "backup_reports",
            "backup_upload",
        }
        rebuilt = await rebuild_all(await scene.bucket.frozen(), scene.folder)
        assert all(rebuilt.rows[group] == cluster.acting(group)[0].state_rows(group) for group in cluster.groups)


async def test_pruning_keeps_the_whole_retention_and_deletes_everything_else(open_scene):
    async with open_scene(keep_s=8) as scene:
        await asyncio.sleep(40)
        scene.is_loaded = False
        await asyncio.sleep(8 + LAG_S * 3)  # until the last base copy is done
        reader = await scene.bucket.frozen()
        ((first_ms, last_ms),), now_ms = reader.timeline.ranges, scene.cluster.true_ms()
        assert now_ms - first_ms >= 8_000 and last_ms - first_ms < 20_000  # The retention counts from now, not from the last upload.
        await scene.check(restores=3)
        needed = set()
        for group, head in reader.timeline.heads.items():
            (chain,) = head.chains
            needed.update(layout.names_in(reader.timeline.id, group, chain))
            assert group == META_GROUP or chain.first_segment > 0
        await asyncio.sleep(LAG_S)  # files are deleted in the round after the head that gives them up
        assert {name for name in reader.objects.files.keys() & scene.bucket.files.keys() if "/heads/" not in name} <= needed
        assert sum("/heads/" in name for name in scene.bucket.files) <= 12 * (GROUP_COUNT + 1)


async def test_verify_does_not_report_what_the_cluster_prunes_meanwhile(open_scene):
    async with open_scene(keep_s=4) as scene:
        await scene.wait_current()
        reader = await scene.bucket.frozen()
        await asyncio.sleep(15)
        assert any("/bases/" in name and name not in scene.bucket.files for name in reader.objects.files)
        reader.objects.files = dict(scene.bucket.files)
        assert await verify(reader) == []


async def test_a_log_is_replayed_in_the_formats_in_which_it_was_written(open_scene, monkeypatch):
    monkeypatch.setattr(group_writer, "BASE_AFTER_BYTES_MIN", 1 << 40)
    async with open_scene(format_max=NEWEST_FORMAT - 1) as scene:
        await scene.wait_current()
        await asyncio.sleep(3)
        before_ms = scene.cluster.true_ms()
        scene.cluster.settings = replace(scene.cluster.settings, cluster=replace(scene.cluster.settings.cluster, format_max=0))
        for node in scene.cluster.nodes:
            await scene.restart(node)
            await scene.wait_led()
        await scene.cluster.wait_for_format(NEWEST_FORMAT)
        await asyncio.sleep(3)
        timeline = await scene.wait_current()
        assert all(len(head.chains[0].bases) == 1 for head in timeline.heads.values())
        reader = await scene.bucket.frozen()
        formats = [(await rebuild_all(reader, scene.folder, at_ms)).manifest.format for at_ms in (before_ms, None)]
        assert formats == [NEWEST_FORMAT - 1, NEWEST_FORMAT]
        await scene.check(restores=6)


async def test_a_second_cluster_with_the_same_settings_gets_its_own_timeline(open_scene):
    async with open_scene() as first:
        await first.wait_current()
    await asyncio.sleep(1)
    files = dict(first.bucket.files)
    async with open_scene(keep_s=1, bucket=first.bucket) as second:
        await asyncio.sleep(8)
        assert (await second.status())["state"] == "current"
    assert files.items() <= first.bucket.files.items()
    assert len(await first.bucket.folders()) == 2


async def test_a_backup_that_was_deleted_is_written_again(open_scene):
    async with open_scene() as scene:
        await scene.wait_current()
        scene.bucket.is_down = True
        await asyncio.sleep(1)
        scene.bucket.files.clear()
        scene.bucket.is_down = False
        await scene.wait_current()
        await scene.check()


@pytest.mark.parametrize("kind", ["bases", "log"])
@pytest.mark.parametrize("trigger", ["time", "restart"])
async def test_the_status_notices_a_missing_file_and_a_new_base_copy_makes_up_for_it(open_scene, monkeypatch, kind, trigger):
    assert service._CHECK_EVERY_MS + service._UPKEEP_S_MAX * 1_000 < 3_600_000
    monkeypatch.setattr(group_writer, "BASE_AFTER_BYTES_MIN", 1 << 40)
    if trigger == "time":
        monkeypatch.setattr(service, "_CHECK_EVERY_MS", 5_000)
    async with open_scene() as scene:
        await asyncio.sleep(10)
        del scene.bucket.files[name := max(name for name in scene.bucket.files if f"/{kind}/000/" in name)]
        lost_ms = scene.cluster.true_ms()
        assert not (await scene.bucket.frozen()).timeline.covers(lost_ms)
        if trigger == "restart":
            await scene.restart(scene.cluster.leader_of(0))
        await scene.wait_current()
        await asyncio.sleep(LAG_S)
        status = await scene.status()
        assert status["state"] == "current" and f"{name} is missing" in status["warning"]
        from_ms = parse_instant(status["restorable_from"])
        assert from_ms > lost_ms
        rebuilt = await rebuild_all(await scene.bucket.frozen(), scene.folder, from_ms)
        assert {job for job, (_, acknowledged_ms) in scene.jobs.items() if acknowledged_ms < from_ms} <= rebuilt.job_ids


async def test_a_directory_that_the_nodes_do_not_share_is_never_current(open_scene):
    class OwnDisks:
        disks = defaultdict(SimulatedBucket)  # noqa: RUF012

        def __getattr__(self, name):
            return getattr(self.disks[OWNER.get()], name)

    async with open_scene(bucket=OwnDisks()) as scene:
        await asyncio.sleep(8)
        for node in scene.cluster.up():
            status = await scene.status(node.node_id)
            assert (status["state"], status["restorable_until"]) == ("behind", None) and "cannot see the files" in status["error"]
            assert next(node.face.continuous_backups.samples())[2] > 2 * LAG_S


async def test_a_bucket_that_forbids_deletion_gets_no_more_requests_and_is_reported(open_scene):
    async with open_scene() as scene:
        scene.is_loaded = False
        await scene.wait_current()
        requests = []
        scene.bucket.on_request = lambda request, is_applied: is_applied and requests.append(request)

        async def forbid(names):
            if names:
                requests.append(names)
                raise Unavailable("403 Forbidden")

        await asyncio.sleep(15)
        usual_count, scene.bucket.delete = len(requests), forbid
        requests.clear()
        await asyncio.sleep(15)
        status = await scene.status()
        assert len(requests) <= 1.2 * usual_count
        assert (status["state"], status["error"]) == ("current", None) and "403 Forbidden" in status["warning"]


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_full_volume_is_pruned_and_the_backup_continues(open_scene, monkeypatch, restarts):
    monkeypatch.setattr(service, "_STALLED_S", 3)
    async with open_scene(keep_s=10) as scene:
        await asyncio.sleep(18)
        scene.is_loaded = False
        put, old_bases = scene.bucket.put, {name for name in scene.bucket.files if "/bases/" in name}

        async def put_if_there_is_room(name, file):
            if old_bases <= scene.bucket.files.keys():
                raise Unavailable("No space left on device")
            await put(name, file)

        await scene.wait_current()
        await asyncio.sleep(LAG_S)
        old_bases &= scene.bucket.files.keys()
        scene.bucket.put = put_if_there_is_room
        for node in scene.cluster.nodes if restarts else ():
            await scene.restart(node)
        await scene.wait_current()
        await scene.wait_current()
        await scene.check()
        assert (await scene.status())["warning"] is None


async def test_a_copy_that_reads_the_files_long_after_listing_them_can_be_restored(open_scene):
    async with open_scene() as scene:
        await asyncio.sleep(10)
        listed, began_ms = set(scene.bucket.files), scene.cluster.true_ms()
        await asyncio.sleep(15)
        assert not listed <= scene.bucket.files.keys()
        scene.bucket = SimulatedBucket({name: data for name, data in scene.bucket.files.items() if name in listed})
        assert (await scene.bucket.frozen()).timeline.latest_ms() <= began_ms
        await scene.check(restores=3)
