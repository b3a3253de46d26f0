"""What `wheelsched cluster status` says about an unfinished upgrade."""

from types import SimpleNamespace

import pytest

from wheelsched import __version__
from wheelsched.cli.cluster.command import _show_upgrade
from wheelsched.model.formats import NEWEST_FORMAT as NEW

OLD = NEW - 1


@pytest.mark.parametrize(
    ("current", "offers", "waiting_for"),
    [(OLD, [OLD, OLD], "n1, n2"), (OLD, [NEW, OLD], "n2"), (OLD, [NEW, NEW], "the switch"), (NEW, [NEW, NEW], None)],
    ids=["postponed on all nodes", "one old node", "switching", "finished"],
)
def test_the_status_names_the_nodes_that_hold_the_format_back(current, offers, waiting_for):
    lines, nodes = (
        [],
        [{"id": f"n{number}", "format_max": offer, "lost": False, "release": "0.1"} for number, offer in enumerate(offers, 1)],
    )
    _show_upgrade(SimpleNamespace(output=SimpleNamespace(say=lines.append)), {"format": current, "nodes": nodes})
    assert lines == ([f"The cluster uses format {OLD}. Format {NEW} is waiting for {waiting_for}."] if waiting_for else [])


@pytest.mark.parametrize(
    ("release", "offer", "steps"),
    [
        (__version__, OLD, "remove cluster.format_max from n1, n2"),
        (__version__, NEW, "remove cluster.format_max from n1"),
        ("0.1", OLD, "upgrade n2, remove cluster.format_max from every node"),
        (None, None, "remove cluster.format_max from n1"),
    ],
    ids=["postponed", "no longer postponed", "older release", "unknown release"],
)
def test_the_status_names_the_setting_if_it_holds_back_an_upgraded_node(release, offer, steps):
    lines = []
    nodes = [
        {"id": "n1", "format_max": OLD, "lost": False, "release": __version__},
        {"id": "n2", "format_max": offer, "lost": False, "release": release},
    ]
    _show_upgrade(SimpleNamespace(output=SimpleNamespace(say=lines.append)), {"format": OLD, "nodes": nodes})
    assert lines[1] == f"To switch, {steps}, and restart one node at a time."
