"""A check among many dead letters: `python -m benchmarks.scenarios.check [--jobs 100000] [--nodes 3] [--check]`.

Two installations take turns, one of them with the dead letters. Those are new for the first check, and old for the timed ones, whose
period begins after them. The time is that of the whole command, without Apprise, whose import would hide a difference.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.harness.client import Connection, connections, run_loop, send
from benchmarks.harness.common import BenchmarkFailed, Figure, report, temporary_directory
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.inboxes import mail_server
from tests.harness.process import NodeProcess

BATCH_JOBS, TASK_COUNT, ROUNDS = 100, 5, 7
RATIO_MAX, MESSAGE_BYTES_MAX = 2.0, 2_000
_SETTINGS = {"logging.level": "warning", "scheduler.loop_lag_max_ms": 60_000}


def start_nodes(folder: Path, count: int, stack: ExitStack) -> str:
    if count == 1:
        node = NodeProcess(folder, settings=_SETTINGS)
        stack.callback(node.kill)
        return node.start()
    cluster = ClusterProcesses(folder, count, settings=_SETTINGS)
    stack.callback(cluster.kill)
    cluster.start()
    return cluster.nodes["n1"].url


async def fail_jobs(url: str, job_count: int) -> None:
    async def work(line: Connection, starts: Iterator[int]) -> None:
        for start in starts:
            left = min(BATCH_JOBS, job_count - start)
            jobs = [{"queue": "shop", "labels": {"task": f"task_{number % TASK_COUNT}"}} for number in range(left)]
            await send(line, "POST", "/v1/jobs:batch", {"jobs": jobs})
            while left:
                if claimed := (await send(line, "POST", "/v1/queues/shop:claim", {"max": left, "wait_s": 5, "lease_s": 3_600}))["jobs"]:
                    ends = [{"token": job["lease_token"], "outcome": "fatal_failure", "error": "declined"} for job in claimed]
                    await send(line, "POST", "/v1/attempts:complete", {"completions": ends})
                    left -= len(claimed)

    starts = iter(range(0, job_count, BATCH_JOBS))
    async with connections(int(url.rpartition(":")[2]), 4) as lines:
        await asyncio.gather(*(work(line, starts) for line in lines))


def time_check(url: str, expected_code: int, *options: str | Path) -> float:
    began_s = time.monotonic()
    command = [sys.executable, "-m", "wheelsched.cli", "check", "--url", url, "--ignore", "node-degraded", "--confirm", "1m", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != expected_code:
        raise BenchmarkFailed(f"the check exited with {done.returncode}: {done.stdout}{done.stderr}")
    return time.monotonic() - began_s


def measure(folder: Path, job_count: int, node_count: int) -> list[Figure]:
    with ExitStack() as stack, mail_server() as mail:
        full = start_nodes(folder / "full", node_count, stack)
        run_loop(fail_jobs(full, job_count))
        (folder / "urls").write_text(mail.url)
        new_s = time_check(full, 1, "--state", folder / "state", "--notify-file", folder / "urls")
        if f"{job_count:,} failed jobs" not in mail.text:
            raise BenchmarkFailed(f"the mail does not count all jobs: {mail.text}")
        empty = start_nodes(folder / "empty", node_count, stack)
        time.sleep(2)
        rounds = [[time_check(url, 0, "--since", "1s") for url in (empty, full)] for _ in range(ROUNDS)]
        empty_s, old_s = map(median, zip(*rounds, strict=True))
        return [
            Figure("a check without dead letters", empty_s, "s"),
            Figure("a check with old dead letters", old_s, "s"),
            Figure("old dead letters against none", old_s / empty_s, "times", RATIO_MAX),
            Figure("a check with new dead letters", new_s, "s"),
            Figure("messages about them", len(mail.messages), "messages", 1),
            Figure("the message's size", len(mail.text.encode()), "bytes", MESSAGE_BYTES_MAX),
            Figure("the state file's size", (folder / "state").stat().st_size, "bytes"),
        ]


def main() -> int:
    parser = argparse.ArgumentParser(description="What dead letters cost wheelsched check.")
    parser.add_argument("--jobs", type=int, default=100_000, help="the number of dead letters (100,000)")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="the number of nodes (1)")
    parser.add_argument("--check", action="store_true", help="exit 1 if a bound is broken")
    given = parser.parse_args()
    with temporary_directory() as folder:
        figures = measure(folder, given.jobs, given.nodes)
    return report(f"checking {given.jobs:,} dead letters", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
