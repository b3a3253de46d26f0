"""Runs the single executable in a root file system that has only a few C libraries: no Python and no shell. Run `make binary-test`."""

import fcntl
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import threading
from contextlib import suppress
from datetime import datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

import wheelsched
from tests.e2e.http_calls import Http, wait_until
from tests.formats.story import Caller
from tests.harness.certificates import Authority
from tests.harness.command_workers import command_worker, is_running, lines_of, output_of, wait_finished
from tests.harness.inboxes import chat_server, mail_server
from tests.harness.links import free_ports
from tests.harness.process import NodeProcess
from tests.harness.releases import ROOT
from tests.harness.units import is_restarted
from wheelsched.client import Client
from wheelsched.worker.host import system

pytestmark = pytest.mark.timeout(600)

EXECUTABLE = ROOT / "build/bin/wheelsched"
GLIBC = ("libm.so.6", "libdl.so.2", "libpthread.so.0", "librt.so.1", "libutil.so.1")
# The mounts are private to the process, so nothing has to be unmounted.
ENTER = """root=$1; shift; mount -t proc proc "$root/proc"
for device in null urandom; do mount --bind /dev/$device "$root/dev/$device"; done
exec chroot --userspec=1000:1000 "$root" "$@"
"""


class Machine:
    def __init__(self, root):
        self.root, self.processes, self.log = root, [], root.with_name("log")
        libraries = [Path(path) for path in re.findall(r"/\S+", subprocess.check_output(["ldd", EXECUTABLE], text=True))]
        (libc,) = [path for path in libraries if path.name == "libc.so.6"]
        for path in (*libraries, *map(libc.with_name, GLIBC)):
            self.write(path, path.read_bytes())
        for path, content in {"/wheelsched": EXECUTABLE.read_bytes(), "/etc/hosts": b"127.0.0.1 localhost\n"}.items():
            self.write(path, content)
        for name in ("dev", "proc", "tmp", "data", "backups"):
            (root / name).mkdir()
            os.chown(root / name, 1000, 1000)
        for device in ("null", "urandom"):
            (root / "dev" / device).touch()
        self.cache = root / "tmp/wheelsched-program-1000"

    def write(self, path, content):
        target = self.root / Path(path).relative_to("/")
        target.parent.mkdir(parents=True, exist_ok=True)
        target.write_bytes(content)
        target.chmod(0o755)

    def start(self, line, *, as_process_1=False, **environment):
        command = [
            "unshare",
            "--mount",
            *["--pid", "--fork"] * as_process_1,
            "sh",
            "-ec",
            ENTER,
            "sh",
            self.root,
            "/wheelsched",
            *line.split(),
        ]
        with self.log.open("a") as log:
            options = {"env": {"PATH": os.environ["PATH"], **environment}, "text": True, "start_new_session": True}
            self.processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=log, **options))
        return self.processes[-1]

    def run(self, line, code=0, **environment):
        process = self.start(line, **environment)
        output, _ = process.communicate(timeout=300)
        assert process.returncode == code, output + self.log.read_text()
        return output + self.log.read_text() * bool(code)

    def serve(self, *names, **environment):
        processes = [self.start(f"serve -c /node.yaml --node {name} --json", **environment) for name in names]
        for process in processes:
            assert process.stdout.readline(), self.log.read_text()
        return processes

    def pids(self):
        found = []
        for folder in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                found += [int(folder.name)] * (folder / "root").samefile(self.root)
        return found

    def stop(self, processes, number):
        """Signal only the processes that were started, and wait until their children have gone too."""
        for process in processes:
            process.send_signal(number)
        assert {process.wait(120) for process in processes} == {0 if number == signal.SIGTERM else -number}, self.log.read_text()
        wait_until(lambda: not self.pids(), timeout_s=120, every_s=0.2)


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory):
    """The program's files, which three processes have unpacked at the same time. Unpacking takes longer than most tests."""
    machine = Machine(tmp_path_factory.mktemp("unpacked") / "root")
    for process in [machine.start("version") for _ in range(3)]:
        process.communicate(timeout=300)
        assert process.returncode == 0, machine.log.read_text()
    yield machine.cache
    shutil.rmtree(machine.root)


