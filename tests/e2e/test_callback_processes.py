"""HTTP callbacks of a real node: the process that makes the calls, and what becomes of them when it or its node is killed."""

from __future__ import annotations

import io
import json
import os
import random
import signal
import socket
import ssl
import time
from collections.abc import Iterator
from contextlib import closing, redirect_stdout
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Event, Lock, Thread
from typing import Any

import pytest
from http_calls import Http, wait_until
from standardwebhooks import Webhook

from tests.harness.certificates import Authority
from tests.harness.checks import all_rows
from tests.harness.process import MakeNode, NodeProcess, size, start_fork_server
from wheelsched.api.routes import ROUTES
from wheelsched.cli import main
from wheelsched.core.settings import StoreSettings
from wheelsched.core.tokens import new_token
from wheelsched.store.rocks import RocksStore
from wheelsched.webhooks import verify

ROUNDS = size("E2E_CALLBACK_ROUNDS", 3)
JOBS = 200
BODIES = size("E2E_SIGNED_BODIES", 200)


class Receiver(ThreadingHTTPServer):
    """Counts calls by idempotency key. It answers at once while `may_answer` is set."""

    daemon_threads = True
    request_queue_size = 1_024

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.may_answer = Event()
        self.may_answer.set()
        self.calls: dict[str, int] = {}
        self.received: list[tuple[dict[str, str], bytes]] = []
        self.tls: ssl.SSLContext | None = None
        self.lock = Lock()

    def get_request(self) -> tuple[socket.socket, Any]:
        plain, address = super().get_request()
        return self.tls.wrap_socket(plain, server_side=True) if self.tls else plain, address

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
            self.server.received.append((dict(self.headers.items()), body))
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


def command(node: NodeProcess, line: str) -> Any:
    with redirect_stdout(io.StringIO()) as out, pytest.raises(SystemExit) as ended:
        main([*line.split(), "--url", node.url, "--json"])
    assert not ended.value.code
    return json.loads(out.getvalue())


def wait_succeeded(http: Http, count: int) -> None:
    wait_until(lambda: http.get("/v1/queues/hooks")["depth"]["SUCCEEDED"]["default"] == count, timeout_s=90)


def statuses(http: Http, job_ids: list[str]) -> set[str]:
    return {http.get(f"/v1/jobs/{job_id}")["status"] for job_id in job_ids}


@pytest.mark.linux
def test_a_callback_arrives_without_any_setting_and_is_signed(make_node: MakeNode, receiver: Receiver) -> None:
    node = make_node()
    with Http(node.start()) as http:
        assert executors(node) == [], "a node without callbacks has no process for them"
        job_id = command(node, f"jobs create q --callback {receiver.url} --payload 0")["job_id"]
        wait_until(lambda: statuses(http, [job_id]) == {"SUCCEEDED"})
        ((headers, body),) = receiver.received
        secrets = [one["secret"] for one in command(node, "signing-secrets show 127.0.0.1")["secrets"]]
        assert verify(body, headers, secrets).payload == 0
        assert len(executors(node)) == 1
    code, took_s = node.terminate()
    assert (code, took_s < 5) == (0, True)


def test_a_module_in_the_working_directory_does_not_break_callbacks(make_node: MakeNode, receiver: Receiver, tmp_path, monkeypatch) -> None:
    """`wheelsched dev` is often started in an application's folder, whose files may be named like a library's."""
    (tmp_path / "aiohttp.py").write_text("raise SystemExit(1)")
    start_fork_server()
    monkeypatch.chdir(tmp_path)
    node = make_node()
    with Http(node.start()) as http:
        job_id = command(node, f"jobs create q --callback {receiver.url} --payload 0")["job_id"]
        wait_until(lambda: statuses(http, [job_id]) == {"SUCCEEDED"})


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
        wait_succeeded(http, len(jobs))
    assert len(receiver.calls) == len(jobs)


