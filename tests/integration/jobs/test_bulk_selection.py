"""What a bulk action takes, in which order and with which counts, in the cases that `test_bulk_model.py` does not draw."""

import asyncio
import json
import sys

import click
import pytest

from tests.harness.cluster import open_test_cluster
from wheelsched.api.handlers.bulk.changes import JobChanger
from wheelsched.client import bulk
from wheelsched.core.errors import OutcomeUnknown, Unavailable
from wheelsched.node import Node
from wheelsched.testing import open_test_node

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


async def post(node, path, body, **options):
    return json.loads(await node.client.request("POST", f"/v1/{path}", body=json.dumps(body).encode(), **options))


async def fail(client, queue="q", outcome="fatal_failure", **options):
    (job,) = await client.claim(queue)
    await client.complete(job.lease_token, outcome, **options)
    return job.job_id


async def add_dead(client, count):
    await client.jobs.create_many([{"queue": "q"}] * count)
    return [await fail(client) for _ in range(count)]


def after_each_proposal(monkeypatch, step):
    """Run `step` whenever a bulk action has applied a slice, as a worker that is always ready would."""
    propose = JobChanger._propose

    async def propose_and_step(self, commands):
        replies = []
        for command in commands:
            replies += await propose(self, [command])
            await step()
        return replies

    monkeypatch.setattr(JobChanger, "_propose", propose_and_step)


@pytest.mark.parametrize("limit", [{"ordered_keys": True}, {"max_concurrency_per_key": 1}, {"max_concurrency": 1}])
@pytest.mark.parametrize("by", ["filter", "ids"])
async def test_a_cancellation_starts_none_of_its_jobs(limit, by, monkeypatch):
    async with open_test_node() as node:
        client, started = node.client, []
        await client.queues.put("q", **limit)
        jobs = await client.jobs.create_many([{"queue": "q", "job_key": "k"}] * 7)
        running = [*await client.claim("q")]
        if "ordered_keys" in limit:
            await client.complete(running.pop().lease_token, "retryable_failure", retry_after_s=600)

        async def work():
            if running and (await client.jobs.get(jobs[0].job_id)).status == "CANCEL_REQUESTED":
                await client.complete(running.pop().lease_token, "cancelled")
            started.extend(await client.claim("q"))

        after_each_proposal(monkeypatch, work)
        monkeypatch.setattr(bulk, "BATCH_ITEMS_MAX", 3)
        if by == "ids":
            await client.jobs.change_many("cancel", [job.job_id for job in jobs])
        body = {"filter": {"queue": "q"}, "limit": 3}
        while by == "filter" and body.get("cursor", True):
            body["cursor"] = (await post(node, "jobs:cancel", body))["next_cursor"]
        assert (started, {job.status for job in (await client.jobs.list()).items}) == ([], {"CANCELLED"})


@pytest.mark.parametrize("limit", [2, 1_000])
async def test_cancelling_children_does_not_start_their_selected_parent(limit, monkeypatch):
    async with open_test_node() as node:
        client, started = node.client, []
        async with client.jobs.fan_out("parents", labels={"batch": "7"}) as parent:
            await parent.add_many([{"queue": "children", "labels": {"batch": "7"}}] * 5)

        async def work():
            started.extend(await client.claim("parents"))

        after_each_proposal(monkeypatch, work)
        body, changed = {"filter": {"labels": {"batch": "7"}}, "limit": limit}, 0
        while body.get("cursor", True):
            page = await post(node, "jobs:cancel", body)
            body["cursor"], changed = page["next_cursor"], changed + page["changed"]
        assert (started, {job.status for job in (await client.jobs.list()).items}) == ([], {"CANCELLED"})
        assert changed == 6


@pytest.mark.parametrize("child_count", [25, 130])
async def test_the_preview_and_the_result_include_children_and_tasks(child_count):
    async with open_test_node() as node:
        client = node.client
        async with client.jobs.fan_out("q") as parent:
            await parent.add_many([{"queue": "children"}] * child_count)
        await client.jobs.create("q", tasks={"load": {"queue": "tasks"}, "check": {"queue": "q"}})
        await client.jobs.create("q")
        assert await client.claim("q") and await client.claim("q")
        counted = await client.jobs.change_many("cancel", queue="q", dry_run=True, preview=True)
        assert (counted.matched, counted.preview["statuses"]) == (4, {"SCHEDULED": 1, "RUNNING": 3})
        assert (counted.preview["linked"], counted.preview["is_linked_exact"]) == (child_count + 1, True)
        result = await client.jobs.change_many("cancel", queue="q", start_cursor=counted.start_cursor)
        assert (result.changed, result.stopping, result.linked, result.is_exact) == (4, 3, min(child_count, 100) + 1, child_count < 100)


