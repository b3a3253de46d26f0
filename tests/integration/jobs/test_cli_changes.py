"""The command line changes due jobs, sets retentions, and says why a job failed or an action would be rejected."""

import asyncio
import json

import pytest

from tests.harness.node import open_test_node

pytestmark = pytest.mark.slow


@pytest.fixture
async def node():
    async with open_test_node(serve=True) as node:
        yield node


@pytest.fixture
def command(node, call):
    async def command(*arguments):
        code, out, error = await asyncio.to_thread(call, *arguments, "--url", node.url)
        return code, out + error

    return command


async def test_a_due_job_is_changed_and_cancelled_only_until_it_starts(node, command):
    first, second = [(await node.client.jobs.create("q")).job_id for _ in range(2)]
    assert (await command("jobs", "set", second, "--priority", "critical", "--retention", "0", "--dead-retention", "1h"))[0] == 0
    (claimed,) = await node.client.claim("q")
    assert (claimed.job_id, claimed.retention_s, claimed.dead_retention_s) == (second, 0, 3_600)
    code, output = await command("jobs", "cancel", second, first, "--if-not-started")
    assert code != 0 and "has already started" in output
    assert [(await node.client.jobs.get(job_id)).status for job_id in (first, second)] == ["CANCELLED", "RUNNING"]
    code, output = await command("jobs", "cancel", "--queue", "q", "--yes", "--if-not-started")
    assert code == 2 and "takes job ids" in output


async def test_a_schedules_retention_is_set_and_unset(node, command):
    await command("schedules", "put", "tick", "--queue", "q", "--every", "1h", "--retention", "5m", "--dead-retention", "1d")
    await command("schedules", "set", "tick", "--unset", "dead_retention_s")
    schedule = await node.client.schedules.get("tick")
    assert (schedule.retention_s, schedule.dead_retention_s) == (300, None)


async def test_a_copy_keeps_the_retention(node, command):
    job = await node.client.jobs.create("q", retention_s=0)
    await node.client.jobs.cancel(job.job_id)
    assert (await command("jobs", "copy", job.job_id))[0] == 0
    assert (await node.client.claim("q"))[0].retention_s == 0


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize("given", [{}, {"timeout_s": 3_600}, {"retry": {"max_attempts": 6}}])
async def test_a_copy_leaves_to_its_function_and_its_queue_what_the_original_did(node, command, given, is_bulk):
    job = await node.client.jobs.create("q", **given)
    await node.client.jobs.cancel(job.job_id)
    selection = ("--queue", "q", "--status", "CANCELLED", "--keep-time", "--yes") if is_bulk else (job.job_id,)
    assert (await command("jobs", "copy", *selection))[0] == 0
    await node.client.queues.set("q", retry={"max_attempts": 2})
    (copy,) = await node.client.claim("q")
    assert set(copy.defaulted) == {"retry", "timeout_s"} - given.keys()
    assert copy.max_attempts == (6 if "retry" in given else 2)


@pytest.mark.parametrize("selection", [(), ("--yes",)], ids=["single", "bulk"])
async def test_a_copy_keeps_a_callbacks_body_and_timeout(node, command, selection):
    target = {"type": "http", "url": "http://127.0.0.1:1/", "body": "text"}
    job = await node.client.jobs.create("q", target=target, timeout_s=7, delay_s=60)
    await node.client.jobs.cancel(job.job_id)
    await node.client.queues.pause("q")
    assert (await command("jobs", "copy", job.job_id, *selection, *["--no-keep-time"] * len(selection)))[0] == 0
    (copy,) = (await node.client.jobs.list(queue="q", status="QUEUED")).items
    assert (copy.target, copy.timeout_s) == (job.target, 7)


async def expire_the_next_job(node):
    await node.client.complete((await node.client.claim("q"))[0].lease_token)
    await node.advance(s=3_600)


