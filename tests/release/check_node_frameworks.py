"""Builds the examples of `docs/guides/typescript.md` for production, and runs them unedited against a real node.

`.ci/node-frameworks` installs the frameworks and the packed SDK in the folder `NODE_FRAMEWORKS`, and each section of the page becomes a
project inside it. The examples listen on port 3000, which is free in the network namespace of the tests.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sysconfig
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.e2e.http_calls import Http, wait_until
from tests.harness.isolation import interfaces_up
from tests.harness.pages import ROOT
from tests.harness.process import NodeProcess
from tests.harness.typescript import run
from tests.support.receiver_examples import BAD_SECRETS, files_in_section
from wheelsched.client import Client
from wheelsched.webhooks import signed

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.timeout(900)]

PAGE = ROOT / "docs/guides/typescript.md"
SHOP = Path(__file__).with_name("node_frameworks")
URL = "http://127.0.0.1:3000"
TARGET = {"type": "http", "url": f"{URL}/paid"}
PATIENCE_S = 90
COMPILER_OPTIONS = {"strict": True, "module": "nodenext", "target": "es2026", "outDir": "dist", "skipLibCheck": True, "types": ["node"]}
DECORATORS = {"experimentalDecorators": True, "emitDecoratorMetadata": True}

PAYLOADS = [{"order": 4711}, [1, 2], "paid", 47.11, True, None, {"name": "Zoë 🎉", "text": "a\u2028b\x00"}]
TEXTS = {
    "text/plain; charset=utf-8": "Zoë has paid\r\n",
    "application/x-www-form-urlencoded": "order=4711&name=Zo%C3%AB",
    "application/xml": "<order>4711</order>",
    "application/json": "{ not JSON",
}
# It is not UTF-8, and is above the default limits of Express and Fastify.
BINARY = bytes(range(256)) * 8192
LARGE_PAYLOAD = {"text": "x" * 200_000}
ENQUEUE_LARGE_PAYLOAD = """
const client = new (require("wheelsched").Client)();
client.jobs.create("hooks", { text: "x".repeat(200_000) }, { target: JSON.parse(process.argv[1]) }).then((job) => console.log(job.jobId));
"""


class Project(NamedTuple):
    framework: str
    folder: Path
    container_command: list[str]


class Application:
    """A running project, whose output goes to a file."""

    def __init__(self, process, output_path):
        self.process, self._output_path = process, output_path

    @property
    def output(self):
        return self._output_path.read_text()

    def events(self):
        return [json.loads(line) for line in re.findall(r"^shop: (.*)\n", self.output, re.MULTILINE)]

    def event_names(self):
        return [event["event"] for event in self.events()]


@pytest.fixture(scope="module", autouse=True)
def installation():
    assert interfaces_up() == ["lo"], "these tests need a network namespace"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("NEXT_TELEMETRY_DISABLED", "1")
        patch.setenv("npm_config_update_notifier", "false")
        patch.setenv("PATH", sysconfig.get_path("scripts"), prepend=os.pathsep)
        patch.delenv("SIGNING_SECRET", raising=False)
        yield Path(os.environ["NODE_FRAMEWORKS"])


def write_project(folder, files):
    shutil.rmtree(folder, ignore_errors=True)
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    (folder / "node_modules").symlink_to("../node_modules")


@pytest.fixture(scope="module", params=["Express", "Fastify", "NestJS", "Next.js"])
def project(request, installation):
    framework = request.param
    ((start, command),) = re.findall(rf"^\| [^|]*{framework}[^|]* \| `(.*)` \| `(.*)` \|$", PAGE.read_text(), re.MULTILINE)
    files = files_in_section(PAGE, "Shared files") | files_in_section(PAGE, framework) | {"shop.ts": (SHOP / "shop.ts").read_text()}
    if framework == "Next.js":
        files["shop.ts"] = files["shop.ts"].replace('"./client.js"', '"./client"')
    else:
        files["tsconfig.json"] = json.dumps({"compilerOptions": COMPILER_OPTIONS | (DECORATORS if framework == "NestJS" else {})})
    if framework == "NestJS":
        files["shop.module.ts"] = (SHOP / "shop.module.ts").read_text()
    scripts = {"build": "next build" if framework == "Next.js" else "tsc", "start": start}
    files["package.json"] = json.dumps({"private": True, "type": "module", "scripts": scripts})
    folder = installation / framework.lower().replace(".", "")
    write_project(folder, files)
    run("nice", "npm", "run", "build", cwd=folder, timeout_s=800)
    return Project(framework, folder, json.loads(command))


@pytest.fixture
def client(tmp_path, monkeypatch):
    """A client of a new node, whose URL the applications find in their environment."""
    node = NodeProcess(tmp_path / "node")
    try:
        monkeypatch.setenv("WHEELSCHED_URL", node.start())
        with Client(node.url) as client:
            yield client
    finally:
        node.kill()
    assert node.log_faults() == []


@pytest.fixture
def secret(client):
    return client.signing_secrets.get("127.0.0.1")[0].secret


def is_listening():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", 3000)) == 0


@contextmanager
def running(project, tmp_path, *, secret=None, launcher=(), command=None):
    """Start a project in production mode, and kill all of its processes afterwards."""
    output_path = tmp_path / "output"
    environment = os.environ | {"NODE_ENV": "production", "FINISH_FILE": str(tmp_path / "finish")}
    if secret is not None:
        environment["SIGNING_SECRET"] = secret
    arguments = [*launcher, *(command or project.container_command)]
    with output_path.open("w") as output:
        process = subprocess.Popen(arguments, cwd=project.folder, env=environment, stdout=output, stderr=output, start_new_session=True)
    application = Application(process, output_path)
    try:
        wait_until(lambda: is_listening() or process.poll() is not None, timeout_s=PATIENCE_S)
        assert process.poll() is None
        yield application
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        print(application.output[-5000:])
        wait_until(lambda: not is_listening())


def finish_a_job_after(send_signal, application, client, tmp_path, closing="worker-first"):
    """Send a signal while a job runs, and check that the job finishes once, that no other starts, and that the process exits."""
    with Http(URL) as http:
        job_id = http.post("/mails", {"to": closing})["id"]
    wait_until(lambda: application.events() and client.queues.get("mail").waiting_workers, timeout_s=PATIENCE_S)
    send_signal()
    wait_until(lambda: not client.queues.get("mail").waiting_workers, timeout_s=PATIENCE_S)
    later = client.jobs.create("mail", {"to": "the next worker"})
    (tmp_path / "finish").touch()

    assert application.process.wait(PATIENCE_S) == 0
    job = client.jobs.get(job_id)
    assert (job.status, job.attempt, job.result) == ("SUCCEEDED", 1, f"sent to {closing}")
    assert application.event_names() == ["mail started", "mail sent", "database closed"]
    assert [receipt.payload for receipt in client.jobs.list(queue="receipts")] == [closing]
    assert client.jobs.get(later.job_id).status == "QUEUED"
    assert not is_listening()
    assert not re.search(r"wheelsched: |Warning|Error", application.output)


@pytest.mark.parametrize("closing", ["worker-first", "client-first", "handler"])
def test_sigterm_lets_a_job_finish_once_and_the_process_exits(project, client, tmp_path, closing):
    with running(project, tmp_path) as application:
        finish_a_job_after(application.process.terminate, application, client, tmp_path, closing)


@pytest.mark.parametrize("kill", [os.kill, os.killpg], ids=["npm alone", "process group"])
def test_sigterm_lets_a_job_finish_under_npm_start(project, client, tmp_path, kill):
    with running(project, tmp_path, command=["npm", "start"]) as application:
        finish_a_job_after(lambda: kill(application.process.pid, signal.SIGTERM), application, client, tmp_path)


def test_sigterm_lets_a_job_finish_in_the_first_process_of_a_container(project, client, tmp_path):
    """Linux ignores a signal for which process 1 has no handler."""
    with running(project, tmp_path, launcher=["unshare", "--map-root-user", "--pid", "--fork"]) as application:
        first_pid = int(run("pgrep", "--parent", str(application.process.pid), cwd=tmp_path))
        finish_a_job_after(lambda: os.kill(first_pid, signal.SIGTERM), application, client, tmp_path)


def test_an_idle_application_exits_at_sigterm(project, client, tmp_path):
    client.queues.put("mail")
    with running(project, tmp_path) as application:
        wait_until(lambda: client.queues.get("mail").waiting_workers, timeout_s=PATIENCE_S)
        application.process.terminate()
        assert application.process.wait(PATIENCE_S) == 0


def test_the_receiver_accepts_every_kind_of_body(project, client, secret, tmp_path):
    def create(payload=None, **options):
        return client.jobs.create("hooks", payload, **{"target": TARGET, "retry": {"max_attempts": 1}, **options}).job_id

    def sha256(body):
        return hashlib.sha256(body).hexdigest()

    with running(project, tmp_path, secret=secret) as application:
        client.sinks.put("paid", TARGET["url"], types=["succeeded"])
        expected = {create(payload): ("payload", payload) for payload in [*PAYLOADS, LARGE_PAYLOAD]}
        expected[run("node", "-e", ENQUEUE_LARGE_PAYLOAD, json.dumps(TARGET), cwd=project.folder).strip()] = ("payload", LARGE_PAYLOAD)
        for content_type, text in [*TEXTS.items(), ("text/plain", "")]:
            expected[create(target=TARGET | {"body": text, "headers": {"Content-Type": content_type}})] = ("sha256", sha256(text.encode()))
        expected[create(payload_ref=client.put_blob(BINARY))] = ("sha256", sha256(BINARY))

        for job_id, (field, value) in expected.items():
            assert client.jobs.wait(job_id, timeout_s=PATIENCE_S).status == "SUCCEEDED"
            assert [event[field] for event in application.events() if event["key"].startswith(job_id)] == [value]

        def jobs_in_batches():
            batches = [event["payload"] for event in application.events() if event["key"].partition("@")[0] not in expected]
            return set(re.findall(r"job_\w+", json.dumps(batches)))

        wait_until(lambda: jobs_in_batches() >= expected.keys(), timeout_s=PATIENCE_S)


def status_of(body, secret):
    """Send the number 1 with a signature of `body`, and return the response's status."""
    with Http(URL) as http:
        return http.call("POST", "/paid", 1, headers=signed(body, idempotency_key="k", at_s=int(time.time()), secrets=[secret])).status