@pytest.mark.parametrize(("wanted", "counts"), [({"queue": "q"}, (2, 6)), ({"status": "CANCELLED"}, (8, 0))])
async def test_a_discard_counts_each_child_and_task_once(wanted, counts):
    async with open_test_node() as node:
        jobs = node.client.jobs
        async with jobs.fan_out("q") as parent:
            await parent.add_many([{"queue": "children"}] * 5)
        await jobs.create("q", tasks={"load": {"queue": "tasks"}})
        await jobs.change_many("cancel", queue="q")
        counted = await jobs.change_many("discard", finished=True, dry_run=True, preview=True, **wanted)
        result = await jobs.change_many("discard", finished=True, start_cursor=counted.start_cursor, **wanted)
        assert (counted.matched, counted.preview["linked"]) == (result.changed, result.linked) == counts
        assert result.is_exact and not result.refused and not (await jobs.list()).items


async def test_a_redrive_skips_the_dead_task_of_a_cancelled_flow():
    async with open_test_node() as node:
        client = node.client
        flow = await client.jobs.create("flows", tasks={"load": {"queue": "q"}, "wait": {"queue": "idle"}})
        task = await fail(client)
        await client.jobs.cancel(flow.job_id)
        await add_dead(client, 2)
        result = await client.jobs.change_many("redrive", queue="q")
        assert (result.changed, result.refused, await client.dead_letters.redrive("q", "all")) == (2, {"job-finished": 1}, 0)
        assert (await client.jobs.get(task)).status == "DEAD"


async def test_a_filter_leaves_upcoming_runs_alone_unless_it_asks_for_them():
    async with open_test_node() as node:
        jobs = node.client.jobs
        await node.client.schedules.put("payroll", "q", cron="0 9 1 * *")
        for verb in ("cancel", "run"):
            assert (await jobs.change_many(verb, queue="q")).matched == 0
        assert (await jobs.change_many("cancel", schedule="payroll", upcoming_runs=False)).matched == 0
        assert (await jobs.change_many("cancel", schedule="payroll")).changed == 1
        assert (await jobs.change_many("run", queue="q", upcoming_runs=True)).changed == 1


async def test_a_job_whose_error_came_after_the_preview_is_left_alone():
    async with open_test_node() as node:
        client, retry = node.client, {"outcome": "retryable_failure", "retry_after_s": 1}
        await client.jobs.create_many([{"queue": "q"}] * 2)
        covered = await fail(client, error="timeout", **retry)
        await fail(client, error="refused", **retry)
        counted = await client.jobs.change_many("cancel", error="timeout", dry_run=True)
        await node.advance(s=2)
        for _ in range(2):
            await fail(client, error="timeout", **retry)
        await client.jobs.change_many("cancel", error="timeout", start_cursor=counted.start_cursor)
        assert [job.job_id for job in (await client.jobs.list(status="CANCELLED")).items] == [covered]


async def test_a_job_that_succeeded_after_the_preview_is_not_discarded():
    async with open_test_node() as node:
        client = node.client
        await client.jobs.create("q")
        (running,) = await client.claim("q")
        counted = await client.jobs.change_many("discard", queue="q", finished=True, dry_run=True)
        await node.advance(s=1)
        await client.complete(running.lease_token, "succeeded")
        assert (await client.jobs.change_many("discard", queue="q", finished=True, start_cursor=counted.start_cursor)).changed == 0


