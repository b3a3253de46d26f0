"""`job.step`, `job.acknowledge` and a handler's log, with the test helpers that users have."""

from __future__ import annotations

import asyncio
import logging
from datetime import date

import pytest

from wheelsched.core.errors import PayloadTooLarge
from wheelsched.testing import open_test_node, perform
from wheelsched.worker import App, Fatal, Job, JobLogHandler, Snooze, Stopped


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_a_retry_and_a_redrive_skip_the_steps_that_are_done(kind):
    app, calls, results = App(), [], []

    def work(job, name):
        calls.append(name)
        if (name, job.attempt) == ("b", 1):
            raise RuntimeError("not now")
        if (name, job.attempt) == ("c", 2):
            raise Fatal("not at all")
        return {"a": (date(2026, 1, 2), 2**63), "b": None, "c": 3}[name]

    async def with_await(job: Job) -> None:
        results.append([await job.step(name, lambda name=name: asyncio.to_thread(work, job, name)) for name in "abc"])

    def plain(job: Job) -> None:
        results.append([job.step_blocking(name, lambda name=name: work(job, name)) for name in "abc"])

    app.task("q")(with_await if kind == "async" else plain)
    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        assert [end.status for end in await node.work_off(app)] == ["RETRYING"]
        await node.advance(s=60)
        assert [end.status for end in await node.work_off(app)] == ["DEAD"]
        await node.client.jobs.redrive(job.job_id)
        (end,) = await node.work_off(app)
        assert (calls, results) == (["a", "b", "b", "c", "c"], [[["2026-01-02", 2**63], None, 3]])
        assert (
            end.job.checkpoint
            == (await node.client.jobs.get(job.job_id)).checkpoint
            == {"steps": dict(zip("abc", results[0], strict=True))}
        )


async def test_concurrent_steps_are_all_saved_and_one_that_is_too_large_is_not(monkeypatch):
    monkeypatch.setattr("wheelsched.client.blobs.BLOB_BYTES_MAX", 65_536)
    app = App()

    @app.task("q")
    async def handle(job: Job) -> None:
        await job.save_checkpoint({"cursor": 7})
        await asyncio.gather(*(job.step(str(number), lambda number=number: asyncio.sleep(0, number)) for number in range(20)))
        with pytest.raises(PayloadTooLarge, match="the limit is 65536"):
            await job.step("last", lambda: "x" * 70_000)
        await job.step("last", lambda: "small")

    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        assert [(end.status, end.error) for end in await node.work_off(app)] == [("SUCCEEDED", None)]
        steps = {str(number): number for number in range(20)} | {"last": "small"}
        assert (await node.client.jobs.get(job.job_id)).checkpoint == {"cursor": 7, "steps": steps}


@pytest.mark.parametrize("call", ["step", "acknowledge"])
async def test_a_handler_does_not_get_past_a_lost_lease_or_a_cancellation(call):
    app, reached = App(), []
    async with open_test_node() as node:

        @app.task("q")
        async def handle(job: Job) -> None:
            if call == "step":
                await node.client.complete(job.lease_token, "fatal_failure")
                await job.step("first", lambda: 1)
            else:
                await node.client.jobs.cancel(job.job_id)
                await job.acknowledge()
            reached.append(job)

        job = await node.client.jobs.create("q")
        (end,) = await node.work_off(app)
        assert (type(end.exception), reached, end.job.checkpoint) == (Stopped, [], None)
        assert (await node.client.jobs.get(job.job_id)).checkpoint is None


async def test_mistakes_with_steps_fail_loudly():
    async def repeats_a_name(job: Job) -> None:
        for _ in range(2):
            await job.step("send", lambda: 1)

    async def blocks_the_loop(job: Job) -> None:
        job.step_blocking("send", lambda: 1)

    app = App()
    app.task("q")(blocks_the_loop)
    async with open_test_node() as node:
        await node.client.jobs.create("q")
        assert "would deadlock the event loop" in (await node.work_off(app))[0].error["message"]
    assert "already has a step named 'send'" in (await perform(repeats_a_name)).error["message"]
    assert "needs a checkpoint that is an object" in (await perform(repeats_a_name, checkpoint=[1])).error["message"]
    assert "call job.step_blocking" in (await perform(lambda job: job.step("send", lambda: 1))).error["message"]
    assert "call job.acknowledge_blocking" in (await perform(lambda job: job.acknowledge())).error["message"]
    assert (await perform(lambda job: job.step_blocking("send", lambda: 1), checkpoint={"steps": {"send": 2}})).result == 2


@pytest.mark.parametrize(("job_logs", "expected"), [("failed", ["fail"]), ("always", ["fail", "snooze", "succeed"]), ("never", [])])
async def test_job_logs_chooses_the_attempts_that_send_their_log(job_logs, expected):
    app, actions = App(job_logs=job_logs), ["fail", "snooze", "succeed"]

    @app.task("q")
    def handle(job: Job) -> None:
        job.log(action := actions.pop(0))
        if action != "succeed":
            raise Snooze(1) if action == "snooze" else RuntimeError(action)

    async with open_test_node() as node:
        job = await node.client.jobs.create("q")
        while actions:
            await node.work_off(app)
            await node.advance(s=60)
        assert [line.message for attempt in await node.client.jobs.logs(job.job_id) for line in attempt.lines] == expected


async def test_the_log_has_what_the_application_s_filters_let_through():
    private = logging.getLogger(f"{__name__}.private")
    private.propagate, masking = False, JobLogHandler()
    masking.addFilter(lambda record: setattr(record, "msg", record.msg.replace("hunter2", "***")) or True)
    private.addHandler(masking)

    def handle(job: Job) -> None:
        private.debug("below the level")
        private.critical("password hunter2")
        private.warning("%d", "not a number")
        private.error("failed", exc_info=KeyError("k"))
        job.log("first" + "é" * 100_000 + "last \ud800", level="debug")

    end = await perform(handle)
    *records, long = [(line.level, line.message) for line in end.log]
    assert (end.outcome, records) == ("succeeded", [("critical", "password ***"), ("error", "failed\nKeyError: 'k'")])
    assert (long[0], long[1][:6], long[1][-12:], "é […] é" in long[1]) == ("debug", "firsté", r"élast \ud800", True)
    assert 8_100 < len(long[1].encode()) <= 8_192


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_a_traceback_has_the_application_s_frames_and_not_the_worker_s(kind):
    def plain(job: Job) -> None:
        try:
            job.progress("x" * 5_000)
        except ValueError as error:
            raise KeyError("k") from error

    async def with_await(job: Job) -> None:
        plain(job)

    trace = (await perform(with_await if kind == "async" else plain)).error["traceback"]
    assert 'job.progress("x" * 5_000)' in trace
    assert trace.endswith("raise KeyError(\"k\") from error\nKeyError: 'k'\n")
    assert "wheelsched/worker" not in trace
