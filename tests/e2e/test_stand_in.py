"""While no worker runs, any other Python program starts a stand-in, which accepts and shows jobs but starts none."""

import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest
from http_calls import wait_until
from own_node_machine import PATIENCE_S, TASKS, WORKER, Machine, echo, wait_gone

from sdk.python.sources import sdk_files
from tests.harness.inboxes import chat_server
from tests.harness.links import free_ports
from tests.harness.releases import FORMAT_OF_RELEASE, RELEASES, ROOT, release_tree
from tests.harness.typescript import install_packed, need_node
from wheelsched.client import Client, stand_in
from wheelsched.client.node_socket import is_listening
from wheelsched.core.data_dir_locks import has_node
from wheelsched.core.data_dirs import NODE_MODULE
from wheelsched.core.errors import Unavailable
from wheelsched.model.formats import NEWEST_FORMAT
from wheelsched.worker.host import system

pytestmark = [pytest.mark.blocking_allowed, pytest.mark.linux, pytest.mark.timeout(900)]

UNSHARE = ["unshare", *(["--map-root-user"] if os.geteuid() else []), "--pid", "--fork", "--kill-child", "--mount-proc"]
GUNICORN = ("-m", "gunicorn", "--preload", "--timeout", "0", "--graceful-timeout", "120", "enqueueing_site")
MAIL = """
@app.task("mail")
def mail(job):
    with open("sent", "a") as file:
        print(job.payload, file=file)
"""
ENQUEUE = """
import sys
from wheelsched.client import Client
print(Client(enqueue_timeout_s=120, retries=0, timeout_s=120).jobs.create(sys.argv[1]).job_id, "is stored", flush=True)
"""
ENQUEUE_AND_STAY = ENQUEUE + "import time; time.sleep(900)"


def settings_of(folder):
    """Return the variables that the shared machine's workers get."""
    backups = {"WHEELSCHED_BACKUPS__URL": f"file://{folder}/backups", "WHEELSCHED_BACKUPS__LAG_MAX_S": "4"}
    return backups | {"WHEELSCHED_EXECUTOR__ALLOW_NETWORKS": "[127.0.0.0/8]"}


def deploy(folder, **variables):
    """Return a machine on which a worker has run and stopped."""
    machine = Machine(folder, WHEELSCHED_DATA_DIR=str(folder / "jobs"))
    (folder / "tasks.py").write_text(TASKS + MAIL)
    shutil.copy(Path(__file__).with_name("programs") / "enqueueing_site.py", folder)
    machine.run(*WORKER, "--schedules", "sync", **variables)
    return machine


@pytest.fixture(scope="module")
def deployed(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stand_in")
    return deploy(folder, **settings_of(folder))


@pytest.fixture
def machine(deployed):
    """The machine that most tests share. Each uses queues of its own, and leaves no process."""
    with closing(deployed):
        yield deployed
    wait_until(lambda: not nodes_of(deployed), timeout_s=PATIENCE_S)


@pytest.fixture(scope="module")
def node_project(tmp_path_factory):
    need_node()
    install_packed(project := tmp_path_factory.mktemp("typescript"))
    return {"NODE_PATH": str(project / "node_modules")}


def nodes_of(machine):
    """Return the node processes of the machine's directory, in any container."""
    found = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            found += [process] * ({NODE_MODULE, str(machine.data_dir)} <= set(process.cmdline()))
    return found


def only_node_under(machine, program):
    """Wait until the directory's only node descends from `program`, and return it."""

    def find():
        nodes = nodes_of(machine)
        return len(nodes) == 1 and system.identify(nodes[0].pid) in system.process_tree([program.pid]) and nodes[0]

    return wait_until(find, timeout_s=PATIENCE_S, every_s=0.2)


def hold_stand_in(machine, queue, **variables):
    """Start a program that enqueues a job and stays."""
    machine.wait_for(program := machine.start("-c", ENQUEUE_AND_STAY, queue, **variables), "is stored")
    return program


def stop(program, number=signal.SIGTERM):
    program.send_signal(number)
    assert program.wait(PATIENCE_S) == 0, program.log.read_text()


def count_jobs(machine, queue):
    with machine.client() as client:
        return len(list(client.jobs.iterate(queue=queue)))


def start_count(machine):
    log = machine.data_dir / ".worker/log"
    return log.read_text().count("starting a stand-in") if log.exists() else 0


class Site:
    def __init__(self):
        (self.port,) = free_ports(1)
        self.address = f"127.0.0.1:{self.port}"

    def wait_listening(self):
        def is_open():
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.port)):
                return True

        wait_until(is_open, timeout_s=PATIENCE_S)

    def get(self, path):
        with urlopen(f"http://{self.address}{path}", timeout=3 * PATIENCE_S) as response:
            return response.read().decode()


