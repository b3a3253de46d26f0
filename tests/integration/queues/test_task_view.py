"""Tasks as a view: `GET /v1/tasks`, the metrics of tasks, and dead letters grouped by task."""

from __future__ import annotations

import asyncio
import json

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.harness.callers import open_callers
from tests.harness.cluster import open_test_cluster
from tests.support.backups import back_up, restored_node
from wheelsched.client import AsyncClient
from wheelsched.testing import open_test_node

pytestmark = pytest.mark.slow

ODD_NAME = '<b>"a\\b"\n\x1b[31m\u202e'


async def run(node, task, outcome="succeeded", *, queue="q", took_s=0, count=1, attempts=6, **end):
    """Enqueue `count` jobs of a task, and end the first attempt of each after `took_s`."""
    job = {"queue": queue, "labels": {"task": task} if task else {"other": "label"}, "retry": {"max_attempts": attempts}}
    await node.client.jobs.create_many([job] * count)
    claimed = await node.client.claim(queue, jobs_max=count, lease_s=3_600)
    await node.advance(s=took_s)
    for each in claimed:
        await node.client.complete(each.lease_token, outcome, **end)


async def counts(node, **options):
    page = await node.client.tasks.list(**options)
    return {each.task: (each.running, each.succeeded, each.failed, each.dead) for each in page.items}


async def task_metrics(node):
    families = text_string_to_metric_families((await node.node.metrics.render()).decode())
    samples = (sample for family in families if family.name.startswith("wheelsched_task_") for sample in family.samples)
    return {
        (each.name.removeprefix("wheelsched_task_"), each.labels["task"], each.labels.get("outcome")): each.value
        for each in samples
        if "le" not in each.labels
    }


def rows(page):
    return [(each["queue"], each["task"], each["running"], each["succeeded"]) for each in page["tasks"]]


async def test_successes_failures_and_deaths_are_counted_for_each_task():
    async with open_test_node() as node:
        await run(node, "send", count=3)
        await run(node, "send", "fatal_failure")
        await run(node, None, count=2)
        await run(node, "resize", "retryable_failure", attempts=1)
        await run(node, "resize", "retryable_failure", retry_after_s=600)
        assert await counts(node) == {"resize": (0, 0, 2, 1), "send": (0, 3, 1, 1)}
        found = await task_metrics(node)
        assert (found["attempts_total", "send", "succeeded"], found["attempts_total", "resize", "failed"]) == (3, 2)
        assert (found["dead_total", "resize", None], found["duration_seconds_count", "send", None]) == (1, 4)


async def test_an_expired_lease_is_a_failure_but_a_release_or_a_cancellation_is_not():
    async with open_test_node() as node:
        client = node.client
        for task in ("expires", "released", "cancelled"):
            await client.jobs.create(task, labels={"task": task}, retry={"max_attempts": 1})
        await client.claim("expires", lease_s=10)
        (released,), (cancelled,) = await client.claim("released"), await client.claim("cancelled")
        assert set((await counts(node)).values()) == {(1, 0, 0, 0)}
        await client.release(released.lease_token)
        await client.jobs.cancel(cancelled.job_id)
        await client.complete(cancelled.lease_token, "cancelled")
        await node.advance(s=11)
        assert await counts(node) == {"expires": (0, 0, 1, 1)}


async def test_a_job_that_goes_straight_to_a_waiting_worker_is_counted():
    async with open_test_node() as node:
        waiting = asyncio.create_task(node.client.claim("q", wait_s=30))
        while not node.node.dispatcher.claims.waiter_count:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await node.client.jobs.create("q", labels={"task": "send"})
        await node.client.complete((await waiting)[0].lease_token, "succeeded")
        assert await counts(node) == {"send": (0, 1, 0, 0)}


async def test_durations_are_within_a_tenth_and_leave_the_list_after_an_hour():
    async with open_test_node() as node:
        for took_s, count in ((0.2, 18), (7, 1), (90, 1)):
            await run(node, "send", took_s=took_s, count=count)
        (task,) = (await node.client.tasks.list()).items
        assert (task.duration.p50_s, task.duration.p95_s) == (pytest.approx(0.2, rel=0.1), pytest.approx(7, rel=0.1))
        assert (task.duration.mean_s, task.duration.max_s, task.last_ended_at) == (5.03, 90, node.now)
        await node.advance(s=3_500)
        await run(node, "resize")
        assert await counts(node) == {"resize": (0, 1, 0, 0), "send": (0, 20, 0, 0)}
        await node.advance(s=400)
        assert await counts(node) == {"resize": (0, 1, 0, 0)}


