"""Which checkpoints count once an attempt has timed out, or the grace period of a shutdown is over."""

import asyncio
from contextlib import suppress

import pytest

from wheelsched.client import NewJob
from wheelsched.worker import Stopped
from wheelsched.worker.attempt.current import local_claim, local_job
from wheelsched.worker.attempt.phases import ShutdownStage

STOPS = {
    "timeout": lambda job: setattr(job._signs, "deadline_ms", 0),
    "shutdown": lambda job: setattr(job._signs, "shutdown", ShutdownStage.GRACE_OVER),
}
SAVES = {
    "blocking": lambda job, state: job.save_checkpoint_blocking(state),
    "async": lambda job, state: asyncio.run(save_async(job, state)),
}


async def save_async(job, state):
    await job.save_checkpoint(state)


@pytest.fixture
def job():
    return local_job(local_claim(NewJob("q")))


@pytest.fixture(params=STOPS)
def stop(request):
    return STOPS[request.param]


@pytest.fixture(params=SAVES)
def save(request):
    return SAVES[request.param]


@pytest.mark.parametrize("first_undone", [0, 3, 7])
def test_a_loop_that_skips_its_items_after_a_stop_resumes_at_the_first_of_them(job, stop, save, first_undone):
    done = []

    def send(item):
        if item == first_undone:
            stop(job)
            raise TimeoutError
        if job.should_stop:
            raise TimeoutError
        done.append(item)

    with pytest.raises(Stopped):
        for item in range(9):
            with suppress(TimeoutError):
                send(item)
            save(job, item + 1)
    assert (job.checkpoint or 0) == len(done) == first_undone


def test_a_handler_that_has_seen_the_stop_can_save_its_position(job, stop, save):
    save(job, 1)
    stop(job)
    assert job.should_stop
    save(job, 2)
    save(job, 2)
    assert job.checkpoint == 2


@pytest.mark.parametrize("why", ["has not looked", "is acknowledged", "is cancelled"])
def test_every_checkpoint_counts_if_the_handler(job, stop, save, why):
    if why == "is acknowledged":
        job.acknowledge_blocking()
    job._signs.cancel_requested = why == "is cancelled"
    stop(job)
    assert why == "has not looked" or job.should_stop
    for position in range(4):
        save(job, position)
    assert job.checkpoint == 3


def test_the_earlier_checkpoint_comes_back_with_the_saved_steps(job, stop, save):
    def step():
        stop(job)
        save(job, {"position": 1})
        return "paid"

    job.step_blocking("charge", step)
    assert job.should_stop
    for position in (2, 1):
        with pytest.raises(Stopped):
            save(job, {"position": position})
    assert job.checkpoint == {"steps": {"charge": "paid"}}


def test_work_from_between_the_stop_and_the_interrupted_item_is_kept(job, stop, save):
    stop(job)
    for position in (1, 2, 3):
        save(job, position)
    assert job.should_stop
    with pytest.raises(Stopped):
        save(job, 4)
    assert job.checkpoint == 2
