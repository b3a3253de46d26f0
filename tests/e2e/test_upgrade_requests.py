"""Requests that an upgraded node forwards to a leader of an earlier release, and the end of that rolling upgrade."""

from __future__ import annotations

from functools import partial

import pytest
from http_calls import Http

from tests.e2e.test_upgrade import create_placed, formats
from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import FORMAT_OF_RELEASE, ROLLING_RELEASES, release_tree
from wheelsched.api.codec.settings import QUEUE_SETTINGS
from wheelsched.model.formats import NEWEST_FORMAT

pytestmark = pytest.mark.timeout(300)

SCHEDULE = {"name": "nightly", "cron": "0 0 1 1 *", "job_template": {"queue": "mail"}}
CALLBACK = {"queue": "mail", "target": {"type": "http", "url": "http://127.0.0.1:9/", "body": "a=1"}}
FLOW = {"queue": "flows", "tasks": {"load": {"queue": "mail"}}}
ALARM = {"queue": "flows", "tasks": FLOW["tasks"] | {"alarm": {"queue": "mail", "after": ["load"], "when": "failed"}}}


def has_format(cluster, name, format_version):
    return (cluster.ask(name, "/v1/cluster") or {}).get("format") == format_version


@pytest.fixture(scope="module", params=ROLLING_RELEASES)
def release(request):
    return request.param


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, release):
    """n1 runs an earlier release, and the other two nodes run this one."""
    cluster = ClusterProcesses(tmp_path_factory.mktemp("mixed"), group_count=1)
    cluster.nodes["n1"].release = release_tree(release)
    try:
        cluster.start()
        for name in ("n2", "n3"):
            cluster.wait(f"{name} has the release's format", partial(has_format, cluster, name, FORMAT_OF_RELEASE[release]))
        yield cluster
    finally:
        cluster.kill()


@pytest.fixture
def old(cluster):
    """Call n1, which leads every group."""
    assert cluster.nodes["n1"].release, "the test that upgrades n1 must be the last in this file"
    return lead_all(cluster)


def lead_all(cluster):
    api = Caller(cluster.nodes["n1"].url)

    def leads_all():
        others = [group["group"] for group in api.ok("GET", "/v1/cluster")["groups"] if group["leader"] != "n1"]
        for group in others:
            api.call("POST", f"/v1/cluster/groups/{group}:transfer", {"to": "n1"})
        return not others

    cluster.wait("n1 leads every group", leads_all)
    return api


@pytest.fixture
def new(cluster, old):
    return Caller(cluster.nodes["n2"].url)


@pytest.mark.parametrize(
    ("method", "path", "body", "feature"),
    [
        ("PUT", "/v1/queues/mail", {"rate_per_s": 5, "rate_burst": 1}, "rate_burst"),
        ("PUT", "/v1/queues/mail", {"rate_per_s": 0.0001}, "a rate_per_s below 0.001"),
        ("PUT", "/v1/queues/mail", {"max_concurrency_per_key": 1}, "max_concurrency_per_key"),
        ("PUT", "/v1/queues/mail", {"retry": {"max_attempts": 2}}, "a default retry policy"),
        ("POST", "/v1/schedules", SCHEDULE | {"skip_dates": ["2027-01-01"]}, "skip_dates"),
        ("PUT", "/v1/schedules/nightly", SCHEDULE | {"job_template": CALLBACK}, "target.body"),
        ("PUT", "/v1/schedules/nightly", SCHEDULE | {"job_template": ALARM}, "when: failed"),
        (
            "PUT",
            "/v1/schedules/nightly",
            SCHEDULE | {"job_template": FLOW, "max_concurrency": 1},
            "max_concurrency for a schedule of flows",
        ),
    ],
)
def test_a_feature_of_format_2_gets_a_503_that_names_it_only_before_that_format(cluster, release, new, method, path, body, feature):
    if FORMAT_OF_RELEASE[release] >= 2:
        assert new.call(method, path, body)[0] in (200, 201)
        return

    def is_named():  # a 503 may also mean that the group has no leader
        with Http(cluster.nodes["n2"].url) as http:
            answer = http.call(method, path, body)
        assert answer.status == 503, answer.body
        return f"{feature} needs data format 2" in answer.body["detail"]

    cluster.wait(f"{feature} is named", is_named, 30)


