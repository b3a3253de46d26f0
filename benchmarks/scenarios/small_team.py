"""What an idle service costs, beside BullMQ: `python -m benchmarks.scenarios.small_team`.

First, one process enqueues lone jobs and times each until its own worker starts it. Then the servers idle with one waiting worker.
The figures are sums over all server processes. It needs what `make peers` needs.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from benchmarks.baselines.redis_server import running_redis
from benchmarks.harness.common import Figure, process_cpu_s, report
from benchmarks.harness.served import served_cluster
from benchmarks.peers.measurements import running_driver, running_worker, wait_result
from benchmarks.peers.systems import BULLMQ, OURS, System, all_systems
from benchmarks.scenarios.many_tenants import server_pids
from benchmarks.scenarios.peers import find_missing, positive

DAY_S: Final = 86_400


def sum_of(pids: Sequence[int], file: str, field: str) -> int:
    return sum(int(Path(f"/proc/{pid}/{file}").read_text().partition(f"\n{field}:")[2].split()[0]) for pid in pids)


def measure(name: str, system: System, address: str, pids: Sequence[int], given: argparse.Namespace) -> list[Figure]:
    with running_driver(system, address, "lone", given.jobs) as driver:
        latency_ms = wait_result(system, driver)["median_ms"]
    with running_worker(system, address, 1):
        before_s, before_bytes = sum(map(process_cpu_s, pids)), sum_of(pids, "io", "write_bytes")
        time.sleep(given.seconds)
        used_s, written = sum(map(process_cpu_s, pids)) - before_s, sum_of(pids, "io", "write_bytes") - before_bytes
        return [
            Figure(f"{name}: idle CPU", 100 * used_s / given.seconds, "% of a core"),
            Figure(f"{name}: memory", sum_of(pids, "status", "VmRSS") / 1024, "MiB"),
            Figure(f"{name}: disk writes", written * DAY_S / given.seconds / 1e6, "MB a day", note="projected"),
            Figure(f"{name}: from enqueue to start", latency_ms, "ms", note="median"),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=positive, default=60, help="how long each service idles (60)")
    parser.add_argument("--jobs", type=positive, default=50, help="how many lone jobs to time (50)")
    given = parser.parse_args()
    if missing := list(find_missing()):
        parser.error(f"this comparison also needs {'; '.join(missing)}")
    figures, systems = [], all_systems()
    for name, size in ("one node", 1), ("three nodes", 3):
        with served_cluster(size, balanced=False) as cluster:
            urls = ",".join(f"http://127.0.0.1:{port}" for port in cluster.http_ports.values())
            figures += measure(name, systems[OURS], urls, server_pids(cluster), given)
    with running_redis() as (port, pid):
        figures += measure(BULLMQ, systems[BULLMQ], port, [pid], given)
    return report("what a small team pays", figures, check=False)


if __name__ == "__main__":
    sys.exit(main())
