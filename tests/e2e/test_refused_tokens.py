"""Real nodes whose token server or receiver refuses them."""

import json
import re
import signal
from collections import Counter
from contextlib import contextmanager
from functools import partial
from threading import Event

import pytest
from http_calls import Http, wait_until

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.support.receivers import answer
from tests.support.threaded_servers import https_server
from tests.support.token_server import CLIENT_ID, CLIENT_SECRET, TokenServer


class Gateway:
    """Authlib and a receiver. The client `api` gets 503 if `is_down`, and hangs unless `responds` is set. `other` always works."""

    def __init__(self, folder):
        self.secrets, self.tokens = folder / "secrets", TokenServer(3_600)
        self.is_down, self.responds, self.statuses = False, Event(), {}
        self.responds.set()

    def issue(self, request):
        if request.path == "/api" and self.responds.wait(60) and self.is_down:
            return answer(503)
        return self.tokens.create_token_response(request)

    def receive(self, request):
        return answer(self.statuses.get(request.headers["Authorization"].removeprefix("Bearer "), 200))

    def reject_issued_tokens(self, status):
        self.statuses = dict.fromkeys(self.tokens.expiries, status)

    def write_client(self, name, secret=CLIENT_SECRET):
        (clients := self.secrets / "default/127.0.0.3/oauth2").mkdir(exist_ok=True)
        client = {"token_url": f"{self.issuer.url}/{name}", "client_id": CLIENT_ID, "client_secret": secret, "params": {"scope": "hooks"}}
        (clients / "new").write_text(json.dumps(client))
        (clients / "new").rename(clients / f"{name}.json")

    def target(self, name="api"):
        return {"url": self.receiver.url, "headers": {"Authorization": {"secret": name}}}

    def job(self, name="api", **fields):
        return {"queue": name, "target": {"type": "http", **self.target(name)}, "retry": {"max_attempts": 1}, **fields}


@contextmanager
def open_gateway(folder, gateway_class=Gateway):
    gateway = gateway_class(folder)
    with (
        https_server("127.0.0.2", gateway.issue, Authority(folder, "a"), gateway.secrets) as gateway.issuer,
        https_server("127.0.0.3", gateway.receive, Authority(folder, "b"), gateway.secrets) as gateway.receiver,
    ):
        gateway.write_client("api")
        gateway.write_client("other")
        yield gateway


def run(http, body):
    path = "/v1/jobs/" + http.post("/v1/jobs", body)["job_id"]
    wait_until(lambda: http.get(path)["status"] in ("SUCCEEDED", "DEAD"), timeout_s=60, every_s=0.1)
    return http.get(path)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.soak)])
def test_one_attempt_jobs_run_once_and_in_order_after_an_outage_a_restart_and_an_expired_secret(tmp_path, request, call, size):
    with open_gateway(tmp_path) as gateway:
        settings = {"executor.secrets_dir": gateway.secrets, "executor.allow_networks": '["127.0.0.0/8"]'}
        cluster = ClusterProcesses(tmp_path / "nodes", size, settings=settings)
        request.addfinalizer(cluster.kill)
        cluster.start()
        node = cluster.nodes["n1"]

        def wait_for_reason(words):
            wait_until(lambda: words in repr(http.get(f"/v1/jobs/{job_ids[29]}/waiting")), timeout_s=60, every_s=0.1)
            assert run(http, gateway.job("other"))["status"] == "SUCCEEDED"
            (target,) = http.get("/v1/targets")["targets"]
            assert target["state"] != "closed" and "OAuth token" in target["last_error"]

        gateway.is_down = True
        gateway.responds.clear()
        with Http(node.url) as http:
            wait_until(lambda: http.call("PUT", "/v1/queues/api", {"ordered_keys": True}).status < 300, every_s=0.2)
            jobs = [gateway.job(job_key=f"key-{number % 30}", payload=number) for number in range(300)]
            job_ids = [result["job"]["job_id"] for result in http.post("/v1/jobs:batch", {"jobs": jobs})["results"]]
            wait_for_reason("waiting for an OAuth token")
            gateway.responds.set()
            wait_for_reason("returned 503")
        node.terminate()
        gateway.write_client("api", "an expired secret")
        for other in cluster.names[1:]:
            cluster.nodes[other].signal(signal.SIGHUP)
        with Http(node.start()) as http:
            gateway.is_down = False
            cluster.wait_ready()
            wait_for_reason("invalid_client")
            for options in (), ("--all-tenants",):
                check = partial(call, "check", "--url", node.url, *options)
                wait_until(lambda check=check: re.search("Problem callback-failing.*invalid_client", check()[1]), timeout_s=60, every_s=0.5)
            gateway.write_client("api")
            wait_until(lambda: len(http.get("/v1/jobs?queue=api&status=SUCCEEDED&limit=300")["jobs"]) == 300, timeout_s=90, every_s=0.5)
    numbers = [int(each.body) for each in gateway.receiver.received if each.headers["Wheelsched-Queue"] == "api"]
    assert Counter(numbers) == Counter(range(300))
    assert all([number for number in numbers if number % 30 == key] == list(range(key, 300, 30)) for key in range(30))


def test_a_rejected_token_is_replaced_after_a_401_a_sighup_or_a_sink_s_403(make_node, tmp_path):
    with open_gateway(tmp_path) as gateway:
        node = make_node(settings={"executor.secrets_dir": gateway.secrets})
        with Http(node.start()) as http:
            assert run(http, gateway.job())["status"] == "SUCCEEDED"
            gateway.reject_issued_tokens(401)
            assert "signing secret" in run(http, gateway.job())["last_error"]["message"]
            assert run(http, gateway.job())["status"] == "SUCCEEDED"

            gateway.reject_issued_tokens(403)
            assert all("SIGHUP" in run(http, gateway.job())["last_error"]["message"] for _ in range(2))
            node.signal(signal.SIGHUP)
            wait_until(lambda: run(http, gateway.job())["status"] == "SUCCEEDED")
            assert len(gateway.tokens.expiries) == 3

            gateway.reject_issued_tokens(403)
            assert http.call("PUT", "/v1/sinks/audit", gateway.target()).status < 300
            http.create()
            wait_until(lambda: gateway.receive(gateway.receiver.received[-1]) == answer(200), timeout_s=60)
            assert len(gateway.tokens.expiries) == 4
