"""The time by which things are deleted, through steps of the wall clock."""

import pytest

from wheelsched.runtime.expiry_clock import DOUBT_MS, STEP_MS_MAX, ExpiryClock

START_MS, YEAR_MS = 1_800_000_000_000, 365 * 86_400_000


class Machine:
    def __init__(self, error_ms=0):
        self.elapsed_ms, self.error_ms = 0, error_ms

    def wall_ms(self):
        return START_MS + self.elapsed_ms + self.error_ms

    def mono_ms(self):
        return 5 * DOUBT_MS + self.elapsed_ms


def errors_seen(machine, expiry, *steps):
    """Apply each step's elapsed time and clock error, and return how wrong the expiry clock is after each."""
    seen = []
    for elapsed_ms, machine.error_ms in steps:
        machine.elapsed_ms += elapsed_ms
        seen.append(expiry.now_ms() - START_MS - machine.elapsed_ms)
    return seen


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        pytest.param([(0, STEP_MS_MAX), (0, 0)], [STEP_MS_MAX, 0], id="a small step is followed"),
        pytest.param([(9 * DOUBT_MS, 0)], [0], id="sleep is no step"),
        pytest.param([(0, YEAR_MS), (DOUBT_MS - 1, YEAR_MS), (1, YEAR_MS)], [0, 0, YEAR_MS], id="a leap counts after an hour"),
        pytest.param([(0, YEAR_MS), (DOUBT_MS - 1, 2 * YEAR_MS), (1, 2 * YEAR_MS)], [0, 0, 0], id="another leap restarts the hour"),
        pytest.param([(0, YEAR_MS), (60_000, 0), (DOUBT_MS, YEAR_MS)], [0, 0, 0], id="a leap that was undone does not count"),
        pytest.param([(0, -YEAR_MS), (60_000, 0)], [-YEAR_MS, 0], id="a step back that is undone postpones nothing"),
    ],
)
def test_steps_of_a_running_clock(steps, expected):
    machine = Machine()
    assert errors_seen(machine, ExpiryClock(machine), *steps) == expected


def test_a_start_long_after_the_stored_time_continues_from_that_for_an_hour():
    machine = Machine(YEAR_MS)
    expiry = ExpiryClock(machine)
    expiry.continue_from(START_MS)
    assert errors_seen(machine, expiry, (DOUBT_MS - 1, YEAR_MS), (1, YEAR_MS)) == [0, YEAR_MS]


def test_stored_data_that_is_ahead_does_not_make_a_leap_trusted():
    machine = Machine()
    expiry = ExpiryClock(machine)
    expiry.continue_from(START_MS + YEAR_MS)
    assert errors_seen(machine, expiry, (0, 0), (0, YEAR_MS)) == [0, 0]


def test_a_nearly_full_disk_does_not_wait():
    machine = Machine()
    expiry = ExpiryClock(machine)
    machine.error_ms = YEAR_MS
    assert (expiry.now_ms(is_disk_low=True), expiry.now_ms()) == (START_MS + YEAR_MS, START_MS)
