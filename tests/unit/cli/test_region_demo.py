"""The region demo excuses a repeated start only if the promotion may have lost the first one."""

from __future__ import annotations

from wheelsched.cli.demo.region import lost_starts
from wheelsched.cli.demo.report import HandlerStart, JobOutcome
from wheelsched.cli.demo.workload import STEADY


def lost(*starts: tuple[int, float], attempts: int = 1) -> list[float]:
    runs = [HandlerStart("job", attempt, at_s) for attempt, at_s in starts]
    outcome = JobOutcome(STEADY, "job", {}, [{"outcome": "succeeded"}] * attempts, runs)
    return [run.at_s for run in lost_starts(outcome, from_s=10, to_s=12)]


def test_a_start_in_the_lost_window_may_be_repeated_or_unrecorded() -> None:
    assert lost((1, 10.5), (1, 13)) == [10.5]
    assert lost((1, 10.5), (2, 11), (1, 13)) == [10.5, 11]


def test_no_other_start_is_excused() -> None:
    assert lost((1, 10.5)) == []
    assert lost((1, 10.5), (2, 13), attempts=2) == []
    assert lost((1, 9), (1, 13)) == []
    assert lost((1, 12.5), (1, 13)) == []
