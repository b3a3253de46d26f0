"""Real nodes whose clocks are wrong for a few seconds, at a boot or while they run, and are then corrected."""

import json
import signal
import time
from contextlib import closing

import pytest
import yaml
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client
from wheelsched.core.ids import format_job_id
from wheelsched.core.instants import format_instant, parse_instant
from wheelsched.core.settings import StoreSettings
from wheelsched.model import keys
from wheelsched.model.rows import decode_state
from wheelsched.model.states import Status
from wheelsched.model.tenants import SYSTEM
from wheelsched.store.rocks import RocksStore

pytestmark = pytest.mark.timeout(300)

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
GROUP_COUNT = 2
# Everything that deletes by age runs several times a second, so that a few seconds with a wrong clock are enough.
SETTINGS = {
    "scheduler.purge_interval_s": 0.2,
    "scheduler.canary_interval_s": 1,
    "scheduler.loop_lag_max_ms": 60_000,
    "backups.lag_max_s": 1,
    "backups.keep_s": 3_600,
    "feed.keep_s": 3_600,
}
FREQUENT_UPKEEP = """
from wheelsched.node import clock_skew_check
from wheelsched.services.blobs import service
from wheelsched.services.events import maintenance
service.CHECK_INTERVAL_S, service.SWEEP_EVERY_MS = 0.2, 200
maintenance._CHECK_EVERY_MS = maintenance._TRIM_EVERY_MS = 200
clock_skew_check.LASTING_LEAP_MS = 3_000
"""


def now_ms():
    return time.time_ns() // 1_000_000


def offset_ms(error):
    return {"day-ahead": DAY_MS, "year-ahead": 365 * DAY_MS, "hour-behind": -HOUR_MS, "1970": 60_000 - now_ms()}[error]


class Site:
    def __init__(self, folder, size, call):
        self.folder, self.call = folder, call
        settings = SETTINGS | {"backups.url": (folder / "backup").as_uri()}
        self.cluster = ClusterProcesses(folder / "cluster", size, group_count=GROUP_COUNT, settings=settings)
        for node in self.cluster.nodes.values():
            node.environment["FORKED_NODE_PATCH"] = FREQUENT_UPKEEP
        self.url = self.cluster.nodes["n1"].url

    def set_clocks(self, by_ms, names=None):
        for name in names or self.cluster.names:
            self.cluster.clock_file(name).write_text(str(by_ms))

    def stop(self):
        for node in self.cluster.nodes.values():
            node.signal(signal.SIGTERM)
        for node in self.cluster.nodes.values():
            node.exit_code(60)

    def get(self, path):
        return self.cluster.ask("n1", path) or {}

    def wait_backed_up(self, by_ms=0):
        """Wait until the backup can be restored to the present, according to a clock that is wrong by `by_ms`. Return that time."""
        at_ms = now_ms() + by_ms

        def has_passed():
            until = self.get("/v1/backups/continuous").get("restorable_until")
            return until and at_ms < parse_instant(until) < at_ms + 600_000

        self.cluster.wait("the backup has reached the present", has_passed, 120, pause_s=0.2)
        return at_ms

    def wait_settled(self, by_ms):
        """Let the nodes work by a clock that is wrong by `by_ms`, for several rounds of everything that deletes."""
        for _ in range(4):
            self.wait_backed_up(by_ms)

    def warnings(self):
        return {risk["code"]: risk for risk in self.get("/v1/cluster").get("risks", ())}

    def problems(self, *options):
        _, out, _ = self.call("check", "--url", self.url, "--json", *options)
        return {problem["code"]: problem["detail"] for problem in json.loads(out)["problems"]}

    def restore(self, at_ms, *options):
        """Return the status of each restored job, or the error."""
        file, data = self.folder / "restored.yaml", self.folder / f"restored-{len(options)}"
        file.write_text(yaml.safe_dump({"cluster": {"group_count": GROUP_COUNT}, "node": {"data_dir": str(data)}}))
        code, _, error = self.call("restore", self.folder / "backup", "-c", file, "--at", format_instant(at_ms), *options)
        if code:
            return error
        with closing(RocksStore(data, StoreSettings(), identity=None)) as store:
            states = [decode_state(row) for _, row in store.scan(keys.STATE, b"", b"", 100_000)]
        return {format_job_id(state.job_id): Status(state.status).name for state in states if state.tenant != SYSTEM}


@pytest.fixture
def open_site(tmp_path, call):
    sites = []

    def open_site(size):
        sites.append(site := Site(tmp_path, size, call))
        site.cluster.start()
        site.wait_backed_up()
        return site

    yield open_site
    for site in sites:
        site.cluster.kill()


def finish(client, http, outcome, key):
    job = client.jobs.create("shop", idempotency_key=key)
    (claimed,) = wait_until(lambda: client.claim("shop", wait_s=1))
    assert http.call("POST", f"/v1/attempts/{claimed.lease_token}:complete", {"outcome": outcome}).status == 200
    return job.job_id


IN_CI = {(1, "year-ahead", "boot"), (1, "1970", "running"), (3, "day-ahead", "running")}
CASES = [
    pytest.param(*case, marks=() if case in IN_CI else pytest.mark.soak)
    for size in (1, 3)
    for error in ("day-ahead", "year-ahead", "hour-behind", "1970")
    for case in ((size, error, "boot"), (size, error, "running"), (size, error, "running, then a restart"))
]