@contextmanager
def steady_traffic(site, queue):
    """Enqueue increasing numbers during the block. Yield the list of those that have succeeded, and raise if one has failed."""
    numbers, stopping = [], threading.Event()

    def send():
        for number in itertools.count():
            site.get(f"/{queue}/{number}")
            numbers.append(number)
            if stopping.wait(0.1):
                return

    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield numbers
        finally:
            stopping.set()
            sending.result()


ASYNC_SCRIPT = """
import asyncio
from wheelsched.client import AsyncClient

async def main():
    asyncio.get_running_loop().slow_callback_duration = float("inf")  # On a busy machine, any callback can be reported as slow.
    async with AsyncClient(timeout_s=120, enqueue_timeout_s=120) as client:
        jobs = await asyncio.gather(*(client.jobs.create("scripts") for _ in range(3)))
        assert (await client.jobs.get(jobs[0].job_id)).status == "QUEUED"

asyncio.run(main())
"""
APPLICATION_TEST = """
from wheelsched.client import Client

def test_it():
    with Client(timeout_s=120, enqueue_timeout_s=120) as client:
        assert client.jobs.get(client.jobs.create("scripts").job_id).status == "QUEUED"
"""


def test_a_script_a_test_run_and_a_command_enqueue_and_read_and_leave_no_process(machine):
    (machine.folder / "test_application.py").write_text(APPLICATION_TEST)
    assert machine.run("-X", "dev", "-W", "error", "-c", ASYNC_SCRIPT) == ""
    assert not nodes_of(machine)
    output = machine.run("-m", "pytest", "-q", "-W", "error", "test_application.py", PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", PYTEST_ADDOPTS="")
    assert "1 passed" in output and "warning" not in output.lower()
    assert not nodes_of(machine)
    assert machine.run("-m", "wheelsched", "jobs", "list", "--queue", "scripts", "--json").count('"job_id"') == 4
    assert not nodes_of(machine)

    count = start_count(machine)
    completion = "from wheelsched.cli import completion as c; c.PATIENCE_S = 120; from wheelsched.cli import main; main()"
    words = {"_WHEELSCHED_COMPLETE": "bash_complete", "COMP_WORDS": "wheelsched queues get s", "COMP_CWORD": "3"}
    assert "scripts" not in machine.run("-c", completion, **words)
    assert start_count(machine) == count


INHERITANCE = """
import os, socket
listener, (reader, writer) = socket.create_server(("127.0.0.1", 0)), os.pipe()
for descriptor in (listener.fileno(), writer):
    os.set_inheritable(descriptor, True)
"""
NOTHING_IS_KEPT = """
address = listener.getsockname()
listener.close()
socket.create_server(address).close()
os.close(writer)
os.set_blocking(reader, False)
assert os.read(reader, 1) == b""
print("nothing is kept", flush=True)
import time; time.sleep(900)
"""


def test_a_stand_in_uses_the_workers_settings_fires_schedules_starts_nothing_and_ends_with_its_killed_starter(machine):
    others = {"WHEELSCHED_BACKUPS__URL": f"file://{machine.folder}/wrong", "WHEELSCHED_HTTP__PORT": "not a port"}
    program = machine.start("-c", INHERITANCE + ENQUEUE + NOTHING_IS_KEPT, "kept", **others)
    machine.wait_for(program, "nothing is kept")
    node = only_node_under(machine, program)
    with machine.client() as client, chat_server() as receiver:
        url = f"http://127.0.0.1:{receiver.server_address[1]}/"
        callback = json.loads(client.request("POST", "/v1/jobs", {"queue": "hooks", "target": {"type": "http", "url": url}}))
        client.schedules.put("tick", "ticks", every_s=1)
        wait_until(lambda: len(client.jobs.list(queue="ticks", status="QUEUED").items) >= 2, timeout_s=PATIENCE_S, every_s=0.2)
        client.schedules.delete("tick")

        def backed_up_until():
            return json.loads(client.request("GET", "/v1/backups/continuous"))["restorable_until"] or ""

        wait_until(lambda: backed_up_until() > callback["created_at"], timeout_s=PATIENCE_S, every_s=0.2)
        assert not (machine.folder / "wrong").exists()
        assert (client.jobs.get(callback["job_id"]).status, receiver.text) == ("QUEUED", "")
        assert not [child for child in node.children() if "wheelsched.executor" in child.cmdline()]
    with Client(data_dir=machine.data_dir, retries=0) as client, pytest.raises(Unavailable, match="no Python worker is running"):
        client.request("POST", "/v1/queues/kept:claim", {})

    os.killpg(program.pid, signal.SIGKILL)
    wait_gone(system.identify(node.pid))
    assert count_jobs(machine, "kept") == 1


GEVENT = """
from gevent import monkey
monkey.patch_all(thread=False)
import gevent, os, sys, threading, time
from wheelsched.client import Client

client = Client(timeout_s=120, enqueue_timeout_s=120)
enqueue = lambda: client.jobs.create("green")
threads = [threading.Thread(target=lambda: gevent.joinall([gevent.spawn(enqueue) for _ in range(2)], raise_error=True)) for _ in range(2)]
size = lambda: os.path.getsize("jobs/.worker/log") if os.path.exists("jobs/.worker/log") else 0
before = size()
for thread in threads:
    thread.start()
while size() == before:
    time.sleep(0.001)
if not (pid := os.fork()):
    enqueue()
    sys.exit()
assert os.waitpid(pid, 0)[1] == 0
for thread in threads:
    thread.join()
enqueue()
print(len(client.jobs.list(queue="green").items), "jobs are stored")
"""


def test_greenlets_threads_and_a_fork_during_the_start_share_one_stand_in(machine):
    count = start_count(machine)
    assert "6 jobs are stored" in machine.run("-c", GEVENT)
    assert (start_count(machine), nodes_of(machine)) == (count + 1, [])


def test_no_request_fails_while_a_worker_starts_stops_and_is_killed_and_gunicorn_reloads(machine):
    site, count = Site(), start_count(machine)
    web = machine.start(*GUNICORN, "--workers", "8", "--bind", site.address)
    site.wait_listening()
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(site.get, ["/first/0?8"] * 8))) == 8
    assert (len(nodes_of(machine)), start_count(machine), count_jobs(machine, "first")) == (1, count + 1, 8)

    def wait_for_requests():
        sent_count = len(numbers)
        wait_until(lambda: len(numbers) > sent_count + 2, timeout_s=PATIENCE_S)

    def start_worker():
        machine.wait_for(worker := machine.start_worker(**settings_of(machine.folder)), "worker_started")
        only_node_under(machine, worker)
        wait_for_requests()
        return worker

    with steady_traffic(site, "mail") as numbers:
        stop(start_worker())
        node = only_node_under(machine, web)
        web.send_signal(signal.SIGHUP)
        wait_gone(system.identify(node.pid))
        wait_for_requests()

        worker = start_worker()
        with machine.client() as client:  # A job that is running when its worker is killed would rightly run again.
            client.queues.pause("mail")
            wait_until(lambda: not client.jobs.list(queue="mail", status="RUNNING").items, timeout_s=PATIENCE_S)
        worker.kill()
        only_node_under(machine, web)
        wait_for_requests()
        worker = start_worker()

    # As a service manager does, signal every process of the web server.
    node, tree = only_node_under(machine, worker), system.process_tree([web.pid])
    for process in tree:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)
    assert web.wait(PATIENCE_S) == 0
    with machine.client() as client:
        client.queues.resume("mail")
        wait_until(lambda: len(list(client.jobs.iterate(queue="mail", status="SUCCEEDED"))) == len(numbers), timeout_s=PATIENCE_S)
    assert nodes_of(machine) == [node]
    assert sorted(map(int, (machine.folder / "sent").read_text().split())) == numbers


