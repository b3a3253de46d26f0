"""Traces as a collector gets them from real processes: a producer, a node with its executor, a worker."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from http_calls import Http, wait_until
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.harness.certificates import Authority
from tests.harness.process import MakeNode
from wheelsched import tracing

TRACE, SPAN = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"

TASKS = """
from opentelemetry import trace
from wheelsched import tracing
from wheelsched.worker import App

app = App()

@app.task("mail", processes={processes})
def send(job):
    trace.get_tracer("shop").start_span("smtp").end()
    if job.attempt < 3:
        raise ConnectionError("not for spans")

if __name__ == "__main__":
    tracing.start_export("shop")
    print(send.create_blocking(None, delay_s=3 * 86_400).job_id, end="")
    tracing.FLUSH_S = 60
    tracing.flush()
"""


class Collector(ThreadingHTTPServer):
    """Takes OTLP at its path, and callbacks at any other."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.spans: list[Any] = []
        self.called_with: list[str] = []
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.variables = {"OTEL_EXPORTER_OTLP_ENDPOINT": self.url, "OTEL_BSP_SCHEDULE_DELAY": "20", "no_proxy": "*"}

    def named(self, name: str, count: int = 1) -> list[Any]:
        wait_until(lambda: sum(span.name == name for span in self.spans) >= count, timeout_s=90)
        return [span for span in self.spans if span.name == name]


