"""Fixtures of several files: commands as a user calls them."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterator
from functools import partial

import pytest

from tests.harness.commands import Call, ScriptedNode
from tests.support.imports_reference import NOW_MS
from wheelsched.cli.importing import common
from wheelsched.cli.main import main
from wheelsched.cli.shared import node_client
from wheelsched.client import Backoff


@pytest.fixture
def fake() -> Iterator[ScriptedNode]:
    node = ScriptedNode()
    yield node
    node.close()


@pytest.fixture
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_client, "BACKOFF", Backoff(initial_s=0, cap_s=0))
    monkeypatch.setattr(node_client, "RETRIES", 2)


@pytest.fixture
def call(no_pauses: None, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[Call]:
    """Run a command as the console script does: (exit code, stdout, stderr)."""
    monkeypatch.delenv("WHEELSCHED_URL", raising=False)
    handlers, level = logging.root.handlers[:], logging.root.level

    def call(*arguments: object) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as ended:
            main([str(argument) for argument in arguments])
        out = capsys.readouterr()
        return int(ended.value.code or 0), out.out, out.err

    yield call
    # Commands that run something set up logs, to a stderr that ends with the test.
    logging.root.handlers[:] = handlers
    logging.root.setLevel(level)


@pytest.fixture
def no_node(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Point commands at a port that refuses connections, so that an import's preview finds no node."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("WHEELSCHED_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        yield


@pytest.fixture
def call_import(call: Call, no_node: None, monkeypatch: pytest.MonkeyPatch) -> Call:
    """The same as `call` for `import`, on 2026-11-05."""
    monkeypatch.setattr(common, "now_ms", lambda: NOW_MS)
    return partial(call, "import")
