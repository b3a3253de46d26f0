"""The worker, the pytest plugin and `wheelsched doctor` each report that both distributions are installed."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from tests.support.fake_server import FakeServer
from tests.unit.worker.test_worker import app_of, running
from wheelsched.cli.doctor import examine
from wheelsched.core import distributions
from wheelsched.runtime.config import load_settings
from wheelsched.testing import plugin

pytestmark = pytest.mark.blocking_allowed


@pytest.mark.parametrize("names", [["wheelsched"], ["wheelsched_sdk"], ["wheelsched", "wheelsched_sdk"]])
def test_a_second_distribution_is_reported_with_the_remedy(tmp_path, monkeypatch, names):
    monkeypatch.setattr(distributions, "_SITE", tmp_path)
    for name in names:
        (tmp_path / f"{name}-0.3.0.dist-info").mkdir()
    summary = []
    plugin.pytest_terminal_summary(SimpleNamespace(write_line=lambda line, **_: summary.append(line)))
    findings = examine(load_settings(None, overrides={"node.data_dir": str(tmp_path)}))
    with FakeServer() as server, capture_logs() as lines:
        app = app_of(server)
        app.task("mail")(lambda job: None)
        with running(app):
            server.wait_report(server.add("mail"))
    remedy = "pip uninstall wheelsched wheelsched-sdk"
    assert [remedy in str(output) for output in (summary, findings, lines)] == [len(names) == 2] * 3
