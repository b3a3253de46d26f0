"""A result that is too large for its job's row is stored as a blob, which only that job's readers can get."""

import asyncio
from types import SimpleNamespace

import pytest

from tests.harness.callers import ADMIN
from tests.harness.cluster import open_test_cluster
from tests.harness.node import open_test_node
from tests.harness.objects import names_in, out_of_reach, store_url
from tests.integration.sdk.test_tasks import working
from tests.integration.storage.test_replicated_blobs import without_object_store
from tests.support.sealed import CODEC
from wheelsched.client import AsyncClient, Completion, LogLine, NewJob, ResultUnavailable
from wheelsched.core.errors import Forbidden, InvalidRequest, NotFound, PayloadTooLarge, StaleLease, Unavailable
from wheelsched.services.blobs.service import RESULT_UPLOADS_MAX, BlobService
from wheelsched.worker import App

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

DAY_S = 86_400
LARGE = "é" * 50_000


@pytest.fixture
async def node(tmp_path, monkeypatch):
    monkeypatch.setattr("wheelsched.services.blobs.service.SHARED_GRACE_MS", 0)
    (tmp_path / "admin").write_text(ADMIN)
    auth = {"mode": "token", "admin_token_file": str(tmp_path / "admin")}
    async with open_test_node(serve=True, settings={"auth": auth, "blobs": {"url": store_url(tmp_path / "blobs")}}) as opened:
        yield opened


@pytest.fixture
async def admin(node):
    async with AsyncClient(node.url, token=ADMIN, retries=0) as client:
        yield client


async def start(client, queue="q", **options):
    await client.jobs.create(queue, **options)
    (claimed,) = await client.claim(queue, wait_s=60, lease_s=3_600)
    return claimed


def blob_count(node):
    return len(names_in(node.settings.blobs.url))


@pytest.mark.parametrize("codec", [None, CODEC], ids=["plain", "codec"])
async def test_results_come_back_whole_and_their_blobs_are_deleted_with_their_jobs(node, admin, codec, caplog):
    await admin.queues.put("q", retention_s=10 * DAY_S)
    app = App(node.url, token=(await admin.tokens.create("worker", scopes=["work"])).token, wait_s=0.1, codec=codec)
    app.task("q")(lambda job: "x" * job.payload)
    async with AsyncClient(node.url, token=ADMIN, codec=codec) as client:
        jobs = await client.jobs.create_many(NewJob("q", size) for size in (100_000, 20_000_000))
        async with working(app):
            for job in jobs:
                done = await client.jobs.wait(job, timeout_s=120)
                assert done.result == "x" * done.payload and done.last_error is None
        for listed in (await client.jobs.list(queue="q")).items:
            assert listed.last_error is None
            with pytest.raises(ResultUnavailable, match=r"download it with client\.jobs\.get"):
                _ = listed.result
        await node.advance(s=4 * DAY_S)
        assert blob_count(node) == 2 and len((await client.jobs.get(jobs[0].job_id)).result) == 100_000
        await client.jobs.discard(jobs[0].job_id, finished=True)
        await node.advance(s=2 * DAY_S)
        assert blob_count(node) == 1
        for _ in range(2):
            await node.advance(s=5 * DAY_S)
        assert blob_count(node) == 0
    assert "left encoded" not in caplog.text


async def test_a_lease_is_enough_to_read_the_large_results_of_tasks_and_children(node, admin):
    app = App(node.url, token=(await admin.tokens.create("worker", scopes=["work"])).token, wait_s=0.1)
    app.task("large")(lambda job: LARGE)
    app.task("after")(lambda job: job.upstream_blocking("large", str) == LARGE)
    app.task("blocking")(lambda job: [child.result for child in job.iterate_children_blocking()] == [LARGE])

    @app.task("async")
    async def parent(job):
        return [child.result async for child in job.iterate_children(str)] == [LARGE]

    flow = await admin.jobs.create("flows", tasks={"large": {"queue": "large"}, "after": {"queue": "after", "after": ["large"]}})
    async with working(app):
        for queue in ("blocking", "async"):
            async with admin.jobs.fan_out(queue) as block:
                await block.add(NewJob("large"))
            assert (await admin.jobs.wait(block.job_id, timeout_s=60)).result is True
        await admin.jobs.wait(flow, timeout_s=60)
    assert [await admin.jobs.task_result(flow.job_id, task) for task in ("large", "after")] == [LARGE, True]


