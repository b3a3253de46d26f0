"""A step's large result is stored as a blob, which lasts as long as its job."""

import asyncio
import json

import pytest
import yaml

from tests.harness.callers import ADMIN
from tests.harness.cluster import open_test_cluster
from tests.harness.node import START_MS, DirectNode, open_test_node
from tests.harness.objects import archived, out_of_reach, store_url
from tests.integration.sdk.test_tasks import working
from tests.integration.storage.test_freed_results import blob_count
from tests.integration.storage.test_replicated_blobs import without_object_store
from tests.support.backups import back_up, backed_up, wait_current
from tests.support.sealed import CODEC
from wheelsched.client import AsyncClient, JobFailed, ResultUnavailable
from wheelsched.client.blobs import download_step, upload_step
from wheelsched.client.transport import Transport
from wheelsched.core.errors import CredentialInPayload, Forbidden, InvalidRequest, NotFound, PayloadTooLarge, StaleLease, Unavailable
from wheelsched.core.settings import StoreSettings
from wheelsched.services.backup.continuous import service
from wheelsched.services.blobs.service import BlobService
from wheelsched.store.rocks import RocksStore
from wheelsched.testing import perform
from wheelsched.worker import App, Fatal

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

DAY_S = 86_400
LARGE = "é" * 50_000
GROUPS = {"cluster": {"group_count": 2}}


def app_of(results, calls, **options):
    """Return an app whose job takes a step for each result and dies. After a redrive, it returns whether they have all come back."""
    app = App(**options)

    @app.task("q")
    async def handle(job):
        got = {name: await job.step(name, lambda name=name: calls.append(name) or results[name]) for name in results}
        if not job.attempt_base:
            raise Fatal("try again")
        return got == results

    return app


async def die_with_steps(node, results=None):
    calls = []
    app, job = app_of(results or {"page": LARGE}, calls), await node.client.jobs.create("q")
    assert [end.error for end in await node.work_off(app)] == ["try again"]
    return job.job_id, app, calls


async def continues(node, job_id, app):
    await node.client.jobs.redrive(job_id)
    return [end.result for end in await node.work_off(app)] == [True]


async def claim(client, **options):
    await client.jobs.create("q", **options)
    (claimed,) = await client.claim("q", wait_s=10, lease_s=3_600)
    return claimed


@pytest.fixture
def sent(monkeypatch):
    """Record the last part of the path and the size of the body of each request that saves a step."""
    requests, call = [], Transport.call

    def record(transport, method, path, **options):
        if method == "POST" and path.endswith((":checkpoint", "/steps")):
            requests.append((path.replace(":", "/").rpartition("/")[2], len(options["body"])))
        return call(transport, method, path, **options)

    monkeypatch.setattr(Transport, "call", record)
    return requests


async def test_a_step_sends_the_same_bytes_however_large_the_earlier_results_are(sent):
    costs = []
    async with open_test_node() as node:
        for size in (10_000, 60_000, 2_000_000):
            sent.clear()
            await die_with_steps(node, {"a": "x" * size, "b": "x" * size, "large": LARGE, "small": 1})
            costs.append(sent[4:])
    assert costs[0] == costs[1] == costs[2]
    assert [route for route, _ in costs[0]] == ["steps", "checkpoint", "checkpoint"] and sum(size for _, size in costs[0]) < 100_500


async def test_a_thousand_results_of_moderate_size_fit():
    results = {f"page-{number}": f"{number}" + "x" * 1_000 for number in range(1_000)}
    async with open_test_node() as node:
        job_id, app, calls = await die_with_steps(node, results)
        assert await continues(node, job_id, app) and calls == list(results)


async def test_parallel_steps_keep_their_own_results_and_what_json_has_lost():
    app, calls = App(), []

    @app.task("q")
    async def handle(job):
        steps = [job.step(name, lambda name=name: calls.append(name) or [name * 7_000, float("nan")]) for name in "abcdefghijkl"]
        for name, (text, lost) in zip("abcdefghijkl", await asyncio.gather(*steps), strict=True):
            assert text == name * 7_000
            with pytest.raises(ResultUnavailable):
                float(lost)
        if not job.attempt_base:
            raise Fatal("try again")
        return True

    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        await node.work_off(app)
        assert await continues(node, job.job_id, app) and len(calls) == 12 and await blob_count(node) == 11