@pytest.mark.parametrize(("size", "error", "when"), CASES)
def test_a_clock_that_was_wrong_deletes_nothing_and_needs_no_repair(open_site, size, error, when):
    site = open_site(size)
    (timeline,) = (path.name.partition("-")[2] for path in (site.folder / "backup").glob("timeline-*"))
    with Client(site.url) as client, Http(site.url) as http:
        client.queues.set("shop", retention_s=3_600)
        cursor = http.call("GET", "/v1/events").body["next_cursor"]
        done, dead = finish(client, http, "succeeded", "a"), finish(client, http, "fatal_failure", "b")
        waiting, blob = (
            client.jobs.create("later", run_at=format_instant(now_ms() + 366 * DAY_MS - HOUR_MS * 2)).job_id,
            client.put_blob(b"1"),
        )
        noted_ms = site.wait_backed_up()
        client.jobs.cancel(waiting)
        tomorrow = client.jobs.create("later", delay_s=20 * 3_600).job_id
        client.schedules.put("tick", "ticks", every_s=1)
        site.wait_backed_up()
    files = set((site.folder / "backup").glob("*/bases/*/*"))

    by_ms = offset_ms(error)
    if when != "boot":
        site.set_clocks(by_ms)
        site.wait_settled(by_ms)
    if when != "running":
        site.stop()
        site.set_clocks(by_ms)
        if error == "1970":
            for node in site.cluster.nodes.values():
                node.spawn()
                wait_until(lambda node=node: "clock_unset" in node.log(), timeout_s=60)
            assert site.get("/livez") == {}
        else:
            site.cluster.start()
            site.wait_settled(by_ms)
    site.set_clocks(0)
    site.cluster.wait_ready()
    site.wait_settled(0)

    with Client(site.url) as client, Http(site.url) as http:
        assert [client.jobs.get(job_id).status for job_id in (done, dead, waiting)] == ["SUCCEEDED", "DEAD", "CANCELLED"]
        assert client.jobs.create("shop", idempotency_key="a").job_id == done
        assert client.get_blob(blob) == b"1"
        events = http.call("GET", f"/v1/events?cursor={cursor}&limit=1000")
        assert events.status == 200 and {done, dead} <= {event["data"]["job_id"] for event in events.body["events"]}
        assert files and all(path.exists() for path in files)

        since = format_instant(now_ms())
        path = f"/v1/jobs?schedule=tick&status=QUEUED&from={since}"
        for run in wait_until(lambda: http.call("GET", path).body["jobs"], timeout_s=60):
            assert parse_instant(run["scheduled_for"]) <= now_ms()
        new = client.jobs.create("later", delay_s=3_600)
        assert parse_instant(since) - 1_000 <= new.created_at.timestamp() * 1_000 <= now_ms()
        wait_until(lambda: "data-ahead" not in site.problems() | site.warnings(), timeout_s=60, every_s=0.5)
        assert not client.claim("later") and client.jobs.get(tomorrow).status == "SCHEDULED"
        assert ("rewind_began" in "".join(node.log() for node in site.cluster.nodes.values())) == (by_ms > 0)
    later_ms = site.wait_backed_up()
    later_timeline = site.get("/v1/backups/continuous")["timeline"]

    site.stop()
    restored = site.restore(noted_ms)
    if isinstance(restored, str):
        assert "choose one with --timeline" in restored
        restored = site.restore(noted_ms, "--timeline", timeline)
    assert restored == {done: "SUCCEEDED", dead: "DEAD", waiting: "SCHEDULED"}
    restored = site.restore(later_ms, "--timeline", later_timeline, "--json")
    expected = {done: "SUCCEEDED", dead: "DEAD", waiting: "CANCELLED", tomorrow: "SCHEDULED", new.job_id: "SCHEDULED"}
    assert expected.items() <= restored.items()


def test_one_clock_of_three_that_is_ahead_is_reported_and_an_ordinary_correction_or_restart_is_not(open_site):
    site = open_site(3)
    for by_ms in (2_000, -2_000):
        site.set_clocks(by_ms)
        site.wait_settled(by_ms)
    site.cluster.nodes["n2"].terminate()
    site.cluster.nodes["n2"].start()
    site.cluster.wait("the clocks agree", lambda: site.get("/v1/cluster") and "clock-off" not in site.warnings(), 120, pause_s=0.2)
    assert "data-ahead" not in site.warnings()
    logs = "".join(node.log() for node in site.cluster.nodes.values())
    assert [event for event in ("rewind_began", "backup_timeline_switched", "clock_unset") if event in logs] == []

    site.set_clocks(365 * DAY_MS, ["n3"])
    site.cluster.wait("the clock is reported", lambda: "ahead" in site.warnings().get("clock-off", {}).get("detail", ""), 120, pause_s=0.2)
    assert site.warnings()["clock-off"]["node"] == "n3" and "n3" in site.problems()["clock-off"]
    assert "data-ahead" not in site.problems()
    site.set_clocks(-2_000, ["n3"])
    site.cluster.wait("the warning has cleared", lambda: site.get("/v1/cluster") and "clock-off" not in site.warnings(), 120, pause_s=0.2)


def test_only_serve_waits_for_a_clock_that_has_not_been_set_and_a_signal_ends_the_wait(make_node, tmp_path):
    (clock := tmp_path / "clock").write_text(str(offset_ms("1970") + 10 * 365 * DAY_MS))
    make_node("dev", settings={"clock.offset_file": clock}).start()

    (file := tmp_path / "node.yaml").write_text(yaml.safe_dump({"node": {"data_dir": str(tmp_path / "data")}, "http": {"port": 0}}))
    node = make_node(settings={"clock.offset_file": clock}, command=("serve", "-c", str(file)))
    node.spawn()
    wait_until(lambda: "clock_unset" in node.log(), timeout_s=60)
    assert node.terminate()[0] == 0 and not (tmp_path / "data").exists()