def test_check_reports_a_stopped_worker_instead_of_standing_in_for_it(machine):
    assert "Problem unavailable" in machine.run("-m", "wheelsched", "check", code=5)


def test_uwsgi_starts_a_stand_in_and_a_signal_to_all_its_processes_leaves_none(machine):
    if shutil.which("uwsgi") is None:
        pytest.skip("needs uwsgi; see .ci/install-tools")
    site = Site()
    options = f"--master --processes 2 --die-on-term --need-app --module enqueueing_site --http-socket {site.address}".split()
    web = machine.start_program("uwsgi", *options, "--virtualenv", sys.prefix)
    site.wait_listening()
    with ThreadPoolExecutor(2) as pool:
        assert len(set(pool.map(site.get, ["/uwsgi/0?2"] * 2))) == 2
    only_node_under(machine, web)
    tree = system.process_tree([web.pid])
    for process in tree:
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGTERM)
    for process in tree:
        wait_gone(process)
    socket.create_server(("127.0.0.1", site.port)).close()
    assert not nodes_of(machine)


def test_the_node_moves_between_two_containers_whose_first_processes_stop_cleanly(machine):
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        pytest.skip("cannot create a PID namespace")

    def stop_container(container):
        os.kill(*system.children(container.pid), signal.SIGTERM)
        assert container.wait(PATIENCE_S) == 0, container.log.read_text()

    site = Site()
    web = machine.start_program(*UNSHARE, sys.executable, *GUNICORN, "--bind", site.address)
    site.wait_listening()
    with steady_traffic(site, "echo") as numbers:
        only_node_under(machine, web)
        worker = machine.start_program(*UNSHARE, sys.executable, *WORKER, **settings_of(machine.folder))
        machine.wait_for(worker, "worker_started")
        only_node_under(machine, worker)
        stop_container(worker)
        only_node_under(machine, web)
    assert count_jobs(machine, "echo") == len(numbers)
    assert sum(child.status() == psutil.STATUS_ZOMBIE for child in psutil.Process(web.pid).children(recursive=True)) <= 1
    stop_container(web)

    # The shell lists the processes that are left in its container.
    script = '"$0" -c "$1" shell && echo /proc/[0-9]*'
    shell = machine.start_program(*UNSHARE, "sh", "-c", script, sys.executable, ENQUEUE)
    assert shell.wait(PATIENCE_S) == 0
    assert shell.log.read_text().endswith(" is stored\n/proc/1\n")


