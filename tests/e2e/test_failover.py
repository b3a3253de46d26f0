"""Three nodes and a worker on hosts of their own: with one link or node cut, due jobs start on time and running jobs keep their leases.

The worker starts at the node that the fault hits. `WHEELSCHED_TEST_ALL=1` tries every node and link, and links cut in one direction.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest
import yaml

from tests.harness.hosts import Hosts, open_hosts
from wheelsched.client import Client, NewJob
from wheelsched.worker import App, Job

pytestmark = [pytest.mark.linux, pytest.mark.slow]

NODES = ("n1", "n2", "n3")
TOKEN = "the-admin-token-of-the-failover-test"
LATE_S_MAX = 15.0
LEASE_S = 12.0
LONG_JOBS, DUE_JOBS = 12, 40
START_S_MAX = 90.0


def both_ways(host: str, *others: str) -> list[tuple[str, str]]:
    return [link for other in others if other != host for link in ((host, other), (other, host))]


def faults() -> Iterator[object]:
    """Yield the worker's node and the directions in which packets are dropped."""
    is_all = bool(os.environ.get("WHEELSCHED_TEST_ALL"))
    for home in NODES if is_all else NODES[:1]:
        yield pytest.param(home, both_ways(home, *NODES), id=f"{home} cut off from its peers")
        yield pytest.param(home, both_ways(home, *NODES, "worker"), id=f"{home} silent")
    for home, other in permutations(NODES, 2) if is_all else [NODES[:2]]:
        yield pytest.param(home, both_ways(home, other), id=f"link from {home} to {other} cut")
    if is_all:
        yield pytest.param("n1", [("n1", "n2")], id="packets from n1 to n2 dropped")
        yield pytest.param("n1", [("n2", "n1")], id="packets from n2 to n1 dropped")


def wait_until(holds: Callable[[], object], timeout_s: float) -> bool:
    until_s = time.monotonic() + timeout_s
    while not holds():
        if time.monotonic() > until_s:
            return False
        time.sleep(0.1)
    return True


@contextmanager
def running_nodes(hosts: Hosts, folder: Path) -> Iterator[None]:
    (folder / "token").write_text(TOKEN)
    (folder / "secret").write_text("the-secret-of-the-failover-test-cluster")
    nodes = [{"id": name, "http": f"{hosts.addresses[name]}:8080", "peer": f"{hosts.addresses[name]}:7080"} for name in NODES]
    settings = {
        "cluster": {"name": "hosts", "group_count": 8, "nodes": nodes, "secret_file": str(folder / "secret")},
        "node": {"data_dir": str(folder / "{id}")},
        "auth": {"mode": "token", "admin_token_file": str(folder / "token")},
        "http": {"behind_proxy": True},  # allows tokens without TLS
    }
    (folder / "cluster.yaml").write_text(yaml.safe_dump(settings))
    with ExitStack() as stack:
        for name in NODES:
            log = stack.enter_context((folder / f"{name}.log").open("wb"))
            serve = (sys.executable, "-m", "wheelsched.cli", "serve", "-c", str(folder / "cluster.yaml"), "--node", name)
            node = stack.enter_context(subprocess.Popen(hosts.command(name, *serve), stdout=log, stderr=log))
            stack.callback(node.kill)
        try:
            yield
        finally:
            for name in NODES:  # shown if the test fails
                print(name, *(folder / f"{name}.log").read_text().splitlines()[-15:], sep="\n")


def work_through_fault(hosts: Hosts, home: str, dropped: list[tuple[str, str]]) -> None:
    urls = [f"http://{hosts.addresses[name]}:8080" for name in sorted(NODES, key=lambda name: name != home)]
    for url in urls:
        with Client(url, token=TOKEN) as node:
            assert wait_until(node.ready, START_S_MAX), f"{url} is not ready"

    app = App(urls, slots=2 * LONG_JOBS, lease_s=LEASE_S, grace_s=1, token=TOKEN)
    long_attempts: list[int] = []
    late_s: dict[str, float] = {}
    may_finish = threading.Event()

    @app.task("long")
    def hold(job: Job) -> None:
        long_attempts.append(job.attempt)
        may_finish.wait(START_S_MAX)

    @app.task("due")
    def note_start(job: Job) -> None:
        late_s.setdefault(job.payload["name"], time.time() - job.payload["due_s"])

    worker = threading.Thread(target=app.run)
    worker.start()
    try:
        with Client(urls, token=TOKEN) as client:
            client.jobs.create_many(NewJob("long") for _ in range(LONG_JOBS))
            assert wait_until(lambda: len(long_attempts) == LONG_JOBS, START_S_MAX)
            # None is due as the link is cut: a claim whose response is lost keeps its job until the lease ends.
            delays_s = [3 + number / 10 for number in range(DUE_JOBS)]
            client.jobs.create_many(NewJob("due", {"name": str(s), "due_s": time.time() + s}, delay_s=s) for s in delays_s)
            for source, target in dropped:
                hosts.drop(source, target)
            cut_s = time.monotonic()

            client.jobs.create("other")
            assert time.monotonic() - cut_s < LATE_S_MAX
            assert wait_until(lambda: len(late_s) == DUE_JOBS, max(delays_s) + LATE_S_MAX), f"only {len(late_s)} jobs started"
            print(f"the latest job started {max(late_s.values()):.1f} s late")
            assert max(late_s.values()) < LATE_S_MAX

            # A new leader grants every lease anew, so wait out an election and a whole lease.
            time.sleep(max(0.0, cut_s + LEASE_S + 3 - time.monotonic()))
            may_finish.set()
            wait_until(lambda: app.statistics().succeeded == LONG_JOBS + DUE_JOBS, LATE_S_MAX)
            statistics = app.statistics()
            assert (statistics.succeeded, statistics.lost, statistics.stale) == (LONG_JOBS + DUE_JOBS, 0, 0)
            assert long_attempts == [1] * LONG_JOBS
    finally:
        may_finish.set()
        app.stop()
        worker.join()


@pytest.mark.parametrize(("home", "dropped"), list(faults()))
def test_due_jobs_start_and_leases_hold(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, home: str, dropped: list[tuple[str, str]]) -> None:
    monkeypatch.setattr("wheelsched.client.transport.first_index", lambda _count: 0)
    with open_hosts((*NODES, "worker")) as hosts, running_nodes(hosts, tmp_path):
        hosts.run("worker", partial(work_through_fault, hosts, home, dropped))
