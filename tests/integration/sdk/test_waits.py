"""A job sleeps or waits for a signal without a slot or an attempt, and each wait ends in exactly one way."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from tests.integration.sdk.test_tasks import served, working
from tests.support import waiting
from tests.support.sealed import CODEC
from wheelsched.client import NewJob
from wheelsched.core.errors import InvalidRequest, JobFinished, NotFound, PayloadTooLarge, StaleLease, WaitEnded
from wheelsched.core.limits import PAYLOAD_BYTES_DEFAULT, WAITS_MAX
from wheelsched.testing import open_test_node, perform, perform_batch
from wheelsched.worker import App, Fatal, Snooze, Stopped, current_job

DAY_S = 86_400
ONCE = {"max_attempts": 1}


@pytest.fixture
async def node():
    async with open_test_node() as node:
        yield node


def app_of(handler, **options):
    app = App(**options)
    app.task("q")(handler)
    return app


def checkout(calls=None, **options):
    calls = [] if calls is None else calls

    async def handler(job):
        await job.step("reserve", lambda: calls.append("reserve"))
        return await job.wait_for("paid", timeout_s=DAY_S)

    return app_of(handler, **options)


async def start(node, app, **options):
    job_id = (await node.client.jobs.create("q", **options)).job_id
    await node.work_off(app)
    return job_id


async def outcome(node, app, job_id):
    await node.work_off(app)
    job = await node.client.jobs.get(job_id)
    return job.status, job.result


async def test_a_signal_wakes_the_job_which_has_used_no_attempt_and_repeats_no_step(node):
    app = checkout(calls := [])
    job_id = await start(node, app, retry=ONCE)
    job = await node.client.jobs.get(job_id)
    assert (job.status, job.attempt, job.waiting_for, job.next_attempt_at) == ("RETRYING", 0, "paid", node.now + timedelta(days=1))
    assert await node.client.jobs.signal(job_id, "paid", {"amount": 7})
    assert await outcome(node, app, job_id) == ("SUCCEEDED", {"amount": 7})
    assert calls == ["reserve"]


async def test_a_wait_that_has_ended_is_not_written_to_the_log_again(node, monkeypatch):
    def ask(token):
        return node.client.request("POST", f"/v1/attempts/{token}:wait", {"name": "paid", "timeout_s": DAY_S})

    job_id = await start(node, checkout())
    await node.client.jobs.signal(job_id, "paid", 7)
    (claimed,) = await node.client.claim("q")
    with monkeypatch.context() as patch:
        patch.setattr(type(node.node), "propose", lambda *_: pytest.fail("a command was proposed"))
        assert await ask(claimed.lease_token) == b'{"ended":{"paid":7}}'
    await node.client.release(claimed.lease_token)
    await node.client.claim("q")
    with pytest.raises(StaleLease):
        await ask(claimed.lease_token)


async def test_a_sleep_ends_exactly_on_time_across_a_crash_and_a_deployment(node):
    calls = []

    def handler(job):
        job.step_blocking("first", lambda: calls.append("first"))
        job.sleep_blocking("nap", timedelta(days=3))
        return "awake"

    job_id = await start(node, app_of(handler))
    await node.advance(s=DAY_S)
    await node.crash_and_restart()
    await node.advance(s=2 * DAY_S - 0.001)
    assert await node.work_off(app_of(handler)) == []
    await node.advance(s=0.001)
    assert await outcome(node, app_of(handler), job_id) == ("SUCCEEDED", "awake")
    assert calls == ["first"]


async def test_an_early_signal_is_kept_and_does_not_start_a_delayed_job(node):
    app = checkout()
    job_id = await start(node, app, delay_s=60)
    await node.client.jobs.signal(job_id, "paid")
    assert await outcome(node, app, job_id) == ("SCHEDULED", None)
    await node.advance(s=60)
    assert [end.result for end in await node.work_off(app)] == [True]


async def test_a_signal_that_comes_while_the_handler_unwinds_is_seen_at_once(node):
    async def handler(job):
        try:
            return await job.wait_for("paid", timeout_s=DAY_S)
        finally:
            await node.client.jobs.signal(job.job_id, "paid", 7)

    job_id = await start(node, app := app_of(handler))
    assert await outcome(node, app, job_id) == ("SUCCEEDED", 7)


async def test_a_signal_ends_neither_a_backoff_nor_another_wait(node):
    def fails(job):
        raise Snooze(60)

    for app in (app_of(fails), checkout()):
        job_id = await start(node, app)
        await node.client.jobs.signal(job_id, "other")
        assert await node.work_off(app) == []


async def test_the_first_value_wins_even_after_the_job_has_finished(node):
    job_id = await start(node, app := checkout())
    for _ in range(2):
        assert [await node.client.jobs.signal(job_id, "paid", value) for value in (1, 1, 2)] == [True, True, False]
        assert await outcome(node, app, job_id) == ("SUCCEEDED", 1)


async def test_a_late_signal_is_rejected_and_the_wait_times_out(node):
    job_id = await start(node, app := checkout())
    await node.advance(s=DAY_S)
    for _ in range(2):  # before and after a worker has seen the timeout
        with pytest.raises(WaitEnded, match="'paid'"):
            await node.client.jobs.signal(job_id, "paid")
        assert await outcome(node, app, job_id) == ("SUCCEEDED", None)
    with pytest.raises(JobFinished):
        await node.client.jobs.signal(job_id, "other")


async def test_a_rejected_signal_is_not_accepted_later_by_a_clock_that_is_behind(node):
    job_id = await start(node, app := checkout())
    await node.advance(s=DAY_S)
    for step_s in (0, -0.2):
        await node.step_wall_clock(s=step_s)
        with pytest.raises(WaitEnded):
            await node.client.jobs.signal(job_id, "paid")
    assert await outcome(node, app, job_id) == ("SUCCEEDED", None)


async def test_a_dead_job_keeps_a_signal_for_its_redrive(node):
    def broken(job):
        raise Fatal("a bug")

    job_id = await start(node, app_of(broken))
    await node.client.jobs.signal(job_id, "paid", 7)
    await node.client.jobs.redrive(job_id)
    assert await outcome(node, checkout(), job_id) == ("SUCCEEDED", 7)


async def test_a_sleeping_job_is_found_by_its_key(node):
    job_id = await start(node, app := checkout(), job_key="order-7")
    (found,) = (await node.client.jobs.list(queue="q", job_key="order-7")).items
    await node.client.jobs.signal(found.job_id, found.waiting_for, 7)
    assert await outcome(node, app, job_id) == ("SUCCEEDED", 7)


async def test_a_repeated_name_and_a_batch_handler_get_an_error():
    async def twice(job):
        for _ in range(2):
            await job.sleep("nap", 1)

    assert "already waited for 'nap'" in (await perform(twice)).error["message"]

    @App().batch("q", max_size=2)
    async def batch(jobs):
        await jobs[0].sleep("nap", 1)

    (end,) = await perform_batch(batch, [1])
    assert "not available in a batch" in end.error["message"]


@pytest.mark.parametrize(
    ("name", "timeout_s", "error"),
    [
        (60, 60, TypeError),
        ("", 1, ValueError),
        ("n" * 129, 1, ValueError),
        ("n", "1h", TypeError),
        ("n", None, TypeError),
        ("n", float("nan"), ValueError),
        ("n", 400 * DAY_S, ValueError),
    ],
)
async def test_a_wrong_name_or_timeout_raises_in_the_handler(name, timeout_s, error):
    end = await perform(lambda job: job.wait_for_blocking(name, timeout_s=timeout_s))
    assert type(end.exception) is error
    assert "wait" in str(end.exception)


async def test_a_wrong_signal_is_rejected_and_nothing_is_stored(node):
    job_id = await start(node, app := checkout())
    for name, value in (("paid", None), ("", 1), ("n" * 129, 1), (7, 1)):
        with pytest.raises(InvalidRequest, match=r"name|value"):
            await node.client.jobs.signal(job_id, name, value)
    half = "x" * (PAYLOAD_BYTES_DEFAULT // 2)
    await node.client.jobs.signal(job_id, "other", half)
    for value in (half * 2, half):
        with pytest.raises(PayloadTooLarge):
            await node.client.jobs.signal(job_id, "paid", value)
    assert await node.client.jobs.signal(job_id, "paid", 7)
    assert await outcome(node, app, job_id) == ("SUCCEEDED", 7)


def _nap(job, name="nap"):
    return job.sleep(name, 60)


def _step(job):
    return job.step("work", lambda: asyncio.sleep(0))


async def _in_a_group(*coroutines):
    async with asyncio.TaskGroup() as group:
        for coroutine in coroutines:
            group.create_task(coroutine)


@pytest.mark.parametrize(
    "form",
    [
        lambda job: job.step("outer", lambda: _nap(job)),
        lambda job: asyncio.to_thread(job.step_blocking, "outer", lambda: job.sleep_blocking("nap", 60)),
        lambda job: asyncio.gather(_nap(job), _nap(job, "other")),
        lambda job: asyncio.gather(_nap(job), _step(job), return_exceptions=True),
        lambda job: _in_a_group(_step(job), _nap(job)),
        lambda job: _in_a_group(_nap(job), _nap(job, "other")),
    ],
)
async def test_a_wait_beside_or_inside_other_work_makes_the_job_dead(node, form):
    async def handler(job):
        await form(job)

    job = await node.client.jobs.get(await start(node, app_of(handler)))
    assert job.status == "DEAD"
    assert "wait in turn" in job.last_error


async def test_a_handler_cannot_skip_a_wait_by_catching_it(node):
    calls = []

    async def handler(job):
        await asyncio.gather(_nap(job), return_exceptions=True)
        with suppress(Stopped):
            await job.step("ship", lambda: calls.append("ship"))
        return "done"

    job_id = await start(node, app := app_of(handler))
    assert (await outcome(node, app, job_id), calls) == (("RETRYING", None), [])
    await node.advance(s=60)
    assert (await outcome(node, app, job_id), calls) == (("SUCCEEDED", "done"), ["ship"])


async def test_a_step_that_swallows_the_snooze_of_an_inner_step_is_not_saved(node):
    def poll():
        raise Snooze(60, count=False)

    async def handler(job):
        await job.step("outer", lambda: asyncio.gather(job.step("poll", poll), return_exceptions=True))

    job = await node.client.jobs.get(await start(node, app_of(handler)))
    assert (job.status, job.attempt, job.checkpoint) == ("RETRYING", 0, None)


async def test_running_a_sleeping_job_does_not_end_or_extend_its_wait(node):
    job_id = await start(node, app := checkout())
    until = (await node.client.jobs.get(job_id)).next_attempt_at
    await node.advance(s=60)
    await node.client.jobs.run(job_id)
    assert await outcome(node, app, job_id) == ("RETRYING", None)
    assert (await node.client.jobs.get(job_id)).next_attempt_at == until


async def test_a_sleeping_job_can_be_cancelled_kept_and_replaced(node):
    jobs, app = node.client.jobs, checkout()
    first = await start(node, app, job_key="k")
    assert (await jobs.create("q", job_key="k", on_conflict="keep")).job_id == first
    second = await start(node, app, job_key="k", on_conflict="replace")
    assert (await jobs.cancel(second)).status == (await jobs.get(first)).status == "CANCELLED"
    with pytest.raises(JobFinished):
        await jobs.signal(second, "paid")


async def test_a_replacement_does_not_inherit_the_timeout_as_its_delay(node):
    await start(node, checkout(), job_key="k")
    assert (await node.client.jobs.create("q", 2, job_key="k", on_conflict="replace_payload")).fire_at == node.now


@pytest.mark.parametrize(
    ("settings", "sleeper_count"), [({"max_concurrency": 1}, 2), ({"max_concurrency_per_key": 1}, 2), ({"ordered_keys": True}, 1)]
)
async def test_a_sleeper_holds_its_key_only_under_ordered_keys(node, settings, sleeper_count):
    await node.client.queues.put("q", **settings)
    await node.client.jobs.create_many([NewJob("q", job_key="k")] * 2)
    assert len(await node.work_off(checkout())) == sleeper_count


async def test_a_sleeper_has_met_its_start_deadline(node):
    job_id = await start(node, app := checkout(), start_deadline_s=10)
    await node.advance(s=DAY_S)
    assert await outcome(node, app, job_id) == ("SUCCEEDED", None)


async def test_a_sleeping_run_makes_its_schedule_skip_later_ones(node):
    await node.client.schedules.put("s", "q", every_s=60, overlap="forbid")
    app, started = checkout(), []
    for _ in range(3):
        await node.advance(s=60)
        started += await node.work_off(app)
    assert len(started) == 1


async def test_a_task_and_a_child_can_wait_but_a_flow_or_callback_cannot(node):
    jobs, app = node.client.jobs, checkout()
    flow = await jobs.create("f", tasks={"pay": {"queue": "q"}})
    callback = await jobs.create("hooks", target={"type": "http", "url": "https://hooks.invalid/"}, delay_s=DAY_S)
    parent = await jobs.create("p", wait_for_children=True)
    await jobs.create("q", parent=parent.job_id)
    await jobs.close(parent.job_id)
    for end in await node.work_off(app):
        await jobs.signal(end.job.job_id, "paid")
    await node.work_off(app)
    assert [(await jobs.get(job.job_id)).status for job in (flow, parent)] == ["SUCCEEDED", "QUEUED"]
    for job in (flow, callback):
        with pytest.raises(InvalidRequest, match="cannot wait"):
            await jobs.signal(job.job_id, "paid")


async def test_a_new_payload_drops_the_approval_of_the_old_one(node):
    async def handler(job):
        await job.wait_for("approval", timeout_s=DAY_S)
        raise Fatal("a wrong amount")

    jobs, job_id = node.client.jobs, await start(node, app := app_of(handler))
    await jobs.signal(job_id, "approval")
    await node.work_off(app)
    await jobs.redrive(job_id)
    await jobs.set(job_id, payload="another amount")
    assert await outcome(node, app, job_id) == ("RETRYING", None)


@pytest.mark.parametrize("when", ["asleep", "running", "about to wait"])
async def test_a_parent_starts_afresh_when_its_redriven_child_ends(node, when):
    client, jobs, asked = node.client, node.client.jobs, []

    async def end_child(outcome):
        (claimed,) = await client.claim("children")
        await client.complete(claimed.lease_token, outcome)

    async def handler(job):
        await job.step("ask", lambda: asked.append(job.children.succeeded))
        if when != "asleep" and asked == [0]:
            await jobs.redrive(child.job_id)
            if when == "about to wait":
                await end_child("succeeded")
        await job.wait_for("approval", timeout_s=DAY_S)

    parent = await jobs.create("q", wait_for_children=True, when="ended")
    child = await jobs.create("children", parent=parent.job_id)
    await jobs.close(parent.job_id)
    await end_child("fatal_failure")
    await node.work_off(app := app_of(handler))
    if when == "asleep":
        await jobs.redrive(child.job_id)
    if when != "about to wait":
        await end_child("succeeded")
    assert (await outcome(node, app, parent.job_id), asked) == (("RETRYING", None), [0, 1])


async def test_a_codec_encodes_the_value_and_a_worker_without_it_snoozes(node):
    client = node.client._with_codec(CODEC)
    job_id = (await node.client.jobs.create("q")).job_id
    await client.jobs.signal(job_id, "paid", "card 4242")
    with pytest.raises(InvalidRequest):
        await client.jobs.signal(job_id, "other", None)
    rows = b"".join(row for _, row in node.store.scan("jobs", b"", b"\xff" * 9, 10))
    assert b"paid" in rows
    assert b"card 4242" not in rows
    (end,) = await node.work_off(checkout())
    assert (end.status, end.uses_attempt) == ("RETRYING", False)
    await node.advance(s=30)
    assert [end.result for end in await node.work_off(checkout(codec=CODEC))] == ["card 4242"]


async def test_no_view_shows_a_value_and_it_goes_with_its_job(node):
    def is_stored():
        return any(b"card 4242" in row for family in ("jobs", "done") for _, row in node.store.scan(family, b"", b"\xff" * 9, 10))

    jobs, job_id = node.client.jobs, await start(node, checkout())
    await jobs.signal(job_id, "paid", "card 4242")
    views = [await view(job_id) for view in (jobs.get, jobs.events, jobs.attempts, jobs.waiting)]
    assert is_stored()
    assert "4242" not in repr([*views, bytes(views[0].checkpoint_raw)]).replace(job_id, "")
    await jobs.cancel(job_id)
    await jobs.discard(job_id, finished=True)
    assert not is_stored()
    with pytest.raises(NotFound):
        await jobs.signal(job_id, "paid")


@pytest.mark.slow
async def test_a_job_has_a_limited_number_of_names_and_a_short_history(node):
    async def handler(job):
        for number in range(WAITS_MAX + 1):
            await job.sleep(f"nap {number}", 1 if number < 150 else 0)

    job_id = await start(node, app := app_of(handler), retry=ONCE)
    for _ in range(150):
        await node.advance(s=1)
        await node.work_off(app)
    job = await node.client.jobs.get(job_id)
    assert job.status == "DEAD"
    assert "1,000 waits" in job.last_error["message"]
    assert len(await node.client.jobs.attempts(job_id)) <= 102
    with pytest.raises(InvalidRequest, match="1,000 waits"):
        await node.client.jobs.signal(job_id, "one more")


async def test_jobs_why_names_the_wait_and_its_end(node):
    (reason,) = (await node.client.jobs.waiting(await start(node, checkout()))).reasons
    assert reason.code == "sleeping"
    assert reason.detail == "it sleeps in 'paid' until 2026-01-04T04:05:06.007Z, unless a signal of that name wakes it"


async def test_a_sleep_adds_no_lateness_even_if_the_woken_job_is_released(node):
    job_id = await start(node, app := checkout())
    await node.advance(s=DAY_S)
    (claimed,) = await node.client.claim("q")
    await node.client.release(claimed.lease_token)
    assert await outcome(node, app, job_id) == ("SUCCEEDED", None)
    assert (await node.client.queues.get("q")).lateness.p99_s is None


async def test_perform_takes_signals_and_other_waits_time_out_at_once():
    async def handler(job):
        await job.sleep("nap", DAY_S)
        return [await job.wait_for(name, timeout_s=DAY_S) for name in ("paid", "shipped")]

    assert (await perform(handler, signals={"paid": {"amount": 7}})).result == [{"amount": 7}, None]


async def test_waits_time_out_at_once_in_eager_mode_and_in_a_direct_call():
    app = App()

    @app.function("q")
    async def waits():
        return [await current_job(or_local=True).wait_for("paid", timeout_s=DAY_S)]

    with app.running_eagerly():
        assert (await waits.task.create({})).result == await waits() == [None]


async def test_on_format_8_the_attempt_fails_and_names_the_format():
    async def handler(job):
        with suppress(Exception):
            await _nap(job)

    async with open_test_node(settings={"cluster": {"format_max": 8}}) as node:
        job = await node.client.jobs.get(await start(node, app_of(handler), retry=ONCE))
        assert job.status == "DEAD"
        assert "format 9" in job.last_error["message"]


async def test_a_snooze_that_leaves_a_step_passes_through_except_exception(node):
    calls = []

    def poll():
        raise Snooze(60, count=False)

    def handler(job):
        try:
            job.step_blocking("poll", poll)
        except Exception:
            calls.append("refund")

    job = await node.client.jobs.get(await start(node, app := app_of(handler)))
    assert (job.status, job.attempt, job.next_attempt_at, calls) == ("RETRYING", 0, node.now + timedelta(seconds=60), [])
    with app.running_eagerly(), pytest.raises(Snooze):
        await app.tasks["q"].create()
    assert calls == []
    with pytest.raises(Snooze):
        current_job(or_local=True).step_blocking("poll", poll)


@pytest.mark.slow
@pytest.mark.blocking_allowed
async def test_a_sleeper_frees_its_pool_process_and_repeats_no_step():
    async with served() as (node, client, _):
        app = App(node.url, wait_s=0.1, slots=1)
        task = app.task("q", processes=True)(waiting.await_approval)
        jobs = [await task.create(retry=ONCE) for _ in range(2)]
        async with working(app):
            while not all([(await client.jobs.get(job.job_id)).waiting_for for job in jobs]):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            for job in jobs:
                asked = (await client.jobs.get(job.job_id)).checkpoint["steps"]["ask"]
                await client.jobs.signal(job.job_id, "approval", job.job_id)
                assert await task.wait(job.job_id, timeout_s=120) == [asked, job.job_id]
