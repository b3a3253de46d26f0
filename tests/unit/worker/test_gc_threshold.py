"""A worker with many slots raises the garbage collector's threshold, but never overrides the application's."""

from __future__ import annotations

import gc

import pytest

from wheelsched.worker.gc_threshold import room_for_attempts


@pytest.fixture(autouse=True)
def restore_thresholds():
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)


@pytest.mark.parametrize(
    ("before", "slots", "during"), [(700, 400, 16_000), (700, 10, 700), (2_000, 10_000, 20_000), (500, 400, 500), (0, 400, 0)]
)
def test_the_threshold_follows_the_slots_and_is_restored(before, slots, during):
    gc.set_threshold(before)
    with room_for_attempts(slots):
        assert gc.get_threshold()[0] == during
    assert gc.get_threshold()[0] == before


def test_a_threshold_that_the_application_sets_meanwhile_is_kept():
    gc.set_threshold(700)
    with room_for_attempts(400):
        gc.set_threshold(123)
    assert gc.get_threshold()[0] == 123