@pytest.fixture
def machine(tmp_path, unpacked):
    machine = Machine(tmp_path / "root")
    subprocess.run(["cp", "--archive", "--link", unpacked, machine.cache], check=True)
    yield machine
    for pid in machine.pids():
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    for process in machine.processes:
        process.stdout.close()
        process.wait()
    shutil.rmtree(machine.root)
    assert "Traceback" not in machine.log.read_text()


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.bodies.append(self.rfile.read(int(self.headers["Content-Length"])))
        self.send_response(204)
        self.end_headers()


@pytest.fixture
def receiver(machine, tmp_path):
    """An HTTPS server whose authority the machine trusts in the way of Red Hat's distributions. Strict verification rejects it."""
    authority = Authority(tmp_path, is_plain=True)
    machine.write("/etc/pki/tls/certs/ca-bundle.crt", Path(authority.ca_file).read_bytes())
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.issue("receiver", "DNS:localhost").both_file)
    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.socket, server.bodies = context.wrap_socket(server.socket, server_side=True), []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


THREE_NODES = [{"id": f"n{number}", "http": f"127.0.0.{number}:8080", "peer": f"127.0.0.{number}:7080"} for number in (1, 2, 3)]


@pytest.mark.parametrize("cluster", [{"nodes": THREE_NODES}, {"processes": 2}], ids=["three nodes", "two processes"])
def test_jobs_survive_a_kill_a_stop_and_a_restore(machine, receiver, cluster):
    settings = {
        "cluster": cluster | {"group_count": 4},
        "node": {"data_dir": "/data/{id}"},
        "backups": {"url": "file:///backups", "lag_max_s": 4},
        "executor": {"allow_networks": ["127.0.0.0/8"]},
    }
    machine.write("/node.yaml", yaml.safe_dump(settings).encode())
    names, api = [node["id"] for node in cluster.get("nodes", THREE_NODES[:1])], Caller("http://127.0.0.1:8080")

    def create_callback(payload):
        return api.create("hooks", payload, payload=payload, delay_s=3_600, target={"type": "http", "url": url})

    def deliver(job_id, payload):
        api.ok("POST", f"/v1/jobs/{job_id}:run")
        wait_until(lambda: api.ok("GET", f"/v1/jobs/{job_id}")["status"] == "SUCCEEDED", timeout_s=120, every_s=0.2)
        assert payload.encode() in receiver.bodies[-1]

    url, nodes = f"https://localhost:{receiver.server_port}/", machine.serve(*names)
    jobs = {payload: create_callback(payload) for payload in ("first", "killed", "restored")}
    deliver(jobs["first"], "first")
    api.ok("PUT", "/v1/schedules/daily", {"cron": "30 7 * * *", "time_zone": "Europe/Berlin", "job_template": {"queue": "mail"}})
    with Http("http://127.0.0.1:8080") as http:
        assets = re.findall(r'(?:src|href)="([^"#:]+\.(?:js|css))"', http.get("/ui/"))
        assert assets and all(http.get(os.path.join("/ui", asset)) for asset in assets)
        assert http.get("/openapi.json")["info"]["version"] == wheelsched.__version__
    machine.stop(nodes, signal.SIGKILL)

    nodes = machine.serve(*names)
    deliver(jobs["killed"], "killed")
    now = api.ok("POST", "/v1/jobs", {"queue": "mail"})["created_at"]
    wait_until(lambda: (api.ok("GET", "/v1/backups/continuous")["restorable_until"] or "") > now, timeout_s=120, every_s=0.5)
    machine.stop(nodes, signal.SIGTERM)

    for name in names:
        shutil.rmtree(machine.root / "data" / name)
    machine.run("restore file:///backups -c /node.yaml --no-hold")
    nodes = machine.serve(*names)
    deliver(jobs["restored"], "restored")
    assert "Europe/Berlin" in machine.run("schedules get daily")
    machine.stop(nodes, signal.SIGTERM)
    assert len(list(machine.cache.iterdir())) == 1


CRONTAB = """HOME=/data
@every 2s echo $WHEELSCHED_JOB_IDEMPOTENCY_KEY >> steady
@every 2s echo $WHEELSCHED_JOB_IDEMPOTENCY_KEY >> before
@yearly echo $PPID $$ >> long; sleep 600
"""


def install_shell(machine):
    for name in ("sh", "sleep", "env"):
        machine.write(f"/usr/bin/{name}", Path(shutil.which(name)).read_bytes())
    (machine.root / "bin").symlink_to("usr/bin")


