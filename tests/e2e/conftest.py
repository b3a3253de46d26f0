"""Fixtures for tests of real node processes. The sizes of the long tests come from the environment, as in `make release-check`:

E2E_CRASH_ROUNDS=200 E2E_HANGUP_ROUNDS=1000 E2E_WAITERS=1000 pytest tests/e2e
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from http_calls import Http

from tests.harness.process import MakeNode, NodeProcess

pytest.register_assert_rewrite("own_node_machine", "page_effects")


@pytest.fixture
def make_node(tmp_path: Path) -> Iterator[MakeNode]:
    """Return a function that makes unstarted nodes. They are killed after the test, which fails if one has logged an error."""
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
    """A running node."""
    node = make_node()
    node.start()
    return node


@pytest.fixture
def http(node: NodeProcess) -> Iterator[Http]:
    """An HTTP client for `node`."""
    with Http(node.url) as http:
        yield http
