"""Throughput through the Python SDK, on one node and on three: `python -m benchmarks.micro.sdk [small|large]`.

This is what an application gets. The producer is an `AsyncClient` in this process and the worker is an `App` in another, both with their
defaults apart from the worker's slots. Nodes have 32 groups. The rows for three nodes have one node as their baseline.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import multiprocessing
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from statistics import median
from typing import Final

import structlog

from benchmarks.harness.client import PAYLOAD_BYTES, run_loop
from benchmarks.harness.common import BenchmarkFailed, Row, main_of, process_cpu_s, row
from benchmarks.harness.served import served_cluster
from tests.harness.cluster_process import ClusterProcesses
from wheelsched.client import AsyncClient, NewJob
from wheelsched.worker import App, Job

SIZES: Final = {"small": (1_000, 1), "large": (50_000, 3), "scaling": (200_000, 1)}  # jobs in batches, and rounds; a fifth as many singly
SLOTS: Final = 400
WAIT_S_MAX: Final = 600.0
_TEXT: Final = "x" * (PAYLOAD_BYTES - 30)
_QUEUES: Final = (f"q{number}" for number in itertools.count())

Figures = dict[tuple[str, str], float]  # by name and unit


def run(size: str = "small") -> list[Row]:
    n, rounds = SIZES[size]
    one, three = _medians(1, n, rounds), _medians(3, n, rounds)
    return [
        *(row(f"one_node_{name}", n, value, unit) for (name, unit), value in one.items()),
        *(row(f"three_nodes_{name}", n, value, unit, "one node", one[name, unit]) for (name, unit), value in three.items()),
    ]


def _medians(node_count: int, n: int, rounds: int) -> Figures:
    found = defaultdict(list)
    with served_cluster(node_count, balanced=n > SIZES["small"][0]) as cluster:
        for _, has_worker, (batch, count) in itertools.product(range(rounds), (False, True), ((1, n // 5), (100, n))):
            for figure, value in _measure(cluster, batch, count, has_worker=has_worker).items():
                found[figure].append(value)
    return {figure: median(values) for figure, values in found.items()}


def _measure(cluster: ClusterProcesses, batch: int, count: int, *, has_worker: bool) -> Figures:
    """Enqueue `count` jobs, `batch` to a call. With a worker they are due at once, and the time runs until the last one has run."""
    urls, queue = [node.url for node in cluster.nodes.values()], next(_QUEUES)
    node_pids = [node.pid for node in cluster.nodes.values()]
    with _worker(urls, queue, count if has_worker else 0) as worker:
        began_s, server_s, client_s = time.perf_counter(), -sum(map(process_cpu_s, node_pids)), -time.process_time()
        run_loop(_produce(urls, queue, batch, count, delay_s=0 if has_worker else 86_400))
        if worker is not None:
            number_sum, worker_s = _receive(worker)
            if number_sum != sum(range(count)):
                raise BenchmarkFailed("the worker did not run each job exactly once")
            client_s += worker_s
        elapsed_s = time.perf_counter() - began_s
        server_s += sum(map(process_cpu_s, node_pids))
        client_s += time.process_time()
    name = f"{'whole_life' if has_worker else 'create'}_by_{batch}"
    return {
        (name, "jobs/s"): count / elapsed_s,
        (f"{name}_server_cpu", "us/job"): server_s * 1e6 / count,
        (f"{name}_sdk_cpu", "us/job"): client_s * 1e6 / count,
    }


async def _produce(urls: Sequence[str], queue: str, batch: int, count: int, *, delay_s: float) -> None:
    firsts = iter(range(0, count, batch))

    async def produce() -> None:
        for first in firsts:
            if batch == 1:
                await client.jobs.create(queue, {"number": first, "text": _TEXT}, delay_s=delay_s)
            else:
                numbers = range(first, first + batch)
                await client.jobs.create_many([NewJob(queue, {"number": number, "text": _TEXT}, delay_s=delay_s) for number in numbers])

    async with AsyncClient(urls) as client:
        await asyncio.gather(*(produce() for _ in range(32 if batch == 1 else 4)))


@contextmanager
def _worker(urls: Sequence[str], queue: str, count: int) -> Iterator[Connection | None]:
    """Start a worker process unless `count` is 0. Yield the pipe on which it reports once it has run `count` jobs."""
    if not count:
        yield None
        return
    ours, theirs = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=_work, args=(urls, queue, count, theirs), daemon=True)
    process.start()
    theirs.close()
    try:
        _receive(ours)
        yield ours
        process.join(WAIT_S_MAX)
    finally:
        process.kill()
        process.join()


def _receive(pipe: Connection) -> tuple[int, float]:
    if not pipe.poll(WAIT_S_MAX):
        raise BenchmarkFailed(f"the worker did not report within {WAIT_S_MAX:g} s")
    report: tuple[int, float] = pipe.recv()
    return report


def _work(urls: Sequence[str], queue: str, count: int, pipe: Connection) -> None:
    """Run in the worker's process. Report (sum of the jobs' numbers, CPU seconds) when ready, and again after the last job."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    app, numbers, began_s = App(urls, slots=SLOTS), [], 0.0

    @app.task(queue)
    async def note(job: Job) -> None:
        numbers.append(job.payload["number"])
        if len(numbers) == count:
            pipe.send((sum(numbers), time.process_time() - began_s))
            app.stop()

    @app.on_start
    def report_ready() -> None:
        nonlocal began_s
        began_s = time.process_time()
        pipe.send((0, 0.0))

    run_loop(app.serve())


if __name__ == "__main__":
    main_of("sdk", run)
