"""A restore tells of the timelines on which its cluster may have continued, because their jobs are in none of its lists."""

import asyncio
import json
import shutil
from types import SimpleNamespace

import pytest
import yaml

from tests.harness.node import START_MS, open_test_node
from tests.support.backups import upload_without_threads, wait_current, wait_for
from wheelsched.cli.backups import continuous_backups
from wheelsched.core.instants import format_instant
from wheelsched.services.backup.continuous import service

pytestmark = [pytest.mark.slow, pytest.mark.blocking_allowed]


async def run_cluster(backup, name, first_s, last_s):
    """Back up a new cluster for this period, and return its timeline. The files are copied before it stops, as if it were still running."""
    live = backup.with_name(f"live-{first_s}")
    settings = {"backups": {"url": live.as_uri()}, "cluster": {"name": name, "group_count": 2}}
    async with open_test_node(settings=settings, start_ms=START_MS + first_s * 1_000) as node:
        await wait_for(node, lambda reports: all(report.base_ms for report in reports))
        await node.advance(s=last_s - first_s)
        await wait_current(node)
        shutil.copytree(live, backup, dirs_exist_ok=True)
        return node.node.continuous_backups.timeline


@pytest.mark.parametrize(
    ("name", "first_s", "last_s", "is_later"),
    [("prod", 300, 400, True), ("staging", 300, 400, False), ("prod", 0, 400, False), ("prod", 110, 120, False)],
    ids=["successor", "other-name", "began-earlier", "ended-before-the-restored-time"],
)
def test_only_a_timeline_of_the_same_name_with_later_changes_is_reported(
    tmp_path, call, capsys, monkeypatch, name, first_s, last_s, is_later
):
    monkeypatch.setattr(service, "_INTERVAL_SHARE", 0.0005)
    upload_without_threads(monkeypatch)
    monkeypatch.setattr(continuous_backups, "time", SimpleNamespace(time_ns=lambda: (START_MS + 410_000) * 1_000_000))
    backup, file = tmp_path / "backup", tmp_path / "node.yaml"
    file.write_text(yaml.safe_dump({"cluster": {"name": "prod", "group_count": 2}, "node": {"data_dir": str(tmp_path / "data")}}))
    chosen = asyncio.run(run_cluster(backup, "prod", 100, 200))
    other = asyncio.run(run_cluster(backup, name, first_s, last_s))
    capsys.readouterr()  # Drop the log of the nodes.

    code, out, error = call("restore", backup, "-c", file, "--timeline", chosen, "--at", format_instant(START_MS + 150_000), "--json")
    assert code == 0, error
    report = json.loads(out)
    assert report["may_be_growing"] == is_later
    assert report["later_timelines"] == ([other] if is_later else [])
