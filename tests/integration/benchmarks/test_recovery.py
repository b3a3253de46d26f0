"""Tests of how the recovery benchmark judges the creates that follow an incident."""

import pytest

from benchmarks.scenarios.recovery import recovery


@pytest.mark.parametrize(("slow_until_s", "has_recovered"), [(0, True), (3, True), (5, False)])
def test_a_cluster_that_is_slow_until_the_watch_ends_has_not_recovered(slow_until_s, has_recovered):
    creates = {tenth / 10: 2.0 if tenth / 10 < slow_until_s else 0.1 for tenth in range(50)}
    assert recovery("freeze", creates).holds == has_recovered
