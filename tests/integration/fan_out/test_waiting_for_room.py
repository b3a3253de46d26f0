"""A fan-out block waits for room under a quota, and a quota never cancels the children that were accepted."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

from tests.integration.sdk.test_tasks import working
from tests.support.sealed import fan_out_through_client
from wheelsched.client import BatchFailed, NewJob
from wheelsched.engine.quotas import count_due
from wheelsched.testing import SyncTestNode, open_test_node
from wheelsched.testing.direct import DirectTransport
from wheelsched.worker import App, Stopped

ONE_GROUP = {"cluster": {"group_count": 1}}


@pytest.fixture(autouse=True)
def small_minutes(monkeypatch):
    """Make a minute full after 3 jobs, for a tenant that has the quota. The lowest real limit is 20,000."""

    def count_up_to_three(context, tenant, at_ms, _most, **options):
        return count_due(context, tenant, at_ms, 3, **options)

    monkeypatch.setattr("wheelsched.engine.jobs.count_due", count_up_to_three)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["add", "add_many"])
@pytest.mark.parametrize("quota", [{"max_pending": 3}, {"max_due_per_minute": 20_000}])
async def test_children_wait_for_room_and_each_runs_once(monkeypatch, quota, method):
    monkeypatch.setattr("wheelsched.services.tenants.quotas.COUNT_S", 0)
    app, ran, pauses = App(), [], []
    app.task("children")(lambda job: ran.append(job.payload))
    app.task("parents")(lambda job: ran.append(f"{job.children.succeeded} children"))
    async with open_test_node(settings=ONE_GROUP) as node:

        async def make_room(_, wait_s):
            pauses.append(wait_s)
            await node.work_off(app)
            await node.advance(s=60)

        monkeypatch.setattr(DirectTransport, "pause", make_room)
        await node.client.tenants.put("default", **quota)
        async with node.client.jobs.fan_out("parents") as parent:
            for first in range(0, 12, 3):
                children = [NewJob("children", number) for number in range(first, first + 3)]
                if method == "add_many":
                    assert await parent.add_many(children) == 3
                else:
                    assert [(await parent.add(child)).payload for child in children] == [first, first + 1, first + 2]
        await node.work_off(app)
    assert pauses and (sorted(ran[:-1]), ran[-1]) == (list(range(12)), "12 children")


async def test_a_quota_that_will_never_have_room_leaves_the_accepted_children_to_run():
    app, ran = App(), []
    app.task("children")(lambda job: ran.append(job.payload))
    async with open_test_node(settings=ONE_GROUP) as node:
        await node.client.tenants.put("default", max_due_per_minute=20_000)
        with pytest.raises(BatchFailed, match="max_due_per_minute") as failed:
            async with node.client.jobs.fan_out("parents") as parent:
                await parent.add_many(NewJob("children", number, run_at=node.now + timedelta(minutes=5)) for number in range(10))
        await node.advance(s=600)
        await node.work_off(app)
    accepted = [result.payload for result in failed.value.results if not isinstance(result, Exception)]
    assert accepted and sorted(ran) == accepted


@pytest.mark.slow
async def test_the_wait_ends_at_the_parents_deadline(monkeypatch):
    monkeypatch.setattr("wheelsched.client.fan_out._ROOM_PAUSE_S", 0.05)
    async with open_test_node(settings=ONE_GROUP) as node:
        with pytest.raises(BatchFailed, match="max_due_per_minute"):
            async with asyncio.timeout(60), node.client.jobs.fan_out("parents", close_within_s=1) as parent:
                await node.client.tenants.put("default", max_due_per_minute=20_000)
                await parent.add_many([NewJob("children")] * 5)


@pytest.mark.slow
@pytest.mark.blocking_allowed
def test_a_plain_handler_that_waits_for_room_can_be_stopped():
    app = App()
    summary = app.task("parents")(lambda job: None)

    @app.task("monthly", timeout_s=0.3)
    def monthly(job):
        with summary.fan_out_blocking() as parent:
            node.client.tenants.put("default", max_due_per_minute=20_000)
            parent.add_many([NewJob("children")] * 5)

    with SyncTestNode(settings=ONE_GROUP) as node:
        monthly.create_blocking()
        assert type(node.work_off(app)[0].exception) is Stopped


@pytest.mark.slow
@pytest.mark.blocking_allowed
@pytest.mark.parametrize(("kind", "slots", "count"), [("async", 4, 4), ("thread", 1, 3), ("process", 1, 1)])
async def test_fan_outs_that_fill_every_slot_and_the_quota_still_finish(monkeypatch, kind, slots, count):
    monkeypatch.setattr("wheelsched.services.tenants.quotas.COUNT_S", 0)
    async with open_test_node(settings=ONE_GROUP, serve=True) as node:
        app, totals = App(node.url, slots=slots, wait_s=0.1), asyncio.Queue()
        app.task("children")(lambda job: None)
        summary = app.task("parents")(lambda job: totals.put(job.children.succeeded))

        async def monthly(job):
            async with summary.fan_out() as parent:
                for _ in range(3):
                    await parent.add_many([NewJob("children")] * 50)

        handler = monthly if kind == "async" else fan_out_through_client
        task = app.task("monthly", processes=kind == "process", retry={"max_attempts": 1})(handler)
        await node.client.tenants.put("default", max_pending=100)
        await node.client.jobs.create_many([task.new({"url": node.url, "batch": 50})] * count)
        async with working(app), asyncio.timeout(120):
            assert [await totals.get() for _ in range(count)] == [150] * count
