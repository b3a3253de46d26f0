"""Runs a system's drivers against its server, and turns what they print into a rate of jobs a second."""

from __future__ import annotations

import json
import math
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from benchmarks.harness.common import ROOT, BenchmarkFailed
from benchmarks.peers.systems import System

SINGLE_CALLERS, BATCH_CALLERS = 32, 4
DRIVER_S_MAX: Final = 900
# A worker gets this long to connect and start polling.
WORKER_START_S: Final = 0.5
# A burst is due late enough for a producer to start, and to enqueue it at this rate.
PRODUCER_START_S, BURST_ENQUEUED_PER_S = 2, 5_000


@contextmanager
def running_driver(system: System, address: str, command: str, *numbers: int) -> Iterator[subprocess.Popen[str]]:
    line = [*system.driver, address, command, *map(str, numbers)]
    with subprocess.Popen(line, cwd=ROOT, env={**os.environ, **system.environment}, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_result(system: System, driver: subprocess.Popen[str]) -> dict[str, float]:
    try:
        printed, _ = driver.communicate(timeout=DRIVER_S_MAX)
    except subprocess.TimeoutExpired:
        raise BenchmarkFailed(f"the driver of {system.name} did not finish within {DRIVER_S_MAX} s") from None
    if driver.returncode:
        raise BenchmarkFailed(f"the driver of {system.name} exited with code {driver.returncode}")
    return json.loads(printed)


def enqueue(system: System, address: str, jobs: int, batch: int, due_s: int, command: str = "enqueue") -> dict[str, float]:
    """Run a producer. If the jobs are due later, check that the server holds them all and that none is due yet."""
    with running_driver(system, address, command, jobs, batch, SINGLE_CALLERS if batch == 1 else BATCH_CALLERS, due_s) as producer:
        result = wait_result(system, producer)
    if due_s and time.time() > due_s:
        raise BenchmarkFailed(f"the jobs came due before {system.name} had enqueued them all; use an idle machine, or raise --slack")
    if due_s and result["unfinished"] != jobs:
        raise BenchmarkFailed(f"{system.name} holds {result['unfinished']} of {jobs} jobs")
    return result


@contextmanager
def running_worker(system: System, address: str, jobs: int) -> Iterator[subprocess.Popen[str]]:
    with running_driver(system, address, "work", jobs, system.concurrency) as worker:
        assert worker.stdout is not None
        if worker.stdout.readline() != "ready\n":
            raise BenchmarkFailed(f"the worker of {system.name} did not start")
        time.sleep(WORKER_START_S)
        yield worker


def measure_enqueue(system: System, address: str, *, jobs: int, batch: int, command: str = "enqueue") -> float:
    """Return the rate at which jobs that are due in two hours are enqueued."""
    produced = enqueue(system, address, jobs, batch, int(time.time()) + 7_200, command)
    return jobs / (produced["end_s"] - produced["start_s"])


def measure_run(system: System, address: str, *, jobs: int, batch: int) -> float:
    """Return the rate from the first enqueue until the server has recorded the last success."""
    with running_worker(system, address, jobs) as worker:
        produced = enqueue(system, address, jobs, batch, 0)
        return jobs / (wait_result(system, worker)["end_s"] - produced["start_s"])


def measure_burst(system: System, address: str, *, jobs: int, slack: float) -> float:
    """Return the rate from the moment when all jobs come due until the last one starts. `slack` multiplies the time to enqueue them."""
    with running_worker(system, address, jobs) as worker:
        due_s = math.ceil(time.time() + slack * (PRODUCER_START_S + jobs / BURST_ENQUEUED_PER_S))
        enqueue(system, address, jobs, 1_000, due_s)
        return jobs / (wait_result(system, worker)["last_start_s"] - due_s)


def measure_drain(system: System, address: str, *, jobs: int) -> float:
    """Enqueue due jobs while no worker runs. Return the rate from the first one's start until the server has recorded the last success."""
    if (unfinished := enqueue(system, address, jobs, 1_000, 0, "fill")["unfinished"]) != jobs:
        raise BenchmarkFailed(f"{system.name} holds {unfinished} of {jobs} jobs")
    with running_worker(system, address, jobs) as worker:
        worked = wait_result(system, worker)
    return jobs / (worked["end_s"] - worked["first_start_s"])


def measure_in_turn(system: System, address: str, *, jobs: int, command: str) -> float:
    """Return the rate of one caller that enqueues due jobs, and waits for each before it sends the next."""
    with running_driver(system, address, command, jobs) as producer:
        produced = wait_result(system, producer)
    if produced["unfinished"] != jobs:
        raise BenchmarkFailed(f"{system.name} holds {produced['unfinished']} of {jobs} jobs")
    return jobs / (produced["end_s"] - produced["start_s"])
