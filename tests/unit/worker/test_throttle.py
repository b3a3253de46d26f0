"""Changing a running worker's slots, and pausing it."""

import asyncio
import threading

import pytest

from tests.unit.worker.test_hooks import worker_command
from tests.unit.worker.test_worker import WAIT_S, Run, app_of, running, server, wait
from wheelsched.worker import App, RestartNeeded
from wheelsched.worker.running.claims import ClaimLoops

__all__ = ["server"]

pytestmark = pytest.mark.blocking_allowed


class Gate:
    """A handler whose jobs each run until the test lets one finish."""

    def __init__(self):
        self._started, self._finishing = threading.Semaphore(0), threading.Semaphore(0)

    def __call__(self, job):
        self._started.release()
        assert self._finishing.acquire(timeout=WAIT_S)

    def wait_started(self, count):
        assert all(self._started.acquire(timeout=WAIT_S) for _ in range(count))

    def finish(self, count):
        self._finishing.release(count)


def succeeded(server):
    return sum(job.status == "SUCCEEDED" for job in server.jobs.values())


def test_slots_can_be_raised_and_lowered_from_another_thread(server):
    app, gate = app_of(server, slots=1, lease_s=600), Gate()
    app.task("q")(gate)
    jobs = [server.add("q") for _ in range(7)]
    with running(app):
        gate.wait_started(1)
        app.slots = 4
        gate.wait_started(3)
        app.concurrency = 1
        claims_before = len(server.bodies("/v1/claims"))
        gate.finish(7)
        server.wait(lambda: succeeded(server) == 7, "all jobs")
    assert {body["max"] for body in server.bodies("/v1/claims")[claims_before:]} == {1}
    assert [job.attempt for job in jobs] == [1] * 7 and app.slots == 1


def test_slots_can_be_added_to_a_worker_that_has_only_reserved_ones(server):
    app, gate = app_of(server, slots=2, lease_s=600), Gate()
    app.task("q", reserved_slots=2)(gate)
    for _ in range(3):
        server.add("q")
    with running(app):
        gate.wait_started(2)
        with pytest.raises(ValueError, match="reduce reserved_slots"):
            app.slots = 1
        app.slots = 3
        gate.wait_started(1)
        gate.finish(3)


def test_a_pause_ends_the_open_poll_and_lets_the_running_job_finish(server):
    app, gate = app_of(server, lease_s=600, wait_s=60), Gate()
    app.task("q")(gate)
    first = server.add("q")
    with running(app):
        gate.wait_started(1)
        server.wait(lambda: server.polls > 0, "a long poll")
        app.pause()
        server.wait(lambda: server.hung_up > 0 and server.count(":abandon") > 0, "the poll to be abandoned")
        second = server.add("q")
        gate.finish(2)
        assert server.wait_report(first)["outcome"] == "succeeded"
        assert app.is_paused and (second.status, second.attempt) == ("QUEUED", 0)
        app.resume()
        assert server.wait_report(second)["outcome"] == "succeeded"


@pytest.mark.parametrize(("change", "released"), [(App.pause, 3), (lambda app: setattr(app, "slots", 1), 2)], ids=["pause", "lower"])
def test_jobs_that_arrive_after_a_change_are_released_if_there_is_no_room(server, monkeypatch, change, released):
    app, gate, poll, changes = app_of(server, lease_s=600), Gate(), ClaimLoops._poll, [change]

    async def poll_and_change(*args, **kwargs):
        jobs = await poll(*args, **kwargs)
        if jobs and changes:
            changes.pop()(app)
        return jobs

    monkeypatch.setattr(ClaimLoops, "_poll", poll_and_change)
    app.task("q")(gate)
    jobs = [server.add("q") for _ in range(3)]
    with running(app):
        server.wait(lambda: len(server.released) == released, "the releases")
        gate.finish(3)
        app.resume()
        server.wait(lambda: succeeded(server) == 3, "all jobs")
    assert [job.attempt for job in jobs] == [1, 1, 1] and len(server.released) == released


def test_a_worker_can_start_and_stop_while_paused(server):
    app, started = app_of(server), threading.Event()
    app.task("q")(Gate())
    app.on_start(started.set)
    app.pause()
    with running(app):
        wait(started)
    assert server.count("/v1/claims") == 0


def test_more_slots_bring_more_threads_for_async_handlers(server):
    app, meeting = app_of(server, slots=1, max_abandoned=0, lease_s=600), threading.Barrier(12)

    @app.task("q")
    async def meet(job):
        app.slots = 12
        await asyncio.to_thread(meeting.wait, WAIT_S)

    for _ in range(12):
        server.add("q")
    (thread := threading.Thread(target=app.run)).start()
    try:
        server.wait(lambda: succeeded(server) == 12, "all jobs")
    finally:
        app.stop()
        thread.join()


def pause_in_pool(job):
    App().pause()


@pytest.mark.slow
def test_a_handler_in_the_pool_is_told_that_it_cannot_pause_its_worker(server):
    app = app_of(server, lease_s=600)
    app.task("q", processes=True)(pause_in_pool)
    with running(app):
        assert "processes=False" in server.wait_report(server.add("q"))["error"]["message"]


@pytest.mark.parametrize("slots", [0, -1, 100_001, 2.5, "4", None, True])
def test_a_wrong_number_of_slots_is_rejected_and_changes_nothing(slots):
    app = App(slots=3)
    with pytest.raises((TypeError, ValueError), match="slots"):
        app.slots = slots
    assert app.slots == 3


RESTARTING = """
import os
from wheelsched.worker import App

app = App(max_jobs=1)
app.on_start(lambda: setattr(app, "slots", 7))

@app.task("q")
def work(job):
    before, app.slots = app.slots, job.payload or app.slots
    return [before, [name for name in os.environ if "SLOTS" in name]]
"""


@pytest.mark.slow
def test_assigned_slots_outlast_the_restarts_of_the_command(server, tmp_path):
    jobs = [server.add("q", slots) for slots in (2, None, 7, None)]
    with worker_command(server, tmp_path, RESTARTING):
        assert [server.wait_report(job)["result"] for job in jobs] == [[7, []], [2, []], [2, []], [7, []]]


@pytest.mark.slow
@pytest.mark.parametrize("is_stopped", [False, True])
def test_a_paused_worker_restarts_only_once_it_is_resumed(server, is_stopped):
    app = app_of(server, max_jobs=1)
    app.task("q")(lambda job: app.pause())
    run = Run(app)
    server.wait_report(server.add("q"))
    run._thread.join(1.5)
    assert run._thread.is_alive()
    (app.stop if is_stopped else app.resume)()
    run._thread.join(WAIT_S)
    assert not run._thread.is_alive() and isinstance(run.error, type(None) if is_stopped else RestartNeeded)
