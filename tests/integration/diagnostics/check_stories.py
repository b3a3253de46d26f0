"""What happens in the month of `test_check_month.py`.

A story is a generator with its own queue. It acts on the hour and the half hour, and then yields the items that the check five minutes
later must report about it. So work that begins to wait in a story's first step is overdue in its third.
"""

from tests.integration.diagnostics.check_site import HOUR_S

QUIET = ()
STEPS_PER_REPEAT = 12  # A lasting problem is reported every six hours.


def overdue_for(steps, item):
    """Return the reports of a problem that is overdue after an hour, and then lasts for this many checks."""
    return [QUIET, QUIET, *(QUIET if step % STEPS_PER_REPEAT else [item] for step in range(steps))]


# Healthy work


async def nightly_batch(site, queue):
    await site.client.queues.set(queue, max_concurrency=3)
    await site.enqueue(queue, 6)
    for _ in range(2):
        running = await site.start(queue, 3)
        yield QUIET
        await site.succeed(running)


async def busy_workers(site, queue):
    await site.enqueue(queue, 3)
    running = await site.start(queue, 2)
    yield QUIET
    yield QUIET
    await site.succeed(running)
    await site.drain(queue)


async def long_batch(site, queue):
    await site.client.queues.set(queue, late_after_s=3 * HOUR_S)
    await site.enqueue(queue, 5)
    for _ in range(5):
        running = await site.start(queue)
        yield QUIET
        await site.succeed(running)


async def newsletter_within_its_window(site, queue):
    await site.enqueue(queue)
    running = await site.start(queue)
    await site.enqueue(queue, 40, timing={"class": "flexible", "window_s": 3 * HOUR_S})
    for _ in range(6):
        yield QUIET
    await site.succeed(running)
    await site.drain(queue)


async def uneven_schedule_with_a_slow_run(site, queue):
    """The run at ten past is skipped, and the last success is a day old."""
    await site.schedule("0,10 9 * * *", queue, queue, overlap="forbid")
    await site.client.schedules.run(queue)
    running = await site.start(queue)
    yield QUIET
    yield QUIET
    await site.succeed(running)
    assert (await site.client.schedules.get(queue)).skipped["overlap"]
    await site.client.schedules.delete(queue)


async def ordered_key_waits_for_one_retry(site, queue):
    await site.client.queues.set(queue, ordered_keys=True)
    await site.enqueue(queue, 2, job_key="ada")
    await site.finish("retryable_failure", queue, retry_after_s=1_200)
    yield QUIET
    await site.drain(queue)


async def timed_pause(site, queue):
    await site.post(f"/v1/queues/{queue}:pause", for_s=2 * HOUR_S)
    await site.enqueue(queue)
    for _ in range(4):
        yield QUIET
    await site.drain(queue)


async def snooze_between_two_failures(site, queue):
    await site.enqueue(queue)
    await site.finish("retryable_failure", queue, retry_after_s=0)
    (job,) = await site.start(queue)
    await site.post(f"/v1/attempts/{job.lease_token}:release", delay_s=1.5 * HOUR_S)
    for _ in range(3):
        yield QUIET
    await site.finish("retryable_failure", queue, retry_after_s=1_200)
    yield QUIET
    await site.drain(queue)


async def paused_schedule(site, queue):
    await site.schedule("*/10 * * * *", queue, queue, paused=True)
    for _ in range(4):
        yield QUIET


async def shadow_schedule(site, queue):
    await site.schedule("*/10 * * * *", queue, queue, shadow=True)
    yield QUIET
    yield QUIET
    await site.client.schedules.delete(queue)


async def flow_skips_its_compensation(site, queue):
    await site.post("/v1/jobs", queue=queue, tasks={"charge": {"queue": queue}, "refund": {"after": ["charge"], "when": "failed"}})
    await site.node.settle()
    await site.succeed(await site.start(queue))
    yield QUIET


async def celery_retries(site, queue):
    for _ in range(4):
        await site.enqueue(queue)
        await site.finish("succeeded", queue, result={"state": "RETRY", "reason": "refused"})
        yield QUIET


