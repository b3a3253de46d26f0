"""The overhead of running programs as jobs: `python -m benchmarks.scenarios.commands [--runs 20000] [--check]`.

`wheelsched exec` runs `true` with eight slots, in turns with a plain `subprocess.run` loop. It must reach half the loop's rate, and its
memory and open files, including those of its guard process, must be level after the first turn. This needs Linux, for /proc.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path

from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, report, running_node
from wheelsched.client import Client, NewJob
from wheelsched.worker.host import system

TURNS = 10
SLOTS = 8


def time_loop(program: str, count: int) -> float:
    began_s = time.monotonic()
    for _ in range(count):
        subprocess.run([program], check=True)
    return time.monotonic() - began_s


def time_worker(client: Client, worker: subprocess.Popen[bytes], count: int) -> tuple[float, int]:
    """Return how long the worker takes for a backlog of `count` jobs, and how many of them succeeded at their first attempt."""
    client.queues.pause("runs")
    created = client.jobs.create_many([NewJob("runs")] * count)
    began_s = time.time()
    client.queues.resume("runs")
    while any(client.jobs.list(queue="runs", status=status, limit=1).items for status in ("QUEUED", "RUNNING")):
        if worker.poll() is not None:
            raise BenchmarkFailed(f"the worker exited with {worker.returncode}")
        time.sleep(0.5)
    jobs = [client.jobs.get(job.job_id) for job in created]
    elapsed_s = max(job.finished_at.timestamp() for job in jobs if job.finished_at) - began_s
    return elapsed_s, sum((job.status, job.attempt) == ("SUCCEEDED", 1) for job in jobs)


def resources_of(pid: int) -> tuple[float, int]:
    """Return the resident MiB and the open files of a process and its children."""
    pids = [pid, *system.children(pid)]
    kib = sum(int(re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{each}/status").read_text())[0]) for each in pids)
    return kib / 1024, sum(len(os.listdir(f"/proc/{each}/fd")) for each in pids)


def cpu_s_of(pid: int) -> float:
    """Return the CPU time of a process and of the children that it has waited for."""
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15])) / os.sysconf("SC_CLK_TCK")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=20_000)
    parser.add_argument("--check", action="store_true", help="Exit with 1 if a goal is missed.")
    options = parser.parse_args()
    program, count = shutil.which("true"), max(1, options.runs // TURNS)
    loop_s, exec_s, resources, failed = [], [], [], 0
    with running_node() as node, Client(node.url) as client:
        command = [sys.executable, "-m", "wheelsched.cli", "exec", "runs", "--url", node.url, "--slots", str(SLOTS), "--", program]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.DEVNULL) as worker:
            try:
                client.jobs.wait(client.jobs.create("runs"), timeout_s=120)
                idle_cpu_s, loop_cpu_s = cpu_s_of(worker.pid), 0.0
                for _ in range(TURNS):
                    elapsed_s, succeeded = time_worker(client, worker, count)
                    exec_s.append(elapsed_s)
                    failed += count - succeeded
                    before_s = cpu_s_of(os.getpid())
                    loop_s.append(time_loop(program, count))
                    loop_cpu_s += cpu_s_of(os.getpid()) - before_s
                    resources.append(resources_of(worker.pid))
                exec_cpu_s = cpu_s_of(worker.pid) - idle_cpu_s
            finally:
                worker.terminate()
    (first_mib, first_files), (last_mib, last_files) = resources[0], resources[-1]
    ratio = statistics.median(ours / plain for ours, plain in zip(exec_s, loop_s, strict=True))
    figures = [
        Figure("rate of exec", count / statistics.median(exec_s), "runs/s"),
        Figure("rate of a subprocess.run loop", count / statistics.median(loop_s), "runs/s"),
        Figure("time of exec, relative to the loop", ratio, "x", 2),
        Figure("CPU per run of the worker and its program", 1000 * exec_cpu_s / (count * TURNS), "ms"),
        Figure("CPU per run of the loop and its program", 1000 * loop_cpu_s / (count * TURNS), "ms"),
        Figure("growth of memory", last_mib - first_mib, "MiB", 5, f"from {first_mib:.0f}"),
        Figure("growth of open files", last_files - first_files, "files", 3, f"from {first_files}; connections come and go"),
        Figure("runs that did not succeed", failed, "runs", 0),
    ]
    return report(f"{count * TURNS:,} runs of true with {SLOTS} slots", figures, check=options.check)


if __name__ == "__main__":
    sys.exit(main())
