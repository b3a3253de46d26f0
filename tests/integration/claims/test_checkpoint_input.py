"""A checkpoint does not outlive the input from which it was made."""

from __future__ import annotations

import pytest

from wheelsched.testing import open_test_node
from wheelsched.worker import App, Fatal, Job, Snooze

pytestmark = pytest.mark.slow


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


@pytest.mark.parametrize("number", [None, 2])
@pytest.mark.parametrize("kind", ["flow", "fan-out"])
async def test_an_attempt_whose_input_changes_while_it_runs_leaves_no_checkpoint(kind, number):
    async with open_test_node() as node:
        client = node.client
        if kind == "flow":
            await client.jobs.create("flow", tasks={"source": {}, "sum": {"after": ["source"], "when": "ended"}})
        else:
            parent = await client.jobs.create("sum", wait_for_children=True, when="ended")
            await client.jobs.create("source", parent=parent.job_id)
            await client.jobs.close(parent.job_id)
        (source,) = await client.claim("source")
        await client.complete(source.lease_token, "fatal_failure")
        (first,) = await client.claim("sum")
        await client.checkpoint(first.lease_token, "without the source")
        await client.jobs.redrive(source.job_id)
        await client.complete((await client.claim("source"))[0].lease_token)
        await client.checkpoint(first.lease_token, "still without the source", **{"number": number} if number else {})
        await client.release(first.lease_token)
        (second,) = await client.claim("sum")
        assert second.checkpoint is None
        await client.checkpoint(second.lease_token, "with the source", **{"number": number} if number else {})
        assert (await client.jobs.get(second.job_id)).checkpoint == "with the source"


async def test_a_failure_handler_keeps_its_steps_when_a_task_that_it_did_not_wait_for_succeeds():
    tasks = {"charge": {}, "pack": {}, "ship": {"after": ["charge", "pack"]}, "refund": {"after": ["ship"], "when": "failed"}}
    async with open_test_node() as node:
        client = node.client
        await client.jobs.create("flow", tasks=tasks)
        await client.complete((await client.claim("charge"))[0].lease_token, "fatal_failure")
        (refund,) = await client.claim("refund")
        await client.checkpoint(refund.lease_token, "refunded")
        await client.release(refund.lease_token)
        await client.complete((await client.claim("pack"))[0].lease_token)
        assert [claimed.checkpoint for claimed in await client.claim("refund")] == ["refunded"]
