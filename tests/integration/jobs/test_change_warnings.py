"""What the API and the command line say, before a change, about the other jobs that it fails or deletes."""

import asyncio
import io
import json
import sys

import pytest

from tests.harness.commands import problem
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]
DAY_S = 86_400
TASKS = {"charge": {"queue": "steps"}, "ship": {"queue": "steps", "after": ["charge"]}}


@pytest.fixture
async def node():
    async with open_test_node(serve=True) as node:
        yield node


@pytest.fixture
def command(node, call, monkeypatch):
    """Run a command, and return its exit code and stderr. With `typed`, it has a terminal."""

    async def command(line, typed=None, *, is_captured=False):
        terminal = io.StringIO(typed)
        terminal.isatty = lambda: typed is not None
        monkeypatch.setattr(sys, "stdin", terminal)
        monkeypatch.setattr(sys.stdout, "isatty", lambda: typed is not None and not is_captured)
        code, _, err = await asyncio.to_thread(call, *line.split(), "--url", node.url)
        return code, err

    return command


async def finish(node, job_count, outcome="succeeded"):
    await node.client.jobs.create_many([{"queue": "mail"}] * job_count)
    for job in await node.client.claim("mail", jobs_max=job_count):
        await node.client.complete(job.lease_token, outcome)


async def retention_s(node):
    return (await node.client.queues.get("mail")).settings.retention_s


@pytest.mark.parametrize(
    ("option", "typed", "asks", "is_saved"),
    [("", None, False, True), ("", "n\n", True, False), ("", "y\n", True, True), ("--yes", "n\n", False, True)],
)
async def test_a_shorter_retention_warns_and_asks_only_on_a_terminal(node, command, option, typed, asks, is_saved):
    await finish(node, 3)
    await finish(node, 1, "fatal_failure")
    await node.advance(s=DAY_S)
    await finish(node, 2)
    code, err = await command(f"queues set mail --retention 1m {option}", typed)
    assert "kept for 1 minute instead of 30 days. This deletes up to 3 of the queue's 5 finished jobs now" in err
    assert ("change the retention?" in err, code == 0, await retention_s(node) == 60) == (asks, is_saved, is_saved)


@pytest.mark.parametrize("line", ["queues set mail --retention 1m", "jobs discard --queue mail --finished"])
async def test_answering_no_is_not_reported_as_an_interruption(node, command, line):
    await finish(node, 1)
    code, err = await command(line, "n\n")
    assert code == 1 and "nothing was changed" in err and "interrupted" not in err
    assert (await retention_s(node), len((await node.client.jobs.list(queue="mail")).items)) == (30 * DAY_S, 1)


async def test_a_script_that_captures_the_output_is_not_asked_although_it_has_a_terminal(node, command):
    await finish(node, 1)
    code, err = await command("queues set mail --retention 1m", "n\n", is_captured=True)
    assert (code, "change the retention?" in err, await retention_s(node)) == (0, False, 60)


async def test_a_reset_warns_of_the_dead_letters_that_a_long_retention_has_kept(node, command):
    await node.client.queues.put("mail", retention_s=365 * DAY_S)
    for wait_days in (50, 50):
        await finish(node, 1, "fatal_failure")
        await node.advance(s=wait_days * DAY_S)
    _, err = await command("queues set mail --reset")
    assert "30 days instead of 365 days. This deletes up to 1 of the queue's 2 finished jobs" in err


async def test_a_cancelled_job_counts_although_it_is_not_due_yet(node, command):
    await node.client.jobs.cancel((await node.client.jobs.create("mail", delay_s=9 * DAY_S)).job_id)
    await node.advance(s=DAY_S)
    assert "deletes up to 1 of the queue's 1 finished job now" in (await command("queues set mail --retention 1h"))[1]


@pytest.mark.parametrize("line", ["mail --retention 31d", "mail --reset", "mail --lease 1m", "new --retention 1m"])
async def test_a_change_that_deletes_nothing_does_not_ask(node, command, line):
    await finish(node, 1)
    code, err = await command(f"queues set {line}", "n\n")
    assert code == 0 and "will be kept" not in err


def test_a_token_that_cannot_read_the_queue_is_warned_and_changes_it(call, fake):
    fake.answers["GET", "/v1/queues/mail"] = 403, problem("forbidden", 403)
    fake.answers["PATCH", "/v1/queues/mail"] = 200, {"name": "mail"}
    code, _, err = call("queues", "set", "mail", "--retention", "1m", "--url", fake.url)
    assert code == 0 and "kept for 1 minute. Any older ones are deleted, and could not be counted." in err


@pytest.mark.parametrize("by", ["filter", "ids"])
@pytest.mark.parametrize(
    ("cancelled", "when", "failing"),
    [
        (["steps"], "succeeded", ["flows", "inner", "outer"]),
        (["steps"], "ended", ["flows"]),
        (["children"], "succeeded", ["inner", "outer"]),
        (["steps", "children"], "succeeded", ["flows", "inner", "outer"]),
        (["steps", "inner"], "succeeded", ["outer"]),
        (["children", "outer"], "succeeded", []),
    ],
)
async def test_a_preview_names_the_jobs_that_a_cancellation_then_makes_dead(node, by, cancelled, when, failing):
    def create(queue, **options):
        return node.client.jobs.create(queue, labels=labels(queue), **options)

    def labels(queue):
        return {"chosen": str(queue in cancelled)}

    outer = await create("outer", wait_for_children=True)
    inner = await create("inner", wait_for_children=True, parent=outer.job_id, when=when)
    await create("flows", tasks={name: task | {"labels": labels("steps")} for name, task in TASKS.items()}, parent=inner.job_id)
    for _ in range(2):
        await create("children", parent=inner.job_id)
    for parent in (inner, outer):
        await node.client.jobs.close(parent.job_id)
    job_ids = [job.job_id for job in await node.client.jobs.list(labels={"chosen": "True"})]
    selection = {"job_ids": job_ids} if by == "ids" else {"filter": {"labels": {"chosen": "True"}}}

    async def cancel(**options):
        return json.loads(await node.client.request("POST", "/v1/jobs:cancel", body=json.dumps(selection | options).encode()))

    preview = (await cancel(dry_run=True, preview=True))["preview"]
    assert sorted(job["queue"] for job in preview.get("failing", [])) == failing
    await cancel()
    for queue in ("steps", "steps", "children", "inner", "outer"):
        await node.advance(s=1)
        for job in await node.client.claim(queue, jobs_max=2):
            await node.client.complete(job.lease_token)
    assert sorted(job.queue for job in await node.client.jobs.list(status="DEAD")) == failing


async def test_a_cancellation_shows_at_most_twenty_failing_flows_before_it_asks(node, command):
    await node.client.jobs.create_many([{"queue": "orders", "tasks": TASKS}] * 25)
    _, err = await command("jobs cancel --queue steps", "n\n")
    assert "WILL BECOME DEAD" in err and err.count("orders") == 20
