"""A group of dead letters is one cause of one kind of work, and a Celery task that retries does not look healthy."""

import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
@pytest.mark.parametrize("node_count", [1, 3])
async def test_more_than_twenty_messages_of_a_type_form_one_group(node_count):
    async with open_test_cluster(node_count) as cluster:
        await cluster.wait_for_format(NEWEST_FORMAT)
        counts = {"Refused": 70, "Declined": 21, "Rare": 20}
        errors = [{"type": kind, "message": "x" * (number + 1)} for kind, count in counts.items() for number in range(count)]
        for number, error in enumerate(errors):
            await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "job_key": str(number)})
            (job,) = (await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5}))["jobs"]
            await cluster.call(1, "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure", "error": error})
        groups = (await cluster.call(1, "GET", "/v1/dead-letters"))["groups"]
        assert [(group["error"], group["jobs"]) for group in groups[:2]] == [("Refused: …", 70), ("Declined: …", 21)]
        assert len(groups) == 22
        for group in groups:
            result = await cluster.call(1, "POST", "/v1/jobs:discard", {"filter": {"error_group": group["error_group"]}})
            assert result["changed"] == group["jobs"]


async def test_work_without_a_task_is_told_apart():
    async with open_test_node() as node:
        client = node.client
        for name in ("backup", "cleanup"):
            await client.schedules.create(name, queue="q", cron="0 0 1 7 *")
            await client.schedules.run(name)
        await client.jobs.create("q", tasks={"load": {"queue": "q"}, "check": {"queue": "q"}})
        await client.jobs.create("q", parent=(await client.jobs.create("parents", wait_for_children=True)).job_id, labels={"task": "child"})
        await client.jobs.create_many([{"queue": "q"}, {"queue": "q", "payload": 2}])
        await node.advance(s=1)
        for job in await client.claim("q", jobs_max=10):
            await client.complete(job.lease_token, "fatal_failure", error=f"exited with status {job.payload or 1}")
        groups = (await client.dead_letters.errors()).groups
        named = ["child", "flow task check", "flow task load", "schedule backup", "schedule cleanup"]
        assert sorted(group.task or group.source or "" for group in groups) == ["", "", *named]
        for group in groups:
            assert [job.job_id for job in await client.jobs.list(error_group=group.error_group)] == [group.job_id]


async def test_rows_show_the_worker_and_a_celery_retry_and_tasks_count_the_retry():
    async with open_test_node() as node:
        client = node.client
        results = [{"state": "RETRY", "reason": "ConnectionError()"}, {"state": "DONE", "reason": "RETRY", "more": 1}, None]
        await client.jobs.create_many([{"queue": "q", "labels": {"task": "sync"}, "payload": result} for result in results])
        claimed = await client.claim("q", jobs_max=3, worker="host-9")
        assert [job.worker for job in await client.jobs.list(view="preview")] == ["host-9"] * 3
        for job in claimed:
            await client.complete(job.lease_token, "succeeded", result=job.payload)
        (task,) = await client.tasks.list()
        assert (task.succeeded, task.failed, task.retried) == (3, 0, 1)
        (job,) = await client.jobs.list(view="preview", error="connection")
        assert (job.status, job.retry_reason, job.worker) == ("SUCCEEDED", "ConnectionError()", None)
