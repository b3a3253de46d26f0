"""Measure what a Celery task costs, beside Redis and another checkout: `python -m benchmarks.scenarios.celery_costs --other PATH`.

Each broker has a producer and a worker, by default with four processes. All stay up and take short turns, so that a busy machine slows them
alike. Each figure is the median of the turns, and each ratio the median of the turns' own ratios. Every task must run exactly once.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from array import array
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

from benchmarks.baselines.redis_server import running_redis
from benchmarks.harness.common import ROOT, BenchmarkFailed, machine_line, percentile, print_table, process_cpu_s, temporary_directory
from tests.harness.cluster_process import ClusterProcesses
from tests.harness.links import free_ports

STALL_S: Final = 60.0
DURABLE_REDIS: Final = "Redis, appendfsync always"
THIS, OTHER = "one node", "other, one node"
HEADLINES: Final = {"publish": "published per s", "member": "members of a group per s", "run": "run per s", "lone task": "latency, ms"}
# A figure, the side that it is divided by, and its limit. The limit of a rate is a minimum.
GOALS: Final = (
    ("requests per member", None, 0.25),
    ("requests per run", None, 0.85),
    ("worker's sleeps per run", None, 4),
    ("log entries per lone task", None, 3),
    ("members of a group per s", DURABLE_REDIS, 1.2),
    ("producer's CPU µs per publish", OTHER, 0.87),
    ("worker's CPU µs per run", OTHER, 0.85),
    ("latency, ms", OTHER, 0.85),
)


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


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


class Side:
    """A broker, a producer and a worker, which use the code in `tree`. The worker's figures are those of its main process."""

    def __init__(self, tree: Path, stack: ExitStack, options: argparse.Namespace) -> None:
        self.latencies_ms: list[float] = []
        self._options = options
        self.figures: dict[str, list[float]] = defaultdict(list)
        self._stack = stack
        self._folder = stack.enter_context(temporary_directory())
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith(("CELERY_", "WHEELSCHED_"))}
        self._environment |= {"PYTHONPATH": str(tree.resolve()), "BENCH_STARTS": "starts", "C_FORCE_ROOT": "1"}
        self._node_urls: list[str] = []
        self._pids: dict[str, list[int]] = {}
        self._sent_count = 0
        shutil.copy(ROOT / "benchmarks/peers/celery_app.py", self._folder)

    def _spawn(self, role: str, *command: object, **pipes: Any) -> subprocess.Popen[str]:
        arguments, pipes = [sys.executable, "-m", *map(str, command)], pipes or dict.fromkeys(("stdout", "stderr"), subprocess.DEVNULL)
        process = subprocess.Popen(arguments, cwd=self._folder, env=self._environment, text=True, start_new_session=True, **pipes)
        self._stack.enter_context(process)
        self._stack.callback(kill_group, process.pid)
        self._pids.setdefault(role, []).append(process.pid)
        return process

    def with_redis(self, *, is_durable: bool) -> Side:
        port, pid = self._stack.enter_context(running_redis(is_durable=is_durable))
        self._pids["broker"] = [pid]
        return self._with_application(f"redis://127.0.0.1:{port}")

    def with_nodes(self, count: int) -> Side:
        if count == 1:
            (port,) = free_ports(1)
            commands = {f"http://127.0.0.1:{port}": ("dev", "--data-dir", "data", "--port", port, "--log-level", "warning")}
        else:
            commands = {node.url: node.command for node in ClusterProcesses(self._folder, count).nodes.values()}
        nodes = [self._spawn("broker", "wheelsched.cli", *command) for command in commands.values()]
        self._node_urls, give_up_s = list(commands), time.monotonic() + 120
        while time.monotonic() < give_up_s and all(node.poll() is None for node in nodes):
            with suppress(OSError):
                self._read("/readyz")
                return self._with_application(";".join(commands).replace("http", "wheelsched"))
            time.sleep(0.1)
        raise BenchmarkFailed("the nodes did not become ready")

    def _with_application(self, url: str) -> Side:
        self._environment |= {"BENCH_BROKER": url, "BENCH_ACKS_LATE": "1" * self._options.acks_late}
        pool = ("--pool", self._options.pool, "--concurrency", self._options.concurrency)
        self._worker = self._spawn("worker", "celery", "-q", "-A", "celery_app", "worker", "--without-mingle", *pool, "-l", "error")
        self._producer = self._spawn("producer", "celery_app", stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self._send("each", 50)
        self._send("group", 50)
        self._starts()
        return self

    def _read(self, path: str) -> list[str]:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return [opener.open(url + path, timeout=30).read().decode() for url in self._node_urls]

    def _node_counts(self) -> dict[str, float]:
        if not self._node_urls:
            return {}
        requests = re.findall(r'http_requests_total\{.*"/v1/.* (\S+)\n', "".join(self._read("/metrics")))
        entries = [json.loads(status)["log"]["entries"] for status in self._read("/status")]
        return {"requests": sum(map(float, requests))} | ({"log entries": entries[0]} if len(entries) == 1 else {})

    def _process_counts(self, roles: tuple[str, ...]) -> dict[str, float]:
        counts = Counter({f"{role}'s CPU µs": sum(map(process_cpu_s, self._pids[role])) * 1e6 for role in (*roles, "broker")})
        for thread in Path(f"/proc/{self._worker.pid}/task").iterdir() if "worker" in roles else ():
            with suppress(OSError):
                status = (thread / "status").read_text()
                counts["worker's sleeps"] += int(re.findall(r"\nvoluntary_ctxt_switches:\s+(\d+)", status)[0])
        return dict(counts)

    def _measure(self, unit: str, roles: tuple[str, ...], count: int, action: Callable[[int], float]) -> None:
        before = self._node_counts() | self._process_counts(roles)
        self.figures[HEADLINES[unit]].append(action(count))
        for name, value in (self._process_counts(roles) | self._node_counts()).items():
            self.figures[f"{name} per {unit}"].append((value - before[name]) / count)

    def _send(self, how: str, count: int) -> list[float]:
        """Publish tasks, and return when that began and ended."""
        assert self._producer.stdout is not None
        print(how, count, file=self._producer.stdin, flush=True)
        self._sent_count += count
        if not (line := self._producer.stdout.readline()):
            raise BenchmarkFailed("the producer has exited")
        return [float(word) for word in line.split()]

    def _starts(self) -> list[float]:
        starts = wait_for_starts(self._folder / "starts", self._sent_count, 0.02)
        if len(starts) != self._sent_count:
            raise BenchmarkFailed(f"{self._sent_count} tasks started {len(starts)} times")
        return list(starts)

    def _publish_rate(self, how: str, count: int) -> float:
        began_s, ended_s = self._send(how, count)
        return count / (ended_s - began_s)

    def _run_rate(self, count: int) -> float:
        os.killpg(self._worker.pid, signal.SIGCONT)
        starts = self._starts()[-count:]
        time.sleep(0.05)  # for the last outcomes
        return count / (max(starts) - min(starts))

    def _latency_ms(self, count: int) -> float:
        for _ in range(count):
            began_s, _ = self._send("each", 1)
            time.sleep(0.03)
            self.latencies_ms.append((self._starts()[-1] - began_s) * 1_000)
        return median(self.latencies_ms[-count:])

    def turn(self, count: int) -> Iterator[None]:
        """Take one turn, and let the other sides catch up after each step."""
        os.killpg(self._worker.pid, signal.SIGSTOP)
        for _ in range(4):
            yield self._measure("publish", ("producer",), count // 4, partial(self._publish_rate, "each"))
        yield self._measure("member", ("producer",), count, partial(self._publish_rate, "group"))
        yield self._measure("run", ("worker",), count // 4 * 4 + count, self._run_rate)
        for _ in range(2):
            yield self._measure("lone task", (), 5, self._latency_ms)


def print_goals(sides: dict[str, Side]) -> bool:
    """Print the goals that these sides can show, and return whether all are met."""

    def value_of(side: str, figure: str, base: str | None) -> float:
        own = sides[side].figures[figure]
        return round(median(own if base is None else (a / b for a, b in zip(own, sides[base].figures[figure], strict=True))), 2)

    rows, shown = [], [name for name in (OTHER, THIS) if name in sides]
    for figure, base, limit in GOALS:
        if base is None or base in sides:
            values = [value_of(side, figure, base) for side in shown]
            is_met = values[-1] >= limit if figure.endswith("per s") else values[-1] <= limit
            rows.append([figure + (f", against {base}" if base else ""), *values, limit, "met" if is_met else "missed"])
    print_table("Goals", ["", *shown, "goal", ""], rows, right=range(1, len(shown) + 2))
    return all(row[-1] == "met" for row in rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--other", type=Path, help="another built checkout; the goals against it assume release 0.4.0")
    parser.add_argument("--tasks", type=int, default=200, help="the size of a group, and the number of single publishes in a turn")
    parser.add_argument("--turns", type=int, default=15)
    parser.add_argument("--concurrency", type=int, default=4)
    parser.add_argument("--pool", default="prefork")
    parser.add_argument("--acks-late", action="store_true")
    parser.add_argument("--cluster", action="store_true", help="measure three nodes too, whose idle work slows every side a little")
    parser.add_argument("--check", action="store_true", help="exit with 1 if a goal is missed")
    options = parser.parse_args()
    if options.tasks < 4 or options.turns < 1:
        parser.error("--tasks must be at least 4, and --turns at least 1")
    if options.other and not (options.other / "wheelsched/celery").is_dir():
        parser.error(f"{options.other} is not a checkout that has the Celery transport")
    if shutil.which("redis-server") is None:
        raise SystemExit("this benchmark needs redis-server")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with ExitStack() as stack:
        sides = {}
        for prefix, tree in {"": ROOT, "other, ": options.other}.items():
            if tree is not None:
                sides[f"{prefix}one node"] = Side(tree, stack, options).with_nodes(1)
                if options.cluster:
                    sides[f"{prefix}three nodes"] = Side(tree, stack, options).with_nodes(3)
        sides[DURABLE_REDIS] = Side(ROOT, stack, options).with_redis(is_durable=True)
        sides["Redis, no fsync"] = Side(ROOT, stack, options).with_redis(is_durable=False)
        for _ in range(options.turns):
            list(zip(*(side.turn(options.tasks) for side in random.sample(list(sides.values()), len(sides))), strict=True))
    rows = [
        [figure, *(f"{median(side.figures[figure]):,.2f}" if figure in side.figures else "-" for side in sides.values())]
        for figure in sides[THIS].figures
    ]
    rows.append(["latency p99, ms", *(f"{percentile(sorted(side.latencies_ms), 0.99):,.2f}" for side in sides.values())])
    print(machine_line())
    print_table(f"{options.turns} turns, groups of {options.tasks}", ["", *sides], rows, right=range(1, len(sides) + 1))
    return int(not print_goals(sides) and options.check)


if __name__ == "__main__":
    sys.exit(main())
