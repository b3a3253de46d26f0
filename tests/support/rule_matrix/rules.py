"""The rules that a job can have. Each check enqueues jobs by a cell's route, and then looks only at what happens to them."""

import asyncio
from collections.abc import Callable
from datetime import datetime
from typing import NamedTuple
from zoneinfo import ZoneInfo

import pydantic
import pytest

from tests.support.observed import observed
from wheelsched.client import BatchFailed
from wheelsched.core.errors import JobFinished, WaitEnded
from wheelsched.core.own_labels import DETAILS_LABEL
from wheelsched.core.schemas.enums import FINAL
from wheelsched.scheduler.running.leases import CALL_GRACE_MS

MARKER = "marker-7f3a9c51e2d84b60"
# This is the shortest retention. The node looks for jobs to delete every ten seconds.
RETENTION_S, PURGED_WITHIN_S = 60, 25


class Rule(NamedTuple):
    name: str
    check: Callable
    options: tuple[str, ...]


RULES: dict[str, Rule] = {}


def rule(*options):
    """Register a check, which covers these `options` of a job or a queue."""

    def register(check):
        RULES[check.__name__] = Rule(check.__name__, check, options)
        return check

    return register


def names_in(attempts):
    """Return which of the payloads `first`, `second` and `third` each attempt had."""
    return [name for attempt in attempts for name in ("first", "second", "third") if name in attempt.payload]


# Retries and timeouts.


async def expect_retries_after(cell, delays_s):
    attempt, waits_s = await cell.claim(), []
    while True:
        await cell.end(attempt, "retryable_failure")
        failed_at_s = cell.now_s()
        if await cell.status(attempt.job_id) == "DEAD" or len(waits_s) > len(delays_s):
            break
        attempt = await cell.claim()
        waits_s.append(cell.now_s() - failed_at_s)
    assert waits_s == pytest.approx(delays_s, abs=0.3)


@rule("retry", "max_attempts", "initial_backoff_s", "max_backoff_s", "factor", "jitter")
async def retry_policy(cell):
    await cell.enqueue({"retry": {"max_attempts": 4, "initial_backoff_s": 1, "factor": 3, "max_backoff_s": 4, "jitter": False}})
    await expect_retries_after(cell, [1, 3, 4])


@rule("retry", "delays_s")
async def exact_delays(cell):
    await cell.enqueue({"retry": {"delays_s": [3, 1]}})
    await expect_retries_after(cell, [3, 1])


@rule("retry", "for_s")
async def retry_period(cell):
    await cell.enqueue({"retry": {"for_s": 5, "delays_s": [2]}})
    await expect_retries_after(cell, [2, 2, 2])


@rule("retry")
async def queue_policy(cell):
    await cell.client.queues.put(cell.queue, retry={"delays_s": [2]})
    await cell.enqueue({})
    await expect_retries_after(cell, [2])


@rule("retry")
async def function_policy(cell):
    cell.register(fails=True, retry={"max_attempts": 1})
    await cell.enqueue({})
    assert await cell.status(await cell.work()) == "DEAD"


@rule("timeout_s")
async def timeout(cell):
    await cell.enqueue({"timeout_s": 3})
    attempt = await cell.claim()
    await asyncio.sleep(2.5)
    assert await cell.status(attempt.job_id) == "RUNNING"
    await asyncio.sleep(1.5 + CALL_GRACE_MS / 1000 * cell.route.is_callback)  # The node gives the executor time to report.
    assert "timeout" in str((await cell.client.jobs.get(attempt.job_id)).last_error)


@rule("start_deadline_s")
async def start_deadline(cell):
    await cell.enqueue({"start_deadline_s": 2})
    await asyncio.sleep(5)
    assert await cell.try_claim(1) is None
    assert (await cell.client.jobs.list(queue=cell.queue, status="SKIPPED")).items


# Retention and idempotency keys.


async def expect_deletion(cell, outcome, within_s=PURGED_WITHIN_S):
    await cell.end(attempt := await cell.claim(), outcome)
    await asyncio.sleep(RETENTION_S - 5)
    assert MARKER in str((await cell.client.jobs.get(attempt.job_id)).payload)
    await asyncio.sleep(5 + within_s)
    assert await cell.status(attempt.job_id) == "deleted"


