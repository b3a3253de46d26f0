"""Generated handlers neither skip nor repeat a step, however they are interrupted."""

import pytest

from tests.attempts import batches
from tests.attempts.generated import run_seed

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.mark.parametrize("seed_count", [4, pytest.param(200, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_no_step_is_skipped_or_repeated(seed_count):
    for seed in range(seed_count):
        problems, statuses = run_seed(seed)
        assert not problems, f"replay with: python -m tests.attempts.generated {seed} {seed + 1}"
        assert statuses["SUCCEEDED"]


@pytest.mark.parametrize("seed_count", [6, pytest.param(250, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_no_job_of_a_batch_is_skipped_or_repeated(seed_count):
    shared_calls = 0
    for seed in range(seed_count):
        problems, counts = batches.run_seed(seed)
        assert not problems, f"replay with: python -m tests.attempts.batches {seed} {seed + 1}"
        assert counts["SUCCEEDED"]
        shared_calls += counts["shared calls"]  # A seed has none if its first worker is killed while it holds every job.
    assert shared_calls >= 3 * seed_count
