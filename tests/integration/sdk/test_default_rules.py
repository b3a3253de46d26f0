"""A job that was given no timeout or retry policy gets its function's, and then its queue's current one, however it was created."""

from types import SimpleNamespace

import pytest

from tests.harness import node as harness
from tests.harness.callers import Callers
from tests.harness.format_7 import serving_format_7
from wheelsched.testing import open_test_node
from wheelsched.worker import App, current_job
from wheelsched.worker.running.attempts import timeout_of

HOURS_3_S = 10_800
CALL = {"task": "export", "args": []}


async def by_name(node):
    await node.client.jobs.create("exports", CALL)


async def in_a_flow(node):
    await node.client.jobs.create("flows", tasks={"exports": {"payload": CALL}})


async def by_a_schedule(node):
    await node.client.schedules.put("nightly", "exports", CALL, every_s=86_400)
    await node.client.schedules.set("nightly", priority="bulk")  # this sends the whole template again
    await node.client.schedules.run("nightly")


async def by_a_schedule_of_flows(node):
    await node.client.schedules.put("nightly", "flows", every_s=86_400, tasks={"exports": {"payload": CALL}})
    await node.client.schedules.set("nightly", priority="bulk")
    await node.client.schedules.run("nightly")


ROUTES = pytest.mark.parametrize("create", [by_name, in_a_flow, by_a_schedule, by_a_schedule_of_flows])


def failing_app(seen, **options):
    app = App()

    @app.function("exports", name="export", **options)
    async def export():
        job = current_job()
        seen.append((job._claimed.timeout_s, job.max_attempts))
        raise ConnectionError

    return app


@ROUTES
async def test_the_functions_options_apply_before_the_queues(create):
    seen = []
    async with open_test_node() as node:
        await node.client.queues.set("exports", retry={"max_attempts": 4})
        await create(node)
        await node.work_off(failing_app(seen, timeout_s=HOURS_3_S, retry={"max_attempts": 1}))
        (job,) = await node.client.jobs.list(queue="exports", status="DEAD")
        assert seen == [(job.timeout_s, job.retry["max_attempts"])] == [(HOURS_3_S, 1)]


@ROUTES
@pytest.mark.parametrize(("retry", "max_attempts"), [({"max_attempts": 1}, 1), (None, 6)])
async def test_the_queues_current_policy_applies_if_the_function_has_none(create, retry, max_attempts):
    seen = []
    async with open_test_node() as node:
        await node.client.queues.set("exports", retry={"max_attempts": 4})
        await create(node)
        await node.client.queues.set("exports", retry=retry)
        await node.work_off(failing_app(seen))
        assert seen == [(3_600, max_attempts)]
        assert len(await node.client.jobs.list(queue="exports", status="DEAD")) == (max_attempts == 1)


@pytest.mark.parametrize("is_patched", [False, True])
async def test_options_that_were_given_stay_even_if_they_equal_the_defaults(is_patched):
    seen, options = [], {"timeout_s": 3_600, "retry": {"max_attempts": 6}}
    async with open_test_node() as node:
        job = await node.client.jobs.create("exports", CALL, delay_s=1, **({} if is_patched else options))
        if is_patched:
            await node.client.jobs.set(job.job_id, **options)
        await node.client.queues.set("exports", retry={"max_attempts": 4})
        await node.advance(s=1)
        await node.work_off(failing_app(seen, timeout_s=60, retry={"max_attempts": 1}))
        assert seen == [(3_600, 6)]


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("timeout_s", [60, HOURS_3_S])
async def test_the_node_ends_the_attempt_at_the_functions_timeout(timeout_s, restarts):
    async with harness.open_test_node() as node:
        api = Callers(node)
        path = "/v1/jobs/" + (await api.ok("POST", "/v1/jobs", {"queue": "q"}))["job_id"]
        (claimed,) = (await api.ok("POST", "/v1/queues/q:claim", {"lease_s": 3_600}))["jobs"]
        assert claimed["defaulted"] == ["retry", "timeout_s"]
        attempt = f"/v1/attempts/{claimed['lease_token']}"
        for sent_s in (timeout_s, 5):  # the second request finds the options given
            await api.ok("POST", f"{attempt}:defaults", {"timeout_s": sent_s, "retry": {"max_attempts": 1}})
        if restarts:
            await node.crash_and_restart()
            api = Callers(node)
        for _ in range(4):
            await node.advance(s=timeout_s / 4 - 1)
            await api.ok("POST", f"{attempt}:heartbeat", {})
        await node.advance(s=5)
        job = await api.ok("GET", path)
        assert (job["status"], job["last_error"]["code"]) == ("DEAD", "timed_out")
        assert (await api.call("POST", f"{attempt}:defaults", {})).status == 409


async def test_a_job_of_format_7_keeps_what_it_was_created_with():
    async with harness.open_test_node() as node:
        api = Callers(node)
        await api.ok("PUT", "/v1/queues/q", {"retry": {"max_attempts": 4}})
        with serving_format_7():
            await api.ok("POST", "/v1/jobs", {"queue": "q"})
        await api.ok("PUT", "/v1/queues/q", {"retry": {"max_attempts": 1}})
        (claimed,) = (await api.ok("POST", "/v1/queues/q:claim", {}))["jobs"]
        assert claimed["max_attempts"] == 4 and "defaulted" not in claimed


@ROUTES
async def test_a_job_of_format_7_still_ends_with_its_functions_last_attempt(create):
    seen = []
    async with open_test_node() as node:
        with serving_format_7():
            await create(node)
        await node.work_off(failing_app(seen, retry={"max_attempts": 1}))
        (job,) = await node.client.jobs.list(queue="exports", status="DEAD")
        assert (seen, job.attempt) == ([(3_600, 1)], 1)


@pytest.mark.parametrize(("defaulted", "expected_s"), [(None, 30), ((), 3_600)])
def test_only_a_job_of_format_7_gets_its_functions_shorter_timeout_in_place_of_an_hour(defaulted, expected_s):
    assert timeout_of(SimpleNamespace(timeout_s=3_600, defaulted=defaulted), 30) == expected_s


async def test_options_of_a_call_that_equal_the_defaults_win_over_the_functions():
    app, seen = App(), []

    @app.function("exports", timeout_s=30, retry={"max_attempts": 1})
    async def export():
        seen.append((round(current_job().remaining_s, -2), current_job().max_attempts))

    async with open_test_node() as node:
        (job,) = await node.client.jobs.create_many([export.options(timeout_s=3_600, retry={"max_attempts": 6}).new()])
        stored = await node.client.jobs.get(job.job_id)
        assert stored.timeout_s == 3_600 and "wheelsched.retry" not in stored.labels
        await node.work_off(app)
        assert seen == [(3_600, 6)]
