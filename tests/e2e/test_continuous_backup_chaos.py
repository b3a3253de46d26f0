"""Continuous backups of real processes to a real S3-compatible server, while nodes are killed and paused and the server hangs.

A longer run: `E2E_BACKUP_FAULTS=30 pytest tests/e2e/test_continuous_backup_chaos.py -s --timeout 0`.
"""

import json
import os
import random
import signal
import threading
import time
from contextlib import contextmanager, suppress
from http.client import HTTPException
from itertools import count

import yaml
from http_calls import Http

from tests.harness.cluster_process import ClusterProcesses
from tests.harness.process import NodeProcess, share, size
from tests.harness.seaweed import SECRET, run_seaweed
from wheelsched.core.instants import format_instant, parse_instant

GROUP_COUNT = 4
FAULTS = size("E2E_BACKUP_FAULTS", share(9))  # There are three kinds, which take turns.


def now_ms():
    return time.time_ns() // 1_000_000


class Load(threading.Thread):
    """Creates jobs through random nodes, and claims and completes some. It records when each create was sent and acknowledged."""

    def __init__(self, urls):
        super().__init__(daemon=True)
        self._urls = urls
        self.is_stopped = False
        self.sent, self.acknowledged, self.tokens = {}, {}, []

    def run(self):
        for number in count():
            if self.is_stopped:
                return
            time.sleep(0.02)
            with suppress(OSError, HTTPException, AssertionError), Http(random.choice(self._urls), timeout_s=0.5) as http:
                self.sent[number] = now_ms()
                http.create(queue="q", payload=number, labels={"n": str(number)})
                self.acknowledged[number] = now_ms()
                for job in http.claim("q", lease_s=600) if number % 3 == 0 else ():
                    self.tokens.append(job["fencing_token"])
                    http.complete(job)


def numbers_in(http):
    found, cursor = set(), ""
    while True:
        page = http.get(f"/v1/jobs?queue=q&limit=1000{cursor}")
        found |= {int(job["labels"]["n"]) for job in page["jobs"]}
        if page["next_cursor"] is None:
            return found
        cursor = f"&cursor={page['next_cursor']}"


def wait_backed_up(cluster):
    wanted_ms = now_ms()

    def is_backed_up():
        status = cluster.ask("n1", "/v1/backups/continuous")
        return status and status["restorable_until"] and parse_instant(status["restorable_until"]) > wanted_ms

    cluster.wait("the backup is current", is_backed_up, pause_s=0.2)


@contextmanager
def paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def disturb(cluster, seaweed, load, number):
    node = cluster.nodes[random.choice(sorted(set(cluster.leaders().values())) or cluster.names)]
    if number % 3 == 0:
        node.kill()
        time.sleep(random.uniform(0.5, 2))
        node.start()
    elif number % 3 == 1:
        with paused(node.pid):
            time.sleep(random.uniform(2, 3))
    else:
        with paused(seaweed.process.pid):  # every leader is now in the middle of an upload, and one of them dies there
            before = len(load.acknowledged)
            time.sleep(1)
            cluster.wait("jobs are accepted without the bucket", lambda: len(load.acknowledged) > before + 10)
            node.kill()
        node.start()
    before = len(load.acknowledged)
    cluster.wait("jobs are accepted", lambda: len(load.acknowledged) > before + 20)


def test_restores_to_three_times_of_a_chaos_run_have_exactly_the_jobs_of_those_times(tmp_path, call, monkeypatch):
    with run_seaweed(tmp_path / "s3") as seaweed:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            monkeypatch.delenv(name)
        for name, value in seaweed.environment.items():
            monkeypatch.setenv(name, value)
        cluster = ClusterProcesses(tmp_path / "old", group_count=GROUP_COUNT, settings={"backups.url": seaweed.url, "backups.lag_max_s": 1})
        for node in cluster.nodes.values():
            node.environment |= seaweed.environment
        load, times = Load([node.url for node in cluster.nodes.values()]), []
        try:
            cluster.start()
            wait_backed_up(cluster)
            load.start()
            cluster.wait("jobs are accepted", lambda: len(load.acknowledged) > 20)
            for number in range(FAULTS):
                began_ms = now_ms()
                disturb(cluster, seaweed, load, number)
                times.append(random.randint(began_ms, now_ms()))
            wait_backed_up(cluster)
        finally:
            load.is_stopped = True
            cluster.kill()
        load.join()
        for node in cluster.nodes.values():
            assert node.log_faults() == [] and SECRET not in node.log()

        code, out, _ = call("verify", seaweed.url, "--json")
        assert code == 0, out
        (timeline,) = json.loads(out)["timelines"]
        assert len(timeline["ranges"]) == 1, "there is no gap"
        lines, highest_token = [], max(load.tokens)
        for at_ms in (times[0], times[len(times) // 2], times[-1]):
            folder, file = tmp_path / f"restored-{at_ms}", tmp_path / "restored.yaml"
            file.write_text(
                yaml.safe_dump({"cluster": {"group_count": GROUP_COUNT}, "node": {"data_dir": str(folder)}, "http": {"port": 0}})
            )
            code, _, error = call("restore", seaweed.url, "--at", format_instant(at_ms), "-c", file, "--no-hold")
            assert code == 0, error
            node = NodeProcess(folder, command=("serve", "-c", str(file)))
            try:
                with Http(node.start()) as http:
                    found = numbers_in(http)
                    tokens = [job["fencing_token"] for job in http.claim("q", max=100, wait_s=30)]
            finally:
                node.kill()
            before = {number for number, done_ms in load.acknowledged.items() if done_ms < at_ms}
            after = {number for number, sent_ms in load.sent.items() if sent_ms > at_ms}
            assert before and after and before <= found and not after & found
            assert min(tokens) > highest_token
            lines.append(
                f"{format_instant(at_ms)}: all {len(before)} earlier jobs, none of {len(after)} later ones, "
                f"lowest token {min(tokens)} > {highest_token}"
            )
            highest_token = max(tokens)
    print(f"\n{FAULTS} faults, no gap", *lines, sep="\n")