async def test_a_later_attempt_replaces_only_the_blobs_of_steps_that_were_cleared():
    app = App()

    @app.task("q")
    def handle(job):
        assert job.step_blocking("kept", lambda: "k" * 70_000 if job.attempt == 1 else None) == "k" * 70_000
        job.step_blocking(f"page {job.attempt}", lambda: LARGE)
        earlier = job.checkpoint
        job.save_checkpoint_blocking({"steps": {}})
        job.step_blocking("between", lambda: 1)
        job.save_checkpoint_blocking({key: {"kept": entries["kept"]} for key, entries in earlier.items()})
        raise Fatal("try again")

    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        for _ in range(3):
            assert [end.error for end in await node.work_off(app)] == ["try again"]
            await node.advance(s=1)
            assert await blob_count(node) == 2
            await node.client.jobs.redrive(job.job_id)


async def test_a_blob_survives_sweeps_and_is_archived_and_deleted_with_its_job(tmp_path):
    async with open_test_node(settings={"archive": {"url": tmp_path.as_uri()}}) as node:
        job_id, app, calls = await die_with_steps(node)
        await node.client.put_blob(b"unused")
        for _ in range(2):
            await node.advance(s=3 * DAY_S)
        assert await blob_count(node) == 1 and await continues(node, job_id, app) and calls == ["page"]
        await node.advance(s=31 * DAY_S)
        await node.advance(s=1)
        assert await blob_count(node) == 0
        (line,) = map(json.loads, archived(node.settings.archive.url))
    name = line["blobs"][f"step-{line['checkpoint']['steps']['page']['blob']}"]
    assert json.loads((tmp_path / name).read_bytes())["result"] == LARGE


@pytest.mark.parametrize("how", ["discard", "expire", "new payload", "delete the tenant"])
async def test_a_blob_goes_with_its_job_or_its_input(how):
    async with open_test_node(serve=True) as node:
        await node.client.tenants.put("acme")
        async with AsyncClient(node.url, tenant="acme") as client:
            claimed = await claim(client, dead_retention_s=3_600)
            await upload_step(client._calls, claimed.lease_token, 1, b"1")
            await client.complete(claimed.lease_token, "fatal_failure")
            assert await blob_count(node) == 1
            if how == "discard":
                await client.jobs.discard(claimed.job_id)
            elif how == "new payload":
                await client.jobs.redrive(claimed.job_id)
                await client.jobs.set(claimed.job_id, payload=2)
            elif how == "delete the tenant":
                await node.client.tenants.delete("acme")
                await node.advance(s=3_600)
                for _ in range(2):
                    await node.node.tenants.wipe()
        await node.advance(s=3_700 if how == "expire" else 0)
        await node.advance(s=1)
        assert await blob_count(node) == 0


async def test_a_blob_in_a_shared_store_is_swept_once_its_job_has_gone(tmp_path, monkeypatch):
    monkeypatch.setattr("wheelsched.services.blobs.service.SHARED_GRACE_MS", 0)
    async with open_test_node(settings={"blobs": {"url": store_url(tmp_path / "blobs")}}) as node:
        job_id, _, _ = await die_with_steps(node)
        await node.advance(s=4 * DAY_S)
        assert await blob_count(node) == 1
        await node.client.jobs.discard(job_id)
        await node.advance(s=2 * DAY_S)
        assert await blob_count(node) == 0


async def test_a_parent_loses_its_blobs_with_its_checkpoint():
    async with open_test_node() as node:
        client = node.client
        parent = await client.jobs.create("parents", wait_for_children=True, when="ended")
        child = await claim(client, parent=parent.job_id)
        await client.jobs.close(parent.job_id)
        await client.complete(child.lease_token, "fatal_failure")
        (claimed,) = await client.claim("parents", wait_s=10)
        await upload_step(client._calls, claimed.lease_token, 1, b"1")
        await client.checkpoint(claimed.lease_token, 1)
        await client.release(claimed.lease_token, delay_s=600)
        await client.jobs.redrive(child.job_id)
        (again,) = await client.claim("q", wait_s=10)
        await client.complete(again.lease_token)
        await node.advance(s=1)
        assert ((await client.jobs.get(parent.job_id)).checkpoint, await blob_count(node)) == (None, 0)


