"""A generated handler that was right in a release is still right."""

import pytest

from tests.attempts.compare import compare, keys_of

pytestmark = pytest.mark.slow

# These were right in 0.4.0 and wrong in 0.5.0. After a change to the generator, find new ones with `compare.py`.
KNOWN_REGRESSIONS = {
    (19, 24): "skipped",  # A step in gather(return_exceptions=True) took the soft timeout.
    (55, 23): "repeated",  # A refused step cut its sibling in an anyio task group.
    (19, 22): "failed",  # anyio's deadline passed during a save.
}


@pytest.mark.parametrize("seed_count", [2, pytest.param(100, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_no_case_has_regressed(seed_count):
    regressions, counts = compare(sorted({*keys_of(0, seed_count), *KNOWN_REGRESSIONS}))
    assert not regressions
    assert counts["right"] > 0.8 * counts.total()


def test_the_comparison_finds_the_regressions_of_an_earlier_release():
    regressions, _ = compare(list(KNOWN_REGRESSIONS), "0e3c9c55")
    assert all(problem in regressions[key] and "7d1717f1" in regressions[key] for key, problem in KNOWN_REGRESSIONS.items())