@rule("retention_s")
async def retention(cell):
    await cell.enqueue({"payload": MARKER, "retention_s": RETENTION_S})
    await expect_deletion(cell, "succeeded")
    assert not (await cell.client.jobs.list(queue=cell.queue, status=[*FINAL])).items


@rule("dead_retention_s")
async def dead_retention(cell):
    await cell.enqueue({"payload": MARKER, "dead_retention_s": RETENTION_S})
    # A task stays while its flow is a dead letter, and is examined again a minute later.
    await expect_deletion(cell, "fatal_failure", PURGED_WITHIN_S + 60 * (cell.route.name == "flow"))


@rule("idempotency_key")
async def idempotency_key(cell):
    job = {"idempotency_key": cell.queue}
    await cell.enqueue(*[job] * (1 if cell.route.name == "celery" else 2))  # That driver publishes its message twice by itself.
    assert len(await cell.run_all()) == 1


@rule("idempotency_key", "retention_s")
async def key_outlasts_retention(cell):
    job = {"payload": MARKER, "idempotency_key": cell.queue, "retention_s": RETENTION_S}
    await cell.enqueue(job)
    await expect_deletion(cell, "succeeded")
    try:
        await cell.enqueue(job)
    except (JobFinished, BatchFailed) as error:
        assert "deleted when its retention ended" in str(error)
    assert await cell.try_claim(3) is None
    assert not (await cell.client.jobs.list(queue=cell.queue, status=[*FINAL])).items


# Job keys.


def in_conflict(on_conflict, **options):
    first = {"payload": "first", "job_key": "k", "on_conflict": on_conflict, "delay_s": 2, **options}
    return first, first | {"payload": "second", "delay_s": 8}


@rule("on_conflict", "job_key")
async def keep(cell):
    await cell.enqueue(*in_conflict("keep"))
    assert names_in(await cell.run_all(9)) == ["first"]


@rule("on_conflict", "job_key")
async def replace(cell):
    await cell.enqueue(*in_conflict("replace"))
    assert await cell.try_claim(6) is None
    assert names_in(await cell.run_all()) == ["second"]


@rule("on_conflict", "job_key")
async def replace_payload(cell):
    await cell.enqueue(*in_conflict("replace_payload"))
    assert names_in(await cell.run_all(4)) == ["second"]
    assert await cell.try_claim(4) is None


@rule("max_delay_s", "on_conflict", "job_key")
async def longest_delay(cell):
    await cell.enqueue(*in_conflict("replace", max_delay_s=4))
    assert await cell.try_claim(3) is None
    assert names_in(await cell.run_all(2)) == ["second"]


@rule("on_conflict", "job_key")
async def replaced_job_stays_gone(cell):
    await cell.enqueue({"payload": "first", "job_key": "k", "on_conflict": "replace", "retry": {"delays_s": [1]}})
    await cell.end(await cell.claim(), "retryable_failure")
    last_attempt = await cell.claim()
    await cell.enqueue({"payload": "second", "job_key": "k", "on_conflict": "replace"})
    assert names_in(await cell.run_all()) == ["second"]
    await cell.end(last_attempt, "retryable_failure")
    assert await cell.status(last_attempt.job_id) == "CANCELLED"


@rule("job_key", "max_concurrency_per_key")
async def key_concurrency(cell):
    await cell.client.queues.put(cell.queue, max_concurrency_per_key=1)
    await cell.enqueue({"job_key": "k"}, {"job_key": "k"})
    running = await cell.claim()
    assert await cell.try_claim(2) is None
    await cell.end(running)
    await cell.claim()


@rule("job_key", "rate_per_key_per_s")
async def key_rate(cell):
    await cell.client.queues.put(cell.queue, rate_per_key_per_s=0.25)
    await cell.enqueue({"job_key": "k"}, {"job_key": "k"})
    await cell.end(await cell.claim())
    assert await cell.try_claim(3) is None
    await cell.claim()


