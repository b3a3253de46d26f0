"""A real receiver counts the runs of each job while handlers fail and a node restarts."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest
from http_calls import Http, wait_until

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import MakeNode, NodeProcess
from tests.support.receivers import answer
from tests.support.threaded_servers import http_server
from wheelsched.webhooks import verify


class Receiver(ThreadingHTTPServer):
    """Records each request's (job id, fencing token). The path chooses what the handler does."""

    daemon_threads = True
    request_queue_size = 1_024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.runs: list[tuple[str, str]] = []
        self.may_finish, self.is_over = Event(), Event()

    def runs_of(self, jobs: list[str]) -> list[int]:
        seen = [job for job, _ in self.runs]
        return [seen.count(job) for job in jobs]


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.runs.append((self.headers["Wheelsched-Job-Id"], self.headers["Wheelsched-Fencing-Token"]))
        if self.path == "/crash":
            time.sleep(1.2)  # longer than the time within which a closed connection counts as idle
            self.close_connection = True
            return
        if self.path == "/502":
            time.sleep(1.2)  # as a proxy reports a handler that ran and crashed
        if self.path == "/hang":
            self.server.is_over.wait()
        elif self.path == "/slow":
            self.server.may_finish.wait()
        with suppress(OSError):
            self.wfile.write(b"HTTP/1.1 %d -\r\nContent-Length: 0\r\n\r\n" % (int(self.path[1:]) if self.path[1:].isdigit() else 200))


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.may_finish.set()
        server.is_over.set()
        server.shutdown()


def create(node: NodeProcess, receiver: Receiver, path: str, count: int, max_attempts: int = 1, **fields: Any) -> list[str]:
    target = {"type": "http", "url": f"http://127.0.0.1:{receiver.server_address[1]}{path}"}
    job = {"queue": "q", "target": target, "retry": {"max_attempts": max_attempts, "initial_backoff_s": 0}, "timeout_s": 600, **fields}
    with Http(node.url) as http:
        return [http.post("/v1/jobs", job)["job_id"] for _ in range(count)]


def wait_finished(node: NodeProcess, jobs: list[str]) -> set[str]:
    """Wait until the jobs have finished, and return their statuses."""
    with Http(node.url) as http:

        def statuses() -> set[str]:
            return {http.get(f"/v1/jobs/{job}")["status"] for job in jobs}

        wait_until(lambda: statuses() <= {"SUCCEEDED", "DEAD"}, timeout_s=90, every_s=0.2)
        return statuses()


def test_no_job_runs_more_often_than_its_policy_allows(node: NodeProcess, receiver: Receiver) -> None:
    jobs = (
        create(node, receiver, "/500", 6, 2) + create(node, receiver, "/crash", 6, 2) + create(node, receiver, "/hang", 6, 2, timeout_s=1)
    )
    assert wait_finished(node, jobs) == {"DEAD"}
    assert max(receiver.runs_of(jobs)) == 2
    assert len(set(receiver.runs)) == len(receiver.runs), "each run has its own fencing token"


@pytest.mark.parametrize(("path", "settings"), [("/502", {}), ("/503", {"count_every_response": True})])
def test_a_probe_uses_an_attempt_if_the_handler_may_have_run(node: NodeProcess, receiver: Receiver, path: str, settings: Any) -> None:
    with Http(node.url) as http:
        http.call("PUT", "/v1/queues/q", settings)
    for count in (10, 1):  # the first ten trip the breaker
        jobs = create(node, receiver, path, count)
        assert wait_finished(node, jobs) == {"DEAD"}
        assert receiver.runs_of(jobs) == [1] * count


def test_a_call_that_a_shutdown_aborts_uses_its_attempt(make_node: MakeNode, receiver: Receiver) -> None:
    node = make_node(settings={"executor.grace_s": 0.1, "http.drain_s": 0.1})
    node.start()
    jobs = create(node, receiver, "/hang", 15)
    wait_until(lambda: len(receiver.runs) == 15)  # more than the first window, which grows while the calls hang
    assert node.terminate()[0] == 0
    node.start()
    assert wait_finished(node, jobs) == {"DEAD"}
    assert receiver.runs_of(jobs) == [1] * 15


def test_a_stopping_node_finishes_its_calls_while_the_others_send_new_ones(tmp_path: Path, receiver: Receiver) -> None:
    cluster = ClusterProcesses(tmp_path, settings={"executor.grace_s": 600, "executor.allow_networks": '["127.0.0.0/8"]'})
    try:
        cluster.start()
        jobs = create(cluster.nodes["n1"], receiver, "/slow", 9)
        wait_until(lambda: len(receiver.runs) == 9)
        with Http(cluster.nodes["n1"].url) as http:
            name = http.get(f"/v1/jobs/{jobs[0]}/attempts")["attempts"][0]["worker"].removeprefix("executor.")
        stopping, other = cluster.nodes[name], cluster.nodes["n2" if name == "n1" else "n1"]
        stopping.signal(signal.SIGTERM)
        assert wait_finished(other, create(other, receiver, "/ok", 30, delay_s=1)) == {"SUCCEEDED"}
        assert stopping.is_alive
        receiver.may_finish.set()
        assert stopping.exit_code(60) == 0
        assert wait_finished(other, jobs) == {"SUCCEEDED"}
        assert receiver.runs_of(jobs) == [1] * 9
    finally:
        cluster.kill()


def test_a_receiver_recognises_the_last_attempt_before_and_after_a_redrive(node: NodeProcess) -> None:
    with http_server("127.0.0.1", lambda _: answer(500)) as server, Http(node.url) as http:
        job = {"queue": "q", "target": {"type": "http", "url": server.url}}
        job_id = http.post("/v1/jobs", job | {"retry": {"max_attempts": 2, "initial_backoff_s": 0}})["job_id"]
        wait_finished(node, [job_id])
        http.post(f"/v1/jobs/{job_id}:redrive", {})
        wait_finished(node, [job_id])
        http.post("/v1/jobs", job | {"retry": {"for_s": 60}})
        wait_until(lambda: len(server.received) >= 5)
        secret = http.get("/v1/signing-secrets?host=127.0.0.1")["secrets"][0]["secret"]
    calls = [verify(request.body, request.headers, secret) for request in server.received[:5]]
    assert [(call.attempt, call.attempts_left) for call in calls] == [(1, 1), (2, 0), (3, 1), (4, 0), (1, None)]
