"""Real nodes send a crowd of precise callbacks to an HTTPS receiver that closes idle connections after five seconds."""

import shutil
import ssl
import time
from collections import Counter
from contextlib import contextmanager, suppress
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import NamedTuple

import pytest
from http_calls import Http, wait_until

from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import BESIDE_LAST_RELEASE, RELEASES, release_tree
from wheelsched.core.instants import format_instant


class Request(NamedTuple):
    job_id: str
    attempt: int
    body: bytes
    at_s: float


class Receiver(ThreadingHTTPServer):
    request_queue_size = 1_024

    def __init__(self, certificate):
        super().__init__(("127.0.0.1", 0), Handler)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(certificate.both_file)
        tls.set_alpn_protocols(["http/1.1"])
        self.socket = tls.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)
        self.requests, self.connected_at_s = [], []


class Handler(BaseHTTPRequestHandler):
    protocol_version, timeout = "HTTP/1.1", 5

    def handle(self):
        self.server.connected_at_s.append(time.time())
        with suppress(OSError):
            super().handle()

    def do_POST(self):
        job_id, attempt = self.headers["Wheelsched-Job-Id"], int(self.headers["Wheelsched-Attempt"])
        body = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(Request(job_id, attempt, body, time.time()))
        self.wfile.write(b"HTTP/1.1 204 -\r\n\r\n")


@contextmanager
def running(folder, size, older=()):
    authority = Authority(folder)
    (secrets := folder / "secrets" / "default" / "127.0.0.1").mkdir(parents=True)
    shutil.copy(authority.ca_file, secrets)
    settings = {"executor.allow_networks": '["127.0.0.0/8"]', "executor.secrets_dir": folder / "secrets"}
    cluster = ClusterProcesses(folder, size, group_count=4, settings=settings | (BESIDE_LAST_RELEASE if older else {}))
    for name in older:
        cluster.nodes[name].release = release_tree(RELEASES[-1])
    with Receiver(authority.issue("receiver", "IP:127.0.0.1")) as receiver:
        Thread(target=receiver.serve_forever, args=(0.01,), daemon=True).start()
        try:
            cluster.start()
            yield cluster, receiver
        finally:
            cluster.kill()
            receiver.shutdown()


def create(http, receiver, queues, due_s):
    """Create a job for each item of `queues`: a callback, or a worker's job if there is no receiver."""
    target = {"target": {"type": "http", "url": f"https://127.0.0.1:{receiver.server_address[1]}/"}} if receiver else {}
    job = {"run_at": format_instant(due_s * 1_000), "payload": 1, **target}
    jobs = [{"queue": queue, "idempotency_key": f"{queue}-{number}", **job} for number, queue in enumerate(queues)]
    return [result["job"]["job_id"] for result in http.post("/v1/jobs:batch", {"jobs": jobs})["results"]]


def test_nothing_is_sent_early_and_changes_in_the_last_half_second_take_effect(tmp_path):
    with running(tmp_path, 1) as (cluster, receiver), Http(cluster.nodes["n1"].url) as http:
        create(http, receiver, ["first"], int(time.time()))  # this starts the executor
        wait_until(lambda: receiver.requests, timeout_s=90)
        for _ in range(5):  # a busy machine may miss the instant
            due_s, known_count = int(time.time()) + 7, len(receiver.connected_at_s)
            job_ids = _, cancelled, edited, *others = create(http, receiver, [f"p{due_s}"] + [f"q{due_s}"] * 119, due_s)
            wait_until(lambda: len(receiver.connected_at_s) > known_count)  # noqa: B023
            time.sleep(max(due_s - 0.5 - time.time(), 0))
            http.call("POST", f"/v1/queues/p{due_s}:pause", {})
            http.call("DELETE", f"/v1/jobs/{cancelled}")
            http.call("PATCH", f"/v1/jobs/{edited}", {"payload": 2})
            if time.time() < due_s:
                break
        else:
            pytest.fail("no connection was opened ahead")
        wait_until(lambda: {request.job_id for request in receiver.requests} >= {edited, *others})
        requests = [request for request in receiver.requests if request.job_id in job_ids]
        assert min(request.at_s for request in requests) >= due_s
        assert {request.attempt for request in requests} == {1}
        assert Counter((each.job_id, each.body) for each in requests) == Counter([(edited, b"2"), *((job, b"1") for job in others)])
        assert not cluster.nodes["n1"].log_faults()


@pytest.mark.parametrize("kill_at_s", [None, pytest.param(-0.15, marks=pytest.mark.soak), 0.03])
def test_a_mixed_cluster_loses_no_job_of_a_crowd(tmp_path, kill_at_s):
    """With `kill_at_s`, a node is killed that long after the instant."""
    with running(tmp_path, 3, older=["n3"]) as (cluster, receiver), Http(cluster.nodes["n2"].url) as http:
        http.call("PUT", "/v1/queues/q", {"lease_s": 10})
        due_s, queues, worked = int(time.time()) + 7, [f"w{number}" for number in range(60)], {}
        calls, tasks = create(http, receiver, ["q"] * 200, due_s), create(http, None, queues * 6, due_s)

        def work(queue, url):
            with suppress(OSError, HTTPException), Http(url) as own:  # it ends with its node
                while True:
                    with suppress(AssertionError):  # the claim was rejected
                        for job in own.claim(queue, max=10, wait_s=20, lease_s=10):
                            worked.setdefault(job["job_id"], time.time())

        for number, queue in enumerate(queues):
            Thread(target=work, args=(queue, cluster.nodes[f"n{2 + number % 2}"].url), daemon=True).start()
        if kill_at_s is not None:
            time.sleep(max(due_s + kill_at_s - time.time(), 0))
            cluster.nodes["n1"].kill()
        wait_until(lambda: len(worked) == len(tasks) and {each.job_id for each in receiver.requests} == set(calls), timeout_s=90)
        assert min(*worked.values(), *(request.at_s for request in receiver.requests)) >= due_s
