"""An interruption reaches the handler itself, and spares the running steps."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest
from structlog.testing import capture_logs

from tests.attempts.test_steps import fail, hang, in_group, virtual_deadlines  # noqa: F401
from tests.integration.sdk.test_tasks import served, working
from tests.support import pooled_steps
from wheelsched.client import NewJob
from wheelsched.testing import perform
from wheelsched.testing.perform import run_attempt
from wheelsched.worker import App, SoftTimeout, Stopped
from wheelsched.worker.attempt.current import local_claim
from wheelsched.worker.outcomes import StopReason

pytestmark = pytest.mark.blocking_allowed


def in_virtual_time(test):
    return pytest.mark.virtual_time(pytest.mark.usefixtures("virtual_deadlines")(test))


@pytest.fixture
def logged():
    with capture_logs() as logs:
        yield lambda: [line["event"] for line in logs]


@in_virtual_time
@pytest.mark.parametrize("together", [in_group, lambda *works: asyncio.gather(*works, return_exceptions=True)])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_the_soft_timeout_reaches_a_handler_whose_tasks_keep_starting_steps(together, is_nested):
    paid, limit = [], asyncio.Semaphore(2)

    @App().task("q", soft_timeout_s=2, timeout_s=60)
    async def handle(job):
        async def pay(name):
            async with limit:
                await job.step(name, lambda: asyncio.sleep(0.4 + len(paid) / 50, paid.append(name)))

        async def pay_all():
            await together(*(pay(str(number)) for number in range(12)))

        try:
            await (job.step("all", pay_all) if is_nested else pay_all())
        except SoftTimeout:
            return job.remaining_s

    end = await perform(handle)
    assert end.result > 57 and sorted(end.job.checkpoint["steps"]) == sorted(paid)


@in_virtual_time
async def test_a_hung_step_delays_the_soft_timeout_until_halfway_to_the_timeout():
    @App().task("q", soft_timeout_s=1, timeout_s=99)
    async def handle(job):
        with suppress(SoftTimeout):
            await job.step("rate", hang)
        return round(asyncio.get_running_loop().time())

    assert (await perform(handle)).result == 50


@in_virtual_time
async def test_a_long_step_outlasts_the_soft_timeout_under_the_default_timeout():
    @App().task("q", soft_timeout_s=1)
    async def handle(job):
        await job.step("export", lambda: asyncio.sleep(45, "done"))

    assert (await perform(handle, timeout_s=3_600)).job.checkpoint == {"steps": {"export": "done"}}


@in_virtual_time
@pytest.mark.parametrize("together", [in_group, asyncio.gather, partial(asyncio.gather, return_exceptions=True)])
async def test_a_step_that_needs_later_steps_finishes_after_the_soft_timeout(together):
    pages, fetched = asyncio.Queue(), []

    @App().task("q", soft_timeout_s=1)
    async def handle(job):
        async def upload():
            return [await pages.get() for _ in range(10)]

        async def fetch():
            for number in range(50):
                pages.put_nowait(await job.step(str(number), partial(asyncio.sleep, 0.3, number)))
                fetched.append(number)

        try:
            await together(job.step("upload", upload), fetch())
        except SoftTimeout:
            return asyncio.get_running_loop().time()

    end = await perform(handle, timeout_s=3_600)
    assert 31 < end.result < 35 and len(fetched) <= 11
    assert end.job.checkpoint["steps"]["upload"] == list(range(10))


@in_virtual_time
async def test_a_pool_of_long_steps_does_not_keep_delaying_the_soft_timeout():
    @App().task("q", soft_timeout_s=1)
    async def handle(job):
        async def export(seconds):
            for number in range(50):
                await job.step(f"{seconds}-{number}", partial(asyncio.sleep, seconds))

        with suppress(SoftTimeout):
            await asyncio.gather(export(47), export(61))
        return round(asyncio.get_running_loop().time())

    assert (await perform(handle, timeout_s=3_600)).result <= 2 * 47


@in_virtual_time
async def test_a_loop_that_catches_each_error_does_not_swallow_its_soft_timeout():
    @App().task("q", soft_timeout_s=1, timeout_s=60)
    async def handle(job):
        for name in "abc":
            with suppress(Exception):
                await job.step(name, lambda: asyncio.sleep(2))

    end = await perform(handle)
    assert (list(end.job.checkpoint["steps"]), type(end.exception)) == (["a"], SoftTimeout)


async def test_a_step_that_catches_each_error_does_not_swallow_a_stop():
    def handle(job):
        def work():
            job._signs.cancel_requested = True
            with suppress(Exception):
                job.raise_if_stopped()

        job.step_blocking("work", work)

    end = await perform(handle)
    assert (end.outcome, type(end.exception), end.job.checkpoint) == ("cancelled", Stopped, None)


@pytest.mark.parametrize(
    ("look", "outcome"), [("job_id", "succeeded"), *((name, "retryable_failure") for name in ("should_stop", "timed_out", "remaining_s"))]
)
async def test_a_late_success_counts_unless_the_handler_has_learnt_of_its_timeout(look, outcome):
    def handle(job):
        job._signs.deadline_ms = 0
        getattr(job, look)

    assert (await perform(handle, timeout_s=60)).outcome == outcome


@pytest.mark.parametrize("reason", [StopReason.TIMEOUT, StopReason.SHUTDOWN])
@pytest.mark.parametrize(("look", "checkpoint"), [("job_id", {"steps": {"send": 18}}), ("should_stop", None)])
async def test_a_step_that_has_seen_a_stop_is_not_saved(reason, look, checkpoint):
    def handle(job):
        def send():
            job._signs.stopped_for = reason
            getattr(job, look)
            return 18

        try:
            job.step_blocking("send", send)
        finally:
            job._signs.stopped_for = None  # `perform` has no outcome for a shutdown.

    assert (await perform(handle)).job.checkpoint == checkpoint


@in_virtual_time
async def test_a_hook_can_cancel_the_step_of_a_failed_handler():
    app, shipped = App(), []

    @app.around
    def cancel_shipping(job):
        try:
            yield
        finally:
            job.state.shipping.cancel()

    async def ship():
        await asyncio.sleep(5)
        shipped.append(1)

    @app.task("q")
    async def handle(job):
        job.state.shipping = asyncio.create_task(job.step("ship", ship))
        await asyncio.sleep(1)
        await fail()

    end = await run_attempt(handle, local_claim(NewJob("q")), hooks=app._hooks)
    assert (shipped, end.error["type"]) == ([], "ConnectionError")


async def test_a_step_in_a_thread_can_wait_for_the_hook_of_a_failed_handler():
    app, has_started, is_unlocked = App(), threading.Event(), threading.Event()

    @app.around
    def lock(job):
        try:
            yield
        finally:
            is_unlocked.set()

    def audit():
        has_started.set()
        return is_unlocked.wait(10)

    @app.task("q")
    def handle(job):
        job.own(threading.Thread(target=job.step_blocking, args=("audit", audit))).start()
        has_started.wait()
        raise ConnectionError

    end = await run_attempt(handle, local_claim(NewJob("q")), hooks=app._hooks)
    assert end.job.checkpoint == {"steps": {"audit": True}}


@in_virtual_time
@pytest.mark.parametrize("raises", [False, True])
async def test_the_tasks_that_a_handler_leaves_to_its_hook_run_all_their_steps(raises):
    app, shipped = App(), []

    @app.around
    async def wait_for_tasks(job):
        with suppress(ConnectionError):
            yield
        await asyncio.gather(*job.state.tasks, return_exceptions=True)

    @app.task("q")
    async def handle(job):
        async def process(number):
            await job.step(f"pack {number}", lambda: asyncio.sleep(number))
            await job.step(f"ship {number}", lambda: shipped.append(number))

        job.state.tasks = [asyncio.create_task(process(number)) for number in (1, 2, 40)]
        await asyncio.sleep(0.1)
        if raises:
            await fail()

    end = await run_attempt(handle, local_claim(NewJob("q")), hooks=app._hooks)
    assert (sorted(shipped), end.outcome) == ([1, 2, 40], "succeeded")


@in_virtual_time
async def test_a_failure_that_passes_through_a_hook_starts_no_step_and_waits_only_once():
    app, shipped = App(), []

    @app.around
    def connect(job):
        yield

    @app.task("q")
    async def handle(job):
        async def process():
            await job.step("pack", lambda: asyncio.sleep(1))
            await job.step("ship", lambda: shipped.append(1))

        await asyncio.gather(process(), job.step("hung", hang), fail())

    end = await run_attempt(handle, local_claim(NewJob("q")), hooks=app._hooks)
    assert (shipped, end.error["type"], round(asyncio.get_running_loop().time())) == ([], "ConnectionError", 30)


async def test_an_outer_step_is_not_saved_if_a_step_in_one_of_its_threads_was_refused():
    def handle(job):
        def pay_all():
            with ThreadPoolExecutor(1) as pool:
                pool.submit(job.step_blocking, "first", lambda: None).result()
                job._signs.cancel_requested = True
                pool.submit(job.step_blocking, "second", lambda: None)

        job.step_blocking("all", pay_all)

    assert (await perform(handle)).job.checkpoint == {"steps": {"first": None}}


@pytest.mark.slow
async def test_a_pool_process_skips_no_step_in_its_threads():
    async with served() as (node, client, _):
        app = App(node.url, wait_s=0.1, slots=1, processes=True)
        app.task("late")(pooled_steps.pay_during_shutdown)
        app.task("soft", soft_timeout_s=600)(pooled_steps.pay_after_soft_timeout)
        async with working(app):
            results = [(await client.jobs.wait(await client.jobs.create(queue), timeout_s=120)).result for queue in ("late", "soft")]
    assert results == [[0, 1, 2]] * 2


async def test_a_step_whose_result_could_not_be_saved_can_call_the_same_function_for_another(logged):
    export = partial(next, iter([map(print, "ab"), "smaller"]))

    async def handle(job):
        with suppress(TypeError):
            await job.step("export", export)
        return await job.step("export", export)

    assert ((await perform(handle)).result, logged()) == ("smaller", ["unsaved_step_repeated"])
