"""The progress of group copies, as `wheelsched cluster` shows it."""

from __future__ import annotations

import pytest

from wheelsched.cli.cluster.copy_progress import MoveEstimate, describe_copy
from wheelsched.core.progress import describe_remaining


def node(name, *, lost=False):
    return {"id": name, "leaves": False, "lost": lost, "standby": False}


def replica(name, percent=None):
    return {"node": name, "state": "replicate" if percent is None else "snapshot", "copy_percent": percent, "copy_remaining_s": 150}


def cluster(nodes, groups):
    rows = [{"group": str(number), "replicas": replicas} for number, replicas in enumerate(groups)]
    return {
        "replication_factor": 2,
        "nodes": nodes,
        "groups": [*rows, {"group": "meta", "replicas": [replica(row["id"]) for row in nodes]}],
    }


@pytest.mark.parametrize(("seconds", "text"), [(20, "about 20 s left"), (180, "about 3 min left"), (7_200, "about 2.0 h left")])
def test_the_time_left_is_described_in_a_suitable_unit(seconds, text):
    assert describe_remaining(seconds) == text


def test_a_replica_shows_its_copy_and_one_of_an_earlier_release_shows_none():
    assert describe_copy(replica("n2", 42)) == "42%, about 2 min left"
    assert describe_copy(replica("n2")) == describe_copy({"node": "n2"}) == ""


def test_the_estimate_for_a_new_node_covers_its_whole_share():
    nodes, estimate, waiting = [node("n1"), node("n2")], MoveEstimate("n2"), [replica("n1")]
    assert estimate.describe(cluster(nodes, [waiting] * 4), 0) == ""
    assert estimate.describe(cluster(nodes, [[*waiting, replica("n2", 0)], *[waiting] * 3]), 0) == "copying 0 (0%)"
    later = cluster(nodes, [[*waiting, replica("n2")], [*waiting, replica("n2", 50)], waiting, waiting])
    assert estimate.describe(later, 360) == "copying 1 (50%); about 10 min left in all"


def test_the_estimate_for_a_replacement_covers_the_groups_of_the_lost_node():
    nodes, estimate, lost = [node("n1"), node("n2"), node("n2/1", lost=True)], MoveEstimate("n2"), [replica("n1"), replica("n2/1")]
    estimate.describe(cluster(nodes, [[*lost, replica("n2", 0)], lost]), 0)
    assert estimate.describe(cluster(nodes, [[*lost, replica("n2", 50)], lost]), 60) == "copying 0 (50%); about 3 min left in all"
