"""A job's own retention replaces its queue's, but never deletes a job that something still needs."""

import asyncio
import json
from datetime import timedelta

import pytest

from tests.harness.checks import all_rows, check_rows
from tests.harness.node import open_test_node
from tests.harness.objects import archived
from wheelsched.core.errors import InvalidRequest, NotFound
from wheelsched.model import keys
from wheelsched.worker import App

MINUTE_S, HOUR_S, DAY_S = 60, 3_600, 86_400
SDK_KEY_S = 14 * MINUTE_S  # how long the key that the SDK generates is remembered


@pytest.fixture
async def node():
    async with open_test_node(settings={"cluster": {"group_count": 2}}) as node:
        yield node
        check_rows(node.store, node.node.group_count)


async def run(node, queue="q", outcome="succeeded"):
    (claimed,) = await node.client.claim(queue)
    await node.client.complete(claimed.lease_token, outcome)
    return claimed


async def is_kept(node, job):
    try:
        return bool(await node.client.jobs.get(job.job_id))
    except NotFound:
        return False


async def assert_kept_for(node, job, seconds):
    await node.advance(s=seconds - 11)
    assert await is_kept(node, job)
    await node.advance(s=22)
    assert not await is_kept(node, job)


@pytest.mark.parametrize(
    ("options", "outcome", "kept_s"),
    [
        ({"retention_s": HOUR_S}, "succeeded", HOUR_S),
        ({"retention_s": HOUR_S}, "cancelled", HOUR_S),
        ({"retention_s": timedelta(days=40)}, "succeeded", 40 * DAY_S),
        ({"retention_s": 0}, "succeeded", MINUTE_S),
        ({"retention_s": 0, "idempotency_key": "mine"}, "succeeded", MINUTE_S),
        ({"retention_s": 0}, "fatal_failure", 90 * DAY_S),
        ({"dead_retention_s": HOUR_S}, "fatal_failure", HOUR_S),
        ({"dead_retention_s": 100 * DAY_S}, "fatal_failure", 100 * DAY_S),
        ({"dead_retention_s": 0}, "succeeded", 30 * DAY_S),
    ],
)
async def test_how_long_a_job_is_kept(node, options, outcome, kept_s):
    job = await node.client.jobs.create("q", **options)
    await run(node, outcome=outcome)
    await assert_kept_for(node, job, kept_s)
    await node.advance(s=DAY_S if "idempotency_key" in options else SDK_KEY_S)
    assert not all_rows(node.store)[keys.SCHEDULES] and not all_rows(node.store)[keys.STATE]


async def test_a_waiting_caller_has_a_minute_to_read_the_result_even_across_a_restart(node):
    job = await node.client.jobs.create("q", retention_s=0, delay_s=HOUR_S)
    await node.advance(s=HOUR_S)
    await run(node)
    await node.crash_and_restart()
    await assert_kept_for(node, job, MINUTE_S)


async def test_a_redriven_job_outlives_its_time_as_a_dead_letter(node):
    job = await node.client.jobs.create("q", dead_retention_s=HOUR_S)
    await node.client.jobs.set(job.job_id, retention_s=DAY_S)
    await run(node, outcome="fatal_failure")
    await node.client.jobs.redrive(job.job_id)
    await run(node)
    await assert_kept_for(node, job, DAY_S)


async def test_a_schedules_runs_are_soon_gone(node):
    schedules = node.client.schedules
    await schedules.put("tick", "q", every_s=MINUTE_S, retention_s=0)
    assert (await schedules.set("tick", priority="bulk")).retention_s == 0  # this sends the whole template again
    for _ in range(5):
        await node.advance(s=MINUTE_S)
        await run(node)
    assert len((await node.client.jobs.list(queue="q", status="SUCCEEDED")).items) <= 2
    assert (await schedules.set("tick", retention_s=None)).retention_s is None


