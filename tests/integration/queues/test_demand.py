"""`GET /v1/demand`: how many jobs an autoscaler should provide slots for."""

from __future__ import annotations

import asyncio

import pytest

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_due_and_running_jobs_count_unless_a_pause_or_a_limit_holds_them_back():
    async with open_test_cluster() as cluster:

        async def demand(*queues):
            await asyncio.sleep(1)
            return await cluster.call(3, "GET", "/v1/demand?" + "&".join(f"queue={queue}" for queue in queues))

        assert await demand("mail") == {"jobs": 0, "due": 0, "running": 0}
        jobs = [{"queue": "mail"}] * 9 + [{"queue": "mail", "delay_s": 3_600}, {"queue": "pdf", "priority": "bulk"}, {"queue": "other"}]
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": jobs})
        for _ in range(2):
            await cluster.call(2, "POST", "/v1/queues/mail:claim", {"wait_s": 5, "lease_s": 600})
        assert await demand("mail", "pdf", "mail", "unused") == {"jobs": 10, "due": 8, "running": 2}
        for limit, due in ((5, 3), (1, 0)):
            await cluster.call(1, "PUT", "/v1/queues/mail", {"max_concurrency": limit})
            assert await demand("mail") == {"jobs": due + 2, "due": due, "running": 2}
        await cluster.call(1, "POST", "/v1/queues/pdf:pause")
        assert (await demand("pdf"))["jobs"] == 0


async def test_a_workers_token_may_ask_about_its_own_queues(tmp_path):
    async with open_callers(tmp_path) as callers:
        worker, producer = await callers.token("work", queues=["mail"]), await callers.token("produce")
        assert (await callers.ok("GET", "/v1/demand?queue=mail", token=worker))["jobs"] == 0
        assert (await callers.call("GET", "/v1/demand?queue=mail&queue=pay", token=worker)).status == 403
        assert (await callers.call("GET", "/v1/demand?queue=mail", token=producer)).status == 403
        for query in ("", "?" + "&".join(["queue=mail"] * 101)):
            assert "1 to 100 queues" in (await callers.call("GET", f"/v1/demand{query}", token=worker)).json["detail"]
        assert (await callers.call("GET", "/v1/demand?queue=a%20b")).status == 400
