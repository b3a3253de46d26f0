"""Every route shows a job as it is: whatever the job holds, in any listing order, and while other clients change it."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from tests.harness.cluster import open_test_cluster
from tests.harness.http import call_with_headers
from tests.support.scheduling import scheduling

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("value", [b'"x\\ud83d"', b'{"message":"\\udc80"}', b"[1e999]", b'"\\u0000"', b"[%b]" % (b"9" * 400)])
async def test_every_route_returns_a_job_that_holds_an_awkward_value(value: bytes) -> None:
    async with scheduling() as api:
        body = b'{"queue":"q","job_key":"k","on_conflict":"keep","payload":%b}' % value
        path = (await api.call("POST", "/v1/jobs", body, Idempotency_Key="once")).headers["location"]
        assert value in (await api.call("GET", f"{path}?wait_s=0.01")).body
        assert value in (await api.call("POST", "/v1/jobs:batch", b'{"jobs":[%b]}' % body)).body
        (claimed,) = await api.http.claim("q")
        completion = b'{"outcome":"fatal_failure","error":{"message":%b}}' % value
        assert (await api.call("POST", f"/v1/attempts/{claimed['lease_token']}:complete", completion)).status == 200
        urls = [path + suffix for suffix in ("", "?wait_s=1", "/attempts", "/events", "/waiting", "/payload")]
        urls += [f"/v1/jobs?{query}" for query in ("view=full", "view=basic", "view=preview", "order=activity")]
        urls += ["/v1/jobs:search?text=k", "/v1/queues/q/dead-letters", "/v1/events", "/v1/overview"]
        assert {url: status for url in urls if (status := (await api.call("GET", url)).status) != 200} == {}
        assert value in (await api.call("POST", "/v1/jobs", body, Idempotency_Key="once")).body
        assert await api.good("POST", "/v1/queues/q/dead-letters:redrive", {"all": True, "error_contains": "absent"}) == {"redriven": 0}
        assert value in (await api.call("POST", f"{path}:redrive")).body


@pytest.mark.parametrize("start", ["buffered", "caught up"])
async def test_the_activity_order_lists_a_run_that_started_late(start: str) -> None:
    async with scheduling() as api:
        await api.put("s", every_s=60, overlap="buffer_one")
        if start == "buffered":
            await api.node.advance(s=60)
            (first,) = await api.http.claim("reports", lease_s=600)
            await api.node.advance(s=70)
            await api.good("POST", f"/v1/attempts/{first['lease_token']}:complete", {"outcome": "succeeded"})
        else:
            await api.node.crash()
            api.node.clock.advance(ms=90_000)
            await api.node.open()
        await api.node.advance(s=1)
        by_time, by_activity = [(await api.node.client.jobs.list(order=order)).items for order in ("asc", "activity")]
        assert "QUEUED" in {job.status for job in by_time}
        assert sorted(job.job_id for job in by_activity) == sorted(job.job_id for job in by_time)


@pytest.mark.virtual_time
@pytest.mark.parametrize("node_count", [1, 3])
async def test_the_response_to_a_patch_shows_that_patch(node_count: int) -> None:
    async with open_test_cluster(node_count) as cluster:
        path = "/v1/jobs/" + (await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "delay_s": 600}))["job_id"]

        async def patch(number: int) -> Any:
            body = {"payload": number, "labels": {"by": str(number)}}
            job, headers = await call_with_headers(cluster.face(number % node_count + 1), "PATCH", path, body)
            assert (job["payload"], job["labels"], headers["ETag"]) == (number, body["labels"], json.dumps(f"v{job['version']}"))
            return job["version"]

        assert sorted(await asyncio.gather(*map(patch, range(10)))) == list(range(2, 12))


@pytest.mark.virtual_time
async def test_callbacks_whose_bodies_grow_sixfold_when_escaped_are_replicated_and_listed() -> None:
    async with open_test_cluster(limits={"payload_bytes": 256 * 1024}) as cluster:
        await cluster.wait_for_format()
        job = {"queue": "q", "delay_s": 600, "target": {"type": "http", "url": "http://127.0.0.1:9/", "body": "\x01" * 170_000}}
        batch = await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [job] * 20})
        assert [result["status"] for result in batch["results"]] == [201] * 20
        await asyncio.gather(*(cluster.call(2, "POST", "/v1/jobs", job) for _ in range(20)))
        pages = [await cluster.call(3, "GET", "/v1/jobs")]
        while cursor := pages[-1]["next_cursor"]:
            pages.append(await cluster.call(3, "GET", f"/v1/jobs?cursor={cursor}"))
        assert sum(len(page["jobs"]) for page in pages) == 40
