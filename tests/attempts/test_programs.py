"""A generated handler is right, unless it meets a documented limit."""

import pytest

from tests.attempts.judge import judge, keys_of

pytestmark = pytest.mark.slow

# Each of these was once wrong.
HARD_CASES = [
    (19, 24),  # A step in gather(return_exceptions=True) took the soft timeout.
    (55, 23),  # A refused step cut its sibling in an anyio task group.
    (19, 22),  # anyio's deadline passed during a save.
]


@pytest.mark.parametrize("seed_count", [2, pytest.param(100, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_every_wrong_case_is_due_to_a_documented_limit(seed_count):
    faults, counts = judge(keys_of(0, seed_count))
    assert not faults
    assert counts["right"] > 0.8 * counts.total()


def test_the_hard_cases_are_right():
    assert judge(HARD_CASES) == ({}, {"right": len(HARD_CASES)})
