"""The rules by which a node is degraded, and by which it may lead again."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wheelsched.cluster.membership.health_records import HealthRecordCache
from wheelsched.cluster.membership.node_health import HealthRecord, NodeVitals, find_symptoms, judge_health
from wheelsched.runtime.clock import VirtualClock

WELL = NodeVitals(fsync_ms=2, loop_lag_ms=1, cpu_percent=10)
IDLE = NodeVitals()
SLOW = NodeVitals(fsync_ms=150)
STARVED = NodeVitals(fsync_ms=95, loop_lag_ms=60, cpu_percent=5)
BUSY = NodeVitals(fsync_ms=80, loop_lag_ms=300, cpu_percent=60)
SILENT = NodeVitals(is_sender_silent=True)


class Judge:
    def __init__(self):
        self.records = {}

    def after(self, seconds, *vitals):
        """Return the degraded nodes, numbered from 0, after they report these vitals for a while. None stands for no report."""
        reported = {node: own for node, own in enumerate(vitals) if own is not None}
        for _ in range(seconds):
            self.records = judge_health(self.records, range(len(vitals)), reported, 1_000)
        return [node for node, record in self.records.items() if record.cause]


@pytest.mark.parametrize(
    ("sick", "cause"),
    [
        (SLOW, "fsyncs take 150 ms, compared with 2 ms"),
        (STARVED, "60 ms late while it gets only 5% of a core"),
        (SILENT, "callback process"),
        (NodeVitals(lacks_egress=True), "cannot connect"),
    ],
)
def test_a_node_is_degraded_after_three_seconds_with_a_symptom(sick, cause):
    judge = Judge()
    assert judge.after(2, WELL, sick, WELL) == []
    assert judge.after(1, WELL, sick, WELL) == [1]
    assert cause in judge.records[1].cause


@pytest.mark.parametrize(
    "vitals",
    [
        pytest.param((SLOW, SLOW, SLOW), id="all disks are slow"),
        pytest.param((SLOW, SLOW, WELL), id="every majority has a slow disk"),
        pytest.param((SLOW, IDLE, IDLE), id="the other disks are unmeasured"),
        pytest.param((NodeVitals(fsync_ms=40), WELL, WELL), id="slower but fast enough"),
        pytest.param((BUSY, WELL, WELL), id="a burst on one node"),
        pytest.param((NodeVitals(81, 367, 7), NodeVitals(9, 31, 6), NodeVitals(18, 15, 8)), id="a burst on an overloaded machine"),
        pytest.param((STARVED, STARVED, STARVED), id="all are throttled"),
        pytest.param((SILENT, SILENT, SILENT), id="no node can send"),
    ],
)
def test_no_node_has_a_symptom_if_moving_its_groups_would_not_help(vitals):
    assert find_symptoms(dict(enumerate(vitals))) == {}


def test_brief_slowness_leaves_no_record():
    judge = Judge()
    for _ in range(20):
        assert judge.after(2, SLOW, WELL, WELL) == judge.after(4, WELL, WELL, WELL) == []
    assert judge.records == {}


def test_one_report_after_a_long_gap_degrades_no_node():
    assert not judge_health({}, range(3), {0: SLOW, 1: WELL, 2: WELL}, 60_000)[0].cause


@pytest.mark.slow
def test_the_probation_doubles_with_each_relapse_until_the_node_has_been_well_for_an_hour():
    judge = Judge()

    def probation_s():
        assert judge.after(3, SLOW, WELL, WELL) == [0]
        return next(seconds for seconds in itertools.count(1) if not judge.after(1, WELL, WELL, WELL))

    assert [probation_s() for _ in range(7)] == [30, 60, 120, 240, 480, 960, 960]
    judge.after(3_600, WELL, WELL, WELL)
    assert probation_s() == 30


@pytest.mark.parametrize("later", [WELL, None], ids=["recovered", "down"])
def test_a_sick_node_takes_the_place_of_one_that_no_longer_has_symptoms(later):
    judge = Judge()
    assert judge.after(3, WELL, SLOW, WELL) == judge.after(60, SILENT, SILENT, WELL) == judge.after(5, SILENT, later, WELL) == [1]
    assert judge.after(5, SILENT, later, WELL) == [0]


@pytest.mark.slow
@given(st.lists(st.lists(st.sampled_from([WELL, SLOW, STARVED, SILENT, None]), min_size=1, max_size=7), max_size=8))
def test_only_a_minority_is_ever_degraded_even_if_the_cluster_shrinks(rounds):
    judge = Judge()
    for vitals in rounds:
        assert 2 * len(judge.after(3, *vitals)) < len(vitals)


async def test_records_that_no_leader_renews_expire():
    clock = VirtualClock(0)
    cache = HealthRecordCache(1, clock)
    cache.update({1: HealthRecord("slow"), 2: HealthRecord(sick_ms=1_000)})
    assert list(cache.degraded()) == [1]
    clock.advance(ms=30_000)
    assert not cache.degraded()
