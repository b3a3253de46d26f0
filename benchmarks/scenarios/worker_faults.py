"""A worker whose handlers misbehave: `python -m benchmarks.scenarios.worker_faults [--jobs 100000] [--check]`.

One `wheelsched worker` runs coroutines, threads and pool processes. One job in a hundred hangs, crashes, exits or leaks. Every other job
must succeed at its first attempt. At the end the worker must have all its slots, bounded memory and no stray children, and its log must
give the cause of each failure. This needs Linux, for /proc.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

from benchmarks.harness import faulty_app
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, Node, report, running_node
from wheelsched.client import Client, NewJob, RetryPolicy
from wheelsched.worker.host import system

# If the server notices a timeout before the worker does, the worker learns only that the lease has ended.
TIMED_OUT = "TimedOut|timed_out|timeout|lease_lost"
# The queue, the fault, and a pattern that the log must contain for it. A leak does not fail its job.
FAULTS = [
    ("thread", "hang", "in commit"),
    ("async", "hang", TIMED_OUT),
    ("process", "hang", TIMED_OUT),
    ("async", "hang in a thread", "in wait"),
    ("async", "hang despite cancellation", "in in_coroutine"),
    ("thread", "hang in a program", TIMED_OUT),
    ("process", "hang in a program", TIMED_OUT),
    *((queue, "raise", "the-cause.*Traceback|Traceback.*the-cause") for queue in ("thread", "async", "process")),
    ("process", "segfault", "SIGSEGV"),
    *((queue, "sys.exit", r"sys\.exit\(3\)") for queue in ("thread", "async", "process")),
    ("process", "os._exit", "status 3"),
    *((queue, fault, None) for queue in ("thread", "process") for fault in ("leak memory", "leak a program")),
]
HEALTHY = ["async"] * 12 + ["thread"] * 7 + ["process"]
BATCH = 1_000
HANG_TIMEOUT_S = 2
STALL_S_MAX = 90
# Memory is checked once a second, and the jobs that have started by then still run.
OVERSHOOT_MB = 100


class Run:
    """The worker, the jobs that it was given, and the most memory that it has used."""

    def __init__(self, node: Node, client: Client, *, abandon_s: float) -> None:
        self.client = client
        self.log_path = node.data_dir.with_name("worker.log")
        # `sleep` gets these as its argument, which identifies this run's programs even after they have lost their parent.
        self.hung_marker, self.leaked_marker = f"3600.{os.getpid()}1", f"3600.{os.getpid()}2"
        self.causes: dict[str, str] = {}
        self.worker_mb_max = self.process_mb_max = 0.0
        self.processes_max = 0
        app = "benchmarks.harness.faulty_app:app"
        command = [sys.executable, "-m", "wheelsched.worker", app, "--url", node.url, "--log-format", "json"]
        with self.log_path.open("wb") as log:
            environment = {**os.environ, "FAULTS_ABANDON_S": str(abandon_s)}
            self.worker = subprocess.Popen(command, cwd=ROOT, env=environment, stdout=log, stderr=log)

    def enqueue(self, numbers: range) -> None:
        jobs, causes = [], []
        for number in numbers:
            queue, payload, timeout_s, cause = HEALTHY[number % len(HEALTHY)], {}, 600, None
            if number % 100 == 50:
                queue, fault, cause = FAULTS[number // 100 % len(FAULTS)]
                payload = {"fault": fault, "marker": self.hung_marker if cause else self.leaked_marker}
                timeout_s = HANG_TIMEOUT_S if fault.startswith("hang") else timeout_s
            jobs.append(NewJob(queue, payload, timeout_s=timeout_s, retry=RetryPolicy(max_attempts=1)))
            causes.append(cause)
        self.causes |= {job.job_id: cause for job, cause in zip(self.client.jobs.create_many(jobs), causes, strict=True) if cause}

    def unfinished(self) -> int:
        depths = [queue.depth for queue in self.client.queues.list()]
        return sum(sum(depth[status].values()) for depth in depths for status in ("SCHEDULED", "QUEUED", "RUNNING"))

    def wait(self, remaining: Callable[[], int], *, until: int = 0) -> bool:
        """Sample memory until `remaining` has fallen to `until`. Return False if it stops changing before that."""
        last, changed_at_s = -1, 0.0
        while (count := remaining()) > until:
            if self.worker.poll() is not None:
                raise BenchmarkFailed(f"the worker exited with {self.worker.returncode}:\n{self.log_path.read_text()[-4_000:]}")
            if count != last:
                last, changed_at_s = count, time.monotonic()
            elif time.monotonic() - changed_at_s > STALL_S_MAX:
                return False
            pool = [pid for pid in self.descendants() if b"spawn_main" in command_of(pid)]
            self.worker_mb_max = max(self.worker_mb_max, memory_mb(self.worker.pid))
            self.process_mb_max = max([self.process_mb_max, *map(memory_mb, pool)])
            self.processes_max = max(self.processes_max, len(pool))
            time.sleep(0.2)
        return True

    def descendants(self) -> list[int]:
        return [process.pid for process in system.process_tree([self.worker.pid]) if process.pid != self.worker.pid]

    def log(self) -> list[dict[str, object]]:
        return [json.loads(line) for line in self.log_path.read_text().split("\n")[:-1] if line.startswith("{")]

    def unexplained(self) -> list[str]:
        """Return the failed jobs for which no warning or error in the log gives the cause."""
        texts: dict[object, str] = dict.fromkeys(self.causes, "")
        for line in self.log():
            if line.get("job_id") in texts and line["level"] in ("warning", "error"):
                texts[line["job_id"]] += " ".join(map(str, line.values()))
        return [job_id for job_id, cause in self.causes.items() if not re.search(cause, texts[job_id], re.DOTALL)]


def command_of(pid: int | str) -> bytes:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return b""


def memory_mb(pid: int) -> float:
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") / 2**20
    except OSError:
        return 0.0


def sleeping(marker: str) -> list[int]:
    return [int(pid) for pid in os.listdir("/proc") if pid.isdigit() and command_of(pid) == f"sleep\0{marker}\0".encode()]


def dead_letters(client: Client, queue: str) -> Iterator[str]:
    cursor = None
    while True:
        page = client.dead_letters.list(queue, cursor=cursor)
        yield from (job.job_id for job in page)
        if (cursor := page.next_cursor) is None:
            return


def measure(run: Run, jobs: int) -> list[Figure]:
    started_s, client = time.monotonic(), run.client
    for first in range(0, jobs, BATCH):
        run.enqueue(range(first, min(jobs, first + BATCH)))
        run.wait(run.unfinished, until=BATCH)
    run.wait(run.unfinished)
    unfinished = run.unfinished()
    # The server ends a hanging attempt before the worker has given up on it.
    run.wait(lambda: len(run.unexplained()))
    took_s = time.monotonic() - started_s
    dead = {job_id for queue in set(HEALTHY) for job_id in dead_letters(client, queue)}

    # The worker may still have a restart ahead of it, which waits for any of these jobs that it has started. So they get a few attempts.
    retry = RetryPolicy(max_attempts=4, initial_backoff_s=1, max_backoff_s=1)
    roll_call = client.jobs.create_many([NewJob("roll-call", timeout_s=15, retry=retry) for _ in range(faulty_app.SLOTS)])

    def absent() -> int:
        return sum(client.jobs.get(job.job_id).status != "SUCCEEDED" for job in roll_call)

    run.wait(absent)
    run.wait(lambda: len(sleeping(run.hung_marker)))
    stray = len(sleeping(run.hung_marker))
    children = [system.identify(pid) for pid in run.descendants()]
    run.worker.terminate()
    status = run.worker.wait(STALL_S_MAX)

    def survivors() -> int:
        return len({child.pid for child in children if system.is_running(child)} | {*sleeping(run.leaked_marker)})

    deadline_s = time.monotonic() + STALL_S_MAX
    while survivors() and time.monotonic() < deadline_s:
        time.sleep(0.1)
    events = [line["event"] for line in run.log()]
    for job_id in itertools.islice(run.unexplained(), 5):
        print(f"expected {run.causes[job_id]!r} in", [line for line in run.log() if line.get("job_id") == job_id], file=sys.stderr)
    return [
        Figure("time", took_s, "s"),
        Figure("jobs that had to fail", len(run.causes), "jobs"),
        Figure("unfinished jobs", unfinished, "jobs", 0),
        Figure("jobs with the wrong outcome", len(dead ^ run.causes.keys()), "jobs", 0),
        Figure("failures without their cause in the log", len(run.unexplained()), "jobs", 0),
        Figure(f"slots missing at the end, of {faulty_app.SLOTS}", absent(), "slots", 0),
        Figure("worker's memory, max", run.worker_mb_max, "MiB", faulty_app.MEMORY_MB_MAX + OVERSHOOT_MB),
        Figure("a pool process's memory, max", run.process_mb_max, "MiB", faulty_app.PROCESS_MEMORY_MB_MAX + 2 * faulty_app.LEAK_MB),
        Figure("pool processes, max", run.processes_max, "processes"),
        Figure("programs of stopped handlers still running", stray, "processes", 0),
        Figure("children that outlive the worker", survivors(), "processes", 0),
        Figure("exit status", abs(status), "", 0),
        Figure("abandoned handlers", events.count("handler_abandoned"), "handlers"),
        Figure("pool processes replaced", events.count("pool_process_replaced"), "processes"),
        Figure("restarts in place", events.count("worker_restarting"), "restarts"),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description="A worker runs jobs of which one in a hundred hangs, crashes, exits or leaks.")
    parser.add_argument("--jobs", type=int, default=100_000, help="how many jobs; 2,000 cover every fault (100,000)")
    parser.add_argument("--abandon-s", type=float, default=10.0, help="how long the worker waits for a handler that does not stop (10)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    arguments = parser.parse_args()
    with running_node() as node, Client(node.url) as client:
        run = Run(node, client, abandon_s=arguments.abandon_s)
        try:
            figures = measure(run, arguments.jobs)
        finally:
            run.worker.kill()
            run.worker.wait()
            for pid in sleeping(run.hung_marker) + sleeping(run.leaked_marker):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
    return report(f"{arguments.jobs:,} jobs, 1% of them faulty", figures, check=arguments.check)


if __name__ == "__main__":
    sys.exit(main())