@pytest.mark.soak
def test_two_workers_run_a_crontab_through_a_failover_an_edit_and_a_rolling_restart(machine):
    def wait(condition):
        return wait_until(condition, timeout_s=120, every_s=0.3)

    def due_times(name):
        return sorted(datetime.fromisoformat(key.partition("@")[2]) for key in lines_of(machine.root / "data" / name))

    def gaps_s(name):
        return {(later - earlier).total_seconds() for earlier, later in pairwise(due_times(name))}

    def wait_for_runs(name):
        count = len(due_times(name))
        wait(lambda: len(due_times(name)) >= count + 2 and max(gaps_s(name)) <= 2)

    def schedule_of(word):
        return wait(lambda: [each.name for each in client.schedules.list() if word in each.payload["command"]])[0]

    def catch_up(word):
        """Only the latest missed run would start, and an election can outlast these short intervals."""
        client.schedules.set(schedule_of(word), missed_runs="run_all")

    def start_worker():
        count = machine.log.read_text().count("crontab_stored")
        worker = machine.start(f"crontab cron /crontab --lease-s 15 --url {','.join(urls.values())}")
        wait(lambda: machine.log.read_text().count("crontab_stored") > count)
        return worker

    def start_node(name):
        (nodes[name],) = machine.serve(name)
        with Client(urls[name]) as one:
            wait(one.ready)

    install_shell(machine)
    settings = {"cluster": {"nodes": THREE_NODES, "group_count": 1}, "node": {"data_dir": "/data/{id}"}}
    machine.write("/node.yaml", yaml.safe_dump(settings).encode())
    machine.write("/crontab", CRONTAB.encode())
    urls = {node["id"]: f"http://{node['http']}" for node in THREE_NODES}
    nodes = dict(zip(urls, machine.serve(*urls), strict=True))
    with Client(list(urls.values())) as client:
        workers = [start_worker()]
        catch_up("steady")
        catch_up("before")
        workers.append(start_worker())
        wait_for_runs("before")

        leader = wait(lambda: [name for name, url in urls.items() if 0 in Caller(url).ok("GET", "/status")["led"]])[0]
        nodes[leader].kill()
        wait_for_runs("before")
        start_node(leader)

        machine.write("/crontab", CRONTAB.replace("before", "after").encode())
        catch_up("after")
        wait_for_runs("after")

        for name in urls:
            nodes[name].terminate()
            assert nodes[name].wait(120) == 0
            start_node(name)
        for index, worker in enumerate(workers):
            worker.terminate()
            assert worker.wait(120) == 0
            workers[index] = start_worker()
        wait_for_runs("after")
        for word in ("steady", "after"):
            client.schedules.pause(schedule_of(word))
        wait(lambda: not client.jobs.list(status=("QUEUED", "RUNNING", "RETRYING"), queue="cron").items)

        job = client.schedules.run(schedule_of("long"))
        worker_pid, command_pid = map(int, wait(lambda: lines_of(machine.root / "data/long"))[0].split())
        next(worker for worker in workers if worker.pid == worker_pid).kill()
        wait(lambda: not is_running(command_pid))
        job = wait_finished(client, job)
    assert (job.status, job.last_error["type"], len(lines_of(machine.root / "data/long"))) == ("DEAD", "worker_lost", 1)
    assert [gaps_s(name) for name in ("steady", "before", "after")] == [{2}] * 3
    assert due_times("before")[-1] < due_times("after")[0]


def test_as_process_1_exec_reaps_orphans_and_passes_on_none_of_the_executable_s_variables(machine):
    install_shell(machine)
    machine.write("/etc/ssl/cert.pem", b"")
    machine.write("/node.yaml", b"node: {data_dir: /data/n1}\ncluster: {group_count: 2}")
    machine.write("/handler", b"#!/bin/sh\norphan=$(sleep 0.2 & echo $!)\nwhile [ -e /proc/$orphan ]; do sleep 0.1; done\nenv\n")
    machine.serve("n1")
    worker = machine.start("exec mail -- /handler", as_process_1=True, LD_LIBRARY_PATH="/mine", WHEELSCHED_TOKEN="secret")
    with Client("http://127.0.0.1:8080") as client:
        output = output_of(client, client.jobs.wait(client.jobs.create("mail"), timeout_s=120))
    assert [line for line in output if not line.startswith(("WHEELSCHED_JOB_", "PATH=", "PWD="))] == ["LD_LIBRARY_PATH=/mine"]
    os.kill(*system.children(worker.pid), signal.SIGTERM)
    assert worker.wait(120) == 0


