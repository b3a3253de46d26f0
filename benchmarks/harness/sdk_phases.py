"""Uses the SDK in several ways, one after another, for `scenarios/sdk_instructions.py`. Arguments: a node's URL and a number of jobs.

This runs under callgrind, which writes its count at each `getppid`: before a phase and after it. It imports nothing from `benchmarks`, so
that the interpreter of another checkout can run it.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import structlog
import uvloop
from celery import Celery

import wheelsched.celery  # noqa: F401
from wheelsched.client import AsyncClient, Client, NewJob
from wheelsched.worker import App, Job

LONE_SHARE: Final = 10  # a caller that is alone creates a tenth of the jobs


def payload() -> dict[str, Any]:
    return {"at": time.time(), "text": "x" * 455}


async def create(client: AsyncClient, queue: str, count: int, *, callers: int, batch: int = 1, own_keys: bool = False) -> None:
    starts = iter(range(0, count, batch))

    async def call() -> None:
        for start in starts:
            if own_keys:
                await client.jobs.create(queue, payload(), idempotency_key=f"{start:036}")  # as long as a UUID
            elif batch == 1:
                await client.jobs.create(queue, payload())
            else:
                await client.jobs.create_many([NewJob(queue, payload()) for _ in range(batch)])

    await asyncio.gather(*(call() for _ in range(callers)))


async def work(url: str, queue: str, count: int, *, slots: int) -> None:
    app, numbers = App(url, slots=slots, lease_s=600), iter(range(1, count + 1))

    @app.task(queue)
    async def handle(job: Job) -> None:
        assert job.payload["at"]
        if next(numbers) == count:
            app.stop()

    await app.serve()


def noop(at: float, text: str) -> None:
    """Stand for a function that is only enqueued."""


def delays(url: str) -> dict[str, Callable[..., object]]:
    """Return the `delay` of a function and of a Celery task, by the name of their phase."""
    celery = Celery(broker=url.replace("http:", "wheelsched:"))
    return {
        "delay of a function": App(url).function(name="noop")(noop).delay,
        "delay of a Celery task": celery.task(name="noop", ignore_result=True)(noop).delay,
    }


@contextmanager
def phase(name: str, count: int) -> Iterator[None]:
    gc.collect()  # Otherwise the number of imported objects decides which phase pays for a full collection.
    os.getppid()
    yield
    os.getppid()
    print(count, name)


def call_repeatedly(name: str, delay: Callable[..., object], count: int) -> None:
    with phase(name, count):
        for _ in range(count):
            delay(*payload().values())


async def run_phases(url: str, jobs: int) -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    few = jobs // LONE_SHARE
    async with AsyncClient(url, timeout_s=600) as client:
        with Client(url) as blocking:
            blocking.jobs.create("warm", payload())
            for delay in (by_phase := delays(url)).values():
                await asyncio.to_thread(delay, **payload())
            await create(client, "warm", 64, callers=32)
            await work(url, "warm", 65, slots=100)
            await asyncio.to_thread(subprocess.run, ["vgdb", f"--pid={os.getpid()}", "instrumentation", "on"], capture_output=True)
            with phase("create, one blocking caller", few):
                for _ in range(few):
                    blocking.jobs.create("few", payload())
        for name, delay in by_phase.items():
            await asyncio.to_thread(call_repeatedly, name, delay, few)
        with phase("create, one async caller", few):
            await create(client, "few", few, callers=1)
        with phase("create, 32 async callers", jobs):
            await create(client, "many", jobs, callers=32)
        with phase("create, 32 async callers with their own keys", jobs):
            await create(client, "keyed", jobs, callers=32, own_keys=True)
        with phase("create in batches of 100", jobs):
            await create(client, "many", jobs, callers=4, batch=100)
    with phase("work, 10 slots", 2 * few):
        await work(url, "few", 2 * few, slots=10)
    with phase("work, 400 slots", 2 * jobs):
        await work(url, "many", 2 * jobs, slots=400)


if __name__ == "__main__":
    uvloop.run(run_phases(sys.argv[1], int(sys.argv[2])))
