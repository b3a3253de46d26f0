"""The error of a dead job says that a step's work is done only if its code has run."""

import asyncio

import pytest

from tests.support.unrun_steps import app
from wheelsched.client import JobFailed
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]

NOT_RUN, DONE = "Step 'refund' did not run", "The work is done but the result of step 'refund'"
CASES = [
    ([("refund", "coroutine")], NOT_RUN),
    ([("refund", "generator")], NOT_RUN),
    ([("refund", "coroutine"), ("refund", "coroutine")], NOT_RUN),
    ([("refund", "expression")], DONE),
    ([("refund", "coroutine"), ("refund", "large")], DONE),
    ([("refund", "large"), ("refund", "coroutine")], DONE),
    ([("refund", "large"), ("mail", "coroutine")], DONE),
]


@pytest.mark.parametrize("queue", ["thread", "process"])
async def test_the_error_says_whether_the_step_has_run(queue, monkeypatch):
    monkeypatch.setattr("wheelsched.client.blobs.BLOB_BYTES_MAX", 65_536)
    async with open_test_node(serve=True) as node:
        jobs = [await node.client.jobs.create(queue, steps) for steps, _ in CASES]
        serving = asyncio.create_task(app.serve(url=node.url))
        try:
            for job, (steps, expected) in zip(jobs, CASES, strict=True):
                with pytest.raises(JobFailed) as failed:
                    await node.client.jobs.wait(job, timeout_s=120)
                dead = failed.value.job
                assert (dead.attempt, dead.last_error["type"]) == (1, "CheckpointNotSaved")
                assert [claim for claim in (NOT_RUN, DONE) if claim in dead.last_error["message"]] == [expected], steps
        finally:
            app.stop()
            await serving