def test_commands_enqueue_and_read_while_the_worker_of_a_data_directory_is_down(machine):
    def start_worker():
        count = machine.log.read_text().count("worker_started")
        worker = machine.start("exec mail --data-dir /data/jobs -- /usr/bin/env")
        wait_until(lambda: machine.log.read_text().count("worker_started") > count, timeout_s=120)
        return worker

    install_shell(machine)
    machine.log.touch()
    machine.stop([start_worker()], signal.SIGTERM)
    job_id = json.loads(machine.run("jobs create mail --data-dir /data/jobs --json"))["job_id"]
    assert not machine.pids()
    assert json.loads(machine.run(f"jobs get {job_id} --data-dir /data/jobs --json"))["status"] == "QUEUED"

    # This command's stand-in leaves for the worker, and the command goes on with the worker's node.
    waiting = machine.start(f"jobs wait {job_id} --data-dir /data/jobs")
    wait_until(lambda: len(machine.pids()) > 1, timeout_s=120)
    worker = start_worker()
    assert waiting.wait(120) == 0, machine.log.read_text()
    machine.stop([worker], signal.SIGTERM)


SYSTEM_PROGRAMS = """set -e
PATH=/usr/bin:/bin
curl --version
curl --silent --fail --output /dev/null --write-out '%{http_code}\\n' "$WHEELSCHED_URL/status"
ldd /usr/bin/curl | cut -d '(' -f 1
python3 -c 'import sqlite3, ssl, sys, zlib
print(sys.prefix, ssl.OPENSSL_VERSION, ssl.get_default_verify_paths())
print(*sorted({line.split()[-1] for line in open("/proc/self/maps") if ".so" in line}))'
"""


@pytest.mark.parametrize("kind", ["crontab", "exec"])
def test_commands_use_the_system_s_curl_and_python_with_its_libraries(tmp_path_factory, tmp_path, request, kind):
    """This runs on the host, where those programs are. They must print the same as without a worker."""
    (script := tmp_path / "script").write_text(SYSTEM_PROGRAMS)
    (crontab := tmp_path / "crontab").write_text(f"@yearly sh {script}\n")
    node = NodeProcess(tmp_path / "node")
    request.addfinalizer(node.kill)
    url, arguments = node.start(), [crontab] if kind == "crontab" else ["--", "sh", script]
    worker = command_worker(url, tmp_path / "log", kind, "shop", *arguments, cli=[EXECUTABLE], TMPDIR=str(tmp_path_factory.getbasetemp()))
    with worker, Client(url) as client:
        if kind == "crontab":
            job = client.schedules.run(wait_until(lambda: client.schedules.list().items, timeout_s=120, every_s=0.3)[0].name)
        else:
            job = client.jobs.create("shop")
        output = output_of(client, client.jobs.wait(job, timeout_s=120))
    output = [line for line in output if not line.startswith(("command_starting", "command_succeeded"))]
    assert output == subprocess.check_output(["sh", script], env={**os.environ, "WHEELSCHED_URL": url}, text=True).splitlines()
    assert "200" in output and "libssl" in output[-1]


def test_the_commands_work_or_say_that_they_need_the_python_package(machine):
    assert json.loads(machine.run("version --json"))["missing_modules"] == []
    findings = json.loads(machine.start("doctor --json").communicate(timeout=300)[0])["findings"]
    assert findings[0]["found"].startswith("CPython 3.")
    assert "group_count" in machine.run("config reference")
    assert "_WHEELSCHED_COMPLETE" in machine.run("completion bash")
    for command in ("worker shop.tasks:app", "import celery-beat --app shop", "demo --celery"):
        assert "needs the Python package" in machine.run(command, 2)
        machine.log.write_text("")


