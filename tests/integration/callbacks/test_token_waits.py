"""How a node holds the jobs of an OAuth client that gets no token, in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from tests.harness.calling import FIRST_BEAT_S, NO_TOKEN, OK, REFUSED, open_calling
from tests.harness.http import call, open_api
from wheelsched.core.ids import format_job_id
from wheelsched.scheduler.callbacks import circuit_breaker

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
HANGING = NO_TOKEN._replace(after_s=10)


@asynccontextmanager
async def outage(count, failure=NO_TOKEN, settings=None, **spec):
    """Yield an executor, and one-attempt jobs that are due in a second. They get its `failure`, and all other jobs succeed."""
    async with open_calling(lambda _host, job_id, _now_s: calling.failure if job_id in jobs else OK) as calling:
        calling.failure = failure
        open_api(calling.node)
        await call(calling.node, "PUT", "/v1/queues/q", settings or {})
        jobs = await calling.create(count=count, secret="api", max_attempts=1, delay_s=1, **spec)
        yield calling, jobs


async def why(calling, job_id):
    return (await call(calling.node, "GET", f"/v1/jobs/{format_job_id(job_id)}/waiting"))["reasons"][0]["detail"]


async def target_of(calling):
    return (await call(calling.node, "GET", "/v1/targets"))["targets"][0]


@pytest.mark.parametrize("settings", [{}, {"max_concurrency": 200}], ids=["default", "wide"])
@pytest.mark.parametrize("failure", [NO_TOKEN, HANGING], ids=["refusing", "hanging"])
async def test_one_attempt_jobs_outlast_a_ten_minute_outage_while_another_client_stays_on_time(failure, settings):
    async with outage(300, failure, settings) as (calling, jobs):
        due_s = {}
        for delay_s in (1.01, *range(3, 600, 7)):
            (job_id,) = await calling.create(queue="other", secret="other", delay_s=delay_s)
            due_s[job_id] = calling.now_s + delay_s
        await asyncio.sleep(600)
        first_s, *later_s = (made.at_s - due_s[made.job_id] for made in calling.calls if made.job_id in due_s)
        assert len(later_s) == len(due_s) - 1 and max(later_s) < 0.05
        assert first_s < min(failure.after_s, FIRST_BEAT_S) + 0.2
        assert sum(made.answer is failure and made.at_s > 2 for made in calling.calls) <= 45

        assert "waiting for an OAuth token" in await why(calling, jobs[150])
        assert (await target_of(calling))["state"] in ("open", "probing")
        assert "'late'" in repr(await call(calling.node, "GET", "/v1/overview"))

        calling.failure = OK
        await asyncio.sleep(30)
        assert sorted(made.job_id for made in calling.calls if made.answer is OK) == sorted([*jobs, *due_s])
        assert await calling.statuses(jobs) == {"SUCCEEDED": 300}
        assert (await target_of(calling))["state"] == "closed"
        assert calling.node.dispatcher.callbacks.targets.statistics() == (0, 0)


async def test_a_lone_job_says_that_it_waits_for_a_token_also_while_it_probes():
    async with outage(1, HANGING) as (calling, jobs):
        for _ in range(10):
            await asyncio.sleep(4)
            assert "waiting for an OAuth token" in await why(calling, jobs[0])


async def test_a_start_deadline_still_applies():
    async with outage(20, start_deadline_ms=20_000) as (calling, jobs):
        await asyncio.sleep(25)
        assert await calling.statuses(jobs) == {"SKIPPED": 20}


async def test_jobs_use_their_attempts_once_the_target_is_failing(monkeypatch):
    monkeypatch.setattr(circuit_breaker, "FAILING_AFTER_MS", 60_000)
    async with outage(30) as (calling, jobs):
        await asyncio.sleep(55)
        assert await calling.statuses(jobs) == {"QUEUED": 30}
        await asyncio.sleep(25)
        assert (await calling.statuses(jobs), (await target_of(calling))["state"]) == ({"DEAD": 30}, "failing")
        await calling.create(secret="api")
        await asyncio.sleep(1)
        assert (await target_of(calling))["state"] == "closed"


async def test_a_mistake_in_the_new_file_kills_no_waiting_job_and_a_reset_resumes_at_once():
    async with outage(30) as (calling, jobs):
        await asyncio.sleep(5)
        calling.failure = NO_TOKEN._replace(error_type="secret-missing", endpoint=circuit_breaker.CircuitBreakerCallOutcome.UNKNOWN)
        await asyncio.sleep(30)
        calling.failure = OK
        calling.node.dispatcher.callbacks.reset("default", "http://a.example:80")
        await asyncio.sleep(1)
        assert await calling.statuses(jobs) == {"SUCCEEDED": 30}


async def test_a_receiver_s_open_breaker_still_spares_attempts_after_a_token_outage():
    async with outage(100, REFUSED) as (calling, jobs):
        await asyncio.sleep(5)
        dead_count = (await calling.statuses(jobs))["DEAD"]
        for calling.failure in (HANGING, REFUSED, OK):
            await asyncio.sleep(50)
        assert await calling.statuses(jobs) == {"DEAD": dead_count, "SUCCEEDED": 100 - dead_count}