async def test_tasks_beyond_the_limits_are_summed_and_idle_ones_make_room(monkeypatch):
    monkeypatch.setattr("wheelsched.scheduler.reporting.task_stats.TASKS_OF_TENANT_MAX", 2)
    async with open_test_node() as node:
        for task in "abcdea":
            await run(node, task)
        assert await counts(node) == {None: (0, 3, 0, 0), "a": (0, 2, 0, 0), "b": (0, 1, 0, 0)}
        succeeded = {task: value for (_, task, outcome), value in (await task_metrics(node)).items() if outcome == "succeeded"}
        assert succeeded == {"a": 2, "b": 1, "": 3}
        await node.advance(s=3_900)
        assert await task_metrics(node) == {}
        await run(node, "f")
        assert await counts(node) == {"f": (0, 1, 0, 0)}


async def test_a_deleted_queue_takes_its_tasks_and_their_metrics_along():
    async with open_test_node() as node:
        await run(node, "send", "fatal_failure")
        await node.client.dead_letters.discard("q", "all")
        await run(node, "kept", queue="other")
        assert ("dead_total", "send", None) in await task_metrics(node)
        await node.client.queues.delete("q")
        assert {task for _, task, _ in await task_metrics(node)} == {"kept"}


async def test_any_characters_in_a_name_survive_paging_and_stay_text_in_the_metrics():
    async with open_test_node() as node:
        names = [ODD_NAME, "a\0b", "a\\x00b"]
        for name in names:
            await run(node, name)
        listed, cursor = [], None
        for _ in names:
            page = await node.client.tasks.list(limit=1, cursor=cursor)
            listed, cursor = [*listed, page.items[0].task], page.next_cursor
        assert (listed, cursor) == (names, None)
        assert {task for _, task, _ in await task_metrics(node)} == {r'<b>"a\\b"\n\x1b[31m\u202e', r"a\x00b", r"a\\x00b"}


async def test_a_token_sees_only_its_tenant_and_its_queues_and_no_content_of_a_private_queue(tmp_path):
    async with open_callers(tmp_path) as callers:
        await callers.ok("PUT", "/v1/tenants/other", {})
        mine, theirs = await callers.token("admin", tenant="default"), await callers.token("admin", tenant="other")
        restricted = await callers.token("read", tenant="default", queues=["mail*"])
        producer = await callers.token("produce", tenant="default")
        await callers.ok("PUT", "/v1/queues/mail-eu", {"private": True}, token=mine)
        for queue in ("mail-eu", "pay"):
            await callers.ok("POST", "/v1/jobs", {"queue": queue, "labels": {"task": "t"}}, token=mine)
            (job,) = (await callers.ok("POST", f"/v1/queues/{queue}:claim", {"wait_s": 10}, token=mine))["jobs"]
            await callers.ok(
                "POST", f"/v1/attempts/{job['lease_token']}:complete", {"outcome": "fatal_failure", "error": "iban"}, token=mine
            )
        assert rows(await callers.ok("GET", "/v1/tasks", token=mine)) == [("mail-eu", "t", 0, 0), ("pay", "t", 0, 0)]
        assert rows(await callers.ok("GET", "/v1/tasks?queue=pay", token=mine)) == [("pay", "t", 0, 0)]
        assert rows(await callers.ok("GET", "/v1/tasks", token=restricted)) == [("mail-eu", "t", 0, 0)]
        assert rows(await callers.ok("GET", "/v1/tasks", token=theirs)) == []
        assert (await callers.call("GET", "/v1/tasks?queue=pay", token=restricted)).status == 403
        assert (await callers.call("GET", "/v1/tasks", token=producer)).status == 403
        (group,) = (await callers.ok("GET", "/v1/dead-letters?queue=mail-eu", token=restricted))["groups"]
        assert (group["task"], group["error"]) == ("t", None)


@pytest.mark.virtual_time
async def test_every_node_sums_all_nodes_and_a_new_leader_counts_the_attempts_that_it_takes_over():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs:batch", {"jobs": [{"queue": "q", "labels": {"task": "send"}}] * 40})
        tokens = []
        while len(tokens) < 40:
            claimed = await cluster.call(2, "POST", "/v1/queues/q:claim", {"max": 40, "wait_s": 5, "lease_s": 600})
            tokens += [job["lease_token"] for job in claimed["jobs"]]
        for node in cluster.nodes:
            assert rows(await cluster.call(node, "GET", "/v1/tasks")) == [("q", "send", 40, 0)]
        busiest = max(cluster.nodes, key=lambda node: len(cluster.face(node).dispatcher.leases))
        first, second = cluster.others(busiest)
        await cluster.nodes[busiest].crash()
        await cluster.wait_led()
        await asyncio.sleep(1)
        assert rows(await cluster.call(first, "GET", "/v1/tasks")) == [("q", "send", 40, 0)]
        for token in tokens:
            await cluster.call(first, "POST", f"/v1/attempts/{token}:complete", {"outcome": "succeeded"})
        assert rows(await cluster.call(second, "GET", "/v1/tasks")) == [("q", "send", 0, 40)]