async def debounced_work_runs_between_its_requests(site, queue):
    """In each step, a due job is replaced once, and its successor runs in the next step."""
    await site.client.queues.set(queue, late_after_s=HOUR_S)  # Its worker polls only once in each step.
    for _ in range(4):
        for _ in range(2):
            await site.enqueue(queue, job_key="page", on_conflict="replace")
        yield QUIET
        await site.drain(queue)


async def due_reminder_is_postponed(site, queue):
    """The reminder is due for half an hour, and again for half an hour two hours later."""
    await site.enqueue(queue)
    running = await site.start(queue)
    await site.enqueue(queue, job_key="invoice", on_conflict="replace")
    yield QUIET
    await site.enqueue(queue, job_key="invoice", on_conflict="replace", delay_s=2 * HOUR_S)
    for _ in range(5):
        yield QUIET
    await site.succeed(running)
    await site.drain(queue)


async def keyed_job_snoozes_and_then_waits(site, queue):
    await site.enqueue(queue)
    await site.enqueue(queue, job_key="ada")
    running, job = await site.start(queue, 2)
    await site.post(f"/v1/attempts/{job.lease_token}:release", delay_s=1.5 * HOUR_S)
    for _ in range(4):
        yield QUIET
    await site.succeed([running])
    await site.drain(queue)


async def parent_runs_after_a_slow_child(site, queue):
    parent = await site.client.jobs.create(queue, job_key="report", wait_for_children=True)
    await site.enqueue(queue, 2, parent=parent.job_id)
    await site.post(f"/v1/jobs/{parent.job_id}:close")
    children = await site.start(queue, 2)
    await site.enqueue(queue)
    running = await site.start(queue)
    for _ in range(3):
        yield QUIET
    await site.succeed(children)
    yield QUIET
    await site.succeed(running)
    await site.drain(queue)


# Incidents


async def stray_failure(site, queue):
    await site.fail(queue=queue)
    yield [f"1 dead {queue}"]


async def outage_after_a_stray_failure(site, queue):
    await site.fail(queue=queue)
    yield [f"1 dead {queue}"]
    await site.fail(queue=queue, count=10)
    yield [f"10 dead {queue}"]


async def repaired_task_breaks_again(site, queue):
    for _ in range(2):
        await site.fail(queue=queue, count=2)
        yield [f"2 dead {queue}"]
        await site.redrive(queue)
        yield QUIET


async def failures_are_redriven_before_their_message(site, queue):
    await site.fail(queue=queue, count=2)
    yield [f"2 dead {queue}"]
    await site.fail(queue=queue, count=8)
    yield QUIET
    await site.redrive(queue)
    for _ in range(STEPS_PER_REPEAT):
        yield QUIET


async def line_fails_every_minute(site, queue):
    await site.schedule(name=queue, queue=queue)
    await site.client.queues.set(queue, late_after_s=HOUR_S)  # Its worker polls only once in each step.
    yield QUIET
    for items in ([f"30 dead {queue}"], *[QUIET] * 9, [f"300 dead {queue}"]):
        await site.finish("fatal_failure", queue)
        yield items
    await site.client.schedules.delete(queue)
    await site.drain(queue)


async def workers_are_gone(site, queue):
    """A worker that is full of another queue's jobs looks the same."""
    await site.enqueue(queue)
    yield [f"no-worker {queue}"]
    await site.drain(queue)
    yield [f"cleared no-worker {queue}"]


async def forgotten_pause(site, queue):
    await site.client.queues.pause(queue)
    await site.enqueue(queue)
    for items in overdue_for(STEPS_PER_REPEAT + 1, f"overdue {queue}"):
        yield items
    await site.client.queues.resume(queue)
    await site.drain(queue)
    yield [f"cleared overdue {queue}"]


async def endless_retries(site, queue):
    await site.enqueue(queue, retry={"for_s": 72 * HOUR_S})
    for items in overdue_for(STEPS_PER_REPEAT + 1, f"retrying {queue}"):
        await site.finish("retryable_failure", queue, retry_after_s=1_200)
        yield items
    await site.drain(queue)
    yield [f"cleared retrying {queue}"]


async def _hang(site, queue, reports):
    hung = await site.start(queue)
    for items in reports:
        yield items
    await site.succeed(hung)
    await site.node.advance(s=1)
    await site.drain(queue)
    yield [f"cleared overdue {queue}"]


