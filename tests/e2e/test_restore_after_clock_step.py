"""What `restore` says about a backup that moved to a new timeline when a clock that was ahead was corrected."""

import json
import shutil
import time

import pytest
import yaml

from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client
from wheelsched.core.instants import format_instant, parse_instant

pytestmark = pytest.mark.timeout(300)

DAY_MS = 86_400_000


def wait_backed_up(cluster, by_ms=0):
    """Wait until the backup covers the present of a clock that is wrong by `by_ms`. Return the timeline and a time that it covers."""
    at_ms, status = time.time_ns() // 1_000_000 + by_ms, {}

    def has_passed():
        status.update(cluster.ask("n1", "/v1/backups/continuous") or {})
        return status.get("restorable_until") and at_ms < parse_instant(status["restorable_until"]) < at_ms + 600_000

    cluster.wait("the backup has reached the present", has_passed, 120, pause_s=0.2)
    return status["timeline"], format_instant(max(at_ms, parse_instant(status["restorable_from"])))


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_a_restore_from_the_old_timeline_warns_of_the_work_on_the_new_one(tmp_path, call, request, size):
    backup, data, file = tmp_path / "backup", tmp_path / "restored", tmp_path / "restored.yaml"
    file.write_text(yaml.safe_dump({"cluster": {"group_count": 2}, "node": {"data_dir": str(data)}}))
    settings = {"backups.url": backup.as_uri(), "backups.lag_max_s": 2, "scheduler.loop_lag_max_ms": 60_000}
    cluster = ClusterProcesses(tmp_path / "cluster", size, group_count=2, settings=settings)
    request.addfinalizer(cluster.kill)
    cluster.start()

    def set_clocks(by_ms):
        for name in cluster.names:
            cluster.clock_file(name).write_text(str(by_ms))
        return wait_backed_up(cluster, by_ms)

    def restore(at, *options):
        shutil.rmtree(data, ignore_errors=True)
        code, out, error = call("restore", backup, "-c", file, "--at", at, *options)
        return error if code else out

    old, before = wait_backed_up(cluster)
    set_clocks(DAY_MS)
    set_clocks(0)
    with Client(cluster.nodes["n1"].url) as client:
        client.jobs.create("mail")
    new, after = wait_backed_up(cluster)
    cluster.kill()
    assert new != old

    for shown in (restore(before), restore(before, "--timeline", old), restore(after, "--timeline", old)):
        assert f"from timeline {old}" in shown and f"may have continued on timeline {new}" in shown
    assert json.loads(restore(before, "--json"))["later_timelines"] == [new]
    assert "choose one with --timeline" in restore(after)
    shown = restore(after, "--timeline", new)
    assert f"from timeline {new}" in shown and "may have continued" not in shown
