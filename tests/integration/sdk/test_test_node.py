"""`wheelsched.testing`, which users' tests rest on: the example of its page, its fixtures, its clock, its ways to run a handler."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import textwrap
from datetime import UTC, datetime

import pytest

import wheelsched.testing
from tests.harness.node import START_MS
from tests.harness.node import open_test_node as open_direct_node
from wheelsched.client import AsyncClient
from wheelsched.core.errors import NotFound, OutcomeUnknown, StaleLease, Unavailable, VersionMismatch
from wheelsched.testing import SteppedClock, TestNode, open_test_node, perform
from wheelsched.testing.plugin import wheelsched_client, wheelsched_node
from wheelsched.worker import App, Fatal, Job, Snooze

__all__ = ["wheelsched_client", "wheelsched_node"]  # fixtures, by the names the plugin gives them

RUN = [sys.executable, "-c"]


def example() -> str:
    """The first indented block of the package's page."""
    page = wheelsched.testing.__doc__ or ""
    block = page[page.index("    import asyncio") : page.index("With pytest")]
    return textwrap.dedent(block)


@pytest.mark.slow
def test_the_example_of_the_page_runs_where_pytest_is_not_installed() -> None:
    without = "import sys; sys.modules['pytest'] = sys.modules['pytest_asyncio'] = None\n"
    done = subprocess.run([*RUN, without + example()], env={"PYTHONPATH": "."}, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr


async def test_the_fixtures_are_a_node_and_a_client_of_it(wheelsched_node: TestNode, wheelsched_client: AsyncClient) -> None:
    job = await wheelsched_client.jobs.create("mail", {"to": "ada"}, delay_s=3_600)
    assert not await wheelsched_client.claim("mail")
    await wheelsched_node.advance(s=3_600)
    async with AsyncClient(wheelsched_node.url) as far_off:
        (claimed,) = await far_off.claim("mail")
        assert claimed.job_id == job.job_id and claimed.payload == {"to": "ada"}
        await wheelsched_node.crash_and_restart()
        await far_off.complete(claimed.lease_token)
    assert (await wheelsched_client.jobs.get(job.job_id)).status == "SUCCEEDED"


# --- the client without a socket ------------------------------------------------------------------------------------------------


async def test_refusals_are_those_of_a_node_behind_a_socket() -> None:
    async with open_test_node(start="2026-03-01T00:00:00Z") as node:
        job = await node.client.jobs.create("mail", delay_s=60)
        assert job.created_at == node.now == datetime(2026, 3, 1, tzinfo=UTC)
        with pytest.raises(NotFound) as refused:
            await node.client.jobs.get("job_unknown")
        assert "request id" in refused.value.__notes__[0]
        with pytest.raises(VersionMismatch):
            await node.client.jobs.set(job.job_id, priority="bulk", if_version=7)
        await node.advance(to=datetime(2026, 3, 1, 0, 1, tzinfo=UTC))
        assert (await node.client.jobs.get(job.job_id)).status == "QUEUED"


async def test_a_claim_that_is_cancelled_in_the_turn_that_serves_it_keeps_no_job() -> None:
    async with open_test_node() as node:
        for turns in range(12):
            claim = asyncio.ensure_future(node.client.claim("mail", wait_s=20))
            await asyncio.sleep(0)
            job = await node.client.jobs.create("mail")
            for _ in range(turns):
                await asyncio.sleep(0)
            claim.cancel()
            done = (await asyncio.gather(claim, return_exceptions=True))[0]
            jobs = await node.client.claim("mail", wait_s=5) if isinstance(done, asyncio.CancelledError) else done
            assert [(claimed.job_id, claimed.attempt) for claimed in jobs] == [(job.job_id, 1)]
            await node.client.complete(jobs[0].lease_token)


async def test_calls_to_a_node_that_goes_are_told_so_and_do_not_hang() -> None:
    async with open_test_node() as node:
        claim = asyncio.ensure_future(node.client.claim("mail", wait_s=20))
        await asyncio.sleep(0)
        await node.crash()
        with pytest.raises(OutcomeUnknown):
            await claim
        with pytest.raises(Unavailable):
            await node.client.jobs.create("mail")
        await node.open()
        await node.client.jobs.create("mail")


# --- handlers -------------------------------------------------------------------------------------------------------------------


async def test_work_off_runs_all_that_is_due_and_tells_what_became_of_each() -> None:
    app = App()

    @app.task("mail")
    async def send(job: Job) -> str:
        if job.payload == "nobody":
            raise Fatal("no such person")
        if job.payload == "both":
            await node.client.jobs.create("print", "a letter")
        return f"sent to {job.payload}"

    @app.task("print")
    def write(job: Job) -> None:
        raise Snooze(30)

    async with open_test_node() as node:
        for payload in ("ada", "nobody", "both"):
            await node.client.jobs.create("mail", payload)
        await node.client.jobs.create("other", "no handler of this app")
        await node.client.jobs.create("mail", "later", delay_s=1)
        ends = await node.work_off(app)
        assert [(end.job.payload, end.status) for end in ends] == [
            ("ada", "SUCCEEDED"),
            ("nobody", "DEAD"),
            ("both", "SUCCEEDED"),
            ("a letter", "RETRYING"),
        ]
        assert ends[0].result == "sent to ada" and isinstance(ends[1].exception, Fatal) and ends[3].retry_after_s == 30
        await node.advance(s=30)
        assert [end.job.attempt for end in await node.work_off(app)] == [1, 2]


async def test_an_attempt_whose_time_ran_out_meanwhile_is_not_reported() -> None:
    app = App()

    @app.task("slow")
    async def work(job: Job) -> None:
        if job.attempt == 1:
            await node.advance(s=121)  # the timeout and the overtime

    async with open_test_node() as node:
        await node.client.jobs.create("slow", timeout_s=60, retry={"initial_backoff_s": 3600})
        assert [end.status for end in await node.work_off(app)] == ["RETRYING"]


async def test_perform_runs_one_handler_without_a_node() -> None:
    async def divide(job: Job) -> float:
        job.progress({"attempt": job.attempt})
        return float(job.payload["by"] / job.payload["of"])

    end = await perform(divide, {"by": 1, "of": 2}, attempt=3, labels={"a": "b"})
    assert (end.outcome, end.result, end.progress, end.status) == ("succeeded", 0.5, {"attempt": 3}, None)
    assert end.job.labels == {"a": "b"}
    failed = await perform(divide, {"by": 1, "of": 0})
    assert failed.outcome == "retryable_failure" and isinstance(failed.exception, ZeroDivisionError)
    assert failed.error["type"] == "ZeroDivisionError" and "divide" in failed.error["traceback"]


async def test_perform_keeps_a_timeout_and_shows_a_cancel_request() -> None:
    async def hang(job: Job) -> None:
        await asyncio.Event().wait()

    def ask(job: Job) -> None:
        job.raise_if_stopped()

    end = await perform(hang, timeout_s=0.01)
    assert end.outcome == "retryable_failure" and end.error["type"] == "TimedOut"
    assert (await perform(ask)).outcome == "succeeded"
    assert (await perform(ask, cancel_requested=True)).outcome == "cancelled"


# --- the node of our own tests --------------------------------------------------------------------------------------------------


async def test_the_same_seed_makes_the_same_ids_and_retries() -> None:
    async def one_run(seed: int) -> list[object]:
        async with open_direct_node(seed=seed) as node:
            job = await node.create()
            state = await node.complete((await node.claim())[0], "retryable_failure")
            return [job.job_id, state.next_attempt_at_ms]

    assert await one_run(1) == await one_run(1) != await one_run(2)


async def test_refusals_below_http_are_raised_as_the_errors_a_client_would_see() -> None:
    async with open_direct_node() as node:
        job = await node.create()
        (claimed,) = await node.claim()
        await node.complete(claimed)
        with pytest.raises(StaleLease):
            await node.release(claimed)
        with pytest.raises(NotFound):
            await node.get(bytes(16))
        await node.advance(s=31 * 86_400)
        with pytest.raises(NotFound):
            await node.get(job)


async def test_proposals_to_a_node_that_has_gone_are_refused_and_do_not_hang() -> None:
    async with open_direct_node() as node:
        node.node.stop()
        with pytest.raises(Exception, match=r"shutting down|stopped"):
            await node.create()
        await node.graceful_restart()
        await node.create()


def test_a_stepped_clock_keeps_monotonic_time() -> None:
    clock = SteppedClock(START_MS)
    clock.advance(ms=1_000)
    clock.step_wall(ms=-3_600_000)
    assert (clock.wall_ms(), clock.mono_ms()) == (START_MS - 3_599_000, 1_000)
    clock.advance(ms=500)
    assert (clock.wall_ms(), clock.mono_ms()) == (START_MS - 3_598_500, 1_500)
    clock.advance_to(START_MS - 3_598_000)
    assert clock.mono_ms() == 2_000
    clock.advance_to(0)
    assert clock.mono_ms() == 2_000, "it never goes back by itself"


async def test_a_stepped_clock_wakes_sleepers_by_monotonic_time() -> None:
    clock = SteppedClock(START_MS)
    sleeper = asyncio.ensure_future(clock.sleep_until(1_000))
    await asyncio.sleep(0)
    clock.step_wall(ms=3_600_000)
    assert clock.next_wake_ms() == START_MS + 3_601_000
    await asyncio.sleep(0)
    assert not sleeper.done()
    clock.advance(ms=1_000)
    await sleeper


async def test_a_node_can_be_opened_again_after_it_was_closed():
    async with open_test_node() as node:
        job = await node.client.jobs.create("q", 1)
        await node.close()
        await node.open()
        assert (await node.client.jobs.get(job.job_id)).payload == 1