def test_a_node_exports_traces(machine, receiver):
    machine.write("/node.yaml", b"node: {data_dir: /data/n1}\ncluster: {group_count: 2}")
    endpoint = {"OTEL_EXPORTER_OTLP_ENDPOINT": f"https://localhost:{receiver.server_port}"}
    nodes = machine.serve("n1", **endpoint, OTEL_EXPORTER_OTLP_CERTIFICATE="/etc/pki/tls/certs/ca-bundle.crt")
    api = Caller("http://127.0.0.1:8080")
    api.call("POST", "/v1/jobs", {"queue": "mail"}, headers={"traceparent": f"00-{'a' * 32}-{'b' * 16}-01"})
    machine.stop(nodes, signal.SIGTERM)
    assert b"/v1/jobs" in b"".join(receiver.bodies), machine.log.read_text()


@pytest.mark.parametrize("cluster", [{}, pytest.param({"nodes": THREE_NODES}, marks=pytest.mark.soak)], ids=["one node", "three nodes"])
def test_nodes_recover_from_a_cleaned_temporary_folder_and_find_fedoras_authorities(machine, receiver, cluster):
    bundle = machine.root / "etc/pki/tls/certs/ca-bundle.crt"
    authority = bundle.read_bytes()
    bundle.unlink()
    settings = {
        "cluster": cluster | {"group_count": 2},
        "node": {"data_dir": "/data/{id}"},
        "executor": {"allow_networks": ["127.0.0.0/8"]},
    }
    machine.write("/node.yaml", yaml.safe_dump(settings).encode())
    names, api = [node["id"] for node in cluster.get("nodes", THREE_NODES[:1])], Caller("http://127.0.0.1:8080")
    nodes = machine.serve(*names)
    assert "no_trusted_authorities" in machine.log.read_text()
    shutil.rmtree(machine.cache)
    assert all(is_restarted(node.wait(120)) for node in nodes) and "were deleted" in machine.log.read_text()
    machine.log.write_text("")  # an import may have failed meanwhile

    if cluster:
        digest = subprocess.check_output(["openssl", "x509", "-hash", "-noout"], input=authority).decode().strip()
        machine.write(f"/etc/pki/tls/certs/{digest}.0", authority)
    else:
        machine.write("/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem", authority)
    machine.serve(*names)
    api.create("hooks", "after", payload="after", target={"type": "http", "url": f"https://localhost:{receiver.server_port}/"})
    wait_until(lambda: receiver.bodies, timeout_s=120)
    assert "no_trusted_authorities" not in machine.log.read_text()


def test_the_watchdogs_signal_writes_the_stacks(machine):
    machine.write("/node.yaml", b"node: {data_dir: /data/n1}\ncluster: {group_count: 2}")
    machine.stop(machine.serve("n1", PYTHONFAULTHANDLER="1"), signal.SIGABRT)
    assert "in run_node" in machine.log.read_text()


def test_a_partial_copy_is_completed_and_only_unused_builds_are_deleted(machine):
    shutil.rmtree(machine.cache)
    interrupted = machine.start("version")
    wait_until(lambda: list(machine.cache.glob("*/_internal")), timeout_s=120)
    interrupted.kill()
    machine.run("version")
    (copy,) = machine.cache.iterdir()
    for name in ("build-unused", "build-running"):
        (machine.cache / name).mkdir()
    running = os.open(machine.cache / "build-running", os.O_RDONLY)
    fcntl.flock(running, fcntl.LOCK_SH)
    (copy / "_internal/base_library.zip").unlink()
    machine.run("version")
    os.close(running)
    assert {path.name for path in machine.cache.iterdir()} == {copy.name, "build-running"}


def test_an_unusable_directory_and_a_damaged_download_are_named(machine):
    assert "set TMPDIR to a writable directory" in machine.run("version", 1, TMPDIR="/etc")
    shutil.rmtree(machine.cache)
    machine.cache.mkdir()
    assert "cannot trust the owner" in machine.run("version", 1)
    machine.write("/wheelsched", EXECUTABLE.read_bytes()[:-100])
    assert "this executable is damaged" in machine.run("version", 1, TMPDIR="/data")


def test_a_check_delivers_through_apprise_s_plugins(machine):
    with mail_server() as mail, chat_server() as chat:
        machine.write("/urls", f"{mail.url}\n{chat.url}\n".encode())
        machine.run(f"check --url http://127.0.0.1:{free_ports(1)[0]} --confirm 0 --state /data/check.json --notify-file /urls", code=5)
    assert "no node is available" in mail.text and "no node is available" in chat.text
