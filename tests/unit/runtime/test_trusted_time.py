"""The trusted time through steps of the wall clock, downtimes and restarts."""

import pytest

from wheelsched.model.rewinds import WrongSpan
from wheelsched.runtime.clock_history import SPANS_MAX
from wheelsched.runtime.trusted_time import SAVE_EVERY_MS, STEP_MS_MAX, STEPS_MAX, Leap, TrustedTime

START_MS, HOUR_MS, DAY_MS = 1_800_000_000_000, 3_600_000, 86_400_000
YEAR_MS, WEEKEND_MS = 365 * DAY_MS, 60 * HOUR_MS


class Machine:
    """A clock with a disk, and the trusted time of the node that runs on it."""

    def __init__(self, stored_ms=START_MS, error_ms=0):
        self.true_ms, self.uptime_ms, self.error_ms, self.stored_ms, self.saved = START_MS, 0, error_ms, stored_ms, None
        self.boot()

    def wall_ms(self):
        return self.true_ms + self.error_ms

    def mono_ms(self):
        return self.uptime_ms

    def boot(self, after_ms=0, error_ms=None):
        """Start again without a clean stop."""
        self.true_ms, self.uptime_ms = self.true_ms + after_ms, 0
        self.error_ms = self.error_ms if error_ms is None else error_ms
        self.time = TrustedTime(self, self.saved, lambda record: setattr(self, "saved", record), lambda: self.stored_ms)
        return self.run()

    def run(self, elapsed_ms=0, error_ms=None, confirmed_ms=0):
        """Let time pass, then set the clock's error, and return the error of the trusted time."""
        self.true_ms, self.uptime_ms = self.true_ms + elapsed_ms, self.uptime_ms + elapsed_ms
        self.error_ms = self.error_ms if error_ms is None else error_ms
        self.time.refresh(lambda: confirmed_ms)
        return self.time.now_ms() - self.true_ms


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        pytest.param([(0, STEP_MS_MAX), (0, 0)], [STEP_MS_MAX, 0], id="a small step is followed"),
        pytest.param([(WEEKEND_MS, 0)], [0], id="sleep is no step"),
        pytest.param([(0, DAY_MS), (DAY_MS - 1, DAY_MS), (1, DAY_MS)], [0, 0, DAY_MS], id="a leap counts once it has lasted as long"),
        pytest.param([(0, DAY_MS), (HOUR_MS, YEAR_MS), (DAY_MS, YEAR_MS)], [0, 0, DAY_MS], id="each leap has its own wait"),
        pytest.param([(0, YEAR_MS), (2 * DAY_MS, DAY_MS), (HOUR_MS, DAY_MS)], [0, 0, 0], id="a partial correction restarts the wait"),
        pytest.param([(0, DAY_MS), (HOUR_MS, 0), (DAY_MS, DAY_MS)], [0, 0, 0], id="a leap that was undone does not count"),
        pytest.param([(0, -START_MS), (60_000, 0)], [0, 0], id="a step back that is undone changes nothing"),
        pytest.param([(0, -HOUR_MS), (HOUR_MS, -HOUR_MS)], [0, -HOUR_MS], id="a step back counts once it has lasted as long"),
        pytest.param([(0, YEAR_MS), (0, -YEAR_MS), (0, YEAR_MS), (0, 0)], [0, 0, 0, 0], id="from ahead to behind and back"),
    ],
)
def test_steps_of_a_running_clock(steps, expected):
    machine = Machine()
    assert [machine.run(*step) for step in steps] == expected


def test_restarts_do_not_make_a_wrong_clock_trusted_and_do_not_restart_the_wait():
    machine = Machine()
    assert machine.boot(error_ms=DAY_MS) == 0
    machine.stored_ms = machine.wall_ms()
    for _ in range(23):
        assert (machine.run(HOUR_MS), machine.boot()) == (0, 0)
    assert machine.run(HOUR_MS) == DAY_MS


def test_after_a_weekend_of_downtime_it_is_late_for_as_long_and_no_leap_remains():
    machine = Machine()
    assert (machine.boot(WEEKEND_MS), machine.run(WEEKEND_MS - 1), machine.run(1)) == (-WEEKEND_MS, -WEEKEND_MS, 0)
    assert machine.time.leap() is None


def test_a_short_downtime_after_a_crash_is_no_leap():
    machine = Machine()
    machine.run(DAY_MS)
    machine.run(SAVE_EVERY_MS - 1)
    assert (machine.boot(STEP_MS_MAX - SAVE_EVERY_MS), machine.time.leap()) == (0, None)


