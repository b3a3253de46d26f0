"""How a node ends and begins: SIGTERM, locks, ports."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from http_calls import Http, wait_until

from tests.harness.process import MakeNode, NodeFailed, NodeProcess

POLLS = 20


def poll(url: str) -> tuple[int, object, float]:
    """(status, body, seconds) of a claim that has nothing to get."""
    began = time.monotonic()
    with Http(url) as http:
        answer = http.call("POST", "/v1/queues/empty:claim", {"wait_s": 60})
    return answer.status, answer.body, time.monotonic() - began


def test_sigterm_answers_long_polls_and_keeps_leases(node: NodeProcess, http: Http) -> None:
    """Every waiting claim gets an empty list at once, the node ends with 0 within 5 s, and what ran before it runs on after it:
    the same token heartbeats and completes on the next process, which starts at once because the lock is gone."""
    job_id = http.create()["job_id"]
    (job,) = http.claim(lease_s=30)
    with ThreadPoolExecutor(POLLS) as pool:
        polls = [pool.submit(poll, node.url) for _ in range(POLLS)]
        wait_until(lambda: http.get("/status")["waiters"] == POLLS)
        code, took_s = node.terminate()
        answers = [one.result() for one in polls]
    assert code == 0, node.log_tail()
    assert took_s < 5
    assert [(status, body) for status, body, _ in answers] == [(200, {"jobs": []})] * POLLS
    assert max(seconds for _, _, seconds in answers) < 30
    node.start()
    with Http(node.url) as again:
        assert again.get(f"/v1/jobs/{job_id}")["status"] == "RUNNING"
        beat = again.post(f"/v1/attempts/{job['lease_token']}:heartbeat")
        assert beat["cancel_requested"] is False
        assert again.claim() == []
        assert again.complete(job)["status"] == "SUCCEEDED"
        assert [row["outcome"] for row in again.get(f"/v1/jobs/{job_id}/attempts")["attempts"]] == ["succeeded"]


def test_sigterm_with_work_under_way_loses_no_answer(node: NodeProcess) -> None:
    """Callers that create without pause see answers or a closed connection, never a 500; every 201 is there afterwards."""

    def create_until_the_end(number: int) -> tuple[list[str], set[int]]:
        made: list[str] = []
        statuses: set[int] = set()
        try:
            with Http(url) as http:
                while True:
                    answer = http.call("POST", "/v1/jobs", {"queue": f"q{number}"})
                    statuses.add(answer.status)
                    if answer.status == 201:
                        made.append(answer.body["job_id"])
        except OSError:
            return made, statuses
        except Exception as error:  # http.client's own, for a connection that ended
            assert type(error).__module__ == "http.client", error
            return made, statuses

    url = node.url
    with ThreadPoolExecutor(4) as pool:
        runs = [pool.submit(create_until_the_end, number) for number in range(4)]
        with Http(url) as http:
            wait_until(lambda: len(http.get("/v1/jobs?limit=200")["jobs"]) > 100)
        code, _ = node.terminate()
        results = [run.result() for run in runs]
    assert code == 0
    assert set().union(*(statuses for _, statuses in results)) <= {201, 503}
    node.start()
    with Http(node.url) as http:
        for made, _ in results:
            for job_id in made:
                assert http.get(f"/v1/jobs/{job_id}")["status"] == "QUEUED"


def test_a_second_signal_quits_at_once(node: NodeProcess, http: Http) -> None:
    http.create()
    node.signal(signal.SIGTERM)
    node.signal(signal.SIGTERM)
    assert node.exit_code(10) in (0, 1)  # the first may have been quicker
    node.start()
    with Http(node.url) as again:
        assert len(again.get("/v1/jobs")["jobs"]) == 1


def test_sighup_takes_up_what_a_running_node_can(make_node: MakeNode, tmp_path: Path) -> None:
    """Limits and logging are those of the file from then on; the rest is named; a file with a fault changes nothing."""
    file = tmp_path / "node.yaml"

    def write(payload_bytes: int, level: str, drain_s: int) -> None:
        file.write_text(
            f"limits: {{payload_bytes: {payload_bytes}}}\nlogging: {{level: {level}}}\n"
            f"http: {{port: 0, drain_s: {drain_s}}}\nnode: {{data_dir: '{tmp_path}/n1'}}\n"
        )

    write(10, "info", 3)
    node = make_node(command=("serve", "-c", str(file)))
    with Http(node.start()) as http:
        large = {"queue": "q", "payload": "x" * 20}
        assert http.call("POST", "/v1/jobs", large).status == 413
        write(40, "info", 4)
        node.signal(signal.SIGHUP)
        wait_until(lambda: http.call("POST", "/v1/jobs", large).status == 201)
        wait_until(lambda: "settings_reloaded" in node.log())
        (told,) = [json.loads(line) for line in node.log().splitlines() if "settings_reloaded" in line]
        assert (told["changed"], told["need_restart"]) == (["limits.payload_bytes"], ["http.drain_s"])
        write(10, "loud", 3)
        node.signal(signal.SIGHUP)
        wait_until(lambda: "settings_not_reloaded" in node.log())
        assert "logging.level 'loud' must be info or" in node.log()
        assert http.call("POST", "/v1/jobs", large).status == 201
    assert node.terminate()[0] == 0


def test_a_node_outlives_the_terminal_it_was_started_from(tmp_path: Path) -> None:
    """Nobody reads what it prints any more, and it still ends in good order."""
    command = [sys.executable, "-m", "wheelsched.cli", "dev", "--port", "0", "--json", "--data-dir", str(tmp_path / "one")]
    pid, terminal = pty.fork()
    if not pid:
        os.execv(command[0], command)
    try:
        said = b""
        while not (started := re.search(rb"\{.*?\}", said)):
            said += os.read(terminal, 4_096)
        os.close(terminal)
        with Http(json.loads(started[0])["url"]) as http:
            for _ in range(3):
                assert http.post("/v1/time-zones:reload")  # which is logged
            http.create()
    finally:
        os.kill(pid, signal.SIGTERM)
        _, status = os.waitpid(pid, 0)
    assert os.waitstatus_to_exitcode(status) == 0


def test_sigterm_while_it_starts_ends_it(make_node: MakeNode) -> None:
    """At whatever point of the start the signal arrives."""
    for delay_s in (0.0, 0.05, 0.1, 0.15, 0.2):
        node = make_node(f"n{delay_s}")
        node.spawn()
        time.sleep(delay_s)
        code, _ = node.terminate()
        # Before Python has its handler, SIGTERM does what it does to any process.
        assert code in (0, -signal.SIGTERM)
        node.start()
        node.kill()


def test_a_directory_in_use_is_refused_with_the_owner(node: NodeProcess, http: Http, make_node: MakeNode) -> None:
    """By name, with the way out, and without harm to the owner."""
    second = make_node("second", data_dir=node.data_dir)
    second.log_path = node.log_path.with_name("second.log")
    owner = node.pid
    with pytest.raises(NodeFailed) as failed:
        second.start()
    message = str(failed.value)
    assert "code 1" in message
    assert f"is in use by process {owner}" in message
    assert "stop that node, or choose another node.data_dir" in message
    assert http.create()["status"] == "QUEUED"


@pytest.mark.linux
def test_a_node_of_a_cluster_listens_where_its_settings_say(tmp_path: Path, make_node: MakeNode) -> None:
    """The others reach it by another address, that of a proxy: it listens on the one that was checked. 127.0.0.2 plays the outside."""
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        http, peer = first.getsockname()[1], second.getsockname()[1]
    file = tmp_path / "cluster.yaml"
    file.write_text(
        f"cluster:\n  replication_factor: 1\n  nodes: [{{id: n1, http: '127.0.0.2:{http}', peer: '127.0.0.1:{peer}'}}]\n"
        f"node: {{data_dir: '{tmp_path}/n1'}}\nhttp: {{host: 127.0.0.1}}\n"
    )
    node = make_node(command=("serve", "-c", str(file)))
    assert node.start() == f"http://127.0.0.1:{http}"
    for port in (http, peer):
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(("127.0.0.2", port), timeout=10)


def test_the_command_of_a_user_starts_and_stops(tmp_path: Path) -> None:
    """`wheelsched dev` itself, not forked: one line of JSON, a served port, exit code 0; a taken port is told in words."""
    command = [sys.executable, "-m", "wheelsched.cli", "dev", "--port", "0", "--json", "--data-dir"]
    with subprocess.Popen([*command, str(tmp_path / "one")], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as node:
        assert node.stdout is not None
        started = json.loads(node.stdout.readline())
        assert started["pid"] == node.pid
        with Http(started["url"]) as http:
            assert http.get("/readyz") == {"ready": True, "reasons": []}
        node.terminate()
        assert node.wait(10) == 0
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = str(taken.getsockname()[1])
        command[command.index("0")] = port
        run = subprocess.run([*command, str(tmp_path / "two")], capture_output=True, text=True, check=False, timeout=60)
    assert run.returncode == 1
    assert f"127.0.0.1:{port} is in use; choose another port with --port" in run.stderr


def test_an_idle_node_accepts_creates_straight_after_a_pause(make_node: MakeNode) -> None:
    node = make_node(settings={"scheduler.loop_lag_max_ms": 2_500})  # so that a busy machine does not add a second stall
    with Http(node.start()) as http:
        http.create()
        node.signal(signal.SIGSTOP)
        time.sleep(3)
        node.signal(signal.SIGCONT)
        assert [http.call("POST", "/v1/jobs", {"queue": "mail"}).status for _ in range(10)] == [201] * 10
