"""Generated handlers neither skip nor repeat a step, however they are interrupted."""

import pytest

from tests.attempts.generated import run_seed

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


@pytest.mark.parametrize("seed_count", [4, pytest.param(200, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_no_step_is_skipped_or_repeated(seed_count):
    for seed in range(seed_count):
        problems, statuses = run_seed(seed)
        assert not problems, f"replay with: python -m tests.attempts.generated {seed} {seed + 1}"
        assert statuses["SUCCEEDED"]