@pytest.mark.virtual_time
async def test_a_node_that_loses_its_groups_no_longer_counts_their_running_jobs():
    async with open_test_cluster() as cluster:
        await cluster.call(1, "POST", "/v1/jobs", {"queue": "q", "labels": {"task": "send"}})
        await cluster.call(1, "POST", "/v1/queues/q:claim", {"wait_s": 5, "lease_s": 600})
        (leader,) = (node for node in cluster.nodes if cluster.face(node).dispatcher.tasks.running)
        cluster.isolate(leader)
        await asyncio.sleep(10)
        cluster.heal()
        await asyncio.sleep(10)
        assert rows(await cluster.call(leader, "GET", "/v1/tasks")) == [("q", "send", 1, 0)]


async def test_dead_letters_are_grouped_and_redriven_by_task():
    async with open_test_node() as node:
        for task, count in (("send", 3), (None, 1), ("resize", 2)):
            await run(node, task, "fatal_failure", count=count, error="KeyError: 7")
        groups = (await node.client.dead_letters.errors()).groups
        assert [(group.task, group.jobs) for group in groups] == [("send", 3), ("resize", 2), (None, 1)]
        (trouble,) = (await node.client.overview()).trouble
        assert trouble.detail == "6 jobs died; resize: KeyError: # (# stands for a number or id)"
        assert [(await node.client.jobs.change_many("redrive", error_group=group.error_group)).changed for group in groups] == [3, 2, 1]


async def test_after_a_restore_dead_letters_keep_their_tasks_and_the_counts_begin_again(tmp_path):
    async with open_test_node() as node:
        await run(node, "send", "fatal_failure", count=2, error="KeyError: 7")
        await node.client.jobs.create("q", labels={"task": "resize"})
        await back_up(node, tmp_path / "backup")
        now_ms = node.clock.wall_ms()
    async with restored_node(tmp_path / "backup", now_ms=now_ms) as node:
        assert [(group.task, group.jobs) for group in (await node.client.dead_letters.errors()).groups] == [("send", 2)]
        (job,) = await node.client.claim("q")
        await node.client.complete(job.lease_token, "succeeded")
        assert await counts(node) == {"resize": (0, 1, 0, 0)}


async def test_a_flow_that_died_of_a_step_is_one_problem_and_one_dead_letter():
    async with open_test_node() as node:
        client = node.client
        flow = await client.jobs.create("checkout", tasks={"charge": {}, "ship": {"after": ["charge"]}})
        (step,) = await client.claim("charge")
        await client.complete(step.lease_token, "fatal_failure", error="declined")
        assert (await client.jobs.get(flow.job_id)).status == "DEAD"
        overview = await client.overview()
        assert ([each.queue for each in overview.trouble], sum(filter(None, overview.history.dead))) == (["charge"], 1)
        summary = await client.dead_letters.errors()
        assert ([group.job_id for group in summary.groups], summary.jobs, summary.is_exact) == ([step.job_id], 1, True)
        assert [group.job_id for group in (await client.dead_letters.errors("checkout")).groups] == [flow.job_id]


async def test_a_dead_flow_is_listed_if_no_dead_step_stands_for_it():
    async with open_test_node() as node:
        client = node.client
        flow = await client.jobs.create("checkout", tasks={"charge": {}})
        await client.jobs.cancel((await client.jobs.list(queue="charge")).items[0].job_id)
        assert [each.queue for each in (await client.overview()).trouble] == ["checkout"]
        assert [group.job_id for group in (await client.dead_letters.errors()).groups] == [flow.job_id]


def test_the_command_sorts_a_table_and_escapes_names(call, fake):
    def task(name, p95_s):
        duration = p95_s and {"mean_s": 1, "p50_s": 0.5, "p95_s": p95_s, "max_s": 9}
        counted = {"running": 1, "succeeded": 2, "failed": 3, "dead": 0}
        return {"queue": "q", "task": name, **counted, "duration": duration, "last_ended_at": None}

    tasks = [task(None, None), task("a\x1b[2J", 2), task("slow", 8)]
    fake.answers["GET", "/v1/tasks"] = 200, {"tasks": tasks, "next_cursor": None}
    lines = call("tasks", "--order", "duration", "--url", fake.url)[1].splitlines()
    assert lines[1].split() == ["q", "slow", "1", "2", "3", "0", "0.500s", "8.000s", "9.000s"]
    assert [line.split()[1] for line in lines[2:]] == [r"a\x1b[2J", "(other"]
    assert json.loads(call("tasks", "--json", "--url", fake.url)[1]) == {"tasks": tasks}


async def test_one_tenants_many_tasks_leave_metrics_for_another_tenant(monkeypatch):
    monkeypatch.setattr("wheelsched.scheduler.reporting.task_metrics.HISTOGRAMS_MAX", 2)
    async with open_test_node(serve=True) as node, AsyncClient(node.url, tenant="acme") as acme:
        for task in "abc":
            await run(node, task)
        await acme.tenants.put("acme")
        await acme.jobs.create("q", labels={"task": "only"})
        await acme.claim("q")
        found = await task_metrics(node)
        assert {task for name, task, _ in found if name == "dead_total"} == {"a", "b", "c", "only"}
        assert {task for name, task, _ in found if name == "duration_seconds_count"} == {"a", "only"}