@pytest.mark.parametrize("kind", ["one-off", "continuous"])
def test_a_restored_job_continues_from_its_blob(kind, tmp_path, call, monkeypatch):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    backup, restored = tmp_path / "backup", GROUPS | {"node": {"data_dir": str(tmp_path / "data")}}

    async def record():
        async with backed_up(backup.as_uri(), **GROUPS) if kind == "continuous" else open_test_node(settings=GROUPS) as node:
            dead = await die_with_steps(node)
            await (wait_current(node) if kind == "continuous" else back_up(node, backup))
            return dead

    async def resume():
        node = DirectNode(start_ms=START_MS + 600_000, settings=GROUPS | {"blobs": {"url": (tmp_path / "data/blobs").as_uri()}})
        node.store = RocksStore(tmp_path / "data", StoreSettings(), identity=None)
        await node.open()
        try:
            await node.client.request("POST", "/v1/hold:release")
            return await continues(node, job_id, app)
        finally:
            await node.close()

    job_id, app, calls = asyncio.run(record())
    (tmp_path / "node.yaml").write_text(yaml.safe_dump(restored))
    code, _, error = call("restore", backup, "-c", tmp_path / "node.yaml")
    assert code == 0, error
    assert asyncio.run(resume()) and calls == ["page"]


@pytest.fixture
async def guarded(tmp_path):
    (tmp_path / "admin").write_text(ADMIN)
    settings = {"auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin")}, "blobs": {"url": store_url(tmp_path / "blobs")}}
    async with open_test_node(serve=True, settings=settings) as node, AsyncClient(node.url, token=ADMIN, retries=0) as admin:
        yield node, admin


async def test_a_restricted_worker_with_a_codec_continues_in_a_private_queue(guarded, tmp_path):
    (node, admin), calls = guarded, []
    await admin.queues.put("q", private=True)
    token = (await admin.tokens.create("worker", scopes=["work"], queues=["q"])).token
    job = await admin.jobs.create("q")
    async with working(app_of({"page": "secret" * 20_000}, calls, base_url=node.url, token=token, wait_s=0.1, codec=CODEC)):
        with pytest.raises(JobFailed):
            await admin.jobs.wait(job, timeout_s=60)
        await admin.jobs.redrive(job.job_id)
        async with AsyncClient(node.url, token=ADMIN, codec=CODEC) as client:
            assert (await client.jobs.wait(job, timeout_s=60)).result is True and calls == ["page"]
    (stored,) = (path.read_bytes() for path in tmp_path.glob("blobs/*/default/blob_*"))
    assert stored.startswith(b'["wheelsched.codec",') and b"secret" not in stored


async def test_a_blob_is_read_only_with_a_lease_of_its_job_or_as_its_result_is(guarded):
    node, admin = guarded
    claimed, other = await claim(admin), await claim(admin)
    await upload_step(admin._calls, claimed.lease_token, 1, b"[1]")
    path = f"/v1/jobs/{claimed.job_id}/result?blob=1"
    elsewhere = await admin.tokens.create("elsewhere", scopes=["read", "work"], queues=["other"])
    reader = await admin.tokens.create("reader", scopes=["read"])
    async with AsyncClient(node.url, token=elsewhere.token) as restricted, AsyncClient(node.url, token=reader.token) as client:
        with pytest.raises((Forbidden, StaleLease)):
            await upload_step(restricted._calls, claimed.lease_token, 2, b"[2]")
        with pytest.raises((Forbidden, StaleLease)):
            await download_step(restricted._calls, claimed.lease_token, 1)
        with pytest.raises(NotFound):
            await restricted.request("GET", path)
        assert await client.request("GET", path) == b"[1]" and b"blob_" not in await admin.request("GET", f"/v1/jobs/{claimed.job_id}")
        await admin.queues.put("q", private=True)
        with pytest.raises(Forbidden):
            await client.request("GET", path)
    with pytest.raises(NotFound, match="no step whose result is blob 1"):
        await download_step(admin._calls, other.lease_token, 1)
    await admin.release(claimed.lease_token, delay_s=60)
    with pytest.raises(StaleLease):
        await download_step(admin._calls, claimed.lease_token, 1)
    with pytest.raises(StaleLease):
        await upload_step(admin._calls, claimed.lease_token, 2, b"[2]")
    assert await blob_count(node) == 1


