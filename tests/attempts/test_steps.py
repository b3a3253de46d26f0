"""What may interrupt a step, and what becomes of its result."""

import asyncio
import threading
import time
from contextlib import suppress
from contextvars import ContextVar

import pytest

from wheelsched.core.errors import Unavailable, WheelschedError
from wheelsched.model.formats import format_unavailable
from wheelsched.testing import SyncTestNode, open_test_node, perform
from wheelsched.worker import App, Fatal, SoftTimeout, Stopped, current_job
from wheelsched.worker.attempt.ending import choose_outcome, ending_of
from wheelsched.worker.attempt.phases import Phase, ShutdownStage
from wheelsched.worker.execution.handlers import Coroutines
from wheelsched.worker.outcomes import GiveBack

pytestmark = pytest.mark.blocking_allowed


async def hang():
    await asyncio.Event().wait()


async def fail():
    await asyncio.sleep(0)
    raise ConnectionError


async def in_group(*works):
    async with asyncio.TaskGroup() as group:
        for work in works:
            group.create_task(work)


async def gathered(*works):
    await asyncio.gather(*works)


async def in_body(work, sibling):
    async with asyncio.TaskGroup() as group:
        group.create_task(sibling)
        await work
        await hang()


async def with_timeout(work):
    async with asyncio.timeout(0.01):
        await work


@pytest.mark.parametrize("together", [in_group, gathered, in_body])
@pytest.mark.parametrize("has_own_loop", [False, True])
async def test_a_step_outlives_the_failure_of_another_task(together, has_own_loop):
    async def handle(job):
        await together(job.step("charge", lambda: asyncio.to_thread(time.sleep, 0.02)), fail())

    end = await perform((lambda job: asyncio.run(handle(job))) if has_own_loop else handle)
    assert (end.outcome, end.job.checkpoint) == ("retryable_failure", {"steps": {"charge": None}})


@pytest.mark.parametrize(
    "give_up",
    [
        lambda job: with_timeout(job.step("call", hang)),
        lambda job: with_timeout(in_group(job.step("call", hang))),
        lambda job: asyncio.wait_for(job.step("call", hang), 0.01),
        lambda job: job.step("call", lambda: with_timeout(hang())),
        lambda job: job.step("call", lambda: in_body(hang(), fail())),
    ],
    ids=["timeout", "timeout around a group", "wait_for", "timeout inside", "group inside"],
)
async def test_the_handler_can_still_cancel_a_step_and_succeed(give_up):
    async def handle(job):
        with pytest.raises((TimeoutError, ExceptionGroup)):
            await give_up(job)
        return "gave up"

    assert (await perform(handle, timeout_s=30)).result == "gave up"


@pytest.mark.virtual_time
@pytest.mark.parametrize("together", [in_group, gathered, in_body])
@pytest.mark.parametrize("outcome", ["succeeded", "fatal_failure"])
async def test_a_step_that_hangs_does_not_change_the_outcome_that_its_handler_chose(virtual_deadlines, together, outcome):
    async def handle(job):
        with suppress(Exception):
            await together(job.step("call", hang), fail())
        if outcome == "fatal_failure":
            raise Fatal

    end = await perform(handle, timeout_s=20)
    assert (end.outcome, round(end.job.remaining_s)) == (outcome, 10)


@pytest.mark.virtual_time
@pytest.mark.parametrize("together", [in_group, gathered, in_body])
async def test_a_step_that_a_shutdown_refuses_cancels_a_coroutine_and_spares_its_other_steps(together):
    reached = []

    async def handle(job):
        async def late():
            await asyncio.sleep(1)
            job._signs.shutdown = ShutdownStage.LATE
            await job.step("late", lambda: reached.append("late"))

        try:
            await together(job.step("early", lambda: asyncio.sleep(2)), late())
            reached.append("the end")
        except Exception:
            reached.append("compensation")

    running = Coroutines().start(handle, job := current_job(or_local=True))
    await asyncio.sleep(5)
    assert (running.future.cancelled(), reached, job.checkpoint) == (True, [], {"steps": {"early": None}})


