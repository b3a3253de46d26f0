"""Every receiver in the manual and the examples returns 503 if its secret is unusable, and 401 only for an invalid signature.

`.ci/node-frameworks` also runs the function of `docs/guides/typescript.md` inside each framework.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
import time
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from http_calls import Http, wait_until

from examples.billing.stand_in import StandIn
from tests.harness.links import free_ports
from tests.harness.pages import ROOT, all_blocks_of
from tests.harness.typescript import SDK, need_node, run
from tests.support.receiver_examples import BAD_SECRETS, files_in_section
from wheelsched.client import Client
from wheelsched.webhooks import signed

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(600)]

SECRET = "whsec_dGVzdA=="
BODY = '{"to": "ada", "reference": "invoice-1", "cents": 900}'
# The status for a correctly signed request, by the receiver's secret.
STATUSES = dict.fromkeys(BAD_SECRETS.values(), 503) | {"whsec_b3RoZXI=": 401, SECRET: 204}

# For each section of the guide, its file, and an expression that calls the receiver and gives the status.
TYPESCRIPT_RECEIVERS = {
    "Shared files": ("receive.ts", "await receive(Buffer.from(body), headers, async () => {})"),
    "Verify a callback": ("receiver.mts", "(await receive(new Request(url, { method: 'POST', body, headers }), secret)).status"),
}
TYPESCRIPT_CALLER = """
for (const secret of JSON.parse(process.argv[2])) {
  const { url, body, headers } = JSON.parse(process.argv[3]);
  if (secret === null) delete process.env.SIGNING_SECRET;
  else process.env.SIGNING_SECRET = secret;
  console.log("status", STATUS);
}
"""


def headers_for(body):
    return signed(body.encode(), idempotency_key="k", at_s=int(time.time()), secrets=[SECRET])


def status_from(url, path, body=BODY):
    with Http(url) as receiver:
        return receiver.call("POST", path, body.encode(), headers_for(body)).status


def set_secret(monkeypatch, secret):
    monkeypatch.delenv("SIGNING_SECRET", raising=False)
    if secret is not None:
        monkeypatch.setenv("SIGNING_SECRET", secret)


def python_receiver():
    (block,) = [block for block in all_blocks_of(ROOT / "docs/guides/callbacks.md") if block.language == "python"]
    names = {}
    exec(block.text, names)
    return names["receive"]


@pytest.mark.parametrize(("secret", "status"), STATUSES.items())
def test_the_python_receiver_blames_the_right_side(monkeypatch, caplog, secret, status):
    set_secret(monkeypatch, secret)
    assert python_receiver()(BODY.encode(), headers_for(BODY)) == status
    assert ("invalid signing secret" in caplog.text) == (status == 503)


@pytest.mark.parametrize(("secret", "status"), STATUSES.items())
def test_the_billing_examples_receiver_blames_the_right_side(tmp_path, secret, status):
    with StandIn(tmp_path / "provider.sqlite3", secret or "").serving() as url:
        assert status_from(url, "/webhooks/1") == status


@pytest.mark.parametrize("section", TYPESCRIPT_RECEIVERS)
def test_the_typescript_receivers_blame_the_right_side(tmp_path, section):
    need_node()
    name, call = TYPESCRIPT_RECEIVERS[section]
    source = files_in_section(ROOT / "docs/guides/typescript.md", section)[name]
    (tmp_path / name).write_text(source + TYPESCRIPT_CALLER.replace("STATUS", call))
    options = ("--bundle", "--platform=node", "--format=esm", f"--alias:wheelsched={SDK}/src/webhooks.ts", "--outfile=bundle.mjs")
    run(SDK / "node_modules/.bin/esbuild", name, *options, cwd=tmp_path)
    request = {"url": "http://localhost/paid", "body": BODY, "headers": headers_for(BODY)}
    lines = run("node", "bundle.mjs", json.dumps(list(STATUSES)), json.dumps(request), cwd=tmp_path).splitlines()
    assert [int(line.split()[1]) for line in lines if line.startswith("status ")] == list(STATUSES.values())


@pytest.mark.parametrize("language", ["go", pytest.param("java", marks=pytest.mark.soak)])
def test_the_go_and_java_receivers_blame_the_right_side_and_accept_a_large_body(node, tmp_path, monkeypatch, language):
    source, build, command = {
        "go": ("main.go", ["env", f"GOCACHE={ROOT}/build/go-cache", "GOPROXY=off", "CGO_ENABLED=0", "go", "build"], ["./main"]),
        "java": ("Shop.java", ["javac", "-J-XX:TieredStopAtLevel=1"], ["java", "-XX:TieredStopAtLevel=1", "Shop"]),
    }[language]
    if not shutil.which({"go": "go", "java": "javac"}[language]):
        pytest.skip(f"needs the compiler for {language}; see .ci/install-tools")
    (port,) = free_ports(1)
    example = (ROOT / "docs/examples/callbacks" / source).read_text()
    (tmp_path / source).write_text(example.replace("9000", str(port)))
    run(*build, source, cwd=tmp_path)
    large_body = json.dumps("x" * 2_000_000)

    def status_once_listening():
        assert program.poll() is None
        try:
            return status_from(f"http://127.0.0.1:{port}", "/paid", large_body)
        except ConnectionRefusedError:
            return None

    for secret, status in (STATUSES | {SECRET: 200}).items():
        set_secret(monkeypatch, secret)
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"WHEELSCHED_URL": node.url}, stdout=subprocess.DEVNULL) as program:
            try:
                assert wait_until(status_once_listening, timeout_s=120) == status, secret
            finally:
                program.kill()


@contextmanager
def serving(receive):
    """Serve a receiver on loopback, and yield its URL and the list of the statuses that it has returned."""
    statuses = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            statuses.append(receive(self.rfile.read(int(self.headers["Content-Length"])), dict(self.headers)))
            self.send_response(statuses[-1])
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/paid", statuses
        finally:
            server.shutdown()


def test_a_job_outlasts_its_attempts_while_the_receiver_has_no_secret(node, monkeypatch):
    set_secret(monkeypatch, None)
    with serving(python_receiver()) as (url, statuses), Client(node.url) as client:
        job = client.jobs.create("hooks", {}, target={"type": "http", "url": url}, retry={"initial_backoff_s": 0.01, "max_backoff_s": 0.01})
        wait_until(lambda: len(statuses) > job.retry["max_attempts"] or client.jobs.get(job.job_id).status == "DEAD", timeout_s=120)
        set_secret(monkeypatch, client.signing_secrets.get("127.0.0.1")[0].secret)
        assert client.jobs.wait(job, timeout_s=120).status == "SUCCEEDED"