@rule("job_key", "fair_keys")
async def fair_keys(cell):
    await cell.client.queues.put(cell.queue, fair_keys=True)
    await cell.enqueue(*[{"payload": "first", "job_key": "busy"}] * 4, {"payload": "second", "job_key": "quiet"})
    await asyncio.sleep(2)
    assert "second" in names_in([await cell.claim(), await cell.claim()])


@rule("job_key", "ordered_keys")
async def key_order(cell):
    await cell.client.queues.put(cell.queue, ordered_keys=True)
    await cell.enqueue(*({"payload": name, "job_key": "k"} for name in ("first", "second", "third")))
    await asyncio.sleep(1)
    failed = await cell.claim()
    await cell.end(failed, "retryable_failure", retry_after_s=2)
    assert names_in([failed, *await cell.run_all()]) == ["first", "first", "second", "third"]


# When a job starts.


@rule("delay_s", "run_at")
async def delay(cell):
    await cell.enqueue({"delay_s": 4})
    assert await cell.try_claim(3.5) is None
    assert await cell.try_claim(1) is not None


@rule("priority")
async def priority(cell):
    await cell.enqueue({"payload": "second", "priority": "bulk"}, {"payload": "first", "priority": "critical"})
    await asyncio.sleep(2)
    assert names_in(await cell.run_all(1)) == ["first", "second"]


# Waits and signals.


def register_wait(cell, timeout_s):
    """Give the queue a handler that runs a step, and then receives the signal `paid`. Return the list of the step's calls."""
    calls = []

    async def body(job):
        await job.step("reserve", lambda: calls.append(job.job_id))
        return await job.wait_for("paid", timeout_s=timeout_s)

    cell.register(body=body)
    return calls


async def put_to_sleep(cell):
    """Let the next job wait for the signal `paid`, with a worker's requests, and return its attempt."""
    attempt = await cell.claim()
    await cell.client.request("POST", f"/v1/attempts/{attempt.lease}:wait", {"name": "paid", "timeout_s": 3_600})
    await cell.client.request("POST", f"/v1/attempts/{attempt.lease}:release", {"delay_s": 1})
    return attempt


@rule()
async def signal(cell):
    calls = register_wait(cell, 3_600)
    await cell.enqueue({})
    job_id = await cell.work()
    assert await cell.try_claim(3) is None
    assert [await cell.client.jobs.signal(job_id, "paid", value) for value in (1, 2)] == [True, False]
    assert await cell.status(await cell.work()) == "SUCCEEDED"
    assert (cell.received, calls) == ([1], [job_id])


@rule()
async def early_signal(cell):
    register_wait(cell, 3_600)
    await cell.enqueue({})
    attempt = await cell.claim()
    await cell.client.jobs.signal(attempt.job_id, "paid", 1)
    await cell.client.release(attempt.lease)
    await cell.work()
    assert cell.received == [1]


@rule()
async def wait_timeout(cell):
    calls = register_wait(cell, 4)
    await cell.enqueue({})
    job_id = await cell.work()
    assert await cell.try_claim(3.5) is None
    await asyncio.sleep(1)
    with pytest.raises(WaitEnded):
        await cell.client.jobs.signal(job_id, "paid")
    assert await cell.status(await cell.work()) == "SUCCEEDED"
    assert (cell.received, calls) == ([None], [job_id])


@rule("start_deadline_s", "timeout_s")
async def wait_outlasts_deadlines(cell):
    await cell.enqueue({"start_deadline_s": 3, "timeout_s": 3})
    sleeper = await put_to_sleep(cell)
    assert await cell.try_claim(8) is None
    await cell.client.jobs.signal(sleeper.job_id, "paid")
    assert [attempt.job_id for attempt in await cell.run_all(1)] == [sleeper.job_id]


@rule("retry", "delays_s")
async def wait_earns_attempts(cell):
    await cell.enqueue({"retry": {"delays_s": [1, 3]}})
    await cell.end(await cell.claim(), "retryable_failure")
    await cell.client.jobs.signal((await put_to_sleep(cell)).job_id, "paid")
    await expect_retries_after(cell, [1, 3])


