"""The edges of the rules for overdue work, surges and repairs. `test_check_month.py` has their usual cases."""

import json

import pytest

from tests.integration.diagnostics import check_site
from tests.integration.diagnostics.check_site import HOUR_S
from wheelsched.cli.check.overdue import format_age
from wheelsched.cli.check.tenant_api import TenantApi

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed, pytest.mark.timeout(300)]

site = check_site.site


@pytest.mark.parametrize(("late_after_s", "overdue_s"), [(60, HOUR_S), (3 * HOUR_S, 3 * HOUR_S)])
async def test_work_is_overdue_after_the_longer_of_the_option_and_late_after_s(site, late_after_s, overdue_s):
    await site.client.queues.set("shop", late_after_s=late_after_s)
    await site.client.queues.pause("shop")
    await site.enqueue("shop")
    await site.node.advance(s=overdue_s - 1)
    assert (await site.news(), site.code) == ([], 0)
    await site.node.advance(s=1)
    assert (await site.news(), site.code) == (["overdue shop"], 1) and "queue-paused" in site.out
    assert await site.run("--overdue", 0) == (0, "", "")  # With the rule off, a pause is never a problem.


async def test_busy_workers_are_a_problem_only_with_the_rule_off_and_are_called_busy(site):
    await site.enqueue("shop", 2)
    await site.start("shop")
    await site.node.advance(s=120)
    assert await site.news() == []
    code, out, _ = await site.run("--overdue", 0)
    (waiting,) = await site.client.jobs.list(status="QUEUED")
    why = await site.client.request("GET", f"/v1/jobs/{waiting.job_id}/waiting")
    assert code == 1 and all("may all be busy, with 1 running" in text for text in (out, why.decode()))


async def test_a_job_waits_from_when_it_was_created_or_its_retry_became_due(site):
    await site.enqueue("shop", 2)
    await site.start("shop")
    await site.finish("retryable_failure", retry_after_s=2 * HOUR_S)
    await site.node.advance(s=2.5 * HOUR_S)
    await site.enqueue("shop", run_at="2025-12-01T00:00:00Z")
    assert await site.news() == []
    await site.node.advance(s=HOUR_S / 2)
    assert await site.news() == ["overdue shop"]


async def test_an_ignored_task_is_neither_overdue_nor_retrying(site):
    await site.enqueue("shop", labels={"task": "flaky"})
    for retry_after_s in (0, 2 * HOUR_S):
        await site.finish("retryable_failure", retry_after_s=retry_after_s)
    await site.client.queues.pause("shop")
    await site.enqueue("shop", labels={"task": "flaky"})
    await site.node.advance(s=HOUR_S)
    assert await site.news("--ignore", "flaky") == []
    assert await site.news() == ["overdue shop", "retrying shop"]


async def test_a_reported_problem_does_not_clear_when_its_code_is_ignored(site):
    await site.client.queues.pause("shop")
    await site.enqueue("shop")
    await site.node.advance(s=HOUR_S)
    assert await site.news() == ["overdue shop"]
    assert (await site.news("--ignore", "overdue"), site.code) == ([], 0)
    assert await site.news() == ["overdue shop"]


async def test_a_flow_that_waits_for_its_schedules_limit_is_overdue(site):
    template = {"queue": "flows", "tasks": {"load": {"queue": "shop", "timeout_s": 12 * HOUR_S}}}
    await site.post("/v1/schedules", name="etl", cron="1,2 0 * * *", max_concurrency=1, job_template=template)
    await site.node.advance(s=60)
    await site.start("shop")
    await site.node.advance(s=HOUR_S)
    assert await site.news() == []
    await site.node.advance(s=60)
    assert await site.news() == ["overdue flows"] and "schedule-cap" in site.out


async def test_each_skip_behind_a_hung_run_counts_once_however_often_it_is_checked(site):
    await site.schedule("*/10 * * * *", overlap="forbid")
    await site.node.advance(s=580)
    (hung,) = await site.start("shop")
    reports = []
    for seconds in (3_000, 595, 10, 10, 600):
        await site.node.advance(s=seconds)
        reports.append(await site.news("--repeat", 0))
    assert reports == [[], [], ["6 overlap shop"], [], ["1 overlap shop"]] and hung.job_id in site.out


async def test_a_sink_whose_events_have_expired_has_lost_them_and_never_clears(site):
    await site.put_sink("/broken")
    await site.enqueue("orders")
    await site.drain("orders")
    await site.node.advance(s=2 * HOUR_S)
    assert await site.news() == ["sink-behind audit"]
    await site.node.advance(s=31 * 24 * HOUR_S)  # Events wait 30 days for a sink.
    await site.put_sink("/ok")
    assert await site.news() == ["sink-behind audit"] and "has lost events" in site.out
    for _ in range(3):
        await site.node.advance(s=24 * HOUR_S)
        assert (await site.news(), site.code) == ([], 0)


async def test_the_option_costs_no_request_for_an_empty_queue(site, monkeypatch):
    def get(api, path, original=TenantApi.get, **query):
        paths.append(path)
        return original(api, path, **query)

    await site.enqueue("shop")
    await site.drain("shop")
    paths = []
    monkeypatch.setattr(TenantApi, "get", get)
    await site.run("--overdue", 0)
    without, paths = paths, []
    await site.run("--overdue", "1h")
    assert sorted(paths) == sorted([*without, "/v1/sinks", "/v1/tenants/default"])


async def test_a_group_is_reported_at_once_at_ten_times_its_last_count(site):
    reports = []
    for count in (2, 19, 1, 20):
        await site.fail(count=count)
        reports.append(await site.news())
    assert reports == [["2 dead shop"], [], ["20 dead shop"], []]


@pytest.mark.parametrize("verb", ["redrive", "discard"])
async def test_a_repair_resets_its_group_and_only_the_jobs_that_are_still_dead_count(site, verb):
    await site.fail()
    assert await site.news() == ["1 dead shop"]
    reported = json.loads(site.out)["failures"][0]["job_id"]
    await site.node.advance(s=120)
    await site.fail(count=4)
    assert await site.news() == []
    unsent = [job.job_id for job in await site.client.jobs.list(status="DEAD") if job.job_id != reported]
    await site.client.jobs.change_many(verb, [reported, unsent[0]])
    await site.drain("shop")
    assert await site.news() == ["3 dead shop"]


def test_an_age_below_a_minute_is_given_in_seconds():
    assert [format_age(ms) for ms in (20_500, 60_000, 3_720_000)] == ["20 s", "1 min", "1 h 2 min"]