async def test_tasks_inherit_their_flows_retention_but_stay_while_it_needs_them(node):
    tasks = {"a": {}, "b": {"after": ["a"], "retention_s": DAY_S}}
    flow = await node.client.jobs.create("flows", tasks=tasks, retention_s=0)
    first = await run(node, "a")
    await node.advance(s=HOUR_S)
    assert await is_kept(node, first)
    second = await run(node, "b")
    await node.advance(s=10 * MINUTE_S)
    assert [await is_kept(node, job) for job in (flow, first, second)] == [False, False, True]


async def test_a_child_stays_while_its_parent_needs_it(node):
    parent = await node.client.jobs.create("parents", wait_for_children=True)
    child = await node.client.jobs.create("q", parent=parent.job_id, retention_s=0)
    await node.client.jobs.close(parent.job_id)
    await run(node)
    await run(node, "parents", "fatal_failure")
    await node.advance(s=5 * DAY_S)
    assert await is_kept(node, child)
    await node.client.jobs.redrive(parent.job_id)
    await run(node, "parents")
    await node.advance(s=DAY_S)
    assert not await is_kept(node, child)


async def test_a_leap_of_the_clock_deletes_nothing(node):
    job = await node.client.jobs.create("q", retention_s=DAY_S)
    await run(node)
    await node.step_wall_clock(s=10 * DAY_S)
    await node.advance(s=MINUTE_S)
    assert await is_kept(node, job)


async def test_an_expired_job_is_archived_before_it_is_deleted(tmp_path):
    async with open_test_node(settings={"archive": {"url": tmp_path.as_uri()}}) as node:
        job = await node.client.jobs.create("q", retention_s=0)
        await run(node)
        await node.advance(s=2 * HOUR_S)
        assert [json.loads(line)["job_id"] for line in archived(tmp_path.as_uri())] == [job.job_id]
        assert not await is_kept(node, job)


async def test_a_functions_retention_applies_to_each_job_that_lacks_its_own(node):
    app = App()

    @app.function("q", name="tick", retention_s=timedelta(hours=1), dead_retention_s=0)
    def tick():
        pass

    call = {"task": "tick", "args": []}
    jobs = [*await node.client.jobs.create_many([tick.new()]), await node.client.jobs.create("q", call, retention_s=5)]
    assert (jobs[0].retention_s, jobs[1].dead_retention_s) == (HOUR_S, None)
    await node.work_off(app)
    stored = await asyncio.gather(*(node.client.jobs.get(job.job_id) for job in jobs))
    assert [(job.status, job.retention_s, job.dead_retention_s) for job in stored] == [("SUCCEEDED", HOUR_S, 0), ("SUCCEEDED", 5, 0)]


@pytest.mark.parametrize("name", ["retention_s", "dead_retention_s"])
@pytest.mark.parametrize("value", [-1, 1e12, "1h", True])
async def test_a_wrong_retention_is_rejected_before_anything_is_stored(node, name, value):
    client, wrong = node.client, {name: value}
    for call in (client.jobs.create("q", **wrong), client.jobs.create("q", tasks={"a": wrong}), client.schedules.put("s", "q", **wrong)):
        with pytest.raises(InvalidRequest, match=name):
            await call
    with pytest.raises((TypeError, ValueError), match=name):
        App().task("q", **wrong)
    assert not all_rows(node.store)[keys.STATE]


@pytest.mark.slow
async def test_a_worker_gives_its_functions_retention_to_a_job_that_has_all_other_options():
    async with open_test_node(serve=True) as node:
        app = App(node.url)
        app.task("q", retention_s=0)(lambda job: None)
        job = await node.client.jobs.create("q", timeout_s=3_600, retry={"max_attempts": 9})
        worker = asyncio.create_task(app.serve())
        try:
            assert (await node.client.jobs.wait(job)).retention_s == 0
        finally:
            worker.cancel()
            await asyncio.gather(worker, return_exceptions=True)
