"""Insert rows into PostgreSQL through a batch handler and a plain one: `python -m benchmarks.scenarios.batches [--jobs N] [--check]`.

Each job inserts one row, with fsync on. Both kinds of handler get 400 slots and ten connections, and a batch has up to 100 jobs. Each run
drains a backlog on a new node. The TypeScript SDK needs the packages that `make peers` installs, and is skipped without them.

It also times a pause, a resume and a change of concurrency, on a queue of 1,000 jobs and on one of `--jobs`.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from benchmarks.baselines.postgres import Postgres, postgres
from benchmarks.harness.common import ROOT, BenchmarkFailed, Figure, Node, report, running_node, temporary_directory
from benchmarks.peers import PACKAGES
from tests.harness import typescript
from wheelsched.client import Client, NewJob

# The aim: a batch handler needs at most this share of a plain one's time, which is five times its rate.
TIME_SHARE_MAX: Final = 0.2
_SMALL_JOBS: Final = 1_000
_TABLE: Final = "DROP TABLE IF EXISTS readings; CREATE TABLE readings (id bigint PRIMARY KEY, sensor text NOT NULL, value float8 NOT NULL)"
_RUN_S_MAX: Final = 1_800


@contextmanager
def backlog(jobs: int) -> Iterator[Node]:
    with running_node() as node:
        with Client(node.url) as client:
            for first in range(0, jobs, 1_000):
                numbers = range(first, min(first + 1_000, jobs))
                client.jobs.create_many([NewJob("rows", {"id": n, "sensor": f"sensor-{n % 100}", "value": n / 7}) for n in numbers])
        yield node


def drive(worker: Sequence[str], *arguments: object) -> Any:
    """Run a worker's program, and return the JSON on the last line that it prints."""
    done = subprocess.run([*worker, *map(str, arguments)], cwd=ROOT, capture_output=True, text=True, timeout=_RUN_S_MAX, check=False)
    if done.returncode:
        raise BenchmarkFailed(f"the worker exited with {done.returncode}:\n{done.stderr[-4_000:]}")
    return json.loads(done.stdout.splitlines()[-1])


def measure_inserts(sdk: str, worker: Sequence[str], database: Postgres, jobs: int) -> Iterator[Figure]:
    elapsed_s = {}
    for kind in ("plain", "batch"):
        database.sql(_TABLE)
        with backlog(jobs) as node:
            os.sync()
            cpu_s = node.cpu_s()
            cost = drive(worker, kind, node.url, jobs, database.directory, database.port)
            cpu_s = node.cpu_s() - cpu_s
        if (rows := int(database.sql("SELECT count(*) FROM readings"))) != jobs:
            raise BenchmarkFailed(f"{sdk}, {kind}: the table has {rows:,} rows instead of {jobs:,}")
        elapsed_s[kind] = cost["elapsed_s"]
        yield Figure(f"{sdk}, {kind}: rate", jobs / cost["elapsed_s"], "rows/s", note=f"{jobs / cost['calls']:.0f} a call")
        yield Figure(f"{sdk}, {kind}: the worker's CPU per row", cost["cpu_s"] / jobs * 1e6, "µs")
        yield Figure(f"{sdk}, {kind}: the node's CPU per row", cpu_s / jobs * 1e6, "µs")
    share = elapsed_s["batch"] / elapsed_s["plain"]
    yield Figure(f"{sdk}: time, batch to plain", share, "times", TIME_SHARE_MAX, f"{1 / share:.1f} times the rate")


def measure_controls(sdk: str, worker: Sequence[str], jobs: int) -> Iterator[Figure]:
    with backlog(jobs) as node:
        for name, times_ms in drive(worker, "controls", node.url).items():
            yield Figure(f"{sdk}, {jobs:,} jobs: {name}", statistics.median(times_ms), "ms", note="median")


def workers_in(project: Path, sdks: Sequence[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield the name and the command of each SDK's worker. The TypeScript SDK is installed in the empty folder `project`."""
    if "python" in sdks:
        yield "Python", [sys.executable, "-m", "benchmarks.harness.batch_worker"]
    if "typescript" not in sdks:
        return
    if typescript.has_node() and (PACKAGES / "pg").is_dir() and (typescript.SDK / "node_modules").is_dir():
        typescript.install_packed(project)
        modules = os.pathsep.join(map(str, (project / "node_modules", PACKAGES)))
        yield "TypeScript", ["env", f"NODE_PATH={modules}", "node", str(ROOT / "benchmarks/harness/batch_worker.cjs")]
    else:
        print("skipping the TypeScript SDK, which needs Node.js and the packages that `make peers` installs", file=sys.stderr)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100_000, help="the rows to insert (100,000)")
    parser.add_argument("--sdk", nargs="+", choices=("python", "typescript"), default=["python", "typescript"], help="the SDKs (both)")
    parser.add_argument("--check", action="store_true", help="exit with 1 if the aim is missed")
    given = parser.parse_args()
    if given.jobs < _SMALL_JOBS:
        parser.error(f"--jobs must be at least {_SMALL_JOBS:,}")
    figures: list[Figure] = []
    with postgres() as database, temporary_directory() as project:
        if database is None:
            parser.error("this needs the PostgreSQL server programs (on Debian: apt-get install postgresql)")
        for sdk, worker in workers_in(project, given.sdk):
            figures += measure_inserts(sdk, worker, database, given.jobs)
            for jobs in sorted({_SMALL_JOBS, given.jobs}):
                figures += measure_controls(sdk, worker, jobs)
    return report("batch handlers, and changes to a running worker", figures, check=given.check)


if __name__ == "__main__":
    sys.exit(main())
