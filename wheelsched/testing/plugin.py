"""The pytest plugin, named by the entry point `pytest11`: fixtures for tests of code that uses wheelsched.

It is loaded by every pytest of an environment that has wheelsched, so it imports next to nothing by itself, and offers the asynchronous
fixtures only if pytest-asyncio is installed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from wheelsched.client import AsyncClient
    from wheelsched.testing.node import TestNode
    from wheelsched.testing.sync import SyncTestNode


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report a double installation, which usually comes from adding the full package for these fixtures. A warning could fail the run."""
    from wheelsched.core import distributions

    if distributions.are_both_installed():
        terminalreporter.write_line(f"{distributions.PROBLEM}; {distributions.REMEDY}", yellow=True)


@pytest.fixture
def wheelsched_sync() -> Iterator[SyncTestNode]:
    """A `SyncTestNode` for a synchronous test. Every client and app in the process talks to it during the test."""
    from wheelsched.testing.sync import SyncTestNode

    with SyncTestNode() as node:
        yield node


try:
    import pytest_asyncio
except ImportError:
    pass
else:

    @pytest_asyncio.fixture
    async def wheelsched_node() -> AsyncIterator[TestNode]:
        """An in-memory `TestNode` on a virtual clock. It also serves HTTP at `wheelsched_node.url`."""
        from wheelsched.testing.node import open_test_node

        async with open_test_node(serve=True) as node:
            yield node

    @pytest_asyncio.fixture
    async def wheelsched_client(wheelsched_node: TestNode) -> AsyncClient:
        """An `AsyncClient` for `wheelsched_node`."""
        return wheelsched_node.client
