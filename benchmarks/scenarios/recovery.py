"""Recovery from a stall and from a flood, with TLS and released clients: `python -m benchmarks.scenarios.recovery [--check]`.

Three nodes serve a steady load. First all are frozen, and later they get three times their measured capacity. Service is normal again once
every later create succeeds within a second. Each node runs for only a share of the time, so that one process can overload the cluster.
"""

from __future__ import annotations

import argparse
import math
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, percentile, report, temporary_directory
from tests.harness.certificates import Authority
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.releases import RELEASES, release_tree

RECOVERY_S_MAX: Final = 10.0
NORMAL_CREATE_S: Final = 1.0
PERIOD_S: Final = 0.04
NEVER_S: Final = 999  # stands for infinity, which a report cannot round

Durations = dict[float, float]  # of creates, by start time; infinite unless the create has succeeded


@contextmanager
def tls_cluster(folder: Path, release: str) -> Iterator[ClusterProcesses]:
    cluster, authority = ClusterProcesses(folder), Authority(folder)
    try:
        for name, node in cluster.nodes.items():
            issued = authority.issue(name, f"DNS:{name}", "IP:127.0.0.1")
            for section in ("http", "cluster"):
                node.settings |= {f"{section}.tls.cert_file": issued.cert_file, f"{section}.tls.key_file": issued.key_file}
            node.settings["cluster.tls.ca_file"] = authority.ca_file
            node.release = release_tree(release) if release else None
            node.spawn()
        for node in cluster.nodes.values():
            node.wait_ready()
        yield cluster
    finally:
        cluster.kill()


@contextmanager
def limited_cpu(cluster: ClusterProcesses, share: float) -> Iterator[threading.Event]:
    """Let the nodes run for only a share of each period, and not at all while the yielded event is set."""
    frozen, ended = threading.Event(), threading.Event()

    def alternate() -> None:
        while not ended.is_set():
            for number, part in ((signal.SIGSTOP, 1 - share), (signal.SIGSTOP if frozen.is_set() else signal.SIGCONT, share)):
                for node in cluster.nodes.values():
                    node.signal(number)
                time.sleep(PERIOD_S * part)

    thread = threading.Thread(target=alternate)
    thread.start()
    try:
        yield frozen
    finally:
        ended.set()
        thread.join()


@contextmanager
def load(cluster: ClusterProcesses, release: str, rate: float, client_count: int) -> Iterator[Callable[[float, float], Durations]]:
    """Create jobs with a release's SDK. Yield a function that returns the creates that started between two times."""
    path = cluster.folder / f"load-{time.monotonic_ns()}"
    environment = os.environ | {
        "PYTHONPATH": str(release_tree(release)),
        "WHEELSCHED_URL": ",".join(node.url for node in cluster.nodes.values()),
        "WHEELSCHED_CA_FILE": str(cluster.folder / "ca.pem"),
    }

    def read(from_s: float, until_s: float) -> Durations:
        pairs = (map(float, line.split()) for line in path.read_text().split("\n")[:-1])
        return {began_s: took_s for began_s, took_s in pairs if from_s <= began_s < until_s}

    command = [sys.executable, "-P", str(ROOT / "benchmarks/harness/create_load.py"), str(rate), str(client_count)]
    with path.open("w") as out, subprocess.Popen(command, env=environment, stdout=out) as process:
        try:
            cluster.wait("the load starts", lambda: path.stat().st_size or process.poll() is not None)
            yield read
            if process.poll() is not None:
                raise BenchmarkFailed("the load ended early")
        finally:
            process.kill()


def watch(read: Callable[[float, float], Durations], seconds: float) -> Durations:
    """Wait, and return the creates that started meanwhile, by the seconds from now."""
    from_s = time.time()
    time.sleep(seconds + NORMAL_CREATE_S)
    return {began_s - from_s: took_s for began_s, took_s in read(from_s, from_s + seconds).items()}


def recovery(incident: str, creates: Durations) -> Figure:
    abnormal = [began_s for began_s, took_s in creates.items() if took_s > NORMAL_CREATE_S]
    note = (
        f"{len(abnormal)} of {len(creates)} later creates were slow, and {sum(map(math.isinf, creates.values()))} of those did not succeed"
    )
    # If creates were still slow in the last second, the end of the watch must not pass for a recovery.
    last_slow_s = max(abnormal, default=0)
    has_recovered = last_slow_s + NORMAL_CREATE_S <= max(creates, default=0)
    return Figure(f"normal after the {incident}", last_slow_s if has_recovered else NEVER_S, "s", RECOVERY_S_MAX, note)


def measure(arguments: argparse.Namespace) -> Iterator[Figure]:
    sample_s = arguments.watch_s / 3
    with (
        temporary_directory() as folder,
        tls_cluster(folder, arguments.nodes) as cluster,
        limited_cpu(cluster, arguments.cpu_share) as frozen,
    ):
        with load(cluster, arguments.clients, 0, 60) as read:
            cluster.wait("a create succeeds", lambda: any(map(math.isfinite, read(0, math.inf).values())), pause_s=0.5)
            time.sleep(sample_s / 2)
            capacity = sum(map(math.isfinite, watch(read, sample_s).values())) / sample_s
        if not capacity:
            raise BenchmarkFailed("no job was created; raise --cpu-share")
        yield Figure("capacity", capacity, "jobs/s", note="with 60 creates in flight")
        rate = arguments.rate
        with load(cluster, arguments.clients, rate, 3) as read:
            time.sleep(sample_s / 2)
            before = list(watch(read, sample_s).values())
            yield Figure(
                "slowest create before",
                min(max(before), NEVER_S),
                "s",
                NORMAL_CREATE_S,
                f"at {rate:.0f} jobs/s; median {percentile(before, 0.5):.3f} s",
            )
            frozen.set()
            time.sleep(arguments.freeze_s)
            frozen.clear()
            yield recovery("freeze", watch(read, arguments.watch_s))
            with load(cluster, arguments.clients, 3 * capacity, 30) as read_flood:
                flood = watch(read_flood, arguments.flood_s)
            succeeded = sum(map(math.isfinite, flood.values()))
            yield Figure(
                "flood", len(flood) / arguments.flood_s / capacity, "times capacity", note=f"{succeeded} of {len(flood)} succeeded"
            )
            shortfall = max(0, 100 - 100 * len(flood) / (3 * capacity * arguments.flood_s))
            yield Figure("flood not sent", shortfall, "%", 10, "if this is high, the clients lack CPU; lower --cpu-share")
            yield recovery("flood", watch(read, arguments.watch_s))


def main() -> int:
    parser = argparse.ArgumentParser(description="Recovery from a stall and from a flood, with TLS and released clients.")
    parser.add_argument("--freeze-s", type=float, default=10.0, help="how long the nodes are frozen (10)")
    parser.add_argument("--flood-s", type=float, default=60.0, help="how long the flood lasts (60)")
    parser.add_argument("--watch-s", type=float, default=30.0, help="how long to watch after each (30)")
    parser.add_argument("--rate", type=float, default=15.0, help="the steady load in jobs a second (15)")
    parser.add_argument("--cpu-share", type=float, default=0.25, help="the share of the time for which the nodes run (0.25)")
    parser.add_argument("--clients", default=RELEASES[-1], metavar="COMMIT", help="the clients' release (the latest)")
    parser.add_argument("--nodes", default="", metavar="COMMIT", help="run this release's nodes instead, without compiled code")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    return report("recovery of three nodes with TLS", list(measure(arguments)), check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