def test_the_receiver_rejects_a_forged_request(project, secret, tmp_path):
    with running(project, tmp_path, secret=secret) as application, Http(URL) as http:
        assert [status_of(b"2", secret), status_of(b"1", "whsec_b3RoZXI="), http.call("POST", "/paid", 1).status] == [401] * 3
        assert application.events() == []
        assert status_of(b"1", secret) == 204


@pytest.mark.parametrize("bad_secret", BAD_SECRETS.values(), ids=BAD_SECRETS)
def test_the_receiver_returns_503_and_logs_the_cause_if_its_secret_is_unusable(project, secret, tmp_path, bad_secret):
    with running(project, tmp_path, secret=bad_secret) as application:
        assert status_of(b"1", secret) == 503
        assert "invalid signing secret" in application.output and application.events() == []


def test_a_job_waits_until_the_receiver_has_its_secret(project, client, secret, tmp_path):
    """The job is alone and is retried at once, so it uses as many attempts as a job can before the circuit breaker opens."""
    with running(project, tmp_path) as application:
        job = client.jobs.create("hooks", {"order": 4711}, target=TARGET, retry={"initial_backoff_s": 0.01, "max_backoff_s": 0.01})
        wait_until(lambda: application.output.count("rejected a callback") > job.retry["max_attempts"], timeout_s=PATIENCE_S)
        # The receiver logs before it responds, and killing it during a request would use the job's last attempt.
        client.queues.pause("hooks")
        wait_until(lambda: client.jobs.get(job.job_id).status != "RUNNING", timeout_s=PATIENCE_S)
    with running(project, tmp_path, secret=secret) as application:
        client.queues.resume("hooks")
        assert client.jobs.wait(job, timeout_s=PATIENCE_S).status == "SUCCEEDED"
        assert [event["payload"] for event in application.events()] == [{"order": 4711}]


@pytest.mark.parametrize("project", ["Next.js"], indirect=True)
def test_a_route_recognises_the_errors_of_a_client_from_another_bundle(project, client, tmp_path):
    job = client.jobs.create("mail", {"to": "ada"}, delay_s=3600)
    with running(project, tmp_path), Http(URL) as http:
        wait_until(lambda: client.queues.get("mail").waiting_workers, timeout_s=PATIENCE_S)
        assert http.get(f"/mails?id={job.job_id}") == {"status": "SCHEDULED"}
        assert http.call("GET", f"/mails?id=job_{'0' * 32}").status == 404


@pytest.mark.parametrize("has_fake_timers", [False, True], ids=["real timers", "fake timers"])
def test_the_jest_example_passes_and_exits(installation, has_fake_timers):
    folder = installation / "jest"
    settings = {"fakeTimers": {"enableGlobally": has_fake_timers}, "cacheDirectory": "cache"}
    write_project(folder, files_in_section(PAGE, "Testing with Jest") | {"package.json": json.dumps({"jest": settings})})
    report = json.loads(run("node_modules/.bin/jest", "--json", cwd=folder))
    assert (report["numPassedTests"], report["numTotalTests"]) == (1, 1)
