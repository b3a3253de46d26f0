"""The producer and worker of wheelsched, which use the Python SDK with its default settings. `__init__.py` describes the commands."""

from __future__ import annotations

import asyncio
import json
import logging
import random
import secrets
import sys
import time
from datetime import UTC, datetime
from functools import partial
from statistics import median_high
from typing import Any, Final

import structlog
import uvloop

from wheelsched.client import AsyncClient, NewJob
from wheelsched.worker import App, Job

QUEUE: Final = "noop"
# Random text brings a payload to about 500 bytes that cannot be compressed away.
PADDING: Final = secrets.token_urlsafe(354)
POLL_S: Final = 0.005


async def count_unfinished(client: AsyncClient) -> int:
    depth = (await client.queues.get(QUEUE)).depth
    return sum(sum(by_priority.values()) for status, by_priority in depth.items() if status != "SUCCEEDED")


async def enqueue(url: str, jobs: int, batch: int, callers: int, due_s: int, *, auto_batch: bool = True) -> dict[str, float]:
    options: dict[str, Any] = {"run_at": datetime.fromtimestamp(due_s, UTC)} if due_s else {}
    firsts = iter(range(0, jobs, batch))

    async def call(client: AsyncClient) -> None:
        for first in firsts:
            if batch == 1:
                await client.jobs.create(QUEUE, {"number": first, "padding": PADDING}, **options)
            else:
                numbers = range(first, min(first + batch, jobs))
                await client.jobs.create_many([NewJob(QUEUE, {"number": number, "padding": PADDING}, **options) for number in numbers])

    async with AsyncClient(url, auto_batch=auto_batch) as client:
        start_s = time.time()
        await asyncio.gather(*(call(client) for _ in range(callers)))
        return {"start_s": start_s, "end_s": time.time(), "unfinished": await count_unfinished(client)}


async def work(url: str, jobs: int, concurrency: int) -> dict[str, float]:
    app, started = App(url, slots=concurrency), set()
    first_start_s = last_start_s = 0.0

    @app.task(QUEUE)
    async def noop(job: Job) -> None:
        nonlocal first_start_s, last_start_s
        first_start_s = first_start_s or time.time()
        started.add(job.payload["number"])
        if len(started) == jobs and not last_start_s:
            last_start_s = time.time()

    async with AsyncClient(url) as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(app.serve())
        print("ready", flush=True)
        while not last_start_s or await count_unfinished(client):  # noqa: ASYNC110  # only the server knows
            await asyncio.sleep(POLL_S)
        end_s = time.time()
        app.stop()
    return {"first_start_s": first_start_s, "last_start_s": last_start_s, "end_s": end_s}


async def lone(url: str, jobs: int) -> dict[str, float]:
    app, starts, took_ms = App(url), asyncio.Queue[float](), []

    @app.task(QUEUE)
    async def noop(_job: Job) -> None:
        starts.put_nowait(time.perf_counter())

    async with AsyncClient(url) as client, asyncio.TaskGroup() as tasks:
        tasks.create_task(app.serve())
        for number in range(jobs):
            await asyncio.sleep(random.uniform(0.1, 0.2))
            began_s = time.perf_counter()
            await client.jobs.create(QUEUE, {"number": number, "padding": PADDING})
            took_ms.append((await starts.get() - began_s) * 1000)
        app.stop()
    return {"median_ms": median_high(took_ms)}


if __name__ == "__main__":
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING), logger_factory=structlog.PrintLoggerFactory(sys.stderr)
    )
    address, command, *numbers = sys.argv[1:]
    commands = {"enqueue": enqueue, "enqueue_unbatched": partial(enqueue, auto_batch=False), "fill": enqueue, "work": work, "lone": lone}
    print(json.dumps(uvloop.run(commands[command](address, *map(int, numbers)))))
