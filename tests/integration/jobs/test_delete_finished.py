"""`:discard` with `finished` deletes any finished job, and leaves nothing of it but a block on its idempotency key."""

from __future__ import annotations

import json

import pytest

from wheelsched.core.errors import InvalidRequest, JobFinished, NotFound
from wheelsched.model import keys
from wheelsched.testing import open_test_node

SECRET = "only in this payload"


async def succeed(client, queue="q"):
    (claimed,) = await client.claim(queue)
    await client.complete(claimed.lease_token, result=SECRET)
    return claimed.job_id


async def one_of_each(node):
    """Return the ids of a SUCCEEDED, a DEAD, a CANCELLED, a SKIPPED and a SCHEDULED job."""
    client, ids = node.client, []
    for outcome in ("succeeded", "fatal_failure"):
        ids.append((await client.jobs.create("q", SECRET, idempotency_key=outcome)).job_id)
        (claimed,) = await client.claim("q")
        await client.complete(claimed.lease_token, outcome, result=SECRET)
    ids.append((await client.jobs.create("q", SECRET, delay_s=30_000_000, idempotency_key="cancelled")).job_id)
    await client.jobs.cancel(ids[-1])
    ids.append((await client.jobs.create("q", SECRET, start_deadline_s=1)).job_id)
    await node.advance(s=2)
    ids.append((await client.jobs.create("q", delay_s=30_000_000)).job_id)
    assert [(await client.jobs.get(job_id)).status for job_id in ids] == ["SUCCEEDED", "DEAD", "CANCELLED", "SKIPPED", "SCHEDULED"]
    return ids


def rows(node, *families):
    return [row for family in families for _, row in node.store.scan(family, b"", b"", 10_000)]


async def test_a_deleted_job_leaves_no_data_and_blocks_its_key_for_a_day():
    async with open_test_node() as node:
        client = node.client
        *finished, waiting = await one_of_each(node)
        with pytest.raises(JobFinished, match='without "finished": true'):
            await client.jobs.discard(finished[0])
        with pytest.raises(JobFinished, match="has not finished"):
            await client.jobs.discard(waiting, finished=True)
        await client.jobs.cancel(waiting)
        for job_id in (*finished, waiting):
            await client.jobs.discard(job_id, finished=True)
            with pytest.raises(NotFound):
                await client.jobs.get(job_id)
        assert not any(SECRET.encode() in row for row in rows(node, *keys.STATE_FAMILIES))
        assert not rows(node, keys.COUNTS, keys.ATTEMPTS)
        assert node.node.dispatcher.queues.get("default", "q").stored_bytes == 0
        removed = json.loads(await client.request("GET", "/v1/events", query={"type": "removed"}))["events"]
        assert sorted(event["data"]["from"] for event in removed) == ["CANCELLED", "CANCELLED", "DEAD", "SKIPPED", "SUCCEEDED"]
        with pytest.raises(JobFinished, match="discarded"):
            await client.jobs.create("q", SECRET, idempotency_key="succeeded")
        await node.advance(s=86_400 + 60)
        assert not rows(node, keys.STATE, keys.DONE)


async def test_the_bulk_form_takes_ids_or_a_filter():
    async with open_test_node() as node:
        client = node.client
        succeeded, _, _, _, waiting = await one_of_each(node)
        assert (await client.jobs.change_many("discard", queue="q", dry_run=True)).matched == 1
        assert (await client.jobs.change_many("discard", queue="q", status="SKIPPED")).changed == 0
        by_id = await client.jobs.change_many("discard", [succeeded, waiting], finished=True)
        assert (by_id.changed, by_id.refused) == (1, {"job-finished": 1})
        assert (await client.jobs.change_many("discard", queue="q", finished=True)).changed == 3
        assert [job.job_id for job in (await client.jobs.list()).items] == [waiting]
        with pytest.raises(InvalidRequest, match="finished"):
            await client.request("POST", "/v1/jobs:cancel", {"job_ids": [waiting], "finished": True})


async def test_a_cursor_spares_jobs_that_ran_after_the_first_request():
    async with open_test_node() as node:
        client = node.client
        for _ in range(3):
            last = await client.jobs.create("q")
            await node.advance(s=1)
        await succeed(client), await succeed(client)
        body = {"filter": {"queue": "q"}, "finished": True, "limit": 1}
        cursor = json.loads(await client.request("POST", "/v1/jobs:discard", body))["next_cursor"]
        await succeed(client)
        await client.request("POST", "/v1/jobs:discard", body | {"cursor": cursor, "limit": 10})
        assert [job.job_id for job in (await client.jobs.list()).items] == [last.job_id]


async def test_a_flow_goes_on_without_a_deleted_task_and_frees_its_blob_when_deleted():
    async with open_test_node() as node:
        client, ref = node.client, await node.client.put_blob(b"scan")
        flow = await client.jobs.create("q", payload_ref=ref, tasks={"a": {"queue": "q"}, "b": {"queue": "q", "after": ["a"]}})
        await client.jobs.discard(await succeed(client), finished=True)
        with pytest.raises(JobFinished, match="RUNNING"):
            await client.jobs.discard(flow.job_id, finished=True)
        await succeed(client)
        assert {task.status for task in (await client.jobs.wait(flow)).tasks.values()} == {"SUCCEEDED"}
        assert (await client.jobs.change_many("discard", queue="q", finished=True)).changed == 2
        assert not rows(node, keys.SCHEDULES)
        assert not [key for key, _ in node.store.scan(keys.META, b"", b"", 10_000) if ref.encode() in key]


async def test_a_schedule_goes_on_without_its_deleted_runs():
    async with open_test_node() as node:
        client = node.client
        await client.schedules.create("s", every_s=60, queue="q", overlap="forbid")
        for _ in range(2):
            await node.advance(s=60)
            await client.jobs.discard(await succeed(client), finished=True)
            assert [job.status for job in (await client.jobs.list(schedule="s")).items] == ["SCHEDULED"]
            assert len(json.loads(await client.request("GET", "/v1/schedules/s/runs"))["jobs"]) == 1


def test_the_command_passes_the_flag_on(call, fake):
    fake.answers["POST", "/v1/jobs/job_1:discard"] = 200, {"discarded": 1}
    fake.answers["POST", "/v1/jobs:discard"] = 200, {"matched": 1, "changed": 1, "next_cursor": None, "start_cursor": "c"}
    assert call("jobs", "discard", "job_1", "--finished", "--url", fake.url)[0] == 0
    assert call("jobs", "discard", "--queue", "q", "--finished", "--yes", "--url", fake.url)[0] == 0
    assert [body["finished"] for _, _, body, _ in fake.asked] == [True] * 3