def test_a_patch_that_limits_stored_flows_needs_format_2(cluster, release, old):
    old.ok("PUT", "/v1/schedules/flows", {"cron": "0 0 1 1 *", "job_template": FLOW})
    with Http(cluster.nodes["n2"].url) as http:
        assert http.call("PATCH", "/v1/schedules/flows", {"max_concurrency": 1}).status == (503 if FORMAT_OF_RELEASE[release] < 2 else 200)


def test_new_fields_that_are_left_empty_are_accepted(new):
    body = {"max_concurrency": 7, "rate_burst": None, "max_concurrency_per_key": None, "retry": {}}
    assert new.ok("PUT", "/v1/queues/empty", body)["settings"]["max_concurrency"] == 7
    template = {"queue": "mail", "payload": {"skip_dates": []}}
    schedule = new.ok("PUT", "/v1/schedules/empty", {"cron": "0 0 1 1 *", "job_template": template, "skip_dates": []})
    assert schedule["job_template"]["payload"] == {"skip_dates": []}
    assert new.ok("PATCH", "/v1/schedules/empty", {"jitter_s": 5, "skip_dates": None})["jitter_s"] == 5


def test_every_queue_setting_is_accepted_with_its_default(new):
    body = {setting.name: False if setting.kind is bool else setting.default for setting in QUEUE_SETTINGS.settings} | {"weights": {}}
    assert new.ok("PUT", "/v1/queues/defaults", body)["settings"] == new.ok("PUT", "/v1/queues/defaults", {})["settings"]


def test_an_invalid_request_still_gets_a_400(new):
    status, problem = new.call("PUT", "/v1/schedules/bad", {"cron": "never", "job_template": {"queue": "mail"}, "skip_dates": []})
    assert (status, problem["errors"][0]["pointer"]) == (400, "/cron")
    status, problem = new.call("PUT", "/v1/queues/bad", {"rate_burst": 0})
    assert (status, problem["detail"]) == (400, "rate_burst 0 is below 1")


def test_settings_read_from_an_upgraded_node_can_be_sent_to_an_old_one(cluster, old, new):
    stored = old.ok("PUT", "/v1/queues/echo", {"max_concurrency": 3})["settings"]
    cluster.wait("n2 knows the queue", lambda: cluster.ask("n2", "/v1/queues/echo"))
    for queue in (new.ok("GET", "/v1/queues/echo"), *new.ok("GET", "/v1/queues?prefix=echo")["queues"]):
        assert old.ok("PUT", "/v1/queues/echo", queue["settings"])["settings"] == stored


def test_upgrading_the_last_node_keeps_jobs_leases_and_keys_and_switches_the_format(cluster, release, old, new):
    job_ids = [api.create("kept", f"key-{number}", payload=number, timeout_s=3_000) for number, api in enumerate([old, new] * 3)]
    finished, running = old.claim("kept", 2)
    new.end(finished, "succeeded")
    placed_id = create_placed(cluster, "n2")[1]
    # A node of format 1 rejects a placed key, which it would hash.
    assert create_placed(cluster, "n1")[:2] == ((400, None) if FORMAT_OF_RELEASE[release] == 1 else (200, placed_id))

    last = cluster.nodes["n1"]
    assert last.terminate(60)[0] == 0
    last.release = None
    upgraded = Caller(last.start())
    cluster.wait_ready()
    cluster.wait("the format has risen", lambda: formats(cluster, "n1") == {NEWEST_FORMAT})
    lead_all(cluster)  # The rows that the earlier release wrote now decide each response.

    assert create_placed(cluster, "n1")[:2] == (200, placed_id)
    for job in (running, *upgraded.claim("kept", 4)):
        assert upgraded.create("kept", f"key-{job['payload']}", payload=job["payload"], timeout_s=3_000) == job["job_id"]
        assert job["attempt"] == 1
        upgraded.end(job, "succeeded")
    assert [upgraded.ok("GET", f"/v1/jobs/{job_id}")["status"] for job_id in job_ids] == ["SUCCEEDED"] * 6
    assert [fault for node in cluster.nodes.values() for fault in node.log_faults()] == []
