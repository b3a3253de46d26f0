"""Under `ordered_keys`, only the caller's times reorder a key's jobs. `tests/sim/call_order` checks the same under random faults."""

import json
from datetime import timedelta

import pytest

from tests.harness.callers import Callers
from tests.harness.node import START_MS, open_test_node
from tests.harness.upgraded_node import run_on_release, upgraded_node
from wheelsched.client import NewJob
from wheelsched.core.instants import format_instant

pytestmark = pytest.mark.slow


@pytest.fixture
async def node():
    async with open_test_node(settings={"cluster": {"group_count": 1}}) as node:
        await node.client.queues.set("q", ordered_keys=True)
        yield node


async def create(node, numbers, spread_s=None, **options):
    return await node.client.jobs.create_many([NewJob("q", number, job_key="k", **options) for number in numbers], spread_s=spread_s)


async def post(node, path, body):
    return await Callers(node).ok("POST", path, body, token=None)


async def create_late(node, number, ago_s, **fields):
    job = {
        "queue": "q",
        "payload": number,
        "job_key": "k",
        "start_deadline_s": 60,
        "requested_at": format_instant(node.now_ms - ago_s * 1_000),
    }
    return await post(node, "/v1/jobs", job | fields)


async def run_due(node, outcome="succeeded"):
    """Run jobs until none can be claimed, and return their payloads."""
    ran = []
    while jobs := (await post(node, "/v1/queues/q:claim", {}))["jobs"]:
        ran.append(jobs[0]["payload"])
        await post(node, f"/v1/attempts/{jobs[0]['lease_token']}:complete", {"outcome": outcome})
    return ran


@pytest.mark.parametrize(("wait_s", "ran"), [(19, [0, 1]), (21, [0])])
async def test_a_job_that_is_sent_late_keeps_its_turn_and_its_deadline(node, wait_s, ran):
    await create(node, [0])
    await create_late(node, 1, ago_s=40)
    await node.advance(s=wait_s)
    assert await run_due(node) == ran


@pytest.mark.parametrize(("wait_s", "ran"), [(19, [0, 1]), (3_621, [0])])
async def test_waiting_for_an_earlier_jobs_spread_does_not_use_up_a_deadline(node, wait_s, ran):
    (spread,) = await create(node, [0], 3_600)
    assert spread.fire_at - spread.created_at > timedelta(seconds=60)
    await create_late(node, 1, ago_s=40)
    await node.advance(s=(spread.fire_at - spread.created_at).total_seconds() + wait_s)
    assert await run_due(node) == ran


@pytest.mark.parametrize("period", [{"spread_s": 600}, {"window_s": 600}], ids=["spread", "window"])
async def test_jobs_that_a_spread_would_keep_apart_do_not_miss_their_deadlines_by_waiting_for_each_other(node, period):
    first, *_ = await create(node, range(3), start_deadline_s=5, **period)
    await node.advance(s=(first.fire_at - first.created_at).total_seconds() + 1)
    await create(node, [3], start_deadline_s=5)
    ran = []
    while jobs := (await post(node, "/v1/queues/q:claim", {}))["jobs"]:
        ran.append(jobs[0]["payload"])
        await node.advance(s=10)
        await post(node, f"/v1/attempts/{jobs[0]['lease_token']}:complete", {"outcome": "succeeded"})
    assert sorted(ran) == [0, 1, 2, 3]


async def test_only_the_jobs_behind_a_spread_job_get_more_time_and_are_skipped_when_it_ends(node):
    first, second = await create(node, range(2), 600, delay_s=3_600, start_deadline_s=5)
    (before,) = await create(node, [2], start_deadline_s=5)
    await node.crash_and_restart()
    for wait_s, skipped in ((6, before), ((first.fire_at - first.created_at).total_seconds(), first), (600, second)):
        await node.advance(s=wait_s - 2)
        assert (await node.client.jobs.get(skipped.job_id)).status == "QUEUED"
        await node.advance(s=2)
        assert (await node.client.jobs.get(skipped.job_id)).status == "SKIPPED"
    assert "start_deadline_s 5 of the end of the spread" in (await node.client.jobs.get(second.job_id)).last_error["message"]


@pytest.mark.parametrize(("change", "ran"), [("cancel", [0, 2]), ("run", [0, 1, 2])])
async def test_a_new_job_does_not_wait_for_one_that_was_cancelled_or_run_early(node, change, ran):
    await create(node, [0])
    (spread,) = await create(node, [1], 3_600)
    await getattr(node.client.jobs, change)(spread.job_id)
    await create(node, [2])
    assert await run_due(node) == ran


async def test_a_new_job_still_waits_for_the_job_before_a_cancelled_one(node):
    (first,) = await create(node, [0], 3_600)
    await node.advance(s=5)
    (second,) = await create(node, [1], 3_600)
    await node.client.jobs.cancel(second.job_id)
    (third,) = await create(node, [2])
    assert first.fire_at == third.fire_at < second.fire_at


@pytest.mark.parametrize("spread_s", [None, 3_600])
async def test_a_job_that_arrives_after_its_deadline_is_skipped(node, spread_s):
    await create(node, [0], spread_s)
    late = await node.client.jobs.get((await create_late(node, 1, ago_s=61))["job_id"])
    assert (late.status, late.last_error["code"]) == ("SKIPPED", "start_deadline")


@pytest.mark.parametrize("back_s", [0.2, 10, 86_400])
async def test_a_clock_that_goes_back_neither_reorders_nor_delays_due_jobs(node, back_s):
    await create(node, [0])
    await node.step_wall_clock(s=-back_s)
    await create(node, [1])
    await create(node, [2], delay_s=0.1)
    assert await run_due(node) == [0, 1]
    await node.advance(s=11)
    assert await run_due(node) == [2]


