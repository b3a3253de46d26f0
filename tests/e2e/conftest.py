"""Real nodes as processes, asked over HTTP. Sizes of the long tests come from the environment, so that one can run them larger:

E2E_CRASH_ROUNDS=200 E2E_HANGUP_ROUNDS=1000 E2E_WAITERS=1000 pytest tests/e2e

`make soak` is such a run. Where tests run side by side (`make test`), those that start nodes keep to four lanes: they mostly wait, and
what they wait for comes later the more of them there are. Each lane goes on with other tests when it is through.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from http_calls import Http

from tests.harness.process import MakeNode, NodeProcess

KILLS = ("test_crash", "test_demo", "test_cluster_processes", "test_callback_processes")
RELEASES = ("test_upgrade", "test_recorded_data", "test_earlier_programs")
LANES = {"test_fuzz_schema": "schema"} | dict.fromkeys(KILLS, "kills") | dict.fromkeys(RELEASES, "releases")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker(pytest.mark.xdist_group(LANES.get(item.path.stem, "processes")))


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[MakeNode]:
    """Makes nodes that are not started yet, each in a directory of its own; none outlives the test, none may log an error."""
    nodes: list[NodeProcess] = []

    def make(name: str = "n1", **options: Any) -> NodeProcess:
        node = NodeProcess(options.pop("data_dir", tmp_path / name), **options)
        nodes.append(node)
        return node

    yield make
    for node in nodes:
        node.kill()
    assert [fault for node in nodes for fault in node.log_faults()] == []


@pytest.fixture
def node(make_node: MakeNode) -> NodeProcess:
    """A node that answers."""
    node = make_node()
    node.start()
    return node


@pytest.fixture
def http(node: NodeProcess) -> Iterator[Http]:
    """Calls to `node`."""
    with Http(node.url) as http:
        yield http