@pytest.mark.parametrize(("status", "expected"), [(["QUEUED"], "RUNNING"), (["QUEUED", "RUNNING"], "CANCEL_REQUESTED")])
async def test_a_job_that_is_claimed_after_its_selection_is_tested_again(status, expected, monkeypatch):
    async with open_test_node() as node:
        job, propose = await node.client.jobs.create("q"), JobChanger._propose

        async def claim_first(self, commands):
            await node.client.claim("q")
            return await propose(self, commands)

        monkeypatch.setattr(JobChanger, "_propose", claim_first)
        result = await node.client.jobs.change_many("cancel", status=status)
        assert ((await node.client.jobs.get(job.job_id)).status, result.changed, result.refused) == (expected, len(status) - 1, {})


@pytest.mark.parametrize("command", [["jobs", "discard", "--queue", "q"], ["dead-letters", "discard", "q", "--all"]])
async def test_a_confirmation_covers_only_what_was_shown(command, call, monkeypatch):
    async with open_test_node(serve=True) as node:
        await add_dead(node.client, 3)
        loop, questions, later = asyncio.get_running_loop(), [], []

        def confirm(question, **_):
            questions.append(question)
            later.extend(asyncio.run_coroutine_threadsafe(add_dead(node.client, 4), loop).result())
            return True

        monkeypatch.setattr(click, "confirm", confirm)
        monkeypatch.setattr(sys.stdin, "isatty", lambda: True)
        assert (await asyncio.to_thread(call, *command, "--url", node.url))[0] == 0
        assert "3 jobs" in questions[0] and [job.job_id for job in (await node.client.jobs.list()).items] == later


@pytest.mark.parametrize("verb", ["redrive", "discard"])
@pytest.mark.parametrize("by", ["filter", "ids"])
async def test_a_repeated_request_gives_the_true_count(verb, by):
    async with open_test_node() as node:
        job_ids = await add_dead(node.client, 3)
        body = {"job_ids": job_ids} if by == "ids" else {"filter": {"queue": "q"}}
        body["cursor"] = (await post(node, f"jobs:{verb}", body | {"limit": 0}))["next_cursor"]
        await post(node, f"jobs:{verb}", body)
        if verb == "redrive":
            await fail(node.client)
        again = await post(node, f"jobs:{verb}", body)
        assert (again["changed"], again["refused"], again["is_exact"]) == (3, {}, True)
        assert len((await node.client.dead_letters.list("q")).items) == (verb == "redrive")


async def test_a_cursor_that_is_older_than_its_tally_gives_a_lower_bound():
    async with open_test_node() as node:
        await add_dead(node.client, 2)
        body = {"filter": {"queue": "q"}, "limit": 1}
        first = await post(node, "jobs:discard", body)
        await node.advance(s=3 * 86_400)
        second = await post(node, "jobs:discard", body | {"cursor": first["next_cursor"]})
        assert [(page["changed"], page["is_exact"]) for page in (first, second)] == [(1, True), (1, False)]


async def test_an_interrupted_request_for_dead_letters_keeps_its_limit_and_its_count(monkeypatch):
    async with open_test_node() as node:
        await add_dead(node.client, 5)
        propose = JobChanger._propose

        async def stop_half_way(self, commands):
            monkeypatch.setattr(JobChanger, "_propose", propose)
            await propose(self, commands[:2])
            raise OutcomeUnknown("the node has crashed")

        monkeypatch.setattr(JobChanger, "_propose", stop_half_way)
        with pytest.raises(OutcomeUnknown):
            await node.client.dead_letters.discard("q", "all", limit=3, idempotency_key="k")
        assert await node.client.dead_letters.discard("q", "all", limit=3, idempotency_key="k") == 3
        assert len((await node.client.dead_letters.list("q")).items) == 2


@pytest.mark.virtual_time
async def test_a_page_that_is_cut_short_is_taken_again(monkeypatch):
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q"}] * 120})
        propose_many, calls = Node.propose_many, []

        async def fail_once(self, commands):
            calls.append(commands)
            if len(calls) == 2:
                raise Unavailable("the queue of proposals is full")
            return await propose_many(self, commands)

        monkeypatch.setattr(Node, "propose_many", fail_once)
        body = {"filter": {"queue": "q"}}
        first = await cluster.call(1, "POST", "/v1/jobs:cancel", body)
        second = await cluster.call(2, "POST", "/v1/jobs:cancel", body | {"cursor": first["next_cursor"]})
        assert [(page["changed"], page["refused"]) for page in (first, second)] == [(50, {}), (70, {})] and second["next_cursor"] is None
