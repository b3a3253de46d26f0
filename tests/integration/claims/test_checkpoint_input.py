"""A checkpoint does not outlive the input from which it was made."""

from __future__ import annotations

import pytest

from wheelsched.testing import open_test_node
from wheelsched.worker import App, Fatal, Job, Snooze


@pytest.mark.parametrize("way", ["clear", "clear alone and redrive", "clear alone during a snooze", "redrive only"])
async def test_a_task_starts_afresh_once_a_task_before_it_has_a_new_result(way):
    app, source, loaded = App(), ["old"], []

    @app.task("extract")
    async def extract(job: Job) -> str:
        return source[0]

    @app.task("check")
    async def check(job: Job) -> None:
        pass

    @app.task("load")
    async def load(job: Job) -> None:
        loaded.append(await job.step("read", lambda: job.upstream("extract")))
        if len(loaded) == 1:
            raise Snooze(60) if "snooze" in way else Fatal("bad data")

    async with open_test_node() as node:
        flow = await node.client.jobs.create("flow", tasks={"extract": {}, "check": {"after": ["extract"]}, "load": {"after": ["check"]}})
        await node.work_off(app)
        source[0] = "corrected"
        if "clear" in way:
            await node.client.request("POST", f"/v1/jobs/{flow.job_id}:clear", {"tasks": ["extract"], "following": "alone" not in way})
            await node.work_off(app)
        if "redrive" in way:
            await node.client.jobs.redrive((await node.client.jobs.get(flow.job_id)).tasks["load"].job_id)
        await node.advance(s=60)
        await node.work_off(app)
        assert loaded == ["old", "old" if way == "redrive only" else "corrected"]


@pytest.mark.parametrize(("change", "kept"), [({"payload": 2}, None), ({"payload": 1}, "saved"), ({"priority": "bulk"}, "saved")])
async def test_a_job_starts_afresh_with_another_payload(change, kept):
    async with open_test_node() as node:
        client = node.client
        job = await client.jobs.create("q", 1)
        (claimed,) = await client.claim("q")
        await client.checkpoint(claimed.lease_token, "saved")
        await client.complete(claimed.lease_token, "fatal_failure")
        await client.request("POST", "/v1/queues/q/dead-letters:redrive", {"all": True, "spread_s": 86_400})
        await client.request("PATCH", f"/v1/jobs/{job.job_id}", change | {"delay_s": 0})
        assert [claimed.checkpoint for claimed in await client.claim("q")] == [kept]
