"""Requests that an upgraded node forwards to a leader of the previous release."""

from __future__ import annotations

import pytest
from http_calls import Http

from tests.formats.story import Caller
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import release_tree

pytestmark = pytest.mark.timeout(300)

SCHEDULE = {"name": "nightly", "cron": "0 0 1 1 *", "job_template": {"queue": "mail"}}
CALLBACK = {"queue": "mail", "target": {"type": "http", "url": "http://127.0.0.1:9/", "body": "a=1"}}
FLOW = {"queue": "flows", "tasks": {"load": {"queue": "mail"}}}
ALARM = {"queue": "flows", "tasks": FLOW["tasks"] | {"alarm": {"queue": "mail", "after": ["load"], "when": "failed"}}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """n1 runs the previous release, and the other two nodes run this one."""
    cluster = ClusterProcesses(tmp_path_factory.mktemp("mixed"), group_count=1)
    cluster.nodes["n1"].release = release_tree("9f19729")
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.kill()


@pytest.fixture
def old(cluster):
    """Call n1, which leads every group."""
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
def test_a_new_feature_gets_a_503_that_names_it(cluster, old, method, path, body, feature):
    def is_named():  # a 503 may also mean that the group has no leader
        with Http(cluster.nodes["n2"].url) as http:
            answer = http.call(method, path, body)
        assert answer.status == 503, answer.body
        return f"{feature} needs data format 2" in answer.body["detail"]

    cluster.wait(f"{feature} is named", is_named, 30)


def test_a_patch_that_limits_stored_flows_gets_a_503(cluster, old):
    old.ok("PUT", "/v1/schedules/flows", {"cron": "0 0 1 1 *", "job_template": FLOW})
    with Http(cluster.nodes["n2"].url) as http:
        assert http.call("PATCH", "/v1/schedules/flows", {"max_concurrency": 1}).status == 503


def test_new_fields_that_are_left_empty_are_accepted(new):
    body = {"max_concurrency": 7, "rate_burst": None, "max_concurrency_per_key": None, "retry": {}}
    assert new.ok("PUT", "/v1/queues/empty", body)["settings"]["max_concurrency"] == 7
    template = {"queue": "mail", "payload": {"skip_dates": []}}
    schedule = new.ok("PUT", "/v1/schedules/empty", {"cron": "0 0 1 1 *", "job_template": template, "skip_dates": []})
    assert schedule["job_template"]["payload"] == {"skip_dates": []}
    assert new.ok("PATCH", "/v1/schedules/empty", {"jitter_s": 5, "skip_dates": None})["jitter_s"] == 5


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
