"""Real nodes are upgraded from one real release of the time zone data to another."""

import time
from datetime import datetime

import pytest

from tests.harness import zone_data
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client

pytestmark = pytest.mark.timeout(300)

CASABLANCA, VANCOUVER = zone_data.CHANGED_ZONES


def start_at(cluster, instant):
    cluster.kill()
    offset_ms = round((datetime.fromisoformat(instant).timestamp() - time.time()) * 1000)
    for name in cluster.names:
        cluster.clock_file(name).write_text(str(offset_ms))
    cluster.start()


def runs_of(cluster, name):
    jobs = (cluster.ask("n1", f"/v1/jobs?schedule={name}") or {}).get("jobs", ())
    return sorted((job["scheduled_for"][:16], job["status"]) for job in jobs)


@pytest.mark.parametrize("size", [1, 3])
def test_an_upgrade_runs_each_local_time_once_whether_it_moves_later_or_earlier(tmp_path, size):
    old, new = (zone_data.real_release(tmp_path / name, is_old=name == "old") for name in ("old", "new"))
    settings = {"scheduler.time_zone_dir": old, "scheduler.zone_check_interval_s": 0.5}
    cluster = ClusterProcesses(tmp_path / "cluster", size, group_count=2, settings=settings)

    def wait_pending(casablanca, vancouver):
        for name, at in (("casablanca", casablanca), ("vancouver", vancouver)):
            cluster.wait(f"{name} waits for {at}", lambda name=name, at=at: (at, "SCHEDULED") in runs_of(cluster, name), pause_s=0.1)

    try:
        start_at(cluster, "2026-11-30T00:00Z")
        with Client(cluster.nodes["n1"].url) as client:
            for name, zone in (("casablanca", CASABLANCA), ("vancouver", VANCOUVER)):
                client.schedules.put(name, "invoices", cron="0 9 1 * *", time_zone=zone)
        start_at(cluster, "2026-12-11T00:00Z")
        wait_pending("2027-01-01T08:00", "2027-01-01T17:00")

        for node in cluster.nodes.values():
            node.terminate()
            node.settings["scheduler.time_zone_dir"] = new
            node.start()
            cluster.wait_ready()
        wait_pending("2027-01-01T09:00", "2027-01-01T16:00")
        start_at(cluster, "2027-01-02T00:00Z")
        wait_pending("2027-02-01T09:00", "2027-02-01T16:00")

        assert [at for at, _ in runs_of(cluster, "casablanca")] == ["2026-12-01T08:00", "2027-01-01T09:00", "2027-02-01T09:00"]
        assert [at for at, _ in runs_of(cluster, "vancouver")] == ["2026-12-01T17:00", "2027-01-01T16:00", "2027-02-01T16:00"]
        for name in ("casablanca", "vancouver"):
            assert [status for _, status in runs_of(cluster, name)] == ["QUEUED", "QUEUED", "SCHEDULED"]
    finally:
        cluster.kill()
