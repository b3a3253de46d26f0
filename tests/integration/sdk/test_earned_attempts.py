"""New steps and waits start a retry policy again, within bounds, and `jobs.run` ends the delay that follows a running attempt."""

from datetime import timedelta

import pytest

from tests.integration.sdk.test_waits import DAY_S, app_of, start
from wheelsched.core.limits import RETRY_RESTARTS_MAX
from wheelsched.testing import open_test_node
from wheelsched.worker import Retry, Snooze

THRICE = {"max_attempts": 3}


@pytest.fixture
async def node():
    async with open_test_node() as node:
        yield node


def fail():
    raise Retry(1)


async def run_to_the_end(node, handler, retry):
    return await finish(node, app := app_of(handler), await start(node, app, retry=retry))


async def finish(node, app, job_id):
    while (job := await node.client.jobs.get(job_id)).status in ("QUEUED", "RETRYING"):
        await node.advance(to=job.next_attempt_at or node.now)
        await node.work_off(app)
    return job


def flaky_steps(count):
    """Return a handler whose steps each fail once."""
    failed = set()

    async def handler(job):
        for number in range(count):
            await job.step(f"step {number}", lambda number=number: number in failed or failed.add(number) or fail())

    return handler


async def test_a_job_whose_steps_each_fail_once_succeeds(node):
    job = await run_to_the_end(node, flaky_steps(10), THRICE)
    assert (job.status, job.attempt, job.earned_attempts) == ("SUCCEEDED", 11, 10)


@pytest.mark.slow
async def test_restarts_are_limited_until_a_redrive(node):
    job = await run_to_the_end(node, handler := flaky_steps(RETRY_RESTARTS_MAX + 10), THRICE)
    assert (job.status, job.attempt) == ("DEAD", RETRY_RESTARTS_MAX + 3)
    assert (await node.client.jobs.redrive(job.job_id)).earned_attempts == 0
    assert (await finish(node, app_of(handler), job.job_id)).status == "SUCCEEDED"


@pytest.mark.parametrize("progress", [lambda job: job.step("work", int), lambda job: job.sleep("nap", 60)], ids=["step", "sleep"])
@pytest.mark.parametrize(("max_attempts", "from_attempt", "last"), [(3, 1, 3), (3, 2, 4), (3, 3, 3), (1, 1, 1)])
async def test_progress_counts_as_a_first_attempt_unless_it_is_the_last(node, progress, max_attempts, from_attempt, last):
    seen_as_last = set()

    async def handler(job):
        if job.attempt == job.attempt_base + job.max_attempts:
            seen_as_last.add(job.attempt)
        if job.attempt >= from_attempt:
            await progress(job)
        fail()

    job = await run_to_the_end(node, handler, {"max_attempts": max_attempts})
    assert (job.status, job.attempt, seen_as_last) == ("DEAD", last, {last})


async def test_a_checkpoint_that_is_no_step_earns_nothing(node):
    async def handler(job):
        await job.save_checkpoint({"count": job.attempt})
        fail()

    assert (await run_to_the_end(node, handler, THRICE)).attempt == 3


async def test_a_step_starts_the_backoff_again(node):
    times = []

    async def handler(job):
        times.append(node.now)
        if job.attempt >= 2:
            await job.step("work", int)
        raise OSError

    await run_to_the_end(node, handler, {"delays_s": [10, 100]})
    assert [(at - times[0]).total_seconds() for at in times] == [0, 10, 20, 120]


@pytest.mark.parametrize(("pause", "dies_after_s"), [("sleep", DAY_S + 11), ("snooze", DAY_S + 10), ("counted snooze", DAY_S + 1)])
async def test_only_a_counted_snooze_uses_up_a_retry_period(node, pause, dies_after_s):
    began = node.now

    async def handler(job):
        if job.attempt > 1 and pause == "sleep":
            await job.sleep("nap", DAY_S)
        elif job.attempt > 1 and node.now < began + timedelta(days=1):
            raise Snooze(DAY_S / 2 if pause == "snooze" else DAY_S, count=pause != "snooze")
        fail()

    job = await run_to_the_end(node, handler, {"for_s": 10})
    assert (job.status, (job.finished_at - began).total_seconds()) == ("DEAD", dies_after_s)


async def test_a_snooze_that_is_ended_early_extends_the_period_only_by_its_true_length(node):
    began = node.now

    async def handler(job):
        raise Snooze(DAY_S, count=False) if node.now == began else Retry(1)

    job_id = await start(node, app := app_of(handler), retry={"for_s": 10})
    await node.advance(s=60)
    await node.client.jobs.run(job_id)
    assert ((await finish(node, app, job_id)).finished_at - began).total_seconds() == 70


@pytest.mark.parametrize("retry", [THRICE, {"for_s": 100}])
async def test_a_job_that_dies_of_snoozes_is_told_the_remedy(node, retry):
    async def handler(job):
        raise Snooze(60)

    error = (await run_to_the_end(node, handler, retry)).last_error
    assert error["type"] == "Snooze"
    assert "job.sleep" in error["message"]
    assert "count=False" in error["message"]


@pytest.mark.parametrize("end", [Snooze(DAY_S), Snooze(DAY_S, count=False), Retry(DAY_S), OSError(), None], ids=repr)
async def test_run_ends_only_the_delay_that_follows_the_running_attempt(node, end):
    calls = []

    async def handler(job):
        calls.append(job.attempt)
        if len(calls) == 1:
            assert (await node.client.jobs.run(job.job_id)).status == "RUNNING"
        if end is not None:
            raise end

    job = await node.client.jobs.get(await start(node, app_of(handler), retry={"delays_s": [DAY_S], "max_attempts": 5}))
    assert (job.status, len(calls)) == (("RETRYING", 2) if end else ("SUCCEEDED", 1))


async def test_run_during_an_attempt_does_not_end_its_wait(node):
    calls = []

    async def handler(job):
        calls.append(await node.client.jobs.run(job.job_id))
        await job.sleep("nap", DAY_S)

    job = await node.client.jobs.get(await start(node, app_of(handler)))
    assert (job.waiting_for, job.next_attempt_at, len(calls)) == ("nap", node.now + timedelta(days=1), 1)