@pytest.mark.parametrize("hours_up", [8, 0.1])
def test_a_machine_that_is_off_for_most_of_each_day_does_not_fall_behind_without_bound(hours_up):
    machine, up_ms = Machine(), int(hours_up * HOUR_MS)
    lags = [(machine.boot(DAY_MS - up_ms), machine.run(up_ms))[1] for _ in range(STEPS_MAX // 2)]
    assert max(lags) < 0 and (hours_up < 1 or min(lags) >= -2 * DAY_MS)


def test_the_record_stays_small_however_many_steps_wait():
    machine = Machine()
    assert [machine.boot(DAY_MS) for _ in range(3 * STEPS_MAX)][-1] == -3 * STEPS_MAX * DAY_MS
    assert len(machine.saved) < 100 * STEPS_MAX


def test_a_node_without_a_record_continues_from_its_data_once_it_has_some():
    machine = Machine(stored_ms=0, error_ms=YEAR_MS)
    assert machine.saved is None
    machine.stored_ms = START_MS
    assert (machine.run(), machine.boot()) == (0, 0)


def test_stored_data_that_is_ahead_neither_expires_tokens_nor_makes_a_leap_trusted():
    machine = Machine(stored_ms=START_MS + YEAR_MS)
    assert (machine.time.latest_ms(), machine.time.leap(), machine.run(0, YEAR_MS)) == (START_MS, None, 0)


def test_a_member_follows_the_time_that_leaders_trust_but_no_further():
    machine = Machine()
    machine.boot(WEEKEND_MS)
    assert machine.run(confirmed_ms=machine.true_ms - 1_000) == 0 and machine.time.leap() is None
    machine.boot(WEEKEND_MS, YEAR_MS)
    assert machine.run(confirmed_ms=machine.true_ms) == 0


def test_deletion_goes_by_the_earlier_time_unless_the_disk_is_low_and_tokens_by_the_later():
    machine = Machine()
    for error_ms, earlier_ms, later_ms in ((YEAR_MS, START_MS, START_MS + YEAR_MS), (-HOUR_MS, START_MS - HOUR_MS, START_MS)):
        machine.error_ms = error_ms
        assert (machine.time.latest_ms(), machine.time.expiry_ms(), machine.time.latest_ms()) == (later_ms, earlier_ms, later_ms)
        assert machine.time.expiry_ms(is_disk_low=True) == START_MS + error_ms


def test_a_leap_stays_recorded_across_restarts_and_after_its_correction_until_it_is_forgotten():
    machine = Machine()
    machine.run(0, YEAR_MS)
    machine.run(HOUR_MS)
    machine.boot()
    assert machine.time.leap() == Leap(START_MS, START_MS + YEAR_MS + HOUR_MS)
    machine.run(0, 0)
    machine.boot(WEEKEND_MS)
    span = WrongSpan(START_MS + YEAR_MS, START_MS + YEAR_MS + HOUR_MS, YEAR_MS - WEEKEND_MS)  # a downtime looks like a step
    assert machine.time.leap() == Leap(START_MS, span.to_ms, is_corrected=True, spans=(span,))
    machine.time.forget_leap()
    machine.run(WEEKEND_MS)
    machine.boot()
    assert machine.time.leap() is None


@pytest.mark.parametrize(
    ("boot_error_ms", "errors_ms", "is_corrected"),
    [
        pytest.param(0, [-HOUR_MS], False, id="an hour behind"),
        pytest.param(0, [-YEAR_MS], False, id="far behind"),
        pytest.param(0, [-YEAR_MS, 0, -HOUR_MS], False, id="far behind, right, and an hour behind"),
        pytest.param(0, [HOUR_MS, 0], False, id="an hour ahead while running is in doubt"),
        pytest.param(0, [YEAR_MS, 0], True, id="a year ahead while running"),
        pytest.param(0, [YEAR_MS, 0, -HOUR_MS], False, id="corrected, and then behind"),
        pytest.param(YEAR_MS, [0], True, id="a year ahead at the boot"),
        pytest.param(YEAR_MS, [-YEAR_MS, 0], False, id="ahead, far behind and right is in doubt"),
        pytest.param(DAY_MS, [0], False, id="a day ahead at the boot is in doubt"),
    ],
)
def test_whether_a_step_back_after_a_weekend_of_downtime_corrects_a_leap(boot_error_ms, errors_ms, is_corrected):
    machine = Machine()
    machine.boot(WEEKEND_MS, boot_error_ms)
    for error_ms in errors_ms:
        assert machine.run(1_000, error_ms) == -WEEKEND_MS
    leap = machine.time.leap()
    assert (leap is not None and leap.is_corrected) == is_corrected


def test_a_leap_after_a_downtime_begins_at_the_wall_time_and_not_at_the_trusted_time():
    machine = Machine()
    machine.boot(2 * HOUR_MS)
    machine.run(HOUR_MS, YEAR_MS)
    machine.run(1_000, 0)
    assert machine.time.leap().from_ms == START_MS + 3 * HOUR_MS


def test_a_clock_that_falls_behind_the_trusted_time_is_no_correction_once_it_is_believed():
    machine = Machine()
    machine.boot(5 * HOUR_MS)
    machine.run(1_000, -6 * HOUR_MS)
    assert machine.run(HOUR_MS) == -6 * HOUR_MS and machine.time.leap() is None


def test_a_corrected_leap_has_the_errors_after_its_latest_steps_even_after_a_crash():
    machine = Machine()
    errors_ms = [DAY_MS + number * 5_000 for number in range(2 * SPANS_MAX)]
    for error_ms in errors_ms:
        machine.run(1_000, error_ms)
    machine.boot(error_ms=0)
    assert [span.error_ms for span in machine.time.leap().spans] == errors_ms[-SPANS_MAX:]


def test_an_operator_can_make_the_wall_time_trusted():
    machine = Machine(stored_ms=START_MS + YEAR_MS, error_ms=YEAR_MS)
    assert machine.run(0, 0) == YEAR_MS
    machine.time.accept_wall_clock()
    assert (machine.run(), machine.boot()) == (0, 0)
