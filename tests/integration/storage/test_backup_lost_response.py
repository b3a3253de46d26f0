"""What `wheelsched backup` concludes from the nodes' listings after a proxy has given up on its request."""

from contextlib import closing

import pytest

from tests.harness.commands import ScriptedNode
from wheelsched.cli.backups import backup_request

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("listings", "code", "text"),
    [
        pytest.param([{}, {"a": "running"}, {}, {"a": "done"}], 0, "backup a", id="its node misses a poll"),
        pytest.param([{}, {"a": "running"}, {"a": "failed"}], 1, "failed: no space", id="it fails"),
        pytest.param([{}, {"a": "failed", "b": "running"}, {"a": "failed"}, {"b": "done"}], 0, "backup b", id="a retry succeeds"),
        pytest.param([{"old": "done"}], 5, "504", id="only an earlier backup is there"),
        pytest.param([{}, {"a": "running"}, {}], 5, "504", id="its node restarts"),
    ],
)
def test_the_command_reports_only_its_own_backup(call, monkeypatch, listings, code, text):
    """The first listing precedes the request, and the last one repeats."""
    monkeypatch.setattr(backup_request, "_POLL_S", 0)
    monkeypatch.setattr(backup_request, "_MISSES_MAX", 3)
    rest, facts = iter(listings), {"path": "/b", "rows": 1, "groups": 1, "bytes": 1, "error": "no space"}

    def listing(_path):
        return {"backups": [facts | {"id": name, "state": state} for name, state in next(rest, listings[-1]).items()]}

    with closing(ScriptedNode()) as node:
        node.answers = {("POST", "/v1/backups"): (504, b"Gateway Timeout"), ("GET", "/v1/backups"): (200, listing)}
        exit_code, out, error = call("backup", "/b", "--url", node.url)
    assert exit_code == code and text in out + error