async def test_a_repeated_bulk_copy_counts_an_expired_copy_and_keeps_its_dead_original(node, command):
    job = await node.client.jobs.create("q", retention_s=0)
    await node.client.complete((await node.client.claim("q"))[0].lease_token, "fatal_failure")
    copy = ("jobs", "copy", job.job_id, "--yes")
    assert (await command(*copy, "--no-discard"))[0] == 0
    await expire_the_next_job(node)
    code, output = await command(*copy, "--discard")
    assert code == 0 and "0 jobs copied, 0 not copied, 1 already existed (1 expired)" in output
    assert (await node.client.jobs.get(job.job_id)).status == "DEAD"  # Nothing shows whether the copy succeeded.


async def test_a_repeated_file_of_jobs_counts_an_expired_job(node, command, tmp_path):
    (file := tmp_path / "jobs.jsonl").write_text('{"queue": "q", "retention_s": 0}')
    create = ("jobs", "create", "--from", file, "--key", "import")
    assert (await command(*create))[0] == 0
    await expire_the_next_job(node)
    code, output = await command(*create)
    assert code == 0 and "0 jobs created, 0 rejected, 1 already existed (1 expired)" in output


async def test_discarding_a_job_that_is_not_dead_names_the_option(node, command):
    job = await node.client.jobs.create("q")
    await node.client.jobs.cancel(job.job_id)
    code, output = await command("jobs", "discard", job.job_id)
    assert code == 4 and "without --finished" in output
    assert (await command("jobs", "discard", job.job_id, "--finished"))[0] == 0


async def test_why_shows_the_cause_of_a_dead_or_cancelled_job(node, command):
    jobs = node.client.jobs
    replaced, _ = [await jobs.create("q", job_key="k", on_conflict="replace") for _ in range(2)]
    parent = await jobs.create("parents", wait_for_children=True)
    await jobs.cancel((await jobs.create("children", parent=parent.job_id)).job_id)
    await jobs.close(parent.job_id)
    await node.advance(s=1)
    assert "cause: replaced: replaced by job_" in (await command("jobs", "why", replaced.job_id))[1]
    assert "cause: children_failed" in (await command("jobs", "why", parent.job_id))[1]


async def test_a_redrives_dry_run_does_not_count_the_task_of_a_cancelled_flow(node, command):
    client = node.client
    cancelled, _ = [await client.jobs.create("flows", tasks={"q": {}}) for _ in range(2)]
    tasks = await client.claim("q", jobs_max=2)
    for task in tasks:
        await client.complete(task.lease_token, "fatal_failure")
    await client.jobs.cancel(cancelled.job_id)
    by_id = await client.jobs.change_many("redrive", job_ids=[task.job_id for task in tasks], dry_run=True)
    counted, done = [json.loads((await command("jobs", "redrive", "--queue", "q", last, "--json"))[1]) for last in ("--dry-run", "--yes")]
    assert (by_id.matched, counted["matched"], done["changed"]) == (1, 1, 1)
    assert by_id.refused == counted["refused"] == done["refused"] == {"job-finished": 1}


async def test_the_remedy_for_a_long_step_names_the_option(command):
    for arguments in (("put", "s", "--queue", "q", "--cron", "*/90 * * * *"), ("preview", "*/90 * * * *"), ("preview", "@every 5m")):
        _, output = await command("schedules", *arguments)
        assert "use --every" in output and "every_s" not in output


async def test_a_parent_with_a_cancelled_child_is_redriven_with_when_ended(node, command):
    jobs = node.client.jobs
    parent = await jobs.create("parents", wait_for_children=True)
    await jobs.cancel((await jobs.create("children", parent=parent.job_id)).job_id)
    await jobs.close(parent.job_id)
    await node.advance(s=1)
    assert (await command("jobs", "redrive", parent.job_id))[0] != 0
    assert (await command("jobs", "redrive", parent.job_id, "--when", "ended"))[0] == 0
    assert (await jobs.get(parent.job_id)).status == "QUEUED"