TYPESCRIPT_ENQUEUE = """
const client = new (require("wheelsched").Client)({ retries: 0 });
client.jobs.create("others").then(() => client.close());
"""


def test_programs_that_cannot_start_a_stand_in_use_a_running_one(machine, node_project, tmp_path):
    for file in sdk_files(ROOT):
        (copy := tmp_path / file.relative_to(ROOT)).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    light_path = os.pathsep.join([str(tmp_path), *(path for path in sys.path if path.endswith("site-packages"))])

    def run_all():
        programs = [
            machine.start_program("node", "-e", TYPESCRIPT_ENQUEUE, **node_project),
            machine.start("-S", "-c", ENQUEUE, "others", PYTHONPATH=light_path),
            machine.start("-c", "import sys; sys.modules['rocksdict'] = None" + ENQUEUE, "others"),
            machine.start("-c", ENQUEUE, "others", PYTHONPATH=str(release_tree(RELEASES[-1]))),
        ]
        return [(program.wait(PATIENCE_S), program.log.read_text()) for program in programs]

    count, failures = start_count(machine), run_all()
    assert all(code == 1 and "start a worker with this --data-dir" in output for code, output in failures), failures
    assert "Node.js cannot start one" in failures[0][1] and start_count(machine) == count
    hold_stand_in(machine, "holder")
    assert [code for code, _ in run_all()] == [0] * 4
    assert count_jobs(machine, "others") == 4


@contextmanager
def with_bad_setting(machine, monkeypatch):
    with editing_record(machine) as record:
        record["format"] = 1
    yield "cluster.format_max is 1"


@contextmanager
def with_damaged_database(machine, monkeypatch):
    current = machine.data_dir / "db/CURRENT"
    content = current.read_bytes()
    current.write_text("MANIFEST-999999\n")
    try:
        yield "MANIFEST|damaged|corrupt"
    finally:
        current.write_bytes(content)


