"""Pause two of three real nodes again and again, and measure how soon the only job of a limited queue starts each time.

After a stall, this prints the job's wait reason, and tries the remedy that the upgrade guide gives.
"""

from __future__ import annotations

import argparse
import statistics
import sys
import tempfile
from collections.abc import Iterator
from itertools import cycle
from pathlib import Path

from tests.harness.brief_pauses import run_job, run_job_after_pause
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import Client


def measure(cluster: ClusterProcesses, pause_count: int, patience_s: float) -> Iterator[float | None]:
    """Yield the job's delay after each pause, or None for a stall."""
    for number, name in zip(range(pause_count), cycle(cluster.names)):
        queue = f"q{number}"  # a new one, so that no node has a share of its limit yet
        with Client(cluster.nodes[name].url) as client:
            client.queues.put(queue, max_concurrency=1)
            job = client.jobs.create(queue)
            delay_s = run_job_after_pause(client, queue, [node for other, node in cluster.nodes.items() if other != name], patience_s)
            if delay_s is None:
                print(f"Pause {number} stalled the job: {client.jobs.waiting(job.job_id).reasons}")
                client.queues.put("unstall", max_concurrency=1)
                print("The remedy started it." if run_job(client, queue, patience_s) else "The remedy failed.", flush=True)
                client.queues.delete("unstall")
        yield delay_s


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.sim brief-pauses", description=__doc__)
    parser.add_argument("--pauses", type=int, default=100)
    parser.add_argument("--within", type=float, default=3, metavar="SECONDS", help="fail if a job takes longer to start")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        cluster = ClusterProcesses(Path(folder), group_count=4)
        try:
            cluster.start()
            delays_s = [delay_s for delay_s in measure(cluster, options.pauses, options.within + 5) if delay_s is not None]
        finally:
            cluster.kill()
    in_time = sum(delay_s <= options.within for delay_s in delays_s)
    print(f"{in_time} of {options.pauses} jobs started within {options.within:g} s.")
    if delays_s:
        print(f"The median delay was {statistics.median(delays_s):.2f} s, and the longest {max(delays_s):.2f} s.")
    return int(in_time < options.pauses)


if __name__ == "__main__":
    sys.exit(main())
