"""The coordinator asks for the reports that jobs wait for, and replaces a strict rate's token only if that has provably started no job."""

from itertools import count

import pytest

from wheelsched.scheduler.limits.strict_rate import NEVER_STARTED
from wheelsched.scheduler.shares.limit_coordinator import LimitCoordinator
from wheelsched.scheduler.shares.limit_messages import LimitUsageReport, QueueLimitUsage

DAY_MS = 86_400_000


class TwoGroups:
    """A coordinator of one queue, with a daily rate or a cap of 1. Node 1 leads group 0, and node 2 leads group 1."""

    def __init__(self, *, is_daily=True):
        limits = (-1, 1000 / DAY_MS) if is_daily else (1, -1)
        self.leaders = {0: 1, 1: 2}
        self.coordinator = LimitCoordinator(1, 2, lambda *_: limits, 0, lambda *_: int(is_daily), self.leaders.get)
        self.now_ms = 0
        self._led, self._epochs, self._numbers = {1: {0: 1}, 2: {1: 1}}, {1: 0, 2: 0}, count()

    def report(self, node, *, leads=None, ready=0, running=0, reserved=0, idle_ms=NEVER_STARTED, **tokens):
        """Send a report a second after the last, and return the number of tokens granted. `leads` has the node's new terms by group."""
        self.now_ms += 1_000
        if leads is not None:
            self._led[node] = leads
            self._epochs[node] += 1
        usage = QueueLimitUsage("t", "q", 0, running, reserved, ready, idle_ms=idle_ms, **tokens)
        report = LimitUsageReport(1, node, next(self._numbers), self._epochs[node], list(self._led[node].items()), [usage])
        return self.coordinator.on_report(node, report, self.now_ms).given[0].tokens


@pytest.fixture
def granted():
    """Return a cluster in which node 1 has been granted the day's token."""
    cluster = TwoGroups()
    cluster.report(2)
    assert cluster.report(1, ready=1) == 1
    return cluster


@pytest.mark.parametrize("idle_ms", [NEVER_STARTED, DAY_MS + 5_000])
def test_a_token_that_never_arrived_is_replaced(granted, idle_ms):
    assert granted.report(1, ready=1, idle_ms=idle_ms) == 1


def test_a_token_that_started_a_job_is_not_replaced_even_if_the_report_is_late(granted):
    granted.now_ms += DAY_MS
    assert granted.report(1, ready=1, idle_ms=DAY_MS + 2_000) == 0


@pytest.mark.parametrize("held", [{"tokens": 1}, {"reserved": 1}])
def test_a_token_is_not_replaced_while_it_may_still_be_used(granted, held):
    granted.report(1, **held)
    assert granted.report(2, ready=1) == 0
    granted.report(1)
    assert granted.report(2, ready=1) == 1


@pytest.mark.parametrize(("idle_ms", "tokens"), [(NEVER_STARTED, 1), (2_500, 0)])
def test_only_the_next_leader_can_tell_whether_a_token_was_used(granted, idle_ms, tokens):
    granted.report(1, leads={})
    assert granted.report(2, ready=1) == 0
    assert granted.report(2, leads={0: 2, 1: 1}, ready=1, idle_ms=idle_ms) == tokens


def test_a_token_that_was_replaced_cannot_be_returned(granted):
    assert granted.report(2, leads={0: 2, 1: 1}, ready=1) == 1
    granted.report(2, idle_ms=900)
    assert granted.report(1, leads={0: 3}, ready=1, returned=1, idle_ms=1_900) == 0


def test_an_unused_token_of_an_earlier_coordinator_is_replaced():
    cluster = TwoGroups()
    cluster.report(1, tokens=1)
    cluster.report(1, returned=1)
    cluster.report(2)
    assert cluster.report(1, ready=1) == 1


def test_an_unknown_leader_is_asked_only_while_a_job_waits():
    cluster = TwoGroups(is_daily=False)
    for ready, asked in [(0, []), (1, [2]), (1, [2]), (0, [])]:
        cluster.report(1, ready=ready)
        assert list(cluster.coordinator.take_asks()) == asked


def test_the_next_leader_of_a_group_with_unreported_jobs_is_asked():
    cluster = TwoGroups(is_daily=False)
    cluster.report(2, running=1)
    cluster.report(2, leads={})
    for leader, asked in [(None, []), (3, [3])]:
        cluster.leaders[1] = leader
        cluster.report(1, ready=1)
        assert list(cluster.coordinator.take_asks()) == asked