@contextmanager
def with_broken_library(machine, monkeypatch):
    (machine.folder / "broken").mkdir()
    (machine.folder / "broken/click.py").write_text("raise ImportError('a library is broken')")
    monkeypatch.setenv("PYTHONPATH", str(machine.folder / "broken"))
    yield "ImportError: a library is broken"


@contextmanager
def editing_record(machine):
    file = machine.data_dir / ".worker/settings"
    record = json.loads(file.read_text())
    yield record
    file.write_text(json.dumps(record))


def test_every_caller_gets_the_error_of_a_stand_in_that_cannot_start(tmp_path, monkeypatch):
    def enqueue(_):
        with machine.client() as client, pytest.raises(Unavailable, match=f"could not start: .*({cause})"):
            client.jobs.create("mail")

    monkeypatch.setattr(stand_in, "_FAILURE_KEPT_S", 3_600)
    with closing(deploy(tmp_path)) as machine:
        for fault in (with_broken_library, with_damaged_database, with_bad_setting):
            with monkeypatch.context() as patch, fault(machine, patch) as cause, ThreadPoolExecutor(3) as pool:
                list(pool.map(enqueue, range(3)))
            assert start_count(machine) == 1
            stand_in.take_log_lines(str(machine.data_dir))


TYPESCRIPT_WORKER = """
const { Client, Worker } = require("wheelsched"), { appendFileSync, existsSync } = require("node:fs");
const client = new Client(), timers = require("node:timers/promises");
async function send(job) {
  console.log("sending");
  while (!existsSync(job.payload)) await timers.setTimeout(20);
  appendFileSync("sent", job.jobId + "\\n");
}
new Worker(client, { letters: send }, { graceS: 600, leaseS: 600 }).run().then(() => client.close());
"""


@pytest.mark.parametrize("finishes", [True, False], ids=["it stops too", "it has a long job"])
def test_the_last_workers_node_waits_up_to_30_seconds_for_a_typescript_worker(tmp_path, node_project, finishes):
    with closing(Machine(tmp_path, WHEELSCHED_DATA_DIR=str(tmp_path / "jobs"))) as machine, machine.client() as client:
        machine.wait_for(worker := machine.start_worker(), "worker_started")
        joined = machine.start_program("node", "-e", TYPESCRIPT_WORKER, **node_project)
        jobs = [client.jobs.create("letters", "release") for _ in range(5)]
        machine.wait_for(joined, "sending", count=5)
        began_s = time.monotonic()
        worker.terminate()
        if not finishes:
            assert worker.wait(PATIENCE_S) == 0
            assert time.monotonic() - began_s >= 30
            assert joined.poll() is None and not nodes_of(machine)
            return
        joined.terminate()
        machine.wait_for(worker, "worker_stopped")
        time.sleep(1)  # A node that did not wait would be gone by now.
        (tmp_path / "release").touch()
        assert (joined.wait(PATIENCE_S), worker.wait(PATIENCE_S)) == (0, 0)
        assert [(job.status, job.attempt) for job in map(client.jobs.get, (job.job_id for job in jobs))] == [("SUCCEEDED", 1)] * 5
        assert sorted((tmp_path / "sent").read_text().split()) == sorted(job.job_id for job in jobs)


