"""`ordered_keys`, on a real node in memory."""

import pytest

from tests.integration.job_keys.test_concurrency import check, claim, end, enqueue
from tests.support.scheduling import scheduling


@pytest.fixture(params=[False, True], ids=["alone", "fair"])
async def api(request):
    async with scheduling() as api:
        await api.good("PUT", "/v1/queues/q", {"ordered_keys": True, "fair_keys": request.param})
        yield api
        await check(api.node)


async def fail(api, claimed):
    await end(api, claimed, "retryable_failure", retry_after_s=600)


INTERRUPTIONS = {
    "retry": fail,
    "snooze": lambda api, job: api.good("POST", f"/v1/attempts/{job['lease_token']}:release", {"delay_s": 600}),
    "release": lambda api, job: api.good("POST", f"/v1/attempts/{job['lease_token']}:release"),
    "lost lease": lambda api, job: api.node.advance(s=5),
}


@pytest.mark.parametrize("how", INTERRUPTIONS)
async def test_a_job_holds_its_key_until_it_is_final_even_against_a_higher_priority(api, how):
    await enqueue(api, "a1", "a3", priority="bulk")
    first = (await claim(api, lease_s=5))["a1"]
    await enqueue(api, "a2", priority="critical")
    await INTERRUPTIONS[how](api, first)
    if not (again := await claim(api)):
        await api.node.advance(s=600)
        again = await claim(api)
    assert list(again) == ["a1"]
    await end(api, again["a1"])
    assert list(await claim(api)) == ["a2"]


FREEINGS = {
    "cancel": lambda api, job: api.good("DELETE", f"/v1/jobs/{job['job_id']}"),
    "replace": lambda api, job: enqueue(api, "a2", on_conflict="replace"),
    "turn off": lambda api, job: api.good("PUT", "/v1/queues/q", {}),
    "plain limit": lambda api, job: api.good("PUT", "/v1/queues/q", {"max_concurrency_per_key": 1}),
}


@pytest.mark.parametrize("how", FREEINGS)
async def test_a_key_whose_holder_waits_for_a_retry_can_be_freed(api, how):
    holder, _ = await enqueue(api, "a1", "a2")
    await fail(api, (await claim(api))["a1"])
    assert await claim(api) == {}
    await FREEINGS[how](api, holder)
    assert list(await claim(api)) == ["a2"]


@pytest.mark.parametrize("how", INTERRUPTIONS)
async def test_only_its_holder_frees_a_key_and_the_end_of_another_job_does_not(api, how):
    _, other = await enqueue(api, "a1", "a3", priority="bulk")
    holder = (await claim(api, lease_s=5))["a1"]
    await enqueue(api, "a2", priority="critical")
    await INTERRUPTIONS[how](api, holder)
    await api.good("DELETE", f"/v1/jobs/{other['job_id']}")
    await api.node.advance(s=600)
    assert list(await claim(api)) == ["a1"]


async def test_a_dead_job_frees_its_key_and_waits_for_the_holder_if_it_is_redriven(api):
    dead, _ = await enqueue(api, "a1", "a2")
    await end(api, (await claim(api))["a1"], "fatal_failure")
    await fail(api, (await claim(api))["a2"])
    await api.good("POST", f"/v1/jobs/{dead['job_id']}:redrive")
    assert await claim(api) == {}
    await api.node.advance(s=600)
    await end(api, (await claim(api))["a2"])
    assert list(await claim(api)) == ["a1"]


async def test_a_job_that_is_not_due_holds_nothing_and_neither_does_a_waiting_parent(api):
    await enqueue(api, "a0", delay_s=3_600)
    (parent,) = await enqueue(api, "a1", wait_for_children=True, when="ended")
    (child,) = await enqueue(api, "-1", parent=parent["job_id"])
    await api.good("POST", f"/v1/jobs/{parent['job_id']}:close")
    await enqueue(api, "a2")
    running = await claim(api)
    await end(api, running["a2"])
    await end(api, running["-1"], "fatal_failure")
    await fail(api, (await claim(api))["a1"])
    await enqueue(api, "a3")
    assert await claim(api) == {}
    await api.good("POST", f"/v1/jobs/{child['job_id']}:redrive")
    assert set(await claim(api)) == {"a3", "-1"}


async def test_jobs_that_started_before_the_setting_run_on_and_finish_before_any_other_starts(api):
    await api.good("PUT", "/v1/queues/q", {})
    await enqueue(api, "a1", "a2", "a3")
    running = await claim(api, 2)
    await api.good("PUT", "/v1/queues/q", {"ordered_keys": True})
    for name, delay_s in (("a1", 10), ("a2", 20)):
        await end(api, running[name], "retryable_failure", retry_after_s=delay_s)
    for name in ("a1", "a2"):
        assert await claim(api) == {}
        await api.node.advance(s=10)
        await end(api, (await claim(api))[name])
    assert list(await claim(api)) == ["a3"]


async def test_the_waiting_reason_names_the_holder_and_the_demand_leaves_out_the_jobs_behind_it(api):
    holder, behind, *_ = await enqueue(api, "a1", "a2", "a3", "b1", "b2")

    async def reasons_and_demand():
        reasons = (await api.good("GET", f"/v1/jobs/{behind['job_id']}/waiting"))["reasons"]
        return [(reason["code"], reason["detail"]) for reason in reasons], (await api.good("GET", "/v1/demand?queue=q"))["due"]

    running, held = (await claim(api, 1))["a1"], f"its job key is held by {holder['job_id']}, whose attempt"
    assert await reasons_and_demand() == ([("key-busy", f"{held} 1 is running (ordered_keys)")], 1)
    await fail(api, running)
    due = (await api.good("GET", f"/v1/jobs/{holder['job_id']}"))["next_attempt_at"]
    assert await reasons_and_demand() == ([("key-busy", f"{held} 2 is due at {due} (ordered_keys)")], 1)


async def test_the_demand_includes_a_backlog_as_soon_as_the_setting_is_off(api):
    await enqueue(api, *(f"a{number}" for number in range(200)))
    assert (await api.good("GET", "/v1/demand?queue=q"))["due"] == 1
    await api.good("PUT", "/v1/queues/q", {})
    assert (await api.good("GET", "/v1/demand?queue=q"))["due"] == 200


async def test_a_higher_limit_per_key_is_rejected_with_the_cause(api):
    response = await api.call("PUT", "/v1/queues/q", {"ordered_keys": True, "max_concurrency_per_key": 2})
    assert response.status == 400
    assert "one job of a key at a time, but max_concurrency_per_key is 2" in response.json["detail"]
