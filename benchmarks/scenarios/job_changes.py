"""Changing and cancelling due jobs, and a job's own retention: `python -m benchmarks.scenarios.job_changes [--jobs 1000000] [--check]`.

Each call is timed through both SDKs and the command line, on a queue with 100 due jobs and on one with `--jobs`. A plain create and a plain
cancellation are the baselines. No call may take more than twice as long on the large queue. The command line's times include starting
Python. The TypeScript SDK is skipped unless Node.js and its compiler are installed.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.common import ROOT, Figure, report, running_node, temporary_directory
from tests.harness import typescript
from wheelsched.client import Client, NewJob

SMALL_JOBS: Final = 100
BATCH_JOBS: Final = 10_000
COMMAND_ROUNDS: Final = 5


class Durations(defaultdict[str, list[float]]):
    """The seconds that each call took, by its name."""

    def timed(self, name: str, call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        began_s = time.perf_counter()
        result = call(*arguments, **options)
        self[name].append(time.perf_counter() - began_s)
        return result


def time_python(url: str, queue: str, rounds: int) -> dict[str, list[float]]:
    durations = Durations(list)
    with Client(url) as client:
        for _ in range(rounds):
            plain = durations.timed("create", client.jobs.create, queue)
            job = durations.timed("create with retention", client.jobs.create, queue, retention_s=0, dead_retention_s=60)
            durations.timed("change a due job", client.jobs.set, job.job_id, priority="critical")
            durations.timed("cancel", client.jobs.cancel, plain.job_id)
            durations.timed("cancel if not started", client.jobs.cancel, job.job_id, if_not_started=True)
    return durations


def time_commands(url: str, queue: str, rounds: int) -> dict[str, list[float]]:
    def jobs(*arguments: str) -> Any:
        return json.loads(subprocess.check_output([sys.executable, "-m", "wheelsched.cli", "jobs", *arguments, "--url", url, "--json"]))

    durations = Durations(list)
    for _ in range(min(rounds, COMMAND_ROUNDS)):
        plain = durations.timed("create", jobs, "create", queue)
        job = durations.timed("create with retention", jobs, "create", queue, "--retention", "0", "--dead-retention", "1m")
        durations.timed("change a due job", jobs, "set", job["job_id"], "--priority", "critical")
        durations.timed("cancel", jobs, "cancel", plain["job_id"])
        durations.timed("cancel if not started", jobs, "cancel", job["job_id"], "--if-not-started")
    return durations


def time_typescript(project: Path, url: str, queue: str, rounds: int) -> dict[str, list[float]]:
    command = ["node", str(ROOT / "benchmarks/harness/change_jobs.cjs"), url, queue, str(rounds)]
    return dict(json.loads(subprocess.check_output(command, env=os.environ | {"NODE_PATH": str(project / "node_modules")})))


def fill(url: str, queue: str, count: int) -> None:
    with Client(url) as client:
        for done in range(0, count, BATCH_JOBS):
            client.jobs.create_many([NewJob(queue)] * min(BATCH_JOBS, count - done))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=1_000_000, help="the due jobs in the large queue (1,000,000)")
    parser.add_argument("--rounds", type=int, default=500, help="how often an SDK makes each call (500)")
    parser.add_argument("--check", action="store_true", help="Exit with 1 if a goal is missed.")
    options = parser.parse_args()
    figures = []
    with running_node() as node, temporary_directory() as project:
        callers: dict[str, Callable[[str, str, int], dict[str, list[float]]]] = {"Python": time_python, "command": time_commands}
        if typescript.has_node() and (typescript.SDK / "node_modules").is_dir():
            typescript.install_packed(project)
            callers["TypeScript"] = partial(time_typescript, project)
        else:
            print("skipping the TypeScript SDK, which needs Node.js and `npm ci` in sdk/typescript", file=sys.stderr)
        results = {}
        for queue, count in (("small", SMALL_JOBS), ("large", options.jobs)):
            fill(node.url, queue, count)
            results[queue] = {caller: measure(node.url, queue, options.rounds) for caller, measure in callers.items()}
    for caller, of_caller in results["small"].items():
        for name, durations in of_caller.items():
            small_ms, large_ms = 1000 * statistics.median(durations), 1000 * statistics.median(results["large"][caller][name])
            figures.append(Figure(f"{caller}, small: {name}", small_ms, "ms"))
            figures.append(Figure(f"{caller}, large: {name}", large_ms, "ms", round(2 * small_ms, 2)))
    return report(f"Median times with {SMALL_JOBS} and {options.jobs:,} due jobs", figures, check=options.check)


if __name__ == "__main__":
    sys.exit(main())