def test_only_a_worker_raises_the_format_so_a_rollback_to_the_last_release_stays_possible(tmp_path):
    def format_of_node():
        with machine.client() as client:
            return json.loads(client.request("GET", "/v1/cluster"))["format"]

    old, old_format = {"PYTHONPATH": str(release_tree(RELEASES[-1]))}, FORMAT_OF_RELEASE[RELEASES[-1]]
    with closing(deploy(tmp_path, WHEELSCHED_CLUSTER__FORMAT_MAX=str(old_format))) as machine:
        with editing_record(machine) as record:  # An older release offers an older format without any setting.
            record["variables"] = {}
        program = hold_stand_in(machine, "echo")
        assert format_of_node() == old_format

        # The last release's worker knows no stand-in, and gets its own node only when that has gone.
        old_worker = machine.start_worker(**old)
        machine.wait_for(old_worker, "no Python worker is running")
        program.kill()
        only_node_under(machine, old_worker)
        machine.node()  # An earlier request would start another stand-in.
        with machine.client() as client:
            wait_until(lambda: client.jobs.list(queue="echo", status="SUCCEEDED").items, timeout_s=PATIENCE_S, every_s=0.2)
        stop(old_worker)

        hold_stand_in(machine, "echo")
        machine.wait_for(worker := machine.start_worker(), "worker_started")
        only_node_under(machine, worker)
        wait_until(lambda: format_of_node() == NEWEST_FORMAT, timeout_s=PATIENCE_S)
        stop(worker)
        older = f"import wheelsched.model.formats as formats; formats.NEWEST_FORMAT = {old_format}"
        (tmp_path / "older").mkdir()
        (tmp_path / "older/sitecustomize.py").write_text(older)
        error = machine.run("-c", ENQUEUE, "echo", code=1, PYTHONPATH=str(tmp_path / "older"))
        assert "could not start" in error and f"format {NEWEST_FORMAT}" in error


def test_enqueues_beside_a_move_and_a_restore_wait_for_the_worker_and_no_other_directory_gets_a_stand_in(tmp_path):
    with closing(deploy(tmp_path)) as machine:
        shutil.copytree(machine.data_dir, tmp_path / "copy", ignore=shutil.ignore_patterns("socket"))
        site = Site()
        web = machine.start(*GUNICORN, "--bind", site.address)
        site.wait_listening()
        job_ids = {site.get("/orders/1")}
        only_node_under(machine, web)
        machine.run("-m", "wheelsched", "backup", "backup", "--data-dir", "jobs")
        machine.data_dir.rename(tmp_path / "moved")
        wait_until(lambda: not is_listening(str(tmp_path / "moved")) and not has_node(str(tmp_path / "moved")), timeout_s=PATIENCE_S)
        for name in ("copy", "moved"):
            with Client(data_dir=tmp_path / name, retries=0) as client, pytest.raises(Unavailable, match="start a worker"):
                client.jobs.create("orders")

        machine.run("-m", "wheelsched", "restore", "backup", "--data-dir", "jobs")
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(site.get, "/orders/2")
            worker = machine.start_worker()
            job_ids.add(waiting.result())
        only_node_under(machine, worker)
        with machine.client() as client:
            assert {job.job_id for job in client.jobs.list(queue="orders")} == job_ids
        stop(web)
        stop(worker)

        # A separate node takes the directory over.
        separate = machine.start("-m", "wheelsched", "dev", "--data-dir", "jobs", "--port", "0")
        machine.wait_for(separate, "listens on")
        stop(separate)
        with Client(data_dir=machine.data_dir, retries=0) as client, pytest.raises(Unavailable, match="start a worker"):
            client.jobs.create("orders")


ON_IMPORT = """
with Client(data_dir="jobs", timeout_s=120) as client:
    client.jobs.create("echo", "on import")
    if not client.schedules.list().items:
        client.schedules.put("tick", "ticks", every_s=1, missed_runs="skip")
"""


def test_a_module_may_enqueue_on_import_and_a_worker_logs_the_runs_that_were_missed(tmp_path):
    with closing(Machine(tmp_path)) as machine, machine.client() as client:
        (tmp_path / "tasks.py").write_text(TASKS.replace("App(", "App(data_dir='jobs', ") + ON_IMPORT)
        machine.wait_for(worker := machine.start(*WORKER), "worker_started")
        assert client.jobs.wait(client.jobs.list(queue="echo").items[0], timeout_s=PATIENCE_S).result == "on import"
        stop(worker)
        assert not nodes_of(machine) and not start_count(machine)

        time.sleep(3)
        wait_until(lambda: client.schedules.get("tick").skipped.get("missed"), timeout_s=PATIENCE_S)
        stand_in.stop_all()
        time.sleep(3)
        worker = machine.start_worker()
        machine.wait_for(worker, "stand_in_logged")
        assert echo(client, 1) == 1
        wait_until(lambda: {"stand_in_logged" in line for line in lines_of_missed_runs(worker)} == {True, False}, timeout_s=PATIENCE_S)


def lines_of_missed_runs(worker):
    return [line for line in worker.log.read_text().splitlines() if "runs_missed" in line and "tick" in line]