async def all_slots_hang(site, queue):
    await site.enqueue(queue, 2)
    async for items in _hang(site, queue, overdue_for(1, f"overdue {queue}")):
        yield items


async def flexible_jobs_miss_their_window(site, queue):
    await site.enqueue(queue)
    await site.enqueue(queue, 40, timing={"class": "flexible", "window_s": 2 * HOUR_S})
    async for items in _hang(site, queue, [*[QUIET] * 4, [f"overdue {queue}"]]):
        yield items


async def hung_job_holds_a_keys_limit(site, queue, **settings):
    await site.client.queues.set(queue, **settings or {"max_concurrency_per_key": 1})
    await site.enqueue(queue, 2, job_key="ada")
    async for items in _hang(site, queue, overdue_for(1, f"overdue {queue}")):
        yield items


def ordered_key_is_stuck(site, queue):
    return hung_job_holds_a_keys_limit(site, queue, ordered_keys=True)


async def hung_run_holds_a_schedules_limit(site, queue):
    await site.schedule("0 0 1 6 *", queue, queue, max_concurrency=1)
    for _ in range(2):
        await site.client.schedules.run(queue)
    async for items in _hang(site, queue, overdue_for(1, f"overdue {queue}")):
        yield items


async def hung_run_holds_a_buffered_run(site, queue):
    await site.schedule("2 9 * * *", queue, queue, overlap="buffer_one")
    await site.client.schedules.run(queue)
    async for items in _hang(site, queue, overdue_for(1, f"overdue {queue}")):
        yield items
    await site.client.schedules.delete(queue)


async def hung_run_skips_an_uneven_schedules_run(site, queue):
    """The only skip comes before the run is overdue, and the next would come a day later."""
    await site.schedule("0,10 9 * * *", queue, queue, overlap="forbid")
    await site.client.schedules.run(queue)
    hung = await site.start(queue)
    for items in (*overdue_for(1, f"1 overlap {queue}"), *[QUIET] * STEPS_PER_REPEAT):
        yield items
    await site.succeed(hung)
    await site.client.schedules.delete(queue)


async def _replace_payload(site, queue):
    await site.enqueue(queue, job_key="ada", on_conflict="replace_payload")


async def _replace(site, queue):
    await site.enqueue(queue, job_key="ada", on_conflict="replace")


async def _debounce_with_a_limit(site, queue):
    await site.enqueue(queue, job_key="ada", on_conflict="replace", delay_s=10, max_delay_s=60)


async def _debounce(site, queue):
    await site.enqueue(queue, job_key="ada", on_conflict="replace", delay_s=10)


async def _replace_run(site, queue):
    await site.client.schedules.put(queue, queue, cron="1,31 * * * *", overlap="replace")


async def _pause(site, queue):
    await site.client.queues.pause(queue)
    return lambda: site.client.queues.resume(queue)


async def _hang_worker(site, queue, **fields):
    await site.enqueue(queue, **fields)
    hung = await site.start(queue)
    return lambda: site.succeed(hung)


async def _hang_key(site, queue):
    await site.client.queues.set(queue, ordered_keys=True)
    return await _hang_worker(site, queue, job_key="ada")


def _renewed_work(renew, block):
    """Return a story in which `block` keeps work waiting, while `renew` gives it a new job in every step."""

    async def story(site, queue):
        unblock = await block(site, queue)
        for items in overdue_for(2, f"overdue {queue}"):
            await renew(site, queue)
            yield items
        await unblock()
        await site.node.advance(s=1)
        await site.drain(queue)
        if renew is _replace_run:
            await site.client.schedules.delete(queue)
        yield [f"cleared overdue {queue}"]

    story.__name__ = f"{renew.__name__}_and{block.__name__}".lstrip("_")
    return story


RENEWED_WORK = [
    _renewed_work(renew, block)
    for renew in (_replace_payload, _replace, _debounce, _debounce_with_a_limit, _replace_run)
    for block in (_pause, _hang_worker, _hang_key)
    if (renew, block) != (_replace_run, _hang_key)  # A schedule's run has no key.
]


async def sink_rejects_everything(site, _queue):
    await site.put_sink("/broken")
    await site.enqueue("orders")
    await site.drain("orders")
    for items in overdue_for(1, "sink-behind audit"):
        yield items
    await site.put_sink("/ok")
    yield ["cleared sink-behind audit"]
