"""Real nodes delete nothing early, whatever their clocks show, and wherever their data has come from."""

import shutil
import signal
from contextlib import contextmanager

import pytest
import yaml
from http_calls import Http, wait_until

from tests.e2e.test_wrong_clocks import DAY_MS, GROUP_COUNT, SETTINGS, finish, now_ms, offset_ms, open_site  # noqa: F401
from wheelsched.client import Client
from wheelsched.core.instants import format_instant

pytestmark = pytest.mark.timeout(1_200)


@contextmanager
def connect(url):
    with Client(url) as client, Http(url) as http:
        yield client, http


class Belongings:
    """One of everything that is deleted by age."""

    def __init__(self, site):
        with connect(site.url) as (client, http):
            client.queues.set("shop", retention_s=3_600)
            self.cursor = http.call("GET", "/v1/events").body["next_cursor"]
            self.done, self.dead = finish(client, http, "succeeded", "a"), finish(client, http, "fatal_failure", "b")
            self.blob = client.put_blob(b"1")
            body = {"name": "expiring", "scopes": ["read"], "expires_at": format_instant(now_ms() + DAY_MS // 2)}
            assert http.call("POST", "/v1/tokens", body).status == 201
        site.wait_backed_up()
        self.files = set((site.folder / "backup").glob("*/bases/*/*"))

    def check_jobs(self, client):
        assert [client.jobs.get(job_id).status for job_id in (self.done, self.dead)] == ["SUCCEEDED", "DEAD"]
        assert client.jobs.create("shop", idempotency_key="a").job_id == self.done

    def check(self, site):
        with connect(site.url) as (client, http):
            self.check_jobs(client)
            assert client.get_blob(self.blob) == b"1"
            events = http.call("GET", f"/v1/events?cursor={self.cursor}&limit=1000")
            assert events.status == 200 and {self.done, self.dead} <= {event["data"]["job_id"] for event in events.body["events"]}
            assert "expiring" in [token["name"] for token in http.call("GET", "/v1/tokens").body["tokens"]]
            assert "shop" in str(http.call("GET", "/v1/audit?limit=1000").body)
        assert self.files and all(path.exists() for path in self.files)


def work(site, by_ms):
    """Let everything that deletes run, which includes the creation of a token."""
    site.wait_settled(by_ms)
    with Http(site.url) as http:
        wait_until(lambda: http.call("POST", "/v1/tokens", {"name": "another", "scopes": ["read"]}).status == 201, timeout_s=60)


def boot(site, by_ms):
    site.cluster.kill()
    site.set_clocks(by_ms)
    if now_ms() + by_ms > 365 * DAY_MS:
        site.cluster.start()
        work(site, by_ms)
        return
    for node in site.cluster.nodes.values():  # a node waits for a clock that has not been set
        count = node.log().count("clock_unset")
        node.spawn()
        wait_until(lambda node=node, count=count: node.log().count("clock_unset") > count, timeout_s=60)


CASES = [
    pytest.param(size, error, marks=() if (size, error) == (1, "year-ahead") else pytest.mark.soak)
    for size in (1, 3)
    for error in ("day-ahead", "year-ahead", "hour-behind", "1970")
]


@pytest.mark.parametrize(("size", "error"), CASES)
@pytest.mark.parametrize("when", ["boot", pytest.param("running", marks=pytest.mark.soak)])
def test_a_restart_under_a_wrong_clock_deletes_nothing(open_site, size, error, when):  # noqa: F811
    """`test_wrong_clocks.py` has the same cases without the restart."""
    site = open_site(size)
    belongings, by_ms = Belongings(site), offset_ms(error)
    if when == "boot":
        boot(site, by_ms)
    else:
        site.set_clocks(by_ms)
        work(site, by_ms)
    boot(site, by_ms)
    site.set_clocks(0)
    site.cluster.wait_ready()
    work(site, 0)
    belongings.check(site)


@pytest.mark.soak
def test_members_that_are_replaced_under_a_wrong_clock_delete_nothing(open_site):  # noqa: F811
    site = open_site(3)
    belongings, by_ms = Belongings(site), offset_ms("year-ahead")
    boot(site, by_ms)
    node = site.cluster.nodes["n3"]
    node.kill()
    shutil.rmtree(node.data_dir)
    wait_until(lambda: site.call("cluster", "replace", "n3", "--url", site.url)[0] == 0, timeout_s=120)
    node.start()
    for group in range(GROUP_COUNT):
        wait_until(lambda group=group: site.call("cluster", "transfer", group, "n3", "--url", site.url)[0] == 0, timeout_s=120)
    site.cluster.wait("the new member leads", lambda: site.cluster.led_by("n3"))
    work(site, by_ms)
    site.set_clocks(0)
    work(site, 0)
    belongings.check(site)


@pytest.mark.soak
def test_a_restore_under_a_wrong_clock_deletes_nothing(open_site, make_node, tmp_path):  # noqa: F811
    site = open_site(1)
    with Http(site.url) as http:
        brief = f"/v1/jobs/{http.call('POST', '/v1/jobs', {'queue': 'brief'}).body['job_id']}"
        http.call("DELETE", brief)
    belongings = Belongings(site)
    boot(site, offset_ms("year-ahead"))
    site.stop()
    document = {"cluster": {"group_count": GROUP_COUNT}, "node": {"data_dir": str(tmp_path / "restored")}, "http": {"port": 0}}
    (file := tmp_path / "restored.yaml").write_text(yaml.safe_dump(document))
    code, _, error = site.call("restore", tmp_path / "backup", "-c", file)
    assert code == 0, error
    settings = SETTINGS | {"clock.offset_file": site.cluster.clock_file("n1")}
    url = make_node(settings=settings, command=("serve", "-c", str(file))).start()
    site.call("cluster", "release", "--url", url)
    with connect(url) as (client, http):
        client.queues.set("brief", retention_s=0)
        wait_until(lambda: http.call("GET", brief).status == 404, timeout_s=60)
        belongings.check_jobs(client)


@pytest.mark.soak
@pytest.mark.parametrize("size", [1, 3])
def test_ordinary_gaps_and_corrections_cause_no_warning_about_time(open_site, size):  # noqa: F811
    site = open_site(size)

    def check_quiet(by_ms):
        site.wait_settled(by_ms)
        site.cluster.wait("no warning is left", lambda: site.get("/v1/cluster") and not {"data-ahead", "clock-off"} & set(site.warnings()))
        logs = "".join(node.log() for node in site.cluster.nodes.values())
        assert [event for event in ("rewind_began", "backup_timeline_switched", "clock_unset") if event in logs] == []

    weekend_ms = 5 * DAY_MS // 2
    for by_ms in (0, weekend_ms):
        site.stop()
        site.set_clocks(by_ms)
        site.cluster.start()
        check_quiet(by_ms)
    # A test cannot advance the monotonic clock, so this is the sleep of a machine whose monotonic clock stands still.
    for node in site.cluster.nodes.values():
        node.signal(signal.SIGSTOP)
    site.set_clocks(woken_ms := weekend_ms + DAY_MS // 3)
    for node in site.cluster.nodes.values():
        node.signal(signal.SIGCONT)
    for by_ms in (woken_ms, woken_ms + 2_000, woken_ms - 2_000):
        site.set_clocks(by_ms)
        check_quiet(by_ms)