async def test_jobs_with_the_same_delay_stay_in_order_when_the_clock_goes_back(node):
    await create(node, [0], delay_s=30)
    await node.step_wall_clock(s=-10)
    await create(node, [1], delay_s=30)
    await create(node, [2])
    async with node.client.jobs.fan_out("q", 3, job_key="k", delay_s=30):
        pass
    await node.advance(s=39)
    assert await run_due(node) == [2]
    await node.advance(s=1)
    assert await run_due(node) == [0, 1, 3]


async def test_later_jobs_of_the_same_priority_wait_for_a_spread_batch(node):
    await create(node, range(5), spread_s=600)
    await create(node, [5])
    async with node.client.jobs.fan_out("q", 6, job_key="k"):
        pass
    await create(node, ["urgent"], priority="critical")
    assert await run_due(node) == ["urgent"]
    await node.advance(s=600)
    assert await run_due(node) == list(range(7))


async def test_a_job_does_not_wait_for_the_jobs_that_it_replaces(node):
    await create(node, [0], spread_s=600)
    await create(node, [1], on_conflict="replace")
    await create(node, [2])
    assert await run_due(node) == [1, 2]


@pytest.mark.parametrize("period", [{"spread_s": 600}, {"window_s": 600}], ids=["spread", "window"])
async def test_a_key_that_is_replaced_more_often_than_its_offset_still_runs(node, period):
    (first,) = await create(node, [0], **period)
    for number in range(1, 200):
        await create(node, [number], on_conflict="replace", **period)
        await node.advance(s=(first.fire_at - first.created_at).total_seconds() - 1)
        if ran := await run_due(node):
            break
    assert ran == [number]


@pytest.mark.parametrize("period", [{"spread_s": 600}, {"window_s": 600}], ids=["spread", "window"])
@pytest.mark.parametrize("on_conflict", ["replace", "replace_payload"])
async def test_a_later_job_waits_for_a_replacement_with_another_offset(node, period, on_conflict):
    for _ in range(12):
        await create(node, [0], on_conflict="replace", **period)
        (replacement,) = await create(node, [1], on_conflict=on_conflict, **period)
        (later,) = await create(node, [2], **period)
        assert later.fire_at >= replacement.fire_at


async def test_keys_are_spread_over_the_period(node):
    jobs = await node.client.jobs.create_many([NewJob("q", job_key=str(key)) for key in range(40)], spread_s=400)
    assert {(job.fire_at - job.created_at) // timedelta(seconds=100) for job in jobs} == {0, 1, 2, 3}


async def test_a_spread_still_gets_one_key_past_the_quota_for_a_minute(node, monkeypatch):
    monkeypatch.setattr(node.node.quotas, "minute_max", lambda _tenant: 5)
    assert len(await create(node, range(12), spread_s=86_400)) == 12


async def test_a_spread_redrive_keeps_the_order(node):
    await create(node, range(8))
    await run_due(node, "fatal_failure")
    await node.client.dead_letters.redrive("q", "all", spread_s=60)
    await create(node, [8])
    assert await run_due(node) == []
    await node.advance(s=60)
    assert await run_due(node) == list(range(9))


async def test_dead_letters_stay_in_order_if_the_clock_went_back_between_them(node):
    for number in range(2):
        await create(node, [number], delay_s=1)
        await node.advance(s=1 + 10 * number)
        assert await run_due(node, "fatal_failure") == [number]
        await node.step_wall_clock(s=-10)
    assert [job.payload for job in await node.client.jobs.list(queue="q", status="DEAD")] == [0, 1]


async def history(node, is_ordered, requested_at, is_run=True):
    """Create jobs with every kind of time, unless they exist. With `is_run`, run them and a later one, and return what handlers saw."""
    await node.client.queues.set("q", ordered_keys=is_ordered, max_concurrency_per_key=1)
    job = {"queue": "q", "job_key": "k"}
    for number in range(3):
        spread = job | {"payload": number, "idempotency_key": f"spread-{number}"}
        await node.client.request("POST", "/v1/jobs:batch", {"jobs": [spread], "spread_s": 20})
        await node.client.jobs.create("q", 10 + number, job_key="k", window_s=20, idempotency_key=f"window-{number}")
    late = job | {"payload": 20, "idempotency_key": "late", "start_deadline_s": 600, "requested_at": requested_at}
    await node.client.request("POST", "/v1/jobs:batch", {"jobs": [late]})
    if not is_run:
        return None
    await node.advance(s=30)
    await node.client.jobs.create("q", 30, job_key="k", idempotency_key="last")
    seen = []
    while jobs := json.loads(await node.client.request("POST", "/v1/queues/q:claim", {}))["jobs"]:
        seen.append((jobs[0]["payload"], jobs[0]["fire_at"], jobs[0]["idempotency_key"]))
        await node.client.complete(jobs[0]["lease_token"])
    assert len(seen) == 8, seen
    return seen


ONE_GROUP = {"cluster": {"group_count": 1}}
REQUESTED_AT = format_instant(START_MS - 5_000)


async def test_jobs_of_format_5_keep_their_order_times_and_idempotency_keys_through_the_upgrade(node):
    *_, in_format_5 = await run_on_release(5, history, True, REQUESTED_AT, settings=ONE_GROUP)
    async with upgraded_node(5, history, True, REQUESTED_AT, False, settings=ONE_GROUP) as (upgraded, _):
        assert await history(upgraded, True, REQUESTED_AT) == in_format_5 != await history(node, True, REQUESTED_AT)


async def test_other_queues_keep_their_times(node):
    *_, in_format_5 = await run_on_release(5, history, False, REQUESTED_AT, settings=ONE_GROUP)
    assert await history(node, False, REQUESTED_AT) == in_format_5