class _Handler(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/v1/traces":
            resources = ExportTraceServiceRequest.FromString(body).resource_spans
            self.server.spans += [span for resource in resources for scope in resource.scope_spans for span in scope.spans]
        else:
            self.server.called_with.append(self.headers["traceparent"])
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 0\r\n\r\n")


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as server:
        Thread(target=server.serve_forever, args=(0.01,), name="collector", daemon=True).start()
        yield server
        server.shutdown()


def told(span: Any, *names: str) -> tuple[Any, ...]:
    attributes = {pair.key: getattr(pair.value, pair.value.WhichOneof("value")) for pair in span.attributes}
    return tuple(map(attributes.get, names))


@pytest.mark.parametrize(("parent", "processes"), [("link", False), ("child", True)])
def test_each_attempt_days_later_leads_to_its_creator(
    make_node: MakeNode, collector: Collector, tmp_path: Path, parent: str, processes: bool
) -> None:
    url = make_node(arguments=("--clock", "virtual"), environment=collector.variables).start()
    (tmp_path / "tasks.py").write_text(TASKS.format(processes=processes))
    variables = os.environ | collector.variables | {"WHEELSCHED_URL": url, "WHEELSCHED_TRACE_PARENT": parent}
    job_id = subprocess.check_output([sys.executable, "tasks.py"], cwd=tmp_path, env=variables, text=True)
    command = [sys.executable, "-m", "wheelsched.cli", "worker", "tasks:app"]
    with subprocess.Popen(command, cwd=tmp_path, env=variables) as worker, Http(url) as http:
        try:
            for count in (1, 2, 3):
                wait_until(lambda: http.get(f"/v1/jobs/{job_id}")["status"] != "RUNNING")
                http.post("/v1/queues/mail:pause")  # or the clock would pass the end of the lease, too
                http.post("/v1/clock:advance", {"by_s": 3 * 86_400})
                http.post("/v1/queues/mail:resume")
                attempts, inner = collector.named("process mail", count), collector.named("smtp", count)
        finally:
            worker.kill()
    (create,), (served,) = collector.named("create mail"), collector.named("POST /v1/jobs")
    assert (served.parent_span_id, told(served, "http.response.status_code")) == (create.span_id, (201,))
    assert {told(span, "messaging.system", "messaging.message.id") for span in (create, *attempts)} == {("wheelsched", job_id)}
    assert [told(span, "wheelsched.attempt", "wheelsched.outcome", "error.type") for span in attempts] == [
        (1, "retryable_failure", "ConnectionError"),
        (2, "retryable_failure", "ConnectionError"),
        (3, "succeeded", None),
    ]
    assert [link.span_id for span in attempts for link in span.links] == [create.span_id] * 3
    assert len({span.trace_id for span in (create, *attempts)}) == (1 if parent == "child" else 4)
    assert [span.parent_span_id for span in inner] == [span.span_id for span in attempts]
    assert "not for spans" not in str(collector.spans)


def test_the_node_traces_sampled_calls_and_its_callbacks(make_node: MakeNode, collector: Collector, tmp_path: Path) -> None:
    node = make_node(environment=collector.variables, arguments=("--log-level", "info"))
    sampled = {"traceparent": f"00-{TRACE}-{SPAN}-01"}
    with Http(node.start()) as http:
        for other in ("nonsense", f"00-{TRACE}-{'0' * 16}-01", f"00-{TRACE}-{SPAN}-00"):
            http.post("/v1/jobs", {"queue": "mail"}, traceparent=other)
        http.post("/v1/schedules", {"name": "paid", "job_template": {"queue": "hooks", "target": {"type": "http", "url": collector.url}}})
        http.post("/v1/schedules/paid/runs", {}, **sampled)
        http.post("/v1/backups", {"path": str(tmp_path / "traced")}, **sampled)
        http.post("/v1/backups", {"path": str(tmp_path / "plain")})
    (attempt,), _ = collector.named("process hooks"), collector.named("POST /v1/backups")
    assert sorted(span.name for span in collector.spans) == ["POST /v1/backups", "POST /v1/schedules/{schedule}/runs", "process hooks"]
    assert (attempt.links[0].span_id.hex(), *told(attempt, "wheelsched.outcome", "wheelsched.schedule")) == (SPAN, "succeeded", "paid")
    assert collector.called_with[0].startswith(f"00-{attempt.trace_id.hex()}-{attempt.span_id.hex()}-")
    assert [TRACE in line for line in node.log().splitlines() if "backup_done" in line] == [True, False]


def test_nothing_is_imported_unasked_and_a_missing_extra_is_only_told() -> None:
    program = """
import os, sys, wheelsched.api, wheelsched.executor.process_setup, wheelsched.worker, wheelsched.tracing as tracing
tracing.start_export("off")
assert "opentelemetry" not in sys.modules
sys.modules["opentelemetry"], os.environ["OTEL_TRACES_EXPORTER"] = None, "otlp"
tracing.start_export("missing")
assert not tracing.is_on()
"""
    variables = {name: value for name, value in os.environ.items() if not name.startswith("OTEL_")}
    assert "wheelsched[otel]" in subprocess.check_output([sys.executable, "-c", program], env=variables, text=True)


def test_a_server_span_has_its_url_but_no_lease_token(make_node: MakeNode, collector: Collector) -> None:
    sampled = {"traceparent": f"00-{TRACE}-{SPAN}-01"}
    with Http(make_node(environment=collector.variables).start()) as http:
        http.create()
        (job,) = http.post("/v1/queues/mail:claim", {"wait_s": 30}, **sampled)["jobs"]
        http.post(f"/v1/attempts/{job['lease_token']}:heartbeat", {}, **sampled)
    (claim,), (heartbeat,) = collector.named("POST /v1/queues/{queue}:claim"), collector.named("POST /v1/attempts/{lease_token}:heartbeat")
    assert told(claim, "url.scheme", "url.path") == ("http", "/v1/queues/mail:claim")
    assert told(heartbeat, "url.path") == ("/v1/attempts/REDACTED:heartbeat",)


@pytest.mark.parametrize(
    ("trusted", "name", "result"), [("ca", "IP:127.0.0.1", "SUCCESS"), ("other", "IP:127.0.0.1", "FAILURE"), ("ca", "DNS:other", "FAILURE")]
)
def test_a_collector_s_certificate_is_verified_and_may_come_from_a_plain_authority(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, trusted: str, name: str, result: str
) -> None:
    authorities = {each: Authority(tmp_path, each, is_plain=True) for each in ("ca", "other")}
    with Collector() as server:
        server.socket = authorities["ca"].issue("collector", name).server_context().wrap_socket(server.socket, server_side=True)
        variables = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": server.url.replace("http", "https"),
            "OTEL_EXPORTER_OTLP_CERTIFICATE": authorities[trusted].ca_file,
            "OTEL_EXPORTER_OTLP_TIMEOUT": "60" if result == "SUCCESS" else "0.5",  # a failure is retried for this long
        }
        monkeypatch.setattr(os, "environ", variables)
        Thread(target=server.serve_forever, args=(0.01,), name="collector", daemon=True).start()
        exporter = tracing._exporter("otlp")
        try:
            assert exporter.export([]).name == result
        finally:
            monkeypatch.undo()
            exporter.shutdown()
            server.shutdown()
