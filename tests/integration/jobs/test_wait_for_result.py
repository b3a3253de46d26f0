"""`GET /v1/jobs/{id}?wait_s=N` and `client.jobs.wait`. Elapsed times are those of the virtual event loop."""

from __future__ import annotations

import asyncio
import pickle

import pytest

from tests.harness.cluster import GROUP_COUNT, open_test_cluster
from tests.harness.http import open_api
from wheelsched.api.context.fair_queue import ITEMS_MAX
from wheelsched.client import Client, JobFailed
from wheelsched.core.errors import InvalidRequest, NotFound, Unavailable
from wheelsched.core.ids import group_of, parse_job_id
from wheelsched.testing import open_test_node

virtual = pytest.mark.virtual_time


def now_s():
    return asyncio.get_running_loop().time()


async def create(cluster, **headers):
    """Return a new job's path and the node that leads its group."""
    job_id = (await cluster.call(1, "POST", "/v1/jobs", {"queue": "q"}, **headers))["job_id"]
    return f"/v1/jobs/{job_id}", cluster.leader_of(group_of(parse_job_id(job_id), GROUP_COUNT))


def start_wait(cluster, node, path, wait_s=60, **headers):
    return asyncio.create_task(cluster.call(node, "GET", f"{path}?wait_s={wait_s}", **headers))


async def succeed(cluster, node):
    (job,) = (await cluster.call(node, "POST", "/v1/queues/q:claim", {"wait_s": 10}))["jobs"]
    await cluster.call(node, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "succeeded", "result": 7})


@pytest.mark.slow
@virtual
async def test_every_node_responds_when_the_job_ends_without_polling(monkeypatch):
    async with open_test_cluster() as cluster:
        path, leader = await create(cluster)
        jobs, reads = cluster.face(leader).jobs, []
        monkeypatch.setattr(jobs, "read_here", lambda *args, read=jobs.read_here: reads.append(args) or read(*args))
        waits = [start_wait(cluster, node, path) for node in cluster.nodes]
        await asyncio.sleep(12)  # longer than a forwarded request may take
        await succeed(cluster, 1)
        ended_s = now_s()
        assert [(job["status"], job["result"]) for job in await asyncio.gather(*waits)] == [("SUCCEEDED", 7)] * 3
        assert now_s() - ended_s < 0.1
        assert len(reads) == 6
        assert not cluster.face(leader).results.waiters


@pytest.mark.slow
@virtual
async def test_an_unfinished_job_is_returned_when_the_time_is_up():
    async with open_test_cluster() as cluster:
        path, leader = await create(cluster)
        for node in cluster.nodes:
            began_s = now_s()
            assert (await start_wait(cluster, node, path, 1.5))["status"] == "QUEUED"
            assert now_s() - began_s == pytest.approx(1.5, abs=0.1)
        await asyncio.sleep(0.1)
        assert not cluster.face(leader).results.waiters


@pytest.mark.slow
@virtual
@pytest.mark.parametrize("how", ["crash", "stop", "isolate"])
async def test_a_wait_moves_to_the_next_leader(how):
    async with open_test_cluster() as cluster:
        path, leader = await create(cluster)
        other = cluster.others(leader)[0]
        waiting = start_wait(cluster, other, path)
        await asyncio.sleep(1)
        if how == "isolate":
            cluster.isolate(leader)
        else:
            await getattr(cluster.nodes[leader], how)()
        await asyncio.sleep(5)
        assert not waiting.done()
        await succeed(cluster, other)
        async with asyncio.timeout(0.1):
            assert (await waiting)["result"] == 7


@virtual
async def test_a_node_that_shuts_down_responds_at_once():
    async with open_test_cluster(1) as cluster:
        path, _ = await create(cluster)
        shared = open_api(cluster.face(1)).shared
        waiting = start_wait(cluster, 1, path)
        await asyncio.sleep(1)
        shared.end_polls()
        async with asyncio.timeout(0.1):
            assert (await waiting)["status"] == "QUEUED"
            assert (await start_wait(cluster, 1, path))["status"] == "QUEUED"


