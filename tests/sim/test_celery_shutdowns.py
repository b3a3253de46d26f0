"""Fixed seeds of `celery_shutdowns.py`."""

import pytest

from tests.sim import celery_shutdowns


@pytest.mark.timeout(600)
@pytest.mark.xdist_group("celery-shutdowns")
@pytest.mark.parametrize("seed", [14, 16, 3486, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 10))])
def test_no_task_is_lost_or_repeated_and_no_slot_is_taken_for_good(seed, tmp_path):
    celery_shutdowns.run(seed, tmp_path)
