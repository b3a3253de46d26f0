"""`cluster.processes` with real processes: one `wheelsched serve` per machine, and several nodes behind its HTTP port."""

from __future__ import annotations

import json
import os
import signal
import socket
import threading
import urllib.request
from collections.abc import Callable, Iterator
from http.client import HTTPException
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from http_calls import Http, wait_until
from test_backup_processes import listed, run
from test_systemd import Manager

from tests.harness.certificates import Authority
from tests.harness.machines import Machines
from tests.harness.risks import placement_risks

pytestmark = [pytest.mark.linux, pytest.mark.timeout(400)]
WAIT_S = 120


@pytest.fixture
def make_machines(tmp_path: Path) -> Iterator[Callable[..., Machines]]:
    made: list[Machines] = []

    def make(*arguments: int, **options: Any) -> Machines:
        made.append(Machines(tmp_path / f"cluster{len(made)}", *arguments, **options))
        return made[-1]

    yield make
    for machines in made:
        machines.kill()
    assert not [node.log() for machines in made for node in machines.nodes.values() if "Traceback" in node.log()]


def has_ended(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def events(log: str, name: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in log.splitlines() if f'"event":"{name}"' in line and line.endswith("}")]


def succeeds(url: str, use: Callable[[Http], Any]) -> Any:
    """Return the result of `use`, retrying it on a new connection while processes are down or groups are electing."""
    found = []

    def attempt() -> bool:
        try:
            with Http(url) as http:
                found.append(use(http))
        except (OSError, HTTPException, AssertionError):
            return False
        return True

    wait_until(attempt, timeout_s=WAIT_S, every_s=0.1)
    return found[0]


def create_jobs(url: str, numbers: range) -> set[str]:
    """Create a job for each number. Its idempotency key spreads the jobs over the groups, and makes a retry safe."""
    keys = [f"key-{number}" for number in numbers]
    return {succeeds(url, lambda http, key=key: http.post("/v1/jobs", {"queue": "mail"}, Idempotency_Key=key))["job_id"] for key in keys}


class Producer(threading.Thread):
    """Creates jobs through the machines in turn until it is stopped, and notes those that were acknowledged."""

    def __init__(self, urls: list[str]) -> None:
        super().__init__(daemon=True)
        self._urls = urls
        self.stopping = threading.Event()
        self.acknowledged: list[str] = []

    def run(self) -> None:
        for number in count():
            if self.stopping.wait(0.01):
                return
            try:
                with Http(self._urls[number % len(self._urls)]) as http:
                    answer = http.call("POST", "/v1/jobs", {"queue": "mail"}, {"Idempotency-Key": f"{self.name}-{number}"})
            except (OSError, HTTPException):
                continue
            if answer.status == 201:
                self.acknowledged.append(answer.body["job_id"])


def test_killing_every_process_of_one_machine_under_load_loses_nothing(make_machines: Callable[..., Machines], tmp_path: Path) -> None:
    machines = make_machines(3, 2, group_count=16)
    authority = Authority(tmp_path)
    for name, node in machines.nodes.items():
        issued = authority.issue(name, f"DNS:{name}")  # one certificate for all processes of a machine
        node.settings |= {
            "cluster.tls.cert_file": issued.cert_file,
            "cluster.tls.key_file": issued.key_file,
            "cluster.tls.ca_file": authority.ca_file,
        }
    machines.start()
    cluster = machines.wait_settled()
    machine_of = {node["id"]: node["machine"] for node in cluster["nodes"]}
    assert machine_of == {f"{name}{suffix}": name for name in machines.names for suffix in ("", "-p2")}
    assert placement_risks(cluster) == []
    for group in cluster["groups"]:
        voters = sorted(machine_of[replica["node"]] for replica in group["replicas"] if replica["role"] == "voter")
        assert voters == ["n1", "n2", "n3"] or (group["group"] == "meta" and max(map(voters.count, voters)) * 2 < len(voters))

    producers = [Producer([node.url for node in machines.nodes.values()]) for _ in range(3)]

    def acknowledged() -> set[str]:
        return {job_id for producer in producers for job_id in list(producer.acknowledged)}

    for producer in producers:
        producer.start()
    try:
        wait_until(lambda: len(acknowledged()) >= 100, timeout_s=WAIT_S)
        pids = machines.pids("n1").values()
        machines.nodes["n1"].signal(signal.SIGSTOP)  # so that the parent restarts nothing
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        machines.nodes["n1"].kill()
        at_kill = len(acknowledged())
        wait_until(lambda: len(acknowledged()) >= at_kill + 50, timeout_s=WAIT_S)
    finally:
        for producer in producers:
            producer.stopping.set()
        for producer in producers:
            producer.join()
    survivor = machines.nodes["n2"].url
    assert acknowledged() <= set(succeeds(survivor, lambda http: listed(http, "mail")))
    succeeds(survivor, lambda http: http._expect((200, 201), "PUT", "/v1/queues/other", {}))  # the meta group has survived too

    orphans = machines.pids("n2").values()
    machines.nodes["n2"].kill()
    wait_until(lambda: all(map(has_ended, orphans)), timeout_s=WAIT_S)


def test_a_single_node_grows_to_two_processes_and_a_crashed_one_is_restarted(make_machines: Callable[..., Machines]) -> None:
    machine = make_machines(1, 1, group_count=4, ports_for=2)
    node = machine.nodes["n1"]
    url = node.start()
    jobs = create_jobs(url, range(20))
    blob = succeeds(url, lambda http: http.post("/v1/blobs", b"large"))
    assert node.terminate(WAIT_S)[0] == 0

    machine.processes = 2
    machine.write_file()
    with Manager() as systemd:
        node.environment = systemd.environment
        machine.start()
        assert "WATCHDOG=1" in systemd.hear_until("READY=1")
    cluster = machine.wait_settled()
    assert [(each["id"], each["holds"]) for each in cluster["nodes"]] == [("n1", 2), ("n1-p2", 2)]
    assert placement_risks(cluster) == []
    assert (machine.folder / "n1/processes/peer-secret").stat().st_mode & 0o777 == 0o600

    # The shared port reaches both processes, and only their own ports serve metrics.
    reached: set[str] = set()
    wait_until(lambda: reached.add(succeeds(url, lambda http: http.get("/status"))["node"]) or len(reached) == 2, timeout_s=WAIT_S)
    refused = succeeds(url, lambda http: http.call("GET", "/metrics"))
    assert refused.status == 404 and "own port" in refused.body["detail"]
    for number in (1, 2):
        with urllib.request.urlopen(f"{machine.own_url('n1', number)}/v1/blobs/{blob['payload_ref']}") as response:
            assert response.read() == b"large"
        assert "wheelsched_" in succeeds(machine.own_url("n1", number), lambda http: http.get("/metrics"))

    machine.write_file({"limits": {"payload_bytes": 2_000}})
    node.signal(signal.SIGHUP)
    wait_until(lambda: len(events(node.log(), "settings_reloaded")) == 3, timeout_s=WAIT_S)
    reloads = {event.get("process"): event["changed"] for event in events(node.log(), "settings_reloaded")}
    assert reloads == {name: ["limits.payload_bytes"] for name in (None, "n1", "n1-p2")}

    # A restart does not read the file, so a mistake in it cannot keep a process down.
    machine.file.write_text("not: valid")
    before = machine.pids("n1")
    os.kill(before["n1-p2"], signal.SIGKILL)
    jobs |= create_jobs(url, range(20, 40))
    assert succeeds(machine.own_url("n1", 2), lambda http: listed(http, "mail")).keys() == jobs
    after = machine.pids("n1")
    assert after["n1"] == before["n1"] and after["n1-p2"] != before["n1-p2"]
    assert events(node.log(), "process_ended")[-1]["reason"] == "n1-p2 was killed by signal 9"
    assert node.terminate(WAIT_S)[0] == 0
    assert all(map(has_ended, after.values()))

    machine.processes = 1
    machine.write_file()
    node.spawn()
    assert node.exit_code(WAIT_S) == 2
    assert "also has the data of n1-p2; set it back to 2" in node.log_tail(1)


def test_a_backup_is_restored_into_every_process(make_machines: Callable[..., Machines], tmp_path: Path, capsys: Any) -> None:
    old, new = make_machines(1, 1, group_count=4), make_machines(1, 2, group_count=4)
    url = old.nodes["n1"].start()
    jobs = create_jobs(url, range(20))
    run("backup", str(tmp_path / "backup"), "--url", url, capsys=capsys)
    made = run("restore", str(tmp_path / "backup"), "-c", str(new.file), "--no-hold", capsys=capsys)
    assert [(node["node"], node["groups"]) for node in made["nodes"]] == [("n1", 2), ("n1-p2", 2)]
    new.start()
    assert succeeds(new.nodes["n1"].url, lambda http: listed(http, "mail")).keys() == jobs


def test_a_machine_that_cannot_start_says_why_and_exits(make_machines: Callable[..., Machines]) -> None:
    machine = make_machines(1, 2, group_count=4)
    node = machine.nodes["n1"]
    with socket.create_server(("127.0.0.1", machine.http_ports["n1"]), reuse_port=True):
        node.spawn()
        assert node.exit_code(WAIT_S) == 1
    assert "the shared HTTP port, is in use" in node.log_tail(1)

    (machine.folder / "n1").mkdir(exist_ok=True)
    (machine.folder / "n1/notes.txt").touch()
    node.spawn()
    assert node.exit_code(WAIT_S) == 1
    assert "n1 exited with code 1: data directory" in node.log_tail(1) and "contains notes.txt" in node.log_tail(1)
    assert len(events(node.log(), "process_started")) == 2