@virtual
async def test_waits_are_limited_per_tenant_and_hold_no_turn(monkeypatch):
    monkeypatch.setattr("wheelsched.core.limits.RESULT_WAITS_MAX", 4)
    async with open_test_cluster(1) as cluster:
        shared = open_api(cluster.face(1)).shared
        await cluster.call(1, "PUT", "/v1/tenants/other", {})
        (path, _), (others, _) = await create(cluster), await create(cluster, Wheelsched_Tenant="other")
        waits = [start_wait(cluster, 1, path) for _ in range(2)]
        await asyncio.sleep(0.1)
        with shared.work_queue.try_take("other", ITEMS_MAX):
            pass
        with pytest.raises(Unavailable, match="2 requests of this tenant already wait"):
            await start_wait(cluster, 1, path)
        assert (await start_wait(cluster, 1, others, 1, Wheelsched_Tenant="other"))["status"] == "QUEUED"
        with pytest.raises(NotFound):
            await start_wait(cluster, 1, others)
        waits.pop().cancel()
        await cluster.call(1, "DELETE", path)
        assert (await waits[0])["status"] == "CANCELLED"
        assert not shared.result_waits


@pytest.mark.parametrize("text", ["-1", "61", "soon", "NaN", ""])
async def test_an_invalid_wait_is_rejected(text):
    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        with pytest.raises(InvalidRequest, match="from 0 to 60"):
            await node.client.request("GET", f"/v1/jobs/{job.job_id}", query={"wait_s": text})


async def test_the_client_returns_a_result_and_raises_for_a_failure_or_a_timeout():
    async with open_test_node() as node:
        client = node.client
        good, bad = await client.jobs.create("q"), await client.jobs.create("q")
        with pytest.raises(TimeoutError, match="still QUEUED"):
            await client.jobs.wait(good, timeout_s=0.01)
        waits = [asyncio.create_task(client.jobs.wait(good)), asyncio.create_task(client.jobs.wait(bad.job_id))]
        tokens = {job.job_id: job.lease_token for job in await client.claim("q", jobs_max=2)}
        await client.complete(tokens[good.job_id], result=7)
        await client.complete(tokens[bad.job_id], "fatal_failure", error="no card")
        assert (await waits[0]).result == 7
        with pytest.raises(JobFailed, match="is DEAD: no card") as failed:
            await waits[1]
        assert pickle.loads(pickle.dumps(failed.value)).job.last_error == "no card"


async def test_a_client_that_hangs_up_frees_its_place():
    async with open_test_node(serve=True) as node, asyncio.timeout(60):
        job, counts = await node.client.jobs.create("q"), node.node.results.waiters
        _, writer = await asyncio.open_connection("127.0.0.1", int(node.url.rpartition(":")[2]))
        writer.write(f"GET /v1/jobs/{job.job_id}?wait_s=60 HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        while not counts:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        writer.close()
        async with asyncio.timeout(30):
            while counts:  # noqa: ASYNC110
                await asyncio.sleep(0.01)


JOB = {"job_id": "job_1", "queue": "q", "fire_at": "2026-11-05T09:00:00Z"}


@pytest.mark.parametrize(("status", "exit_code"), [("SUCCEEDED", 0), ("DEAD", 1), ("RUNNING", 124)])
def test_the_exit_code_tells_how_the_job_ended(call, fake, status, exit_code):
    fake.answers["GET", "/v1/jobs/job_1"] = 200, JOB | {"status": status}
    code, out, err = call("jobs", "wait", "job_1", "--timeout", "0", "--url", fake.url)
    assert code == exit_code
    assert status in out + err


def test_the_blocking_client_long_polls(fake):
    fake.answers["GET", "/v1/jobs/job_1"] = 200, lambda path: JOB | {"status": "SUCCEEDED" if "wait_s=20" in path else "RUNNING"}
    with Client(fake.url) as client:
        assert client.jobs.wait("job_1").status == "SUCCEEDED"
    assert len(fake.asked) == 2
