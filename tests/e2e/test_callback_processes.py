"""HTTP callbacks of a real node: the process that makes the calls, and what becomes of them when it or its node is killed."""

from __future__ import annotations

import os
import random
import signal
import time
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any

import pytest
from http_calls import Http, wait_until

from tests.harness.process import MakeNode, NodeProcess, size
from wheelsched.webhooks import verify

ROUNDS = size("E2E_CALLBACK_ROUNDS", 3)
JOBS = 200


class Receiver(ThreadingHTTPServer):
    """Counts calls by idempotency key. It answers at once while `may_answer` is set."""

    daemon_threads = True
    request_queue_size = 1_024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.may_answer = Event()
        self.may_answer.set()
        self.calls: dict[str, int] = {}
        self.last: tuple[dict[str, str], bytes] | None = None
        self.lock = Lock()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_address[1]}/"


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Receiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        with self.server.lock:
            key = self.headers["Idempotency-Key"]
            self.server.calls[key] = self.server.calls.get(key, 0) + 1
            self.server.last = dict(self.headers.items()), body
        self.server.may_answer.wait()
        self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")

    def log_message(self, *_arguments: Any) -> None:
        pass

    def handle_error(self) -> None: ...


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        Thread(target=server.serve_forever, args=(0.01,), name="receiver", daemon=True).start()
        yield server
        server.may_answer.set()
        server.shutdown()


def executors(node: NodeProcess) -> list[int]:
    """Process ids of a node's children."""
    children = Path(f"/proc/{node.pid}/task/{node.pid}/children").read_text()
    return [int(pid) for pid in children.split() if is_executor(int(pid))]


def is_executor(pid: int) -> bool:
    """One that has ended, and that nobody has asked how, has no command any more."""
    try:
        return b"wheelsched.executor" in Path(f"/proc/{pid}/cmdline").read_bytes()
    except (FileNotFoundError, ProcessLookupError):
        return False


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    """One that may log errors: its executor is killed."""
    node = NodeProcess(tmp_path / "n1")
    node.start()
    yield node
    node.kill()
    assert [fault for fault in node.log_faults() if "executor_ended" not in fault] == []


def create(http: Http, url: str, count: int = 1, **members: Any) -> list[str]:
    jobs = [{"queue": "hooks", "payload": number, "target": {"type": "http", "url": url}, **members} for number in range(count)]
    return [result["job"]["job_id"] for result in http.post("/v1/jobs:batch", {"jobs": jobs})["results"]]


def statuses(http: Http, job_ids: list[str]) -> set[str]:
    return {http.get(f"/v1/jobs/{job_id}")["status"] for job_id in job_ids}


@pytest.mark.linux
def test_a_callback_arrives_without_any_setting_and_is_signed(make_node: MakeNode, receiver: Receiver) -> None:
    node = make_node()
    with Http(node.start()) as http:
        assert executors(node) == [], "a node without callbacks has no process for them"
        (job_id,) = create(http, receiver.url)
        wait_until(lambda: statuses(http, [job_id]) == {"SUCCEEDED"})
        assert receiver.last is not None
        headers, body = receiver.last
        secrets = [one["secret"] for one in http.get("/v1/signing-secrets?host=127.0.0.1")["secrets"]]
        assert verify(body, headers, secrets).payload == 0
        assert len(executors(node)) == 1
    code, took_s = node.terminate()
    assert (code, took_s < 5) == (0, True)


@pytest.mark.linux
def test_calls_of_an_executor_that_is_killed_are_made_again(node: NodeProcess, receiver: Receiver) -> None:
    receiver.may_answer.clear()
    with Http(node.url) as http:
        jobs = create(http, receiver.url, 5, retry={"initial_backoff_s": 0})
        wait_until(lambda: len(receiver.calls) == 5)
        (first,) = executors(node)
        os.kill(first, signal.SIGKILL)
        wait_until(lambda: [pid for pid in executors(node) if pid != first])
        receiver.may_answer.set()
        wait_until(lambda: statuses(http, jobs) == {"SUCCEEDED"})
        attempts = http.get(f"/v1/jobs/{jobs[0]}/attempts")["attempts"]
        assert [attempt["outcome"] for attempt in attempts] == ["lease_expired", "succeeded"]
        assert len(receiver.calls) == 5
        assert "executor_ended" in node.log()


def test_a_node_that_stops_gives_back_what_it_broke_off(make_node: MakeNode, receiver: Receiver) -> None:
    node = make_node()
    receiver.may_answer.clear()
    with Http(node.start()) as http:
        jobs = create(http, receiver.url, 5)
        wait_until(lambda: len(receiver.calls) == 5)
    code, took_s = node.terminate()
    assert (code, took_s < 5) == (0, True)
    receiver.may_answer.set()
    with Http(node.start()) as http:
        wait_until(lambda: statuses(http, jobs) == {"SUCCEEDED"}, timeout_s=5)
        attempts = http.get(f"/v1/jobs/{jobs[0]}/attempts")["attempts"]
        assert [(attempt["attempt"], attempt["outcome"]) for attempt in attempts] == [(1, "released"), (1, "succeeded")]


@pytest.mark.slow
@pytest.mark.timeout(60 + 30 * ROUNDS)
@pytest.mark.linux
def test_whoever_is_killed_every_job_ends_and_no_process_is_left(node: NodeProcess, receiver: Receiver) -> None:
    """Rounds of SIGKILL under load, of the executor or of the node: one key for each job, whatever happens."""
    rng = random.Random(7)
    jobs: list[str] = []
    for number in range(ROUNDS):
        with Http(node.url) as http:
            jobs += create(http, receiver.url, JOBS, retry={"initial_backoff_s": 0.1, "max_attempts": 100})
            children = wait_until(lambda: executors(node))
            time.sleep(rng.uniform(0, 0.5))
            if number % 2:
                os.kill(children[0], signal.SIGKILL)
                continue
        node.kill()
        wait_until(lambda: not any(map(is_executor, children)), timeout_s=2)  # noqa: B023
        node.start()
    with Http(node.url) as http:
        wait_until(lambda: http.get("/v1/queues/hooks")["depth"]["SUCCEEDED"]["default"] == len(jobs), timeout_s=90)
    assert len(receiver.calls) == len(jobs)