async def test_a_large_result_obeys_private_queues_and_the_queues_of_a_token(node, admin):
    claimed = await start(admin)
    elsewhere = await admin.tokens.create("elsewhere", scopes=["read", "work"], queues=["other"])
    reader = await admin.tokens.create("reader", scopes=["read", "work"])
    async with AsyncClient(node.url, token=elsewhere.token) as restricted, AsyncClient(node.url, token=reader.token) as client:
        with pytest.raises((Forbidden, StaleLease)):
            await restricted.complete(claimed.lease_token, result=LARGE)
        await client.complete(claimed.lease_token, result=LARGE)
        assert b"blob_" not in await admin.request("GET", f"/v1/jobs/{claimed.job_id}")
        with pytest.raises(NotFound):
            await restricted.jobs.result(claimed.job_id)
        await admin.queues.put("q", private=True)
        assert (await client.jobs.get(claimed.job_id)).result_size is None
        with pytest.raises(Forbidden):
            await client.jobs.result(claimed.job_id)
    assert (await admin.jobs.get(claimed.job_id)).result == LARGE


async def test_a_repeated_or_stale_report_stores_no_other_blob(node, admin):
    done, released = await start(admin), await start(admin)
    await admin.release(released.lease_token, delay_s=60)
    ends = [Completion(each.lease_token, "succeeded", result=LARGE, log=[LogLine("sent")]) for each in (done, released, done)]
    (first, stale, again), _ = await admin.complete_and_claim(ends, "q")
    assert (first, type(stale), blob_count(node)) == (again, StaleLease, 1)
    assert [line.message for log in await admin.jobs.logs(done.job_id) for line in log.lines] == ["sent"]


async def test_an_acknowledged_attempt_can_report_a_large_result_late(node, admin):
    claimed = await start(admin, timeout_s=10)
    await admin.acknowledge(claimed.lease_token)
    await node.advance(s=60)
    assert (await admin.jobs.get(claimed.job_id)).status == "DEAD"
    await admin.complete(claimed.lease_token, result=LARGE)
    assert (await admin.jobs.get(claimed.job_id)).result == LARGE


async def test_an_outage_of_the_store_is_temporary_until_the_attempt_is_about_to_time_out(node, admin, tmp_path):
    claimed = await start(admin, timeout_s=600)
    with out_of_reach(tmp_path / "blobs"):
        with pytest.raises(Unavailable):
            await admin.complete(claimed.lease_token, result=LARGE)
        await node.advance(s=575)
        with pytest.raises(PayloadTooLarge, match="before the attempt's timeout"):
            await admin.complete(claimed.lease_token, result=LARGE)


async def test_an_outage_is_also_temporary_during_the_overtime_of_a_worker_that_enforces_timeouts(node, admin, tmp_path):
    await admin.jobs.create("q", timeout_s=30)
    (claimed,) = await admin.claim("q", wait_s=60, lease_s=3_600, enforces_timeouts=True)
    with out_of_reach(tmp_path / "blobs"):
        await node.advance(s=60)
        with pytest.raises(Unavailable):
            await admin.complete(claimed.lease_token, result=LARGE)
        await node.advance(s=15)
        with pytest.raises(PayloadTooLarge):
            await admin.complete(claimed.lease_token, result=LARGE)


@pytest.fixture
def uploads(monkeypatch):
    """Hold each upload in the node, where it takes a place, until the test releases `permits`."""
    uploads, put = SimpleNamespace(permits=asyncio.Semaphore(0), held=0), BlobService._put_object

    async def put_with_permit(*arguments):
        uploads.held += 1
        await uploads.permits.acquire()
        return await put(*arguments)

    monkeypatch.setattr(BlobService, "_put_object", put_with_permit)
    return uploads