async def test_a_repeated_upload_or_bad_input_leaves_no_other_blob():
    async with open_test_node() as node:
        calls, token = node.client._calls, (await claim(node.client)).lease_token
        await node.client.tenants.put("default", reject_credentials=True)
        for content in (b"1", b"2"):
            await upload_step(calls, token, 1, content)
        for number in (0, 2_001, "x"):
            with pytest.raises(InvalidRequest, match="from 1 to 2000"):
                await upload_step(calls, token, number, b"1")
        with pytest.raises(CredentialInPayload, match="a URL with a password"):
            await upload_step(calls, token, 2, b'"%b https://user:password@db.invalid"' % (b"x" * 131_055))
        await node.advance(s=1)
        assert (await download_step(calls, token, 1), await blob_count(node)) == (b"1", 1)


async def test_on_format_8_results_stay_in_the_checkpoint_while_they_fit():
    async with open_test_node(settings={"cluster": {"format_max": 8}}) as node:
        job_id, app, _ = await die_with_steps(node, {"page": "x" * 50_000})
        assert (await node.client.jobs.get(job_id)).checkpoint == {"steps": {"page": "x" * 50_000}} and await continues(node, job_id, app)
        await node.client.jobs.create("q")
        (end,) = await node.work_off(app_of({"page": LARGE}, []))
        assert (end.error["type"], type(end.exception)) == ("CheckpointNotSaved", PayloadTooLarge)


async def test_a_moderate_result_does_not_need_the_blob_store(tmp_path):
    async with open_test_node(settings={"blobs": {"url": store_url(tmp_path / "blobs")}}) as node:
        with out_of_reach(tmp_path / "blobs"):
            job_id, app, _ = await die_with_steps(node, {"page": "x" * 20_000})
            assert await continues(node, job_id, app)


async def test_a_handler_does_not_see_a_temporary_failure_of_the_blob_store(monkeypatch):
    def fail_twice(name):
        original, failures = getattr(BlobService, name), [Unavailable("the bucket is down")] * 2

        async def flaky(*arguments):
            if failures:
                raise failures.pop()
            return await original(*arguments)

        monkeypatch.setattr(BlobService, name, flaky)
        return failures

    monkeypatch.setattr("wheelsched.client.transport.is_repeatable", lambda *_: False)
    async with open_test_node() as node:
        left = fail_twice("put"), fail_twice("open")
        job_id, app, calls = await die_with_steps(node)
        assert await continues(node, job_id, app) and (calls, left) == (["page"], ([], []))


async def test_without_a_node_a_large_result_stays_in_the_checkpoint():
    assert (await perform(lambda job: len(job.step_blocking("page", lambda: LARGE)))).job.checkpoint == {"steps": {"page": LARGE}}


@pytest.mark.virtual_time
async def test_a_blob_in_a_cluster_outlives_the_node_that_received_it():
    async with open_test_cluster() as cluster:
        without_object_store(cluster)
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"})
        (claimed,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 10, "lease_s": 600}))["jobs"]
        path = f"/v1/attempts/{claimed['lease_token']}/steps?blob="
        for node in cluster.nodes:
            await cluster.call(node, "POST", f"{path}{node}", f"{node}" * 300_000)
        cluster.isolate(1)
        await asyncio.sleep(5)
        for number in cluster.nodes:
            for node in (2, 3):
                assert await cluster.call(node, "GET", f"{path}{number}") == f"{number}" * 300_000