@pytest.mark.timeout(60 + BODIES // 50)
def test_the_reference_accepts_what_the_executor_signs_also_during_a_rotation(http: Http, receiver: Receiver) -> None:
    """And `verify` what the reference signs, of the same random bodies."""
    rng, target = random.Random(1), {"type": "http", "url": receiver.url}
    for live in (1, 2):
        secrets = [one["secret"] for one in http.get("/v1/signing-secrets?host=127.0.0.1")["secrets"]]
        for _ in range(BODIES // 200):
            texts = [rng.randbytes(rng.randrange(2_000)).decode(errors="ignore") for _ in range(100)]
            jobs = [{"queue": "hooks", "payload": text, "target": target} for text in texts]
            http.post("/v1/jobs:batch", json.dumps({"jobs": jobs}, ensure_ascii=False).encode())
        wait_succeeded(http, live * BODIES // 2)
        assert (len(secrets), len(receiver.received)) == (live, BODIES // 2)
        for headers, body in receiver.received:
            at = datetime.fromtimestamp(int(headers["webhook-timestamp"]), UTC)
            for reference in map(Webhook, secrets):
                reference.verify(body, headers)
                verify(body, headers | {"webhook-signature": reference.sign(headers["webhook-id"], at, body.decode())}, secrets)
        receiver.received.clear()
        http.post("/v1/signing-secrets:rotate")


def test_call_command_and_metric_tell_of_a_target_that_refuses_and_comes_back(node: NodeProcess, http: Http, receiver: Receiver) -> None:
    def told() -> tuple[set[str], bool]:
        states = {target["state"] for found in (http.get("/v1/targets"), command(node, "targets list")) for target in found["targets"]}
        return states, "wheelsched_breaker_open 1.0" in http.get("/metrics")

    receiver.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)  # so it hangs up on every call
    create(http, receiver.url, 20, retry={"initial_backoff_s": 0})
    wait_until(lambda: told() == ({"probing"}, True), every_s=0.1)
    receiver.may_answer.clear()
    receiver.tls = None
    wait_until(lambda: receiver.calls)
    assert told() == ({"probing"}, True)
    assert command(node, f"targets reset {receiver.url}")["state"] == "closed"
    assert told() == ({"closed"}, False)
    assert [entry["action"] for entry in http.get("/v1/audit")["entries"]] == ["callbacks_reset"]
    receiver.may_answer.set()
    wait_succeeded(http, 20)


def test_no_secret_is_in_a_log_an_answer_or_the_data_directory(make_node: MakeNode, receiver: Receiver, tmp_path: Path) -> None:
    """Tokens, signing secrets and a secret's file are used, for calls that succeed and that fail; then all that can be read is."""
    authority = Authority(tmp_path)
    receiver.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    receiver.tls.load_cert_chain(authority.issue("receiver", "IP:127.0.0.1").both_file)
    admin, key, unknown = secrets = [new_token() for _ in range(3)]
    (host := tmp_path / "secrets/default/127.0.0.1").mkdir(parents=True)
    for name, text in (("key", key), ("broken", f"{key}\n{key}"), ("ca.pem", Path(authority.ca_file).read_text())):
        (host / name).write_text(text)
    (tmp_path / "admin").write_text(admin)
    files = {"auth.admin_token_file": tmp_path / "admin", "executor.secrets_dir": tmp_path / "secrets"}
    node = make_node(settings={"auth.mode": "token", "logging.level": "debug", "cluster.group_count": 32, **files})
    with Http(node.start()) as http:

        def ask(method: str, path: str, body: Any = None, token: str = admin) -> Any:
            return http.call(method, path, body, {"Authorization": f"Bearer {token}"}).body

        made = ask("POST", "/v1/tokens", {"name": "t", "scopes": ["admin"]})
        secrets += [made["token"], ask("POST", f"/v1/tokens/{made['token_id']}:rotate")["token"]]
        told = [ask("POST", "/v1/signing-secrets:rotate"), *(ask("POST", "/v1/session", {"token": token}) for token in (admin, unknown))]
        secrets += [one["secret"] for one in ask("GET", "/v1/signing-secrets?host=127.0.0.1")["secrets"]]
        secure, jobs = receiver.url.replace("http", "https"), []
        ask("PUT", "/v1/sinks/all", {"url": secure, "headers": {"X-Key": {"secret": "key"}}})
        for url, name in ((secure, "key"), (secure, "broken"), ("https://127.0.0.1:1/", "key")):
            target = {"type": "http", "url": url, "headers": {"X-Key": {"secret": name}}}
            jobs.append(ask("POST", "/v1/jobs", {"queue": "q", "target": target, "retry": {"max_attempts": 1}}, made["token"])["job_id"])
        wait_until(lambda: [ask("GET", f"/v1/jobs/{job}")["status"] for job in jobs] == ["SUCCEEDED", "DEAD", "DEAD"])
        wait_until(lambda: any(b"dev.wheelsched" in body for _, body in receiver.received))
        paths = {route.path.replace("{job_id}", job) for route in ROUTES if route.method == "GET" for job in jobs}
        told += [ask("GET", path, token=token) for path in paths if "{" not in path for token in (admin, made["token"], unknown)]
    node.terminate()
    assert {headers["X-Key"] for headers, _ in receiver.received} == {key}
    written = [path.read_bytes() for path in (node.log_path, node.out_path, *node.data_dir.rglob("*")) if path.is_file()]
    # Tables are compressed, so their rows are read as well.
    with closing(RocksStore(node.data_dir, StoreSettings())) as store:
        seen = b"".join((repr((told, all_rows(store))).encode(), *written, *(body for _, body in receiver.received)))
    assert all(word in seen for word in (b"call_refused", b"secret-missing", b"tokens_rotate", b"wheelsched_callback_requests_total"))
    assert not [secret for secret in secrets if secret.partition("_")[2].encode() in seen]