@rule("job_key", "max_concurrency_per_key")
async def sleeper_frees_key(cell):
    await cell.client.queues.put(cell.queue, max_concurrency_per_key=1)
    await cell.enqueue({"job_key": "k"}, {"job_key": "k"})
    sleeper, running = await put_to_sleep(cell), await cell.claim()
    await cell.client.jobs.signal(sleeper.job_id, "paid")
    assert await cell.try_claim(2) is None
    await cell.end(running)
    assert (await cell.claim()).job_id == sleeper.job_id


@rule("job_key", "ordered_keys")
async def sleeper_keeps_order(cell):
    await cell.client.queues.put(cell.queue, ordered_keys=True)
    await cell.enqueue(*({"payload": name, "job_key": "k"} for name in ("first", "second")))
    sleeper = await put_to_sleep(cell)
    assert await cell.try_claim(3) is None
    await cell.client.jobs.signal(sleeper.job_id, "paid")
    assert names_in(await cell.run_all()) == ["first", "second"]


# Content.


class Patch(pydantic.BaseModel):
    name: str | None = None
    phone: str | None = None
    at: datetime | None = None


@rule("payload", "payload_details")
async def value_details(cell):
    sent = Patch(name="Ada", at=datetime(2027, 3, 27, 9, tzinfo=ZoneInfo("Europe/Berlin")))
    cell.register(Patch)
    await cell.client.queues.put(cell.queue, private=True)
    await cell.enqueue({"payload": sent})
    job = await cell.client.jobs.get(await cell.work())
    assert observed(cell.received) == observed([sent])
    # The details have the payload's checksum, against which a reader could test guesses.
    reader = await a_reader(cell)
    assert DETAILS_LABEL not in await shown_to(reader, cell)
    guess = {"queue": cell.queue, "status": job.status, "labels": {DETAILS_LABEL: job.labels[DETAILS_LABEL]}}
    assert [bool((await client.jobs.list(**guess)).items) for client in (cell.client, reader)] == [True, False]


@rule("labels")
async def labels(cell):
    await cell.enqueue({"labels": {"customer": "acme"}})
    assert (await cell.claim()).labels["customer"] == "acme"


@rule("payload", "payload_ref")
async def large_payload(cell):
    async with cell.site.one_upload:
        await cell.enqueue({"payload": (payload := MARKER * 4_000)})
    assert (payload in (await cell.claim()).payload) is True


@rule()
async def large_result(cell):
    await cell.enqueue({})
    await cell.end(attempt := await cell.claim(), result=(result := MARKER * 20_000))
    assert ((await cell.client.jobs.wait(attempt.job_id)).result == result) is True


async def a_reader(cell):
    return cell.site.client_for((await cell.client.tokens.create(cell.queue, scopes=["read"])).token)


async def shown_to(reader, cell):
    schedules = await reader.request("GET", "/v1/schedules", query={"queue": cell.queue})
    return await cell.everything_shown(reader) + schedules.decode()


@rule("private")
async def private_queue(cell):
    await cell.client.queues.put(cell.queue, private=True)
    await cell.enqueue({"payload": MARKER})
    assert MARKER in (await cell.claim()).payload
    assert MARKER in await cell.everything_shown(cell.client)
    assert MARKER not in await shown_to(await a_reader(cell), cell)


@rule("target")
async def masked_target(cell):
    secrets = [f"{part}{MARKER}" for part in ("path", "query", "header")]
    url = "http://127.0.0.1:1/services/{}?token={}".format(*secrets)
    await cell.enqueue({"target": {"type": "http", "url": url, "headers": {"Authorization": secrets[2]}}})
    await asyncio.sleep(2)
    (job,) = (await cell.client.jobs.list(queue=cell.queue, status="QUEUED")).items
    target = str((await cell.client.jobs.get(job.job_id)).target)
    assert [secret for secret in secrets if secret not in target] == []
    shown = await shown_to(await a_reader(cell), cell)
    assert job.job_id in shown
    assert [secret for secret in secrets if secret in shown] == []
