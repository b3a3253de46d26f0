"""Compare brokers for one Celery application: `python -m benchmarks.scenarios.celery_brokers --tasks 5000 --rounds 3`.

One thread publishes a backlog of tasks that do nothing, and then a prefork worker runs them. Latency is the time from `send_task` to the
task's start in the idle worker. Every measurement gets a new server on loopback, the brokers take turns within a round, and each figure
is the median of the rounds.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import time
from array import array
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from celery import Celery

import wheelsched.celery  # noqa: F401
from benchmarks.baselines.redis_server import running_redis
from benchmarks.harness.common import (
    ROOT,
    BenchmarkFailed,
    end_group,
    machine_line,
    percentile,
    print_table,
    process_cpu_s,
    running_node,
    temporary_directory,
)

STALL_S: Final = 60.0
DURABLE_REDIS: Final = "Redis, appendfsync always"


@contextmanager
def wheelsched_broker() -> Iterator[tuple[str, int]]:
    with running_node() as node:
        yield node.url.replace("http", "wheelsched", 1), node.pid


@contextmanager
def redis_broker(*, is_durable: bool) -> Iterator[tuple[str, int]]:
    with running_redis(is_durable=is_durable) as (port, pid):
        yield f"redis://127.0.0.1:{port}", pid


BROKERS: Final = {
    "wheelsched": wheelsched_broker,
    DURABLE_REDIS: partial(redis_broker, is_durable=True),
    "Redis, no fsync": partial(redis_broker, is_durable=False),
}


def wait_for_starts(path: Path, count: int, pause_s: float) -> array[float]:
    """Return the start times of the tasks, once `count` have started."""
    size, give_up_s = -1, 0.0
    while (now := path.stat().st_size) < 8 * count:
        if now != size:
            size, give_up_s = now, time.monotonic() + STALL_S
        elif time.monotonic() > give_up_s:
            raise BenchmarkFailed(f"the worker stalled after {size // 8} of {count} tasks")
        time.sleep(pause_s)
    return array("d", path.read_bytes())


def measure(url: str, broker_pid: int, options: argparse.Namespace) -> dict[str, float]:
    count = options.tasks
    with temporary_directory() as folder, Celery("producer", broker=url) as app:
        (path := folder / "starts").touch()
        app.send_task("note", [0])
        began_s, own_s, broker_s = time.monotonic(), time.process_time(), process_cpu_s(broker_pid)
        for number in range(count):
            app.send_task("note", [number])
        figures = {
            "published per s": count / (time.monotonic() - began_s),
            "producer's CPU per publish, µs": (time.process_time() - own_s) / count * 1e6,
            "broker's CPU per publish, µs": (process_cpu_s(broker_pid) - broker_s) / count * 1e6,
        }
        command = [sys.executable, "-m", "celery", "-q", "-A", "benchmarks.peers.celery_app", "worker", "--without-mingle"]
        command += ["--concurrency", str(options.concurrency), "--pool", options.pool, "--loglevel", "error"]
        environment = {"BENCH_BROKER": url, "BENCH_STARTS": str(path), "BENCH_ACKS_LATE": "1" * options.acks_late}
        with (folder / "log").open("w") as log:
            worker = subprocess.Popen(command, cwd=ROOT, env=os.environ | environment, stderr=log, start_new_session=True)
        try:
            broker_s = process_cpu_s(broker_pid)
            starts = wait_for_starts(path, count + 1, 0.05)
            figures["run per s"] = count / (max(starts) - min(starts))
            figures["broker's CPU per run, µs"] = (process_cpu_s(broker_pid) - broker_s) / count * 1e6
            latencies_ms = []
            for number in range(options.probes):
                time.sleep(0.03)
                sent_s = time.monotonic()
                app.send_task("note", [number])
                latencies_ms.append((wait_for_starts(path, count + 2 + number, 0.005)[-1] - sent_s) * 1_000)
        except BenchmarkFailed:
            print((folder / "log").read_text()[-4_000:], file=sys.stderr)
            raise
        finally:
            end_group(worker)
    latencies_ms.sort()
    return figures | {"latency p50, ms": percentile(latencies_ms, 0.5), "latency p99, ms": percentile(latencies_ms, 0.99)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=5_000)
    parser.add_argument("--probes", type=int, default=200, help="the number of tasks whose latency is measured")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--concurrency", type=int, default=4)
    parser.add_argument("--pool", default="prefork")
    parser.add_argument("--acks-late", action="store_true")
    parser.add_argument("--check", action="store_true", help="exit with 1 if publishing or running is slower than on durable Redis")
    options = parser.parse_args()
    if shutil.which("redis-server") is None:
        raise SystemExit("this benchmark needs redis-server")
    # Celery prefers these variables to an application's own settings, and they may name a real broker.
    for name in [name for name in os.environ if name.startswith("CELERY_")]:
        del os.environ[name]
    rounds: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in range(options.rounds):
        for name, broker in BROKERS.items():
            with broker() as (url, pid):
                for figure, value in measure(url, pid, options).items():
                    rounds[figure][name].append(value)
    rows = []
    for figure, by_broker in rounds.items():
        medians = {name: median(values) for name, values in by_broker.items()}
        rows.append([figure, *(f"{value:,.1f}" for value in medians.values()), f"{medians['wheelsched'] / medians[DURABLE_REDIS]:.2f}"])
    title = f"{options.tasks:,} tasks, {options.pool} pool of {options.concurrency}{', acks_late' * options.acks_late}"
    print(machine_line())
    print_table(title, ["", *BROKERS, "ratio to durable Redis"], rows, right=(1, 2, 3, 4))
    rates = (rounds["published per s"], rounds["run per s"])
    return int(options.check and any(median(rate["wheelsched"]) < median(rate[DURABLE_REDIS]) for rate in rates))


if __name__ == "__main__":
    sys.exit(main())
