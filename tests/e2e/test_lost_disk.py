"""A single node with default settings loses its disk, and comes back from each kind of backup. All commands run under a umask of 022."""

import json
import os
import shutil
import stat
import subprocess
import sys

import pytest
import yaml
from http_calls import wait_until

from tests.formats.story import ADMIN, Caller
from tests.harness.links import free_ports
from tests.harness.process import NodeFailed, NodeProcess
from wheelsched.client import Client
from wheelsched.core.instants import parse_instant

LARGE = "an invoice " * 7_000  # The SDK turns it into a blob.


@pytest.fixture(autouse=True)
def usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture
def site(tmp_path):
    """The folder in which nothing but wheelsched creates files."""
    (folder := tmp_path / "site").mkdir()
    return folder


@pytest.fixture
def node(tmp_path, site, monkeypatch):
    (tmp_path / "admin-token").write_text(ADMIN)
    settings = {
        "cluster": {"group_count": 2},
        "node": {"data_dir": str(site / "data")},
        "http": {"port": 0},
        "auth": {"mode": "token", "admin_token_file": str(tmp_path / "admin-token")},
        "backups": {"url": (site / "continuous").as_uri(), "lag_max_s": 1},
        "scheduler": {"loop_lag_max_ms": 60_000},
    }
    (tmp_path / "node.yaml").write_text(yaml.safe_dump(settings))
    monkeypatch.setenv("WHEELSCHED_TOKEN", ADMIN)
    command, umask = ("serve", "-c", str(tmp_path / "node.yaml")), "import os; os.umask(0o022)"
    node = NodeProcess(tmp_path / "node", command=command, environment={"FORKED_NODE_PATCH": umask})
    yield node
    node.kill()
    assert node.log_faults() == []


def open_to_others(folder):
    return [str(path.relative_to(folder)) for path in folder.rglob("*") if path.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)]


def wait_until_backed_up(api, at):
    def is_covered():
        until = api.ok("GET", "/v1/backups/continuous")["restorable_until"]
        return until and parse_instant(until) > parse_instant(at)

    wait_until(is_covered, timeout_s=90, every_s=0.1)


def test_every_job_comes_back_with_its_payload_and_nothing_is_repeated_revived_or_readable(node, site, tmp_path, call):
    def run(*arguments, code=0):
        ended, out, error = call(*arguments)
        assert ended == code, out + error
        return out

    def lose_disk_and_restore(*source):
        assert open_to_others(site) == []
        shutil.rmtree(site / "data")
        with pytest.raises(NodeFailed, match=r"this node has no data, but backups\.url .* is already in use"):
            node.start()
        run("verify", source[0])
        report = json.loads(run("restore", *source, "-c", tmp_path / "node.yaml", "--json"))
        assert report["held"] and open_to_others(site) == []
        api = Caller(node.start())
        with Client(node.url, token=ADMIN) as client:
            assert {job_id: client.jobs.get(job_id).payload for job_id in payloads} == payloads
        assert api.ok("POST", "/v1/queues/payments:claim", {"wait_s": 0})["jobs"] == []
        assert "wheelsched cluster release" in run("check", "--url", node.url, code=1)
        assert "wheelsched cluster release" in run("jobs", "why", payment, "--url", node.url)
        (held,) = api.ok("GET", "/v1/overview")["trouble"]  # which the console shows
        assert held["code"] == "held" and "wheelsched cluster release" in held["detail"]
        return api, report

    api = Caller(node.start())
    with Client(node.url, token=ADMIN) as client:
        payloads = {client.jobs.create("mail", payload).job_id: payload for payload in ("small", LARGE)}
    payment = api.create("payments")
    token = api.ok("POST", "/v1/tokens", {"name": "leaked", "scopes": ["read"], "tenant": "default"})
    wait_until_backed_up(api, api.ok("POST", "/v1/jobs", {"queue": "marks"})["created_at"])
    before = api.ok("GET", "/v1/backups/continuous")
    run("backup", site / "one-off", "--url", node.url)
    ref = api.ok("GET", f"/v1/jobs/{list(payloads)[1]}")["payload_ref"]
    run("blobs", "get", ref, site / "downloaded", "--url", node.url)
    api.end(*api.claim("payments"), "succeeded")
    api.ok("DELETE", f"/v1/tokens/{token['token_id']}")
    assert node.terminate()[0] == 0
    run("backup", site / "stopped", "--data-dir", site / "data")
    run("verify", site / "stopped")

    lose_disk_and_restore(site / "one-off")
    node.kill()

    at = before["restorable_until"]
    api, report = lose_disk_and_restore(site / "continuous", "--at", at)
    assert report["ended_tokens"] == [token["token_id"]]
    assert Caller(node.url, token["token"]).call("GET", "/v1/queues")[0] == 401
    assert (site / "data/later-jobs/succeeded/default/payments.txt").read_text() == f"{payment}\n"
    run("jobs", "cancel", payment, "--url", node.url)
    run("cluster", "release", "--url", node.url)
    assert {job["job_id"] for job in api.claim("mail", 2)} == payloads.keys()
    assert api.ok("POST", "/v1/queues/payments:claim", {"wait_s": 0})["jobs"] == []
    wait_until_backed_up(api, api.ok("POST", "/v1/jobs", {"queue": "marks"})["created_at"])
    assert api.ok("GET", "/v1/backups/continuous")["warning"] is None
    assert node.terminate()[0] == 0 and open_to_others(site) == []


def test_a_node_closes_an_earlier_releases_directory_and_keeps_its_blobs_when_it_becomes_a_cluster(node, site, tmp_path):
    with Client(node.start(), token=ADMIN) as client:
        job = client.jobs.create("mail", LARGE)
    assert node.terminate()[0] == 0
    (site / "data").chmod(0o755)
    node.settings["cluster.replication_factor"] = 1
    settings, (http, peer) = yaml.safe_load((tmp_path / "node.yaml").read_text()), free_ports(2)
    settings["cluster"]["nodes"] = [{"id": "n1", "http": f"127.0.0.1:{http}", "peer": f"127.0.0.1:{peer}"}]
    (tmp_path / "node.yaml").write_text(yaml.safe_dump(settings | {"http": {"port": http}}))
    with Client(node.start(), token=ADMIN) as client:
        wait_until(lambda: "blobs_moved" in node.log(), timeout_s=60)
        assert not list(site.glob("data/blobs/*/*/*")) and client.jobs.get(job.job_id).payload == LARGE
    assert stat.S_IMODE((site / "data").stat().st_mode) == 0o700


@pytest.mark.parametrize(("umask", "mode"), [("022", 0o600), ("027", 0o640)])
def test_a_file_that_a_token_is_redirected_to_is_closed_to_others(site, umask, mode):
    subprocess.run(["sh", "-c", f'umask {umask}; "$0" -m wheelsched tokens new > "$1"', sys.executable, site / "token"], check=True)
    assert (site / "token").read_text().startswith("wst_") and stat.S_IMODE((site / "token").stat().st_mode) == mode