async def until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.01)


async def test_results_wait_for_a_place_to_upload_and_leave_one_for_payloads(node, admin, uploads, monkeypatch):
    claims, arrived, check = [await start(admin) for _ in range(12)], [], type(node.node).check_admission
    monkeypatch.setattr(type(node.node), "check_admission", lambda *given, **options: arrived.append(check(*given, **options)))
    reports = asyncio.gather(*(admin.complete(each.lease_token, result=LARGE) for each in claims), return_exceptions=True)
    await until(lambda: len(arrived) >= len(claims))
    assert uploads.held == RESULT_UPLOADS_MAX
    payload = asyncio.create_task(admin.jobs.create("other", LARGE))
    await until(lambda: uploads.held > RESULT_UPLOADS_MAX)
    for _ in range(len(claims) + 1):
        uploads.permits.release()
    assert [report.status for report in await reports] == ["SUCCEEDED"] * len(claims) and await payload


async def test_a_result_whose_body_has_stalled_may_be_sent_again(admin, monkeypatch):
    async def stall(*_):
        raise InvalidRequest("the body did not arrive within 30 s")

    monkeypatch.setattr(BlobService, "_put_object", stall)
    with pytest.raises(Unavailable, match="did not arrive"):
        await admin.complete((await start(admin)).lease_token, result=LARGE)


async def test_results_that_wait_for_their_upload_hold_back_claims(node, admin, uploads):
    app = App(node.url, token=ADMIN, wait_s=0.1, slots=1)
    app.task("q")(lambda job: LARGE)
    jobs = await admin.jobs.create_many([NewJob("q")] * 10)
    async with working(app):
        await until(lambda: app.statistics().reporting >= 3)
        await asyncio.sleep(0.5)
        claimed = app.statistics().claimed
        for _ in jobs:
            uploads.permits.release()
        assert [(await admin.jobs.wait(job, timeout_s=60)).result for job in jobs] == [LARGE] * 10
    assert claimed == 3


async def test_a_worker_resends_a_result_until_the_store_is_back_and_reports_other_jobs_meanwhile(node, admin, monkeypatch):
    put, failed, is_back = BlobService.put, asyncio.Event(), False

    async def put_unless_down(service, tenant, body):
        if not is_back:
            failed.set()
            raise Unavailable("the bucket is down")
        return await put(service, tenant, body)

    monkeypatch.setattr(BlobService, "put", put_unless_down)
    app = App(node.url, token=ADMIN, wait_s=0.1)
    app.task("q")(lambda job: "x" * job.payload)
    async with working(app), asyncio.timeout(60):
        large = await admin.jobs.create("q", 1_000_000)
        await failed.wait()
        assert (await admin.jobs.wait(await admin.jobs.create("q", 1))).result == "x"
        is_back = True
        done = await admin.jobs.wait(large)
    assert (len(done.result), done.attempt) == (1_000_000, 1)


async def test_a_small_body_stays_in_the_job_and_must_be_json(node, admin):
    claimed = await start(admin)
    path = f"/v1/attempts/{claimed.lease_token}:succeed"
    with pytest.raises(InvalidRequest, match="JSON"):
        await admin._transport.call("POST", path, body=b"blob_0 1")
    await admin.request("POST", path, [1])
    job = await admin.jobs.get(claimed.job_id)
    assert (job.result, job.result_size, blob_count(node)) == ([1], None, 0)


@pytest.mark.virtual_time
async def test_a_result_in_a_cluster_outlives_the_node_that_received_it():
    async with open_test_cluster() as cluster:
        without_object_store(cluster)
        job_ids = []
        for node in cluster.nodes:
            job_ids.append((await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"}))["job_id"])
            (claimed,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 10}))["jobs"]
            await cluster.call(node, "POST", f"/v1/attempts/{claimed['lease_token']}:succeed", "x" * 300_000)
        cluster.isolate(1)
        await asyncio.sleep(5)
        for job_id in job_ids:
            for node in (2, 3):
                assert await cluster.call(node, "GET", f"/v1/jobs/{job_id}/result") == "x" * 300_000
