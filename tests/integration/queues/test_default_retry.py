"""A queue's `retry` setting is the policy of new jobs that name none, however they are created."""

import json

import pytest

from wheelsched.client import NewJob, RetryPolicy
from wheelsched.core.errors import InvalidRequest
from wheelsched.testing import open_test_node

USUAL = {"max_attempts": 6, "initial_backoff_s": 10, "max_backoff_s": 600}
DEFAULT = {**USUAL, "max_attempts": 2, "initial_backoff_s": 0.5}
TRACE = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}


@pytest.fixture
async def node():
    async with open_test_node() as node:
        await node.client.queues.set("mail", retry=RetryPolicy(max_attempts=2, initial_backoff_s=0.5))
        yield node


@pytest.mark.parametrize("headers", [{}, TRACE], ids=["untraced", "traced"])
@pytest.mark.parametrize("options", [{}, {"labels": {"a": "b"}}, {"job_key": "k"}], ids=str)
async def test_only_jobs_of_that_queue_without_a_policy_get_the_default(node, options, headers):
    client = node.client
    cases = [("mail", None, DEFAULT), ("other", None, USUAL), ("mail", {"max_attempts": 6}, USUAL), ("mail", {}, USUAL)]
    bodies = [NewJob(queue, retry=retry, **options).body() for queue, retry, _ in cases]
    for _ in range(2):  # the second time, the node has cached what it decoded
        singles = [json.loads(await client.request("POST", "/v1/jobs", body, headers=headers)) for body in bodies]
        batch = json.loads(await client.request("POST", "/v1/jobs:batch", {"jobs": bodies}, headers=headers))
        for jobs in (singles, [result["job"] for result in batch["results"]]):
            assert [job["retry"] for job in jobs] == [expected for _, _, expected in cases]
            assert [(await client.jobs.get(job["job_id"])).retry for job in jobs] == [expected for _, _, expected in cases]


async def test_schedules_and_the_tasks_of_flows_get_the_default_of_their_queue(node):
    client = node.client
    await client.schedules.put("digest", "mail")
    assert (await client.schedules.run("digest")).retry == DEFAULT
    flow = await client.jobs.create("mail", tasks={"mail": {}, "other": {}, "own": {"queue": "mail", "retry": {"max_attempts": 6}}})
    assert [(await client.jobs.get(task.job_id)).retry for task in flow.tasks.values()] == [DEFAULT, USUAL, USUAL]


async def test_changing_the_default_affects_neither_unclaimed_jobs_nor_their_idempotency_keys(node):
    client = node.client
    job = await client.jobs.create("mail", idempotency_key="once")
    assert (await client.queues.set("mail", lease_s=5)).settings.retry == {"max_attempts": 2, "initial_backoff_s": 0.5}
    assert (await client.queues.set("mail", retry=None)).settings.retry is None
    again = await client.jobs.create("mail", idempotency_key="once")
    assert (again.job_id, again.retry, (await client.jobs.create("mail")).retry) == (job.job_id, DEFAULT, USUAL)


async def test_an_invalid_default_is_rejected(node):
    with pytest.raises(InvalidRequest, match="max_attempts"):
        await node.client.queues.set("mail", retry={"max_attempts": 0})


@pytest.mark.parametrize(
    ("text", "retry"), [("10,1s,5m", {"max_attempts": 10, "initial_backoff_s": 1, "max_backoff_s": 300}), ("none", None)]
)
def test_the_command_sets_and_removes_the_default(call, fake, text, retry):
    fake.answers["PUT", "/v1/queues/q"] = 200, {"name": "q", "settings": {}}
    call("queues", "set", "q", "--retry", text, "--reset", "--url", fake.url)
    assert fake.asked[-1][2].get("retry") == retry
