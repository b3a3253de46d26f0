"""A worker with many slots raises the garbage collector's threshold, but never overrides the application's."""

from __future__ import annotations

import gc

import pytest

from wheelsched.worker import App
from wheelsched.worker.host.gc_threshold import raised_gc_threshold
from wheelsched.worker.running.runner import Runner


@pytest.fixture(autouse=True)
def restore_thresholds():
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)


@pytest.mark.parametrize(
    ("before", "slots", "during"), [(2_000, 400, 16_000), (2_000, 10, 2_000), (2_000, 10_000, 20_000), (700, 400, 700), (0, 400, 0)]
)
def test_the_threshold_follows_the_slots_and_is_restored(before, slots, during):
    gc.set_threshold(before)
    with raised_gc_threshold(slots):
        assert gc.get_threshold()[0] == during
    assert gc.get_threshold()[0] == before


def test_a_threshold_that_the_application_sets_meanwhile_is_kept():
    gc.set_threshold(2_000)
    with raised_gc_threshold(400):
        gc.set_threshold(123)
    assert gc.get_threshold()[0] == 123


async def test_a_worker_raises_the_threshold_while_it_works(monkeypatch):
    app, seen = App("http://127.0.0.1:1", slots=400), []

    @app.task("q")
    async def handle(job): ...

    async def work(_runner):
        seen.append(gc.get_threshold()[0])

    monkeypatch.setattr(Runner, "_work", work)
    gc.set_threshold(2_000)
    await app.serve()
    assert (seen, gc.get_threshold()[0]) == ([16_000], 2_000)