@pytest.mark.parametrize("caught", [(), asyncio.CancelledError])
async def test_a_refusal_in_a_coroutines_thread_counts_even_if_the_coroutine_ends_first(monkeypatch, caught):
    loop, job = asyncio.get_running_loop(), current_job(or_local=True)
    call_soon, has_ended, has_left_step = loop.call_soon_threadsafe, threading.Event(), threading.Event()

    def let_the_loop_run_first(*args, **options):
        call_soon(*args, **options)
        has_ended.wait(30)

    def ship():
        try:
            job.step_blocking("ship", lambda: "shipped")
        finally:
            has_left_step.set()

    async def handle(job):
        with suppress(caught):
            await asyncio.to_thread(ship)

    monkeypatch.setattr(loop, "call_soon_threadsafe", let_the_loop_run_first)
    job._signs.shutdown = ShutdownStage.LATE
    running = Coroutines().start(handle, job)
    await asyncio.wait([running.future])
    job._signs.enter(Phase.WINDING_UP)
    has_ended.set()
    has_left_step.wait(30)
    assert choose_outcome(job, ending_of(job, running.future), None) is GiveBack.RELEASE


async def test_a_thread_starts_steps_until_the_grace_period_is_over():
    def handle(job):
        job._signs.shutdown = ShutdownStage.LATE
        try:
            return job.step_blocking("ship", lambda: "shipped")
        except Exception:
            return "refunded"

    assert (await perform(handle)).result == "shipped"


async def test_a_step_shares_the_task_and_the_context_of_its_caller():
    variable = ContextVar("variable")

    async def handle(job):
        await job.step("set", lambda: variable.set(asyncio.current_task()) and None)
        return variable.get() is asyncio.current_task()

    assert (await perform(handle)).result is True


@pytest.fixture
async def virtual_deadlines(monkeypatch):
    loop = asyncio.get_running_loop()
    monkeypatch.setattr("time.clock_gettime_ns", lambda _: loop.time_us() * 1000)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("step_s", "raised_at_s"), [(15, 15), (100, 20)])
async def test_a_soft_timeout_waits_for_a_step_until_halfway_to_the_hard_one(virtual_deadlines, step_s, raised_at_s):
    @App().task("q", soft_timeout_s=10, timeout_s=30)
    async def handle(job):
        with suppress(SoftTimeout):
            await job.step("work", lambda: asyncio.sleep(step_s))
            await hang()
        job.progress(round(30 - job.remaining_s))

    end = await perform(handle)
    assert (end.progress, end.outcome) == (raised_at_s, "succeeded")


@pytest.mark.virtual_time
async def test_an_interrupted_step_prevents_the_save_of_its_outer_step_and_an_acknowledgement(virtual_deadlines):
    @App().task("q", timeout_s=30)
    async def handle(job):
        async def both():
            for name in ("first", "second"):
                with suppress(asyncio.CancelledError):
                    await job.step(name, lambda: asyncio.sleep(20))

        with suppress(Stopped):
            await job.step("outer", both)
        await job.acknowledge()

    end = await perform(handle)
    assert (end.outcome, end.job.checkpoint) == ("retryable_failure", {"steps": {"first": None}})


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("error", "status"),
    [(Unavailable("down"), "SUCCEEDED"), (WheelschedError("a proxy's 500"), "SUCCEEDED"), (format_unavailable("it", 3, 2), "DEAD")],
)
async def test_a_save_outlasts_an_outage_but_not_an_old_data_format(monkeypatch, error, status):
    app, loop = App(), asyncio.get_running_loop()

    @app.task("q")
    async def handle(job):
        await job.step("charge", lambda: 1)

    async with open_test_node() as node:

        async def checkpoint(*args, original=node.client.checkpoint, **options):
            if loop.time() < 70:
                raise error
            return await original(*args, **options)

        monkeypatch.setattr(node.client, "checkpoint", checkpoint)
        await node.client.jobs.create("q")
        assert [end.status for end in await node.work_off(app)] == [status]


@pytest.mark.parametrize(("of_job", "of_task", "status"), [(1, None, "SUCCEEDED"), (None, 1, "SUCCEEDED")])
@pytest.mark.slow
def test_the_test_node_accepts_a_late_success_as_a_real_node_does(of_job, of_task, status):
    app = App()
    app.task("q", timeout_s=of_task)(lambda job: time.sleep(job.remaining_s + 0.01))
    with SyncTestNode() as node:
        node.client.jobs.create("q", timeout_s=of_job)
        assert node.work_off(app)[0].status == status
