"""Jobs whose OAuth token is revoked at the worst moment succeed, as they did on 0.6.0."""

import signal
import time
from collections import Counter

import pytest
from http_calls import Http, wait_until

from tests.e2e.test_refused_tokens import Gateway, open_gateway, run
from tests.harness.cluster_process import ClusterProcesses
from tests.support.receivers import answer
from tests.support.token_server import TokenServer


class SlowRevokingGateway(Gateway):
    """A renewal revokes the old token at once, and takes four seconds."""

    def issue(self, request):
        if self.tokens.expiries:
            self.reject_issued_tokens(401)
            time.sleep(4)
        return super().issue(request)


class BrokenGateway(Gateway):
    """A token that is issued while `is_broken` never works."""

    is_broken = True

    def issue(self, request):
        response = super().issue(request)
        if self.is_broken:
            self.reject_issued_tokens(401)
        return response

    def receive(self, request):
        if request.body == b'"slow"' and request.headers["Wheelsched-Attempt"] == "2":
            time.sleep(3.1)  # This attempt starts early in a retry period of three seconds, and ends after it.
        return super().receive(request)


@pytest.mark.timeout(180)
@pytest.mark.parametrize("cause", ["SIGHUP", pytest.param("age", marks=pytest.mark.soak)])
@pytest.mark.parametrize("count_every_response", [False, True])
def test_a_slow_renewal_that_revokes_the_old_token_kills_no_job(make_node, tmp_path, count_every_response, cause):
    with open_gateway(tmp_path, SlowRevokingGateway) as gateway:
        gateway.tokens = TokenServer(60)
        node = make_node(settings={"executor.secrets_dir": gateway.secrets})
        with Http(node.start()) as http:
            assert http.call("PUT", "/v1/queues/api", {"count_every_response": count_every_response}).status < 300
            assert run(http, gateway.job())["status"] == "SUCCEEDED"
            if cause == "SIGHUP":
                node.signal(signal.SIGHUP)
            else:
                time.sleep(max(gateway.tokens.expiries.values()) - 6 - time.time())
            while len(gateway.tokens.expiries) < 2:
                call_count = len(gateway.receiver.received)
                assert run(http, gateway.job())["status"] == "SUCCEEDED"
    responses = [gateway.receive(request) for request in gateway.receiver.received[call_count:]]
    assert responses == [answer(200)] or (responses == [answer(401), answer(200)] and not count_every_response)


@pytest.mark.parametrize("retry", [{"for_s": 3}, pytest.param({"max_attempts": 1}, marks=pytest.mark.soak)], ids=["period", "one attempt"])
def test_a_job_survives_the_token_that_an_outage_left_behind(make_node, tmp_path, retry):
    with (
        open_gateway(tmp_path, BrokenGateway) as gateway,
        Http(make_node(settings={"executor.secrets_dir": gateway.secrets}).start()) as http,
    ):
        http.post("/v1/jobs", gateway.job(retry={"for_s": 600, "initial_backoff_s": 0.2, "max_backoff_s": 0.2}))
        wait_until(lambda: len(gateway.statuses) >= 6, timeout_s=60, every_s=0.1)  # the pause is now 4.8 seconds
        gateway.is_broken = False
        time.sleep(1)  # A 401 has no effect within a second of the previous token's.
        call_count = len(gateway.receiver.received)
        wait_until(lambda: len(gateway.receiver.received) >= call_count + 2 or http.get("/v1/jobs?queue=api&status=SUCCEEDED")["jobs"])
        job = gateway.job(payload="slow", retry={**retry, "initial_backoff_s": 0})
        assert run(http, job)["status"] == "SUCCEEDED"


def run_together(http, body, count):
    """Run several such jobs, and return their final statuses."""
    paths = ["/v1/jobs/" + http.post("/v1/jobs", body)["job_id"] for _ in range(count)]
    for path in paths:
        wait_until(lambda path=path: http.get(path)["status"] in ("SUCCEEDED", "DEAD"), timeout_s=60, every_s=0.1)
    return Counter(http.get(path)["status"] for path in paths)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    ("size", "outage_s", "attempts"),
    [(1, 12, 1), *(pytest.param(size, 42, attempts, marks=pytest.mark.soak) for size, attempts in ((1, 2), (3, 1), (3, 2)))],
)
def test_jobs_stop_dying_once_the_receiver_is_repaired(tmp_path, request, size, outage_s, attempts):
    with open_gateway(tmp_path, BrokenGateway) as gateway:
        settings = {"executor.secrets_dir": gateway.secrets, "executor.allow_networks": '["127.0.0.0/8"]'}
        cluster = ClusterProcesses(tmp_path / "nodes", size, settings=settings)
        request.addfinalizer(cluster.kill)
        cluster.start()
        job = gateway.job(retry={"max_attempts": attempts, "initial_backoff_s": 0.1})
        with Http(cluster.nodes["n1"].url) as http:
            repair_at_s = time.monotonic() + outage_s
            while time.monotonic() < repair_at_s:
                assert run_together(http, job, size) == {"DEAD": size}
                time.sleep(0.3)
            gateway.is_broken = False
            time.sleep(1)
            run_together(http, job, 10 * size)  # Jobs keep arriving, so each executor learns that its last token is bad.
            assert run_together(http, job, 32) == {"SUCCEEDED": 32}
    assert max(Counter(call.headers["webhook-id"] for call in gateway.receiver.received).values()) == attempts
